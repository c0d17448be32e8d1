//! Finds out by real connections what the rules do on this machine (ADR 0095). Chooses the connections and tells the result;
//! proof/attempt.rs makes them, and proof/routine.rs repeats them for `watch`.

mod attempt;
mod counters;
pub(super) mod routine;

use std::{collections::BTreeSet, fmt::Write as _, io, net::IpAddr, time::Duration};

use self::attempt::Plan;
use super::{
    ToolArgs, guards, hosts,
    networks::Network,
    others::Others,
    preserve, record,
    rules::RedirectRules,
    sockets::Sockets,
    tools::{ToolError, run_words},
};
use outrigger_net::{
    capture::report::{InboundFate, OutboundFate, Report, USUAL_PORT, report_file},
    is_bridge,
};
use outrigger_rt::{clock, files::remove_if_exists};

/// How long a command waits for the sidecar's answer. The sidecar may be about to start, and then waits for the command.
pub(super) const SHORT_PATIENCE: Duration = Duration::from_millis(500);
/// How long a test waits whose result alone counts. Enough for a busy sidecar, and for one repeated SYN.
pub(super) const PATIENCE: Duration = Duration::from_secs(3);
/// Most ports in each direction. Each costs four rules for a moment.
const MAX_PORTS: usize = 64;
/// Most addresses, at one for each interface and IP version. Each costs a dozen runs of tools.
const MAX_ADDRESSES: usize = 8;

/// Where outsiders arrive.
#[derive(Clone, Debug, Hash, PartialEq, Eq)]
struct Entrance {
    index: u32,
    name: String,
    address: IpAddr,
}

/// Tests the active rules, which `tool` should have written for `rules`. Needs the [`record::test_lock`].
pub(super) fn test(rules: &RedirectRules, tool: &ToolArgs, others: &Others, patience: Duration) -> Report {
    let mut report = Report { at: clock::wall_ms() / 1000, ..Report::default() };
    let suspected = others.untracked_ports();
    let inbound = inbound_ports(rules, &suspected, Sockets::read_listeners().public_ports(&rules.users));
    let outbound =
        suspected.iter().copied().filter(|port| *port != USUAL_PORT && rules.takes_outbound(*port));
    let outbound: Vec<u16> =
        rules.outbound.map(|_| USUAL_PORT).into_iter().chain(outbound).take(MAX_PORTS).collect();
    let entrances = entrances().unwrap_or_else(|error| {
        report.obstacle = Some(error.to_string());
        Vec::new()
    });
    if entrances.is_empty() {
        report.obstacle.get_or_insert_with(|| "no network interface has an address yet".to_owned());
    } else if inbound.len() > MAX_PORTS || entrances.len() > MAX_ADDRESSES {
        report.obstacle = Some(format!("only {MAX_PORTS} ports at {MAX_ADDRESSES} addresses are tested"));
    }
    for entrance in entrances.iter().take(MAX_ADDRESSES) {
        let family = Network::host(entrance.address).family();
        let is_captured = tool.families().contains(&family);
        let plan = Plan {
            entrance,
            place: tool.place_of(family),
            inbound: &inbound[..inbound.len().min(MAX_PORTS)],
            inbound_listener: rules.inbound.as_ref().map(|(port, _)| *port),
            outbound: if is_captured { &outbound } else { &[] },
            outbound_listener: rules.outbound,
            has_names: rules.has_virtual_addresses && entrance.address.is_ipv4(),
            is_excluded: !is_captured,
            patience,
        };
        if let Err(error) = attempt::run(&plan, &mut report) {
            report.obstacle = Some(error.to_string());
        }
    }
    report.ipv6_escapes = guards::ipv6_escapes(rules, tool);
    report.missing = missing(rules, tool).map(str::to_owned);
    let inbound = report.inbound.iter().filter(|one| one.fate == InboundFate::Untracked).map(|one| one.to);
    let outbound = report.outbound.iter().filter(|one| one.fate == OutboundFate::Untracked).map(|one| one.to);
    report.suspect = others.suspect(&inbound.chain(outbound).map(|to| to.port()).collect());
    report
}

/// Lets the sidecar and `watch` know the result.
pub(super) fn publish(report: &Report) -> io::Result<()> {
    record::publish(&report_file(), &serde_json::to_vec(report)?)
}

/// Waits for a running test, and deletes its result and all that a killed one may have left.
pub(super) fn forget() -> io::Result<()> {
    let _lock = record::test_lock();
    attempt::clear_leftovers();
    remove_if_exists(&report_file())
}

/// A warning of what no test can find, because it is made as one user.
pub(super) fn caveat(rules: &RedirectRules, others: &Others) -> Option<String> {
    let listener = rules.outbound?;
    // With this table, the rules see the destinations. missed_rules.rs finds the exceptions.
    if rules.members_beside_hosts.is_some() && hosts::is_installed(rules) {
        return None;
    }
    (rules.members.is_none() && others.may_filter_by_user()).then(|| format!(
        "the firewall has rules for single users; they see captured calls go to port {listener} of loopback, so those for \
         destinations may no longer apply"
    ))
}

/// What was observed, in a line for each kind of caller.
pub(super) fn describe(report: &Report, rules: &RedirectRules) -> String {
    let mut text = String::new();
    if let Some((listener, _)) = &rules.inbound {
        let ports = report.ports();
        let fates: BTreeSet<InboundFate> = ports.iter().map(|(_, fate)| *fate).collect();
        let group = |fate: InboundFate| {
            let ports = ports.iter().filter(|(_, its)| *its == fate).map(|(port, _)| port.to_string());
            format!("{} at {}", fate.as_str(), ports.collect::<Vec<_>>().join(", "))
        };
        let groups = fates.into_iter().map(group).collect::<Vec<_>>().join("; ");
        let _ = writeln!(text, "outsiders: {}", if groups.is_empty() { "not verified" } else { &groups });
        let _ = match report.listening.is_empty() {
            true => {
                writeln!(text, "members:   not verified: no sidecar has answered the test at port {listener}")
            }
            false => writeln!(
                text,
                "members:   reach port {listener}; `outrigger status` shows the ports behind it"
            ),
        };
    }
    if rules.outbound.is_some() {
        let _ = writeln!(text, "calls:     {}", report.calls().map_or("not verified", OutboundFate::as_str));
    }
    text.extend(report.obstacle.iter().map(|obstacle| format!("not verified: {obstacle}\n")));
    text
}

/// The captured ports that deserve a test, the application's first.
fn inbound_ports(rules: &RedirectRules, suspected: &BTreeSet<u16>, listening: BTreeSet<u16>) -> Vec<u16> {
    // A port without a server is as closed as it was, unless that server is the application.
    let (first, later): (Vec<u16>, Vec<u16>) = listening
        .into_iter()
        .filter(|port| Some(*port) != rules.app_port)
        .partition(|port| suspected.contains(port));
    let mut ports: Vec<u16> = rules.app_port.into_iter().chain(first).chain(later).collect();
    ports.retain(|port| rules.takes_inbound(*port));
    if ports.is_empty() {
        // As in a pod whose application has not started.
        ports.extend((USUAL_PORT..=u16::MAX).find(|port| rules.takes_inbound(*port)));
    }
    ports
}

fn missing(rules: &RedirectRules, tool: &ToolArgs) -> Option<&'static str> {
    let lacks_filters = |family: &_| preserve::lacks_filters(rules, *family);
    tool.families()
        .iter()
        .any(lacks_filters)
        .then_some("the filters of `tc` that let the firewall decide about other ports are missing")
}

fn entrances() -> Result<Vec<Entrance>, ToolError> {
    run_words("ip", "-oneline address show up scope global").map(|listed| read_entrances(&listed))
}

/// Reads lines such as `2: eth0 inet 10.0.0.1/24 …`. Bridges for containers count only if there is no other interface.
fn read_entrances(listed: &str) -> Vec<Entrance> {
    let read = |line: &str| {
        let mut words = line.split_whitespace();
        let (index, name) = (words.next()?.strip_suffix(':')?.parse().ok()?, words.next()?.to_owned());
        let address = words.nth(1)?.split('/').next()?.parse().ok()?;
        (name != "lo" && !words.any(|word| word == "tentative")).then_some(Entrance { index, name, address })
    };
    let mut all: Vec<Entrance> = listed.lines().filter_map(read).collect();
    all.dedup_by_key(|one| (one.index, one.address.is_ipv4()));
    if !all.iter().all(|one| is_bridge(&one.name)) {
        all.retain(|one| !is_bridge(&one.name));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_outward_interface_is_tested_once_in_each_ip_version() {
        let listed = "1: lo    inet 10.1.1.1/32 scope global lo\n2: eth0    inet 10.0.0.1/24 scope global eth0\n\
                      2: eth0    inet 10.0.0.2/24 scope global secondary eth0\n\
                      2: eth0    inet6 fd00::2/64 scope global tentative\n2: eth0    inet6 fd00::1/64 scope global\n\
                      3: docker0    inet 172.17.0.1/16 scope global docker0\n4: tun0    inet 10.8.0.6 peer 10.8.0.5/32 scope global\n";
        let found: Vec<String> = read_entrances(listed).iter().map(|one| one.address.to_string()).collect();
        assert_eq!(found, ["10.0.0.1", "fd00::1", "10.8.0.6"]);
    }

    #[test]
    fn the_application_and_suspected_ports_are_tested_first_and_skipped_ones_never() {
        let rules = RedirectRules { app_port: Some(8080), ..RedirectRules::everything() };
        assert_eq!(
            inbound_ports(&rules, &[9090, 7].into(), [22, 443, 8080, 9090, 15006].into()),
            [8080, 9090, 443]
        );
        assert_eq!(inbound_ports(&RedirectRules::everything(), &[].into(), [].into()), [80]);
    }
}
