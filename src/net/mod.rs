//! Sockets: listen, accept, connect with a time limit, TLS handshakes.

mod accept;
mod dial;
mod listen;
mod liveness;
mod original;
mod own;
mod owner;
pub mod proxy_protocol;
mod read_ahead;
mod stream;
pub mod tls;
mod unix;

pub use accept::TcpAcceptor;
pub use dial::{DialError, dial, dial_as_remote, dial_from_ports, dial_happy_eyeballs};
pub use listen::{BindError, bind, bind_other_family, bind_overlapping, probe};
pub use original::{canonical, local_address, original_destination};
pub use own::{default_route_source, is_local_ip, routable_address, source_towards};
pub use owner::SockDiag;
pub use read_ahead::{BULK_IO_SIZE, ReadAhead};
pub use stream::{MAX_COALESCED, Stream, coalesce};
pub use tls::secure;
pub use unix::{SocketFile, UnixError, bind_unix};
