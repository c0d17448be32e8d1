//! The rules that follow the test connections through the firewall, and what their counters mean. Each connection is known by its
//! source port. Pure.

use std::{collections::BTreeMap, net::IpAddr};

use crate::{extra::ExtraRule, rules::SYN_MATCH, tools::FirewallBackend};
use outrigger_net::capture::report::{InboundFate, OutboundFate};

/// Collects rules in the language of one tool.
pub(super) struct Watchers {
    is_nft: bool,
    stranger: IpAddr,
    rules: Vec<ExtraRule>,
}

/// The packets that each rule has seen, by its label.
pub(super) struct Counters(pub(super) BTreeMap<String, u64>);

impl Watchers {
    pub(super) fn new(place: FirewallBackend, stranger: IpAddr) -> Self {
        Self { is_nft: place == FirewallBackend::Nft, stranger, rules: Vec::new() }
    }

    /// Follows the connection that arrives from `port` of the stranger. `listener` is the port of the inbound listener.
    pub(super) fn inbound(&mut self, port: u16, listener: u16) {
        let (ip, stranger) = (self.version(), self.stranger);
        let nft = format!("{ip} saddr {stranger} tcp sport {port} {SYN_MATCH}");
        let iptables = format!("-s {stranger} -p tcp --sport {port} --syn");
        self.count("prerouting", "untracked", port, [&nft, "ct state untracked"], [&iptables, UNTRACKED]);
        self.count("input", "delivered", port, [&nft, ""], [&iptables, ""]);
        let to_listener = [format!("tcp dport {listener}"), format!("--dport {listener}")];
        self.count("input", "redirected", port, [&nft, &to_listener[0]], [&iptables, &to_listener[1]]);
        let nft = format!("{ip} daddr {stranger} tcp dport {port}");
        let iptables = format!("-d {stranger} -p tcp --dport {port}");
        let flags = ["tcp flags & (syn | ack) == (syn | ack)", "--tcp-flags SYN,ACK SYN,ACK"];
        self.count("postrouting", "answered", port, [&nft, flags[0]], [&iptables, flags[1]]);
    }

    /// Follows the call from `port` of this machine to `to`. `listener` is the port of the outbound listener.
    pub(super) fn outbound(&mut self, port: u16, to: IpAddr, listener: u16) {
        let (nft, iptables) =
            (format!("tcp sport {port} {SYN_MATCH}"), format!("-p tcp --sport {port} --syn"));
        self.count("output", "untracked_call", port, [&nft, "ct state untracked"], [&iptables, UNTRACKED]);
        let to_listener = [format!("tcp dport {listener}"), format!("--dport {listener}")];
        self.count(
            "postrouting",
            "redirected_call",
            port,
            [&nft, &to_listener[0]],
            [&iptables, &to_listener[1]],
        );
        let unchanged = [format!("{} daddr {to}", self.version()), format!("-d {to}")];
        self.count("postrouting", "direct_call", port, [&nft, &unchanged[0]], [&iptables, &unchanged[1]]);
    }

    /// Returns the rules, with a last one that keeps the packets for the stranger off the network.
    pub(super) fn finish(mut self) -> Vec<ExtraRule> {
        let text = match self.is_nft {
            true => format!("{} daddr {} drop", self.version(), self.stranger),
            false => format!("-d {} -j DROP", self.stranger),
        };
        self.rules.push(ExtraRule::new("postrouting", text));
        self.rules
    }

    fn count(&mut self, hook: &'static str, what: &str, port: u16, nft: [&str; 2], iptables: [&str; 2]) {
        let text = if self.is_nft { nft.join(" ") + " counter" } else { iptables.join(" ") };
        self.rules.push(ExtraRule { hook, label: format!("{what}_{port}"), text });
    }

    const fn version(&self) -> &'static str {
        if self.stranger.is_ipv4() { "ip" } else { "ip6" }
    }
}

impl Counters {
    pub(super) fn is_answered(&self, port: u16) -> bool {
        self.has("answered", port)
    }

    pub(super) fn inbound(&self, port: u16) -> InboundFate {
        let signs = [
            ("redirected", InboundFate::Redirected),
            ("answered", InboundFate::Open),
            ("delivered", InboundFate::Bypassed),
            ("untracked", InboundFate::Untracked),
        ];
        signs.into_iter().find(|(what, _)| self.has(what, port)).map_or(InboundFate::Lost, |(_, fate)| fate)
    }

    /// `answer` is what the caller has got: [`OutboundFate::Connected`], [`OutboundFate::Redirected`] for a reset, or
    /// [`OutboundFate::Unanswered`].
    pub(super) fn outbound(&self, port: u16, answer: OutboundFate, to: IpAddr) -> OutboundFate {
        // Without tracking, a call to a virtual address stays on loopback.
        let signs = [
            ("redirected_call", answer),
            (
                "direct_call",
                if to.is_loopback() && self.has("untracked_call", port) {
                    OutboundFate::Untracked
                } else {
                    OutboundFate::Direct
                },
            ),
            ("untracked_call", OutboundFate::Untracked),
        ];
        signs
            .into_iter()
            .find(|(what, _)| self.has(what, port))
            .map_or(OutboundFate::Blocked, |(_, fate)| fate)
    }

    fn has(&self, what: &str, port: u16) -> bool {
        self.0.get(&format!("{what}_{port}")).is_some_and(|packets| *packets > 0)
    }
}

const UNTRACKED: &str = "-m conntrack --ctstate UNTRACKED";

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(labels: &[&str]) -> Counters {
        Counters(labels.iter().map(|label| (format!("{label}_7"), 1)).collect())
    }

    #[test]
    fn a_port_counts_as_closed_only_with_a_sign_of_that() {
        for (labels, fate) in [
            (&[][..], InboundFate::Lost),
            (&["delivered", "redirected", "answered"], InboundFate::Redirected),
            (&["untracked"], InboundFate::Untracked),
            (&["untracked", "delivered", "answered"], InboundFate::Open),
            (&["answered"], InboundFate::Open),
            (&["delivered"], InboundFate::Bypassed),
        ] {
            assert_eq!(seen(labels).inbound(7), fate, "{labels:?}");
        }
    }

    #[test]
    fn a_silent_sidecar_is_not_taken_for_a_firewall() {
        let fate = |labels| seen(labels).outbound(7, OutboundFate::Unanswered, [192, 0, 0, 170].into());
        assert_eq!(
            (fate(&["redirected_call"]), fate(&[])),
            (OutboundFate::Unanswered, OutboundFate::Blocked)
        );
        assert_eq!(fate(&["untracked_call", "direct_call"]), OutboundFate::Direct);
    }
}
