//! Reads the TCP sockets of this network namespace from the kernel: listeners and open connections.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{BufRead as _, BufReader},
};

use super::{networks::Family, users::User};

const PROC_FILES: [&str; 2] = ["/proc/net/tcp", "/proc/net/tcp6"];
/// From here on, Linux gives out ports to programs that take any. Such listeners come and go too often to be followed.
pub(super) const FIRST_EPHEMERAL_PORT: u16 = 32768;

/// TCP sockets at one point in time.
#[derive(Debug, Default)]
pub(super) struct Sockets(Vec<Socket>);

#[derive(Debug)]
pub(super) struct Socket {
    family: Family,
    is_loopback: bool,
    pub(super) port: u16,
    pub(super) owner: User,
    pub(super) inode: u64,
    state: SocketState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SocketState {
    Listening,
    Open,
    /// The connection needs no address translation any more.
    Closed,
}

impl Sockets {
    /// Reads the sockets; empty if the kernel does not provide the lists.
    pub(super) fn read() -> Self {
        let texts = PROC_FILES.iter().filter_map(|list| fs::read_to_string(list).ok());
        Self(texts.flat_map(|text| text.lines().filter_map(socket).collect::<Vec<_>>()).collect())
    }

    /// Reads only the listeners, which the kernel lists before the connections.
    pub(super) fn read_listeners() -> Self {
        let listeners = |file| {
            let sockets = BufReader::new(file).lines().map_while(Result::ok).filter_map(|line| socket(&line));
            sockets.take_while(|socket| socket.state == SocketState::Listening)
        };
        Self(PROC_FILES.iter().filter_map(|list| File::open(list).ok()).flat_map(listeners).collect())
    }

    /// Returns the ports of [`Self::public_listeners`], except for those that `sidecars` open for a moment to test themselves.
    pub(super) fn public_ports(&self, sidecars: &[User]) -> BTreeSet<u16> {
        let is_test =
            |socket: &Socket| socket.port >= FIRST_EPHEMERAL_PORT && sidecars.contains(&socket.owner);
        self.public_listeners().filter(|socket| !is_test(socket)).map(|socket| socket.port).collect()
    }

    /// Returns the inodes of the listeners on one of these ports. They change when their server starts again.
    pub(super) fn listener_inodes(&self, ports: &[u16]) -> BTreeSet<u64> {
        self.matching(ports, SocketState::Listening).map(|socket| socket.inode).collect()
    }

    /// Returns the users who listen on one of these ports.
    pub(super) fn listener_owners(&self, ports: &[u16]) -> BTreeSet<User> {
        self.matching(ports, SocketState::Listening).map(|socket| socket.owner).collect()
    }

    /// Returns the listeners that other machines can reach.
    pub(super) fn public_listeners(&self) -> impl Iterator<Item = &Socket> {
        self.0.iter().filter(|socket| socket.state == SocketState::Listening && !socket.is_loopback)
    }

    /// Returns the number of open connections of these IP versions to one of these ports.
    pub(super) fn count_open(&self, ports: &[u16], families: &[Family]) -> usize {
        self.matching(ports, SocketState::Open).filter(|socket| families.contains(&socket.family)).count()
    }

    fn matching(&self, ports: &[u16], state: SocketState) -> impl Iterator<Item = &Socket> {
        self.0.iter().filter(move |socket| socket.state == state && ports.contains(&socket.port))
    }
}

/// Parses a line as described in proc_pid_net(5); `None` for the heading.
fn socket(line: &str) -> Option<Socket> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let (address, port) = words.get(1)?.rsplit_once(':')?;
    // An IPv6 socket can have IPv4 connections; their addresses start with this prefix.
    let is_v4 = address.len() == 8 || address.starts_with("0000000000000000FFFF0000");
    Some(Socket {
        family: if is_v4 { Family::V4 } else { Family::V6 },
        is_loopback: if is_v4 {
            address.ends_with("7F")
        } else {
            address == "00000000000000000000000001000000"
        },
        inode: words.get(9)?.parse().ok()?,
        port: u16::from_str_radix(port, 16).ok()?,
        owner: User(words.get(7)?.parse().ok()?),
        state: match *words.get(3)? {
            "0A" => SocketState::Listening,
            // TIME_WAIT and CLOSE.
            "06" | "07" => SocketState::Closed,
            _ => SocketState::Open,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listeners_and_open_connections_are_found_by_port() {
        let text = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 00000000:3A9E 00000000:0000 0A 00000000:00000000 00:00000000 00000000   998        0 1 1 0 100 0 0 10 0
   1: 0100007F:3A99 0100007F:D431 01 00000000:00000000 00:00000000 00000000   998        0 2 1 0 20 4 30 10 -1
   2: 0100007F:3A99 0100007F:D432 06 00000000:00000000 03:00001771 00000000     0        0 0 3 0
   1: 0000000000000000FFFF00000100007F:3A9E 0000000000000000FFFF00000100007F:D433 01 0:0 00:0 0   999        0 4 1
   2: 00000000000000000000000001000000:3A9E 00000000000000000000000001000000:D434 08 0:0 00:0 0   999        0 5 1
   0: 00000000000000000000000000000000:3A9E 00000000000000000000000000000000:0000 0A 0:0 00:0 0   999        0 3 1";
        let sockets = Sockets(text.lines().filter_map(socket).collect());
        assert_eq!(sockets.listener_owners(&[15006]), [User(998), User(999)].into());
        assert_eq!(sockets.listener_owners(&[15001]), [].into());
        let count_open = |ports: &[u16], families: &[Family]| sockets.count_open(ports, families);
        assert_eq!((count_open(&[15001, 15006], &Family::ALL), count_open(&[15006], &Family::ALL)), (3, 2));
        assert_eq!((count_open(&[15001, 15006], &[Family::V4]), count_open(&[15006], &[Family::V6])), (2, 1));
    }

    #[test]
    fn a_server_that_has_started_again_at_its_port_is_told_from_the_earlier_one() {
        let seen = |inode: u64| {
            let line = format!("0: 00000000:3A9E 00000000:0000 0A 0:0 00:0 0 998 0 {inode} 1");
            let sockets = Sockets(socket(&line).into_iter().collect());
            (sockets.public_ports(&[User(998)]), sockets.listener_inodes(&[15006]))
        };
        assert_eq!([seen(7), seen(8)], [([15006].into(), [7].into()), ([15006].into(), [8].into())]);
    }

    #[test]
    fn the_listener_of_a_test_by_the_sidecar_is_no_public_port() {
        let sockets =
            Sockets(socket("0: 0300000A:93CB 00000000:0000 0A 0:0 00:0 0 998 0 1 1").into_iter().collect());
        assert_eq!([998, 999].map(|user| sockets.public_ports(&[User(user)])), [[].into(), [37835].into()]);
    }

    #[test]
    fn a_listener_of_this_process_is_found() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        assert_eq!(Sockets::read().listener_owners(&[port]).len(), 1);
    }
}
