//! What the test connections of `outrigger iptables` have found, and what is wrong by that (ADR 0095). The command writes it, and
//! the sidecar reads it. Makes no connection.

use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
};

use serde::{Deserialize, Serialize};

/// The other end of each test. No host has these addresses (RFC 8880, RFC 6666), and no packet for them leaves the machine.
pub const STRANGERS: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 0, 170)), IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 2))];
/// The port of the outbound test that stands for all ports.
pub const USUAL_PORT: u16 = 80;

/// The results of one test of the rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// When the test began, in seconds since 1970.
    pub at: u64,
    /// Why some or all connections could not be tried.
    pub obstacle: Option<String>,
    /// Connections to the captured ports.
    pub inbound: Vec<Inbound>,
    /// The addresses at which the inbound listener has answered a stranger, as it must answer members.
    pub listening: Vec<IpAddr>,
    /// Calls of a program.
    pub outbound: Vec<Outbound>,
    /// Which of Outrigger's own rules for the connections of members are missing.
    pub missing: Option<String>,
    /// A rule of another program that turns off the tracking of connections. It only suggests a cause.
    pub suspect: Option<String>,
    /// Whether IPv6 is neither redirected nor closed, because ip6tables does not work. Then it cannot be tested either.
    pub ipv6_escapes: bool,
}

/// A connection that has arrived at a network interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inbound {
    /// What it has called.
    pub to: SocketAddr,
    /// The index of the interface.
    pub interface: u32,
    /// What became of it.
    pub fate: InboundFate,
}

/// What became of an outsider's connection; the worst comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InboundFate {
    /// A server other than the sidecar has answered.
    Open,
    /// The same, in an IP version that the rules leave out.
    Excluded,
    /// It was not redirected, and got no answer.
    Bypassed,
    /// The kernel did not track it, so it was dropped.
    Untracked,
    /// It went to the inbound listener.
    Redirected,
    /// It was lost before it could show anything.
    Lost,
}

/// A call to one of [`STRANGERS`], or to a virtual address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outbound {
    /// What was called.
    pub to: SocketAddr,
    /// What became of it.
    pub fate: OutboundFate,
}

/// What became of a program's call; the worst comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutboundFate {
    /// It would have left the machine.
    Direct,
    /// The kernel did not track it, so it could not be redirected.
    Untracked,
    /// It was stopped on its way out.
    Blocked,
    /// It went to the outbound listener, and the answer did not arrive.
    Unanswered,
    /// It went to the port of the outbound listener, where nothing listens.
    Redirected,
    /// The sidecar has accepted it.
    Connected,
}

/// Something that a test has found wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// Outsiders reach these ports.
    Open(BTreeSet<u16>),
    /// The same, in an IP version that the rules leave out.
    Excluded(BTreeSet<u16>),
    /// Connections to these ports do not go to the sidecar.
    Bypassed(BTreeSet<u16>),
    /// Connections to these ports are not tracked. With the suspected rule.
    Untracked(BTreeSet<u16>, Option<String>),
    /// The same for calls to these ports.
    UntrackedCalls(BTreeSet<u16>, Option<String>),
    /// The same for connections on the loopback interface.
    UntrackedLoopback(Option<String>),
    /// Calls leave the machine.
    Direct,
    /// Calls are stopped before the sidecar.
    Blocked,
    /// The answers of the sidecar do not reach the callers.
    Unanswered,
    /// See [`Report::missing`].
    Missing(String),
}

/// The file with the last [`Report`] of this network namespace.
pub fn report_file() -> PathBuf {
    super::applied_file().with_extension("tested")
}

impl Report {
    /// The worst fate at each port.
    pub fn ports(&self) -> Vec<(u16, InboundFate)> {
        let mut ports: Vec<_> = self.inbound.iter().map(|one| (one.to.port(), one.fate)).collect();
        ports.sort_unstable();
        ports.dedup_by_key(|(port, _)| *port);
        ports
    }

    /// The fate of calls to members. A firewall may close an interface or IPv6 to all calls, so the best one of the first IP
    /// version counts, unless a call leaves the machine.
    pub fn calls(&self) -> Option<OutboundFate> {
        let usual =
            || self.outbound.iter().filter(|one| one.to.port() == USUAL_PORT && !one.to.ip().is_loopback());
        let first = usual().map(|one| one.to.ip()).min()?;
        let direct = usual().map(|one| one.fate).find(|fate| *fate == OutboundFate::Direct);
        direct.or_else(|| usual().filter(|one| one.to.ip() == first).map(|one| one.fate).max())
    }

    /// All that is wrong, the worst first.
    pub fn faults(&self) -> Vec<Fault> {
        let some = |ports: BTreeSet<u16>| (!ports.is_empty()).then_some(ports);
        let with =
            |fate| some(self.ports().iter().filter(|(_, its)| *its == fate).map(|(port, _)| *port).collect());
        let untracked = || self.outbound.iter().filter(|one| one.fate == OutboundFate::Untracked);
        let has_untracked_loopback = untracked().any(|one| one.to.ip().is_loopback());
        let calls = untracked().filter(|one| !one.to.ip().is_loopback()).map(|one| one.to.port());
        let suspect = || self.suspect.clone();
        let faults = [
            with(InboundFate::Open).map(Fault::Open),
            with(InboundFate::Untracked).map(|ports| Fault::Untracked(ports, suspect())),
            has_untracked_loopback.then(|| Fault::UntrackedLoopback(suspect())),
            some(calls.collect()).map(|ports| Fault::UntrackedCalls(ports, suspect())),
            match self.calls() {
                Some(OutboundFate::Direct) => Some(Fault::Direct),
                Some(OutboundFate::Blocked) => Some(Fault::Blocked),
                Some(OutboundFate::Unanswered) if !has_untracked_loopback => Some(Fault::Unanswered),
                _ => None,
            },
            with(InboundFate::Excluded).map(Fault::Excluded),
            with(InboundFate::Bypassed).map(Fault::Bypassed),
            self.missing.clone().map(Fault::Missing),
        ];
        faults.into_iter().flatten().collect()
    }
}

impl InboundFate {
    /// What an outsider finds, for people.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Open | Self::Excluded => "open",
            Self::Bypassed => "not redirected",
            Self::Untracked => "dropped",
            Self::Redirected => "redirected",
            Self::Lost => "not verified",
        }
    }
}

impl OutboundFate {
    /// What becomes of a call, for people.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Direct => "not redirected",
            Self::Untracked => "dropped",
            Self::Blocked | Self::Unanswered => "blocked",
            Self::Redirected | Self::Connected => "redirected",
        }
    }
}

impl Fault {
    /// What to do about it. `listener` is the port of the outbound listener.
    pub fn remedy(&self, listener: u16) -> String {
        const TRACK: &str =
            "remove the `NOTRACK` or `notrack` rule, because only tracked connections can be redirected";
        match self {
            Self::Open(_) | Self::Bypassed(_) | Self::Direct => {
                "run `outrigger iptables apply -c FILE`; if that does not help, look for NAT rules that come before Outrigger's"
                    .to_owned()
            }
            Self::Excluded(_) => {
                "let `outrigger iptables apply` redirect both IP versions, or close the other one in the firewall".to_owned()
            }
            Self::Untracked(..) => format!("{TRACK}; or open the port to everybody with `--skip-inbound`"),
            Self::UntrackedCalls(..) => format!("{TRACK}; or call in plaintext with `--skip-outbound`"),
            Self::UntrackedLoopback(_) => TRACK.to_owned(),
            Self::Blocked => format!(
                "add a rule that lets programs and root connect there, such as `ufw allow out to 127.0.0.1 port {listener} proto tcp`"
            ),
            Self::Unanswered => "let the firewall accept all packets on the loopback interface".to_owned(),
            Self::Missing(_) => {
                "run `outrigger iptables apply -c FILE`, whose warnings name the cause"
                    .to_owned()
            }
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |ports: &BTreeSet<u16>| {
            let numbers: Vec<String> = ports.iter().map(u16::to_string).collect();
            format!("port{} {}", if ports.len() == 1 { "" } else { "s" }, numbers.join(", "))
        };
        let untracked = |suspect: &Option<String>| match suspect {
            Some(rule) => format!("the kernel does not track them, perhaps because of the rule `{rule}`"),
            None => "the kernel does not track them".to_owned(),
        };
        f.write_str(&match self {
            Self::Open(ports) => {
                format!("a test from outside has reached {} without mutual TLS and access rules", list(ports))
            }
            Self::Excluded(ports) => {
                format!(
                    "a test from outside has reached {} over the IP version that is not redirected",
                    list(ports)
                )
            }
            Self::Bypassed(ports) => {
                format!(
                    "connections to {} are not redirected, so only the firewall protects the server",
                    list(ports)
                )
            }
            Self::Untracked(ports, suspect) => format!(
                "connections to {} are dropped, and those of members may fail: {}",
                list(ports),
                untracked(suspect)
            ),
            Self::UntrackedCalls(ports, suspect) => {
                format!("captured calls to {} are dropped: {}", list(ports), untracked(suspect))
            }
            Self::UntrackedLoopback(suspect) => format!(
                "names of the mesh and captured calls fail, because they need connections on loopback: {}",
                untracked(suspect)
            ),
            Self::Direct => {
                "a test call was not redirected, so programs call members in plaintext".to_owned()
            }
            Self::Blocked => {
                "the firewall has blocked a test call on its way to the outbound listener".to_owned()
            }
            Self::Unanswered => {
                "a test call was redirected, but the sidecar's answer did not arrive".to_owned()
            }
            Self::Missing(what) => format!("members may reach only the application: {what}"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_calls(calls: &[(&str, OutboundFate)]) -> Vec<Fault> {
        let outbound = calls.iter().map(|(to, fate)| Outbound { to: to.parse().unwrap(), fate: *fate });
        Report { outbound: outbound.collect(), ..Report::default() }.faults()
    }

    #[test]
    fn a_port_is_open_if_it_is_at_one_interface() {
        let at = |interface, port, fate| Inbound { to: ([10, 0, 0, 1], port).into(), interface, fate };
        let inbound = vec![
            at(2, 8080, InboundFate::Redirected),
            at(3, 8080, InboundFate::Open),
            at(2, 9090, InboundFate::Lost),
            at(3, 9090, InboundFate::Redirected),
        ];
        let report = Report { inbound, ..Report::default() };
        assert_eq!(report.ports(), [(8080, InboundFate::Open), (9090, InboundFate::Redirected)]);
        assert_eq!(report.faults(), [Fault::Open([8080].into())]);
    }

    #[test]
    fn calls_are_blocked_only_if_none_passes_but_direct_if_one_is() {
        use OutboundFate::*;
        let (v4, v6) = ("192.0.0.170:80", "[100::2]:80");
        assert_eq!(with_calls(&[(v4, Blocked), (v4, Connected), (v6, Blocked)]), []);
        assert_eq!(with_calls(&[(v4, Blocked), (v6, Connected)]), [Fault::Blocked]);
        assert_eq!(with_calls(&[(v4, Connected), (v6, Direct)]), [Fault::Direct]);
        assert_eq!(
            with_calls(&[(v4, Unanswered), ("127.128.0.0:80", Untracked)]),
            [Fault::UntrackedLoopback(None)]
        );
    }

    #[test]
    fn a_suspected_rule_alone_is_no_fault() {
        let report = Report { suspect: Some("udp dport 53 notrack".to_owned()), ..Report::default() };
        assert_eq!(report.faults(), []);
    }
}
