//! Writes findings in English. This is the last step: no decision reads its result.

mod calls;
mod expiry;
mod remedies;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

pub(crate) use self::remedies::how_to_allow;
pub(super) use self::{calls::effect, remedies::version_remedy};
use super::{
    catalogue::Kind,
    finding::{Fact, Finding},
    observations::{CaptureGap, Hosts, Keyspaces, Silence, Store, Time},
};
use outrigger_identity::ca::Stamp;
use outrigger_net::Link;
use outrigger_process::changes::{Change, Edit};
use outrigger_store::QuotaUse;
use outrigger_types::{counted, short_duration};

/// Whose status is written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum View {
    Sidecar,
    Mesh,
}

/// The text and the remedy for findings that are one problem.
pub(super) fn describe(group: &[&Finding<'_>], view: View) -> (String, String) {
    let first = group[0];
    let mut text = match first.fact {
        Fact::Port(_) => ports(group),
        Fact::Shortage(_) => calls::shortage(group),
        Fact::EndsAt(_) if view == View::Mesh && first.kind == Kind::CertificateNotRenewed => {
            let ends = group.iter().filter_map(|finding| Some(finding.observer.certificates.validity?.1));
            format!(
                "no server renews the certificates; the first {}",
                expiry(first, ends.min().unwrap_or_default())
            )
        }
        Fact::Outage(_) if view == View::Sidecar => calls::some_out(group),
        Fact::Trouble(Some(_), _) if view == View::Sidecar => {
            format!("`{}`: {}", first.subject, first_of(calls::states(group), 3, "; "))
        }
        Fact::Tested(_) | Fact::Exposed(_) => distinct(group, view),
        Fact::Link(_) | Fact::Denial(_) | Fact::Client(_) | Fact::Absent(_) | Fact::Behind(_) => {
            distinct(group, view)
        }
        _ if matches!(first.kind, Kind::MemberLockedOut | Kind::MemberExpiring) => distinct(group, view),
        _ if view == View::Sidecar => distinct(group, view),
        Fact::Share(..) | Fact::Failures(_) if group.iter().any(|other| other.node != first.node) => {
            format!("{} (counted at {})", text(first, view), first.node)
        }
        _ => text(first, view),
    };
    if group.iter().all(|finding| finding.gets_only_copies) {
        text.push_str("; it gets mirrored requests, for which no caller waits");
    }
    if let Some(change) = first.change {
        text = format!("{text}; {}", describe_change(change, first));
    }
    (text, remedies::remedy(group, view))
}

/// RFC 3339.
pub(super) fn time(time: Time) -> String {
    Stamp::from_unix(time).to_string()
}

fn distinct(group: &[&Finding<'_>], view: View) -> String {
    let texts: BTreeSet<_> = group.iter().map(|finding| text(finding, view)).collect();
    first_of(&texts, 3, "; ")
}

#[expect(clippy::too_many_lines, reason = "one table, read from top to bottom")]
fn text(finding: &Finding<'_>, view: View) -> String {
    let Finding { subject, node, service, .. } = finding;
    let lead = finding.kind.entry().text.replace("{}", subject);
    match finding.fact {
        Fact::None | Fact::Port(_) => lead,
        Fact::Quote(text) | Fact::MissingKey(text) | Fact::JoinError(_, text) => lead + text,
        Fact::Names(names) => lead + &first_of(names, 10, ", "),
        Fact::Reported(condition) => condition.text.clone(),
        Fact::Capture(gap) => capture(gap),
        Fact::Tested(fault) => fault.to_string(),
        Fact::MissedRule(missed) if finding.observer.hosts.as_ref().is_some_and(|hosts| hosts.is_pending) => {
            missed.describe_held_list()
        }
        Fact::MissedRule(missed) => missed.describe_enforced_list(),
        Fact::Tracked(count, limit) => {
            format!("the kernel tracks {count} of at most {limit} connections{lead}")
        }
        Fact::Exposed(address) => format!("the application listens at {address}{lead}"),
        Fact::Disk(disk) => {
            format!("{} of disk space left for {subject}", bytesize::ByteSize(disk.free).display().si())
        }
        Fact::Expiry(thing) => expiry::text(finding, thing),
        Fact::Lapsed(end) => {
            format!("the certificate expired at {}, and the servers refuse to renew it", time(end))
        }
        Fact::LockedOut(machine) => {
            format!("{node} of `{service}` {lead}: {}", expiry::lapse(finding, machine))
        }
        Fact::Clock(clock) if view == View::Mesh => format!("its clock is {}", clock.describe()),
        Fact::Clock(clock) => {
            format!(
                "the clock of {} is {}",
                if subject.is_empty() { "this machine" } else { node },
                clock.describe()
            )
        }
        Fact::LastBackup(Some(saved)) => format!("the last backup of the mesh is from {}", time(saved)),
        Fact::LastBackup(None) => "the mesh has had no backup since its store was restored".into(),
        Fact::UnusableFiles(error) => format!("the files of `{subject}` cannot be used: {error}"),
        Fact::EndsAt(end) => format!("{lead}; it {}", expiry(finding, end)),
        Fact::ShutOut => {
            "the members say that the certificate of this sidecar is revoked, as for a removed member".into()
        }
        Fact::Reconnected => "this sidecar was cut off from the mesh until a moment ago".into(),
        Fact::Original(address) => format!("{lead} at {address}, and takes no part in the mesh"),
        Fact::SameCertificate(other) => {
            format!(
                "{other} at {subject} has the certificate of this member, so one of them is a copy of the other"
            )
        }
        Fact::Unannounced(caller, address) => format!("`{caller}` called {address} {lead}"),
        Fact::Link(link) => lossy_link(&finding.observer.member.node, node, link),
        Fact::Stalled(count) => format!(
            "packets between {} and {node} are lost: data on {} is not acknowledged, while the small packets of gossip arrive",
            finding.observer.member.node,
            counted(count, "connection")
        ),
        Fact::Silent(member) => match member.cause {
            Silence::Revoked => "its certificate is revoked".into(),
            Silence::Expired => "its certificate has expired".into(),
            _ => lead + &member.error,
        },
        Fact::Absent(_) if view == View::Mesh => format!("the machine {lead}"),
        Fact::Absent(machine) => format!("{node} of `{service}` (last at {}) {lead}", machine.address),
        Fact::Behind(other) => {
            format!("{node} has older shared rules and routes than {other}, and may accept denied callers")
        }
        Fact::LimitShare(percent) => format!("{lead} {percent} %: half of the instances or more are silent"),
        Fact::Stores(Store { stores, .. }) => {
            let each = stores.iter().map(|(id, nodes)| format!("{id:016x} ({})", first_of(nodes, 10, ", ")));
            let each = first_of(each, 10, ", ");
            format!("the mesh has {} stores, whose rules and routes may differ: {each}", stores.len())
        }
        Fact::Unlisted => {
            "this sidecar gets no replica of the store, because it has not joined as a server: set \
                           `store.mode: client`, or let it join with `outrigger invite --server`"
                .into()
        }
        Fact::VotersLost(Store { voters, .. }) => match &voters[..] {
            [] => "the store has no quorum yet: it is not bootstrapped, or was not discovered".into(),
            [only] => format!("{lead}: its only voter ({only}) does not respond, so writes fail"),
            all => format!(
                "{lead}: most of its {} voters ({}) do not respond, so writes fail",
                all.len(),
                all.join(", ")
            ),
        },
        Fact::VotersRunning(Store { voters, live_voters, .. }) => format!(
            "this server has NO QUORUM, so writes through it fail, although gossip still lists {} of the {} voters ({}) as alive",
            live_voters.len(),
            voters.len(),
            live_voters.join(", ")
        ),
        Fact::FewVoters(store) => few_voters(store).unwrap_or_default(),
        Fact::ExternalStore(errors) => format!("etcd cannot be used, so writes fail: {errors}"),
        Fact::Quota(quota) => lead + &quota_usage(quota),
        Fact::Keyspaces(Keyspaces { bytes, removed_bytes, max_bytes, .. }) => {
            let [used, removed, all] = [bytes, removed_bytes, max_bytes].map(|bytes| bytes >> 20);
            format!(
                "leaderless keyspaces use {used} of {all} MiB on this server, including {removed} MiB of tombstones of the last day{lead}"
            )
        }
        Fact::Refusal(own) => {
            format!("{lead} {}: {}", own.address, own.refusal.as_deref().unwrap_or_default())
        }
        Fact::Trouble(None, trouble) => format!("the application {}", calls::trouble(trouble)),
        Fact::Trouble(Some(endpoint), _) | Fact::Outage(endpoint) => calls::endpoint(finding, endpoint, view),
        Fact::NoEndpoints(call) => calls::no_endpoints(call),
        Fact::AllOut(call) => calls::all_out(finding, call),
        Fact::Share(part, all, fate) => lead + &calls::share(finding, part, all, fate),
        Fact::Slowness(current, usual) => {
            format!("{lead}: its median latency is {}, usually {}", millis(current), millis(usual.max(1)))
        }
        Fact::Shortage(_) => calls::shortage(&[finding]),
        Fact::Failures(group) => calls::failures(finding, group),
        Fact::Denial(denied) => calls::denial(service, denied),
        Fact::Client(client) => {
            let how = if client.is_tls { "with its own TLS" } else { "in plaintext" };
            let times = counted(client.count, "time");
            format!("{} called port {subject} {how} {times}, {lead}", client.address)
        }
        Fact::UnlistedHosts(Hosts { unlisted, .. }) => {
            format!("{lead} {service} → {}", first_of(unlisted, 20, ", "))
        }
        Fact::UnresolvedHosts(Hosts { unresolved, .. }) => {
            let hosts = first_of(unresolved, 20, ", ");
            format!("{lead} {service} → {hosts}: DNS gives the sidecar no usable address for the name")
        }
    }
}

fn describe_change(change: &Change, finding: &Finding<'_>) -> String {
    let age = match change.at {
        0 => String::new(),
        at => format!(", {} ago", seconds(finding.observer.age(at))),
    };
    let settings = match change.settings.first() {
        Some(_) if change.edit == Edit::Changed => format!(" (`{}`)", change.settings.join("`, `")),
        // A whole service or route of the file, whose keys include all defaults.
        Some(path) if change.key.is_empty() => format!(" (`{}`)", first_of(path.split('.').take(2), 2, ".")),
        _ => String::new(),
    };
    let lead = if finding.follows_change { "this began when " } else { "" };
    let verb = match change.edit {
        Edit::Added if change.at == 0 => "last written",
        Edit::Added => "added",
        Edit::Changed => "changed",
        Edit::Removed => "removed",
    };
    match &*change.key {
        "" => format!(
            "{lead}the configuration file of {} was changed{settings}{age}",
            finding.observer.member.node
        ),
        key => format!("{lead}`{key}` was {verb}{settings} at revision {}{age}", change.revision),
    }
}

fn expiry(finding: &Finding<'_>, end: Time) -> String {
    format!("expires in {}, at {}", seconds(end.saturating_sub(finding.observer.at)), time(end))
}

/// One sentence for each set of senders.
fn ports(group: &[&Finding<'_>]) -> String {
    let mut senders = BTreeMap::<&str, BTreeSet<&str>>::new();
    for finding in group {
        let from = match finding.fact {
            Fact::Port(blocked) if finding.kind == Kind::PortBlockedIn => &blocked.peer.node,
            Fact::Port(_) => &finding.observer.member.node,
            _ => continue,
        };
        senders.entry(finding.node).or_default().insert(from);
    }
    let mut receivers = BTreeMap::<_, Vec<_>>::new();
    senders.into_iter().for_each(|(to, from)| receivers.entry(from).or_default().push(to));
    let ways = receivers
        .iter()
        .map(|(from, to)| format!("from {} to {}", first_of(from, 5, ", "), first_of(to, 5, ", ")));
    format!("{} {} does not arrive", group[0].subject, first_of(ways, 3, ", and "))
}

fn lossy_link(from: &str, to: &str, Link { sent, resent, only_large, .. }: &Link) -> String {
    match only_large {
        true => format!("large packets from {from} to {to} are lost, while small ones arrive"),
        false => {
            format!("packets from {from} to {to} are lost: {from} sent {resent} of {sent} TCP segments again")
        }
    }
}

fn capture(gap: CaptureGap) -> String {
    const SOURCE: &str = "servers see the address of this machine instead of their callers', and may admit or refuse the wrong ones";
    const CONNECT: &str =
        "`connect()` succeeds for closed ports and absent hosts, so clients may not fail over";
    match gap {
        CaptureGap::AllRules => Kind::CaptureMissing.entry().text.to_owned(),
        CaptureGap::SameUser => {
            "a program in this pod runs as the sidecar's user, so its calls bypass the mesh and any list of allowed hosts"
                .to_owned()
        }
        CaptureGap::Members => {
            "the firewall's rules lack the addresses of some members, so programs call them in plaintext"
                .to_owned()
        }
        CaptureGap::Hosts => {
            "the list of allowed hosts is not enforced: calls to hosts outside the mesh are not redirected"
                .to_owned()
        }
        CaptureGap::Destinations => "the kernel refuses the rules that show this machine's firewall the destinations of captured \
            calls: a list of allowed hosts would bypass its outbound rules"
            .to_owned(),
        CaptureGap::OutboundRule(port) => format!(
            "this machine's firewall has outbound rules for single users, but none for port {port} of loopback, where captured calls \
             go: a list of allowed hosts would bypass them"
        ),
        CaptureGap::Capability => format!("the sidecar lacks CAP_NET_RAW: {SOURCE}, and {CONNECT}"),
        CaptureGap::SourceRules => {
            format!(
                "the rules for `listeners.preserve_source` are missing or do not work: {SOURCE}, and {CONNECT}"
            )
        }
        CaptureGap::Interface(index) => format!(
            "callers on the interface with the index {index} reach only the application: `outrigger iptables watch` has not \
             added the filter that lets the firewall decide about other ports"
        ),
        CaptureGap::Gate => {
            format!("the sidecar cannot hold new connections, for the reason in its log: {CONNECT}")
        }
    }
}

fn few_voters(store: &Store) -> Option<String> {
    let shortage = store.warnings.voters.as_ref()?;
    let few = format!("only {} of {}", shortage.present, counted(shortage.expected, "voter"));
    // A stopped server stays a voter, and the leader hears of its return some seconds later.
    let text = match store.voters.len() > shortage.present {
        true => format!("the leader of the store saw {few} running at its last check"),
        false => format!("the store has {few}"),
    };
    let gone: Vec<_> =
        store.voters.iter().filter(|voter| !store.live_voters.contains(voter)).cloned().collect();
    Some(
        text + &clause("; not running: ", &gone)
            + &clause("; not admitted because of their service: ", &shortage.excluded),
    )
}

fn quota_usage(quota: &QuotaUse) -> String {
    const KEYS: &str = "requests with a new idempotency key are rejected";
    let (users, effect) = match (quota.name.as_str(), quota.name.strip_prefix("idempotency/")) {
        (_, Some("")) => ("idempotency records of sidecars of an earlier release", KEYS),
        (_, Some(service)) => (&*format!("idempotency records of `{service}`"), KEYS),
        ("idempotency", _) => ("idempotency records of all services", KEYS),
        ("applications", _) => {
            ("keys of applications", "their writes are rejected, routes and rules are not affected")
        }
        ("mesh", _) => ("shared entries", "only the operator can add more"),
        (name, _) => (name, "writes are rejected"),
    };
    let [used, size] = [quota.bytes, quota.max_bytes].map(|bytes| bytes as f64 / f64::from(1 << 20));
    let keys = quota.max_keys.map_or_else(String::new, |max| format!(" and {} of {max} keys", quota.keys));
    let usage = format!("{users} use {used:.1} of {size:.1} MiB{keys}");
    if quota.is_full() { format!("{usage}; {effect}") } else { usage }
}

/// At most `limit` items, and the number of the others.
pub(crate) fn first_of(
    items: impl IntoIterator<Item = impl ToString>,
    limit: usize,
    separator: &str,
) -> String {
    let mut items = items.into_iter();
    let first: Vec<_> = items.by_ref().take(limit).map(|item| item.to_string()).collect();
    match items.count() {
        0 => first.join(separator),
        more => format!("{} and {more} more", first.join(separator)),
    }
}

/// `lead` and some of the names, or nothing if there are none.
fn clause(lead: &str, names: &[String]) -> String {
    if names.is_empty() { String::new() } else { format!("{lead}{}", first_of(names, 5, ", ")) }
}

fn seconds(seconds: u64) -> String {
    short_duration(Duration::from_secs(seconds))
}

fn millis(millis: u64) -> String {
    short_duration(Duration::from_millis(millis))
}
