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
pub use dial::{DialError, dial, dial_as_remote, dial_either, dial_from_ports};
pub use listen::{BindError, bind, bind_in_turn, bind_twin, probe};
pub use original::{canonical, local_address, original_destination};
pub use own::{is_own, own_address, source_to_world, source_towards};
pub use owner::Owners;
pub use read_ahead::{BULK, ReadAhead};
pub use stream::{JOINED, Stream, join_small};
pub use tls::secure;
pub use unix::{SocketFile, UnixError, bind_unix};
