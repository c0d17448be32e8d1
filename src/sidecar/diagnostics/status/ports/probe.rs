//! The ports of a member, and the test of those for TCP.

use std::{
    io::{self, ErrorKind},
    net::SocketAddr,
    time::Duration,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{sleep, timeout};

use crate::diagnosis::observations::Port;
use outrigger_membership::Member;
use outrigger_rt::clock;
use outrigger_types::TRUST_TAG;

impl Port {
    pub(super) const TCP: [Self; 4] = [Self::GossipTcp, Self::Requests, Self::Store, Self::Authority];

    /// Where `member` has announced it, if it has.
    pub(super) fn of(self, member: &Member) -> Option<SocketAddr> {
        let facts = member.facts.as_ref()?;
        let address = match self {
            Self::GossipUdp | Self::GossipTcp => member.address,
            Self::Requests => facts.endpoint?,
            Self::Store => facts.store?.address,
            Self::Authority => SocketAddr::new(
                member.address.ip(),
                facts.tags.get(TRUST_TAG)?.split_once(':')?.1.parse().ok()?,
            ),
        };
        // Gossip alone must not direct probes at another machine.
        (member.is_confirmed || address.ip() == member.address.ip()).then_some(address)
    }

    /// Protocol and number at `member`, such as `UDP 7946`.
    pub(crate) fn name_at(self, member: &Member) -> Option<String> {
        let protocol = if self == Self::GossipUdp { "UDP" } else { "TCP" };
        Some(format!("{protocol} {}", self.of(member)?.port()))
    }
}

/// How a port has answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reply {
    Open,
    Refused,
    Silent,
}

/// Tests `ports` at the same time. The first that is open shows how long the others may take. Cancel-safe.
pub(super) async fn test_tcp(ports: &[(Port, SocketAddr)]) -> Vec<(Port, Reply)> {
    let (began, mut limit) = (clock::now(), MAX_WAIT);
    let mut replies: Vec<_> = ports.iter().map(|(port, _)| (*port, Reply::Silent)).collect();
    let mut pending = FuturesUnordered::new();
    for (at, (_, address)) in ports.iter().copied().enumerate() {
        pending.push(async move { (at, knock(address).await) });
    }
    while let Ok(Some((at, result))) =
        timeout(limit.saturating_sub(clock::now().since(began)), pending.next()).await
    {
        replies[at].1 = match result {
            Ok(()) => {
                limit = limit.min(ATTEMPT_INTERVAL * (ATTEMPTS + 1) + clock::now().since(began) * 4);
                Reply::Open
            }
            Err(error) if REFUSALS.contains(&error.kind()) => Reply::Refused,
            // This machine lacks descriptors or ports, which says nothing about the network.
            Err(_) => return Vec::new(),
        };
    }
    replies
}

/// The ports that do not work although the sidecar runs. `is_heard` is whether it has sent a packet during the test.
pub(super) fn blocked(replies: &[(Port, Reply)], is_heard: bool) -> Vec<Port> {
    let open = || replies.iter().filter(|(_, reply)| *reply == Reply::Open);
    // systemd keeps the port for requests open while the sidecar restarts.
    let is_running = is_heard || open().any(|(port, _)| *port != Port::Requests);
    let is_blocked = |reply| match reply {
        Reply::Open => false,
        Reply::Refused => is_running,
        Reply::Silent => is_running || open().next().is_some(),
    };
    replies.iter().filter(|(_, reply)| is_blocked(*reply)).map(|(port, _)| *port).collect()
}

/// Whether this is how a sidecar answers that waits for a certificate: it has opened the port of the gossip, and no other.
pub(super) fn is_waiting(replies: &[(Port, Reply)]) -> bool {
    replies.iter().all(|(port, reply)| match port {
        Port::GossipTcp => *reply == Reply::Open,
        // systemd may hold it.
        Port::Requests => *reply != Reply::Silent,
        Port::GossipUdp | Port::Store | Port::Authority => *reply == Reply::Refused,
    })
}

/// The first answer to several attempts. The kernel would repeat a lost SYN only after a second.
async fn knock(address: SocketAddr) -> io::Result<()> {
    let mut attempts = FuturesUnordered::new();
    for number in 0..ATTEMPTS {
        attempts.push(async move {
            sleep(ATTEMPT_INTERVAL * number).await;
            outrigger_net::knock(address).await
        });
    }
    attempts.next().await.unwrap_or(Ok(()))
}

const ATTEMPTS: u32 = 8;
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(60);
/// For a member at which no port is open.
const MAX_WAIT: Duration = Duration::from_secs(3);
/// What closed ports and firewalls that reject cause.
const REFUSALS: [ErrorKind; 4] = [
    ErrorKind::ConnectionRefused,
    ErrorKind::HostUnreachable,
    ErrorKind::NetworkUnreachable,
    ErrorKind::PermissionDenied,
];

#[cfg(test)]
mod tests {
    use super::{Port::*, Reply::*, *};

    fn verdict(replies: [Reply; 3], is_heard: bool) -> Vec<Port> {
        blocked(&[GossipTcp, Requests, Store].into_iter().zip(replies).collect::<Vec<_>>(), is_heard)
    }

    #[test]
    fn a_port_is_blocked_if_the_sidecar_answers_at_another() {
        assert_eq!(verdict([Open, Silent, Open], false), [Requests]);
        assert_eq!(verdict([Refused, Open, Open], false), [GossipTcp]);
        assert_eq!(verdict([Silent, Open, Silent], false), [GossipTcp, Store]);
        assert_eq!(verdict([Silent; 3], true), [GossipTcp, Requests, Store]);
    }

    #[test]
    fn a_sidecar_without_a_certificate_refuses_connections_and_drops_none() {
        assert!(is_waiting(&[(GossipTcp, Open), (Requests, Refused), (Store, Refused)]));
        assert!(!is_waiting(&[(GossipTcp, Open), (Requests, Silent), (Store, Refused)]));
    }

    #[test]
    fn a_lost_machine_and_a_stopped_or_restarting_sidecar_have_no_blocked_port() {
        for replies in [[Silent; 3], [Refused; 3], [Refused, Open, Refused], [Open; 3]] {
            assert_eq!(verdict(replies, false), [], "{replies:?}");
        }
    }
}
