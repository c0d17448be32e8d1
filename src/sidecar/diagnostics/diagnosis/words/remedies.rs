//! What to do about a finding, where its facts allow more than the catalogue says.

use std::collections::BTreeSet;

use super::{View, expiry};
use crate::diagnosis::{
    catalogue::{Kind, Severity},
    finding::{Fact, Finding},
    observations::{
        Barrier, CaptureGap, DeniedCaller, Endpoint, Failures, Hosts, Outage, Source, Trouble, Way,
    },
};
use outrigger_config::ALL_SERVICES;
use outrigger_journal::{ANONYMOUS, RejectedClient};
use outrigger_membership::JoinObstacle;
use outrigger_net::Link;
use outrigger_process::changes::{Change, Edit, Topic};
use outrigger_types::RecordKind;

pub(super) fn remedy(group: &[&Finding<'_>], view: View) -> String {
    let finding = group[0];
    if let Some(remedy) = upgrade(group) {
        return remedy;
    }
    let remedy = specific(finding, view).unwrap_or_else(|| {
        let is_alone = group.iter().all(|other| other.node == finding.node);
        let is_one_service = group.iter().all(|other| other.service == finding.service);
        let node = if is_alone { finding.node } else { "NODE" };
        finding.kind.entry().remedy.replace("NODE", node).replace(
            "SERVICE",
            finding.callee.unwrap_or(if is_one_service { finding.service } else { "SERVICE" }),
        )
    });
    let remedy = if may_be_network_policy(finding) { format!("{remedy}; {NETWORK_POLICY}") } else { remedy };
    let remedy = remedy + &way_around(finding).or_else(|| conversion(finding)).unwrap_or_default();
    match finding.change.map(|change| undo(change, finding)) {
        Some(undo) if finding.follows_change => format!("{undo}; or {remedy}"),
        Some(undo) => format!("{remedy}; if that change was a mistake, {undo}"),
        None if finding.severity == Severity::Passing => {
            format!("this is normal during a start or a stop; if it lasts: {remedy}")
        }
        None => remedy,
    }
}

/// The remedy for a problem of all instances of a version. `otherwise` is that for one instance.
pub(crate) fn version_remedy(service: &str, version: &str, otherwise: &str) -> String {
    format!(
        "`outrigger top --to {}` compares the versions; send no requests to {}, or roll it back; otherwise {otherwise}",
        word(service),
        word(version)
    )
}

/// The remedy if all of `group` are at sidecars that are too old for an entry. To change or remove it would take it from the others.
fn upgrade(group: &[&Finding<'_>]) -> Option<String> {
    let keys: Option<Vec<_>> = group.iter().map(|finding| unreadable_entry(finding)).collect();
    let nodes: BTreeSet<_> = group.iter().map(|finding| finding.node).collect();
    Some(format!(
        "upgrade the sidecar of {}: a release before 0.6 cannot read `{}`; keep the entry, which holds at the newer sidecars",
        Vec::from_iter(nodes).join(", "),
        keys?.first()?
    ))
}

/// The entry behind `finding`, if its sidecar is too old for it.
fn unreadable_entry<'a>(finding: &Finding<'a>) -> Option<&'a String> {
    finding.observer.unreadable_entries.iter().find(|key| match finding.fact {
        Fact::Denial(DeniedCaller { barrier: Barrier::SharedRule { name, .. }, .. }) => {
            key.strip_prefix(RecordKind::Intention.prefix()) == Some(name)
        }
        _ => finding.kind == Kind::SharedLeftOut && **key == finding.subject,
    })
}

/// The setting that would send the calls of `finding` to endpoints that work.
fn way_around(finding: &Finding<'_>) -> Option<String> {
    let call = finding.observer.calls.iter().find(|call| Some(&*call.service) == finding.callee)?;
    match &call.split_route {
        Some(route) => Some(format!(
            "; `failover: true` in the route `{route}` lets the rest of its split take these requests"
        )),
        None => (call.panic_threshold.is_some() && finding.kind == Kind::EndpointsOut)
            .then(|| "; without `panic_threshold`, only the healthy endpoints get requests".to_owned()),
    }
}

/// Whether pods do not respond at all. Their probes pass under any policy, so Kubernetes shows no problem.
fn may_be_network_policy(finding: &Finding<'_>) -> bool {
    let is_silent = |endpoint: &Endpoint| {
        matches!(endpoint.outage, Some((Outage::Unreachable, _)))
            || matches!(
                endpoint.trouble,
                Some((Trouble::Silent { .. } | Trouble::Failing { status: 0, .. }, _))
            )
    };
    let is_pod = finding.observer.process.is_pod;
    let cannot_connect =
        finding.failures.is_some_and(|group| !group.is_remote && group.reason == "connect_timeout");
    match finding.call {
        Some(call) => {
            matches!(call.source, Source::Pods(_)) && (cannot_connect || call.endpoints.iter().any(is_silent))
        }
        None => is_pod && matches!(finding.kind, Kind::PortBlockedIn | Kind::PortBlockedOut),
    }
}

/// The command after which machines like this absent one are no longer expected back.
fn conversion(finding: &Finding<'_>) -> Option<String> {
    let Fact::Absent(machine) = finding.fact else { return None };
    let arguments = if machine.invitation.is_empty() { "ID --earlier '*'" } else { &machine.invitation };
    (finding.kind == Kind::MemberAbsent && !machine.is_server).then(|| {
        format!("; if such machines come and go, as in an autoscaling group, run `outrigger invite --make-disposable {arguments}` once")
    })
}

/// How to let in a client that has no certificate.
fn admit(finding: &Finding<'_>, client: &RejectedClient) -> Option<String> {
    let process = &finding.observer.process;
    let own_port = finding.observer.application.as_ref().and_then(|own| own.port);
    let text = if process.is_pod {
        &format!(
            "if it should get in, exempt the port with the annotation `outrigger.dev/skip-inbound: \"{}\"`",
            client.port
        )
    } else if finding.observer.rejected_members.contains(&client.address) {
        &format!(
            "that machine has a sidecar, so the call was not captured there; if it comes from a container on a bridge, {CONTAINERS}; \
             otherwise run `outrigger status` on that machine"
        )
    } else if ![own_port, process.inbound_port].contains(&Some(client.port)) {
        "if it should get in, give it a sidecar, or add the port to `mtls.open_ports`"
    } else if client.is_tls {
        "if it should get in, give it a sidecar, or let it call the application directly; under capture, that needs \
         `--skip-inbound` for the port"
    } else {
        return None;
    };
    Some(text.to_owned())
}

const CONTAINERS: &str = "run the container with `--network host`, or give it a sidecar of its own, or add the called port to \
    `mtls.open_ports` of the called member";

fn capture(gap: CaptureGap) -> Option<String> {
    const WATCH: &str = "`outrigger iptables watch` must run: `systemctl restart outrigger-interfaces`; if this stays, read the \
        log of that unit, and check that the sidecar can write to `mesh.data_dir`";
    match gap {
        CaptureGap::SameUser => Some("give its container another `runAsUser`".to_owned()),
        CaptureGap::Members | CaptureGap::Hosts => Some(WATCH.to_owned()),
        CaptureGap::Destinations => Some(
            "set `listeners.capture: all` if no outbound rule of the firewall tells users apart".to_owned(),
        ),
        CaptureGap::OutboundRule(port) => Some(format!(
            "add a rule that says who may connect there, and so reach every host on the list, such as \
             `iptables -I OUTPUT -p tcp --dport {port} -m owner --uid-owner USER -j REJECT`"
        )),
        _ => None,
    }
}

/// How to let `caller` reach `own` at `ports`, or at all if there are none.
pub(crate) fn how_to_allow(barrier: &Barrier, caller: &str, own: &str, ports: &[u16]) -> String {
    let options: String = ports.iter().flat_map(|port| [" --port ".to_owned(), port.to_string()]).collect();
    let key = if ports.is_empty() { String::new() } else { format!(", ports: {ports:?}") };
    let allow = format!("outrigger intentions allow {caller} --to {own}{options}");
    let whom = if caller == ANONYMOUS { "every client without a sidecar" } else { "this caller" };
    match barrier {
        Barrier::NoSharedRule => format!("`{allow}` allows {whom}"),
        Barrier::NoPodRule => format!(
            "to allow {whom}, add `{{ source: {caller}, destination: {own}, action: allow{key} }}` to `intentions` in a \
             ConfigMap with the label `outrigger.dev/rules`"
        ),
        Barrier::NoFileRule => {
            format!(
                "to allow {whom}, add `{{ source: {caller}, action: allow{key} }}` to `intentions.rules` of {own}"
            )
        }
        Barrier::SharedRule { name, default_denies } => {
            let then = if *default_denies { format!(" && {allow}") } else { String::new() };
            format!(
                "`outrigger intentions rm {}{then}` allows {whom}, and removes the rule for all others, too",
                word(name)
            )
        }
        Barrier::FileRule => {
            let port = ports.first().map(|port| format!(" --port {port}")).unwrap_or_default();
            format!("remove the rule; `outrigger intentions test --from {caller} --to {own}{port}` names it")
        }
        Barrier::Passthrough => format!("set it to `true` for {own}, and restart the sidecar"),
        Barrier::RequestChecks => format!("remove `intentions.ext_authz` and the required JWT of {own}"),
        Barrier::ExternalAuthorization => "check the service in `intentions.ext_authz`, and its log".into(),
        Barrier::Lifted => ENDS_SOON.into(),
    }
}

fn undo(change: &Change, finding: &Finding<'_>) -> String {
    let key = &change.key;
    if key.is_empty() {
        "undo that change of the file".into()
    } else if change.is_rollout {
        format!("`outrigger rollout abort {}` undoes it", word(key.split_once('/').unwrap_or_default().1))
    } else if let Some(service) = key.strip_prefix(RecordKind::Canary.prefix())
        && change.edit != Edit::Removed
    {
        format!("`outrigger canary abort {}` undoes it", word(service))
    } else {
        let note = if finding.observer.process.is_pod {
            "; an entry from Kubernetes must be changed there"
        } else {
            ""
        };
        format!(
            "`outrigger state revert {} --only {}` undoes it{note}",
            change.revision.saturating_sub(1),
            word(key)
        )
    }
}

fn specific(finding: &Finding<'_>, view: View) -> Option<String> {
    const COPY_KEY: &str = "start a member that has the key, and check the network to it; or copy `keyring` from the \
        `mesh.data_dir` of such a member into that of this sidecar, and restart it. If all of them are lost, rotate the \
        gossip key on a server";
    let process = &finding.observer.process;
    let text = match finding.fact {
        Fact::Reported(condition) => &condition.remedy,
        Fact::MissingKey(_) | Fact::JoinError(JoinObstacle::KeyReplaced, _) => COPY_KEY,
        Fact::JoinError(JoinObstacle::SeedsAbsent, _) => {
            "check that `mesh.join` names a current member that runs, and the network to it"
        }
        Fact::ExternalStore(_) => {
            "check etcd and `store.etcd`; until then the last known configuration is used"
        }
        Fact::Capture(gap) => return capture(gap),
        Fact::Tested(fault) => &fault.remedy(process.outbound_port.unwrap_or_default()),
        Fact::MissedRule(_) => outrigger_net::capture::MissedRule::REMEDY,
        Fact::Exposed(address) => &outrigger_config::exposure_remedy(address.port()),
        Fact::Reconnected => ENDS_SOON,
        Fact::Expiry(thing) => return expiry::remedy(thing),
        Fact::Lapsed(_) => &format!(
            "run `outrigger invite {}` on a server, and the line that it prints on this machine; then restart this sidecar",
            finding.service
        ),
        Fact::Silent(_) if finding.kind != Kind::MemberSilent => {
            "run `outrigger status` on that machine; it says how to get a new certificate"
        }
        // The others may have a quorum without this server, and a recovery would then split the store.
        Fact::VotersRunning(_) => {
            "ask again in a few seconds, because a server may have just stopped; if this message stays, check that the \
             servers reach each other on the port of the store, run `outrigger raft status` on each, and do not recover the store"
        }
        Fact::Stalled(_) | Fact::Link(Link { only_large: true, .. }) => {
            "compare the MTU of both machines and of any tunnel between them, and let ICMP pass the firewalls"
        }
        Fact::NoEndpoints(call) => match call.source {
            Source::Dns | Source::List => "correct the name or the DNS server",
            Source::Pods(_) | Source::DeletedService => {
                "`kubectl describe service` shows the Service and its pods"
            }
            Source::Members | Source::OtherMembers => return None,
        },
        Fact::AllOut(call)
            if call.endpoints.iter().all(|one| matches!(one.outage, Some((Outage::Unhealthy, _)))) =>
        {
            "compare port and path in `health_check` of the service with what its instances serve"
        }
        Fact::Shortage(shortage) => &more_instances(finding.service, shortage.has_instance),
        Fact::Failures(group) => setting(finding, group)?,
        Fact::Denial(denied) if denied.is_partial && denied.barrier != Barrier::ExternalAuthorization => {
            "compare the requests in `outrigger tap --recent --status 403` with the permissions in `outrigger intentions ls`"
        }
        Fact::Denial(denied) => {
            let ports = if denied.is_by_port { &denied.ports[..] } else { &[] };
            &how_to_allow(&denied.barrier, &denied.caller, finding.service, ports)
        }
        Fact::Client(client) => return admit(finding, client),
        Fact::None if finding.kind == Kind::ContainersStopped => CONTAINERS,
        Fact::UnlistedHosts(hosts) => &allow_hosts(finding, hosts),
        Fact::UnresolvedHosts(_) => {
            "make the name resolve on this machine, or add the called address to `egress.hosts`"
        }
        // Without a sidecar, `tap --to` does not know the name of the peer.
        Fact::Share(..) if finding.call.is_some_and(|call| call.way == Way::Address) => {
            "`outrigger tap --recent --failed` shows the requests"
        }
        _ if !matches!(finding.kind, Kind::ServiceFailing | Kind::ServiceSlow | Kind::CallsDenied) => {
            return None;
        }
        _ if view == View::Sidecar && finding.observer.mesh.live > 0 => {
            "`outrigger status --all` looks for the cause; in Kubernetes, run it on a server"
        }
        _ if finding.follows_change => return None,
        _ => &format!(
            "the cause is not known; `outrigger tap --recent --to {}` shows the calls",
            finding.callee?
        ),
    };
    Some(text.to_owned())
}

fn more_instances(service: &str, has_instance: bool) -> String {
    if has_instance {
        format!(
            "start more instances of `{service}`, or raise its `concurrency.limit` if each can take more at once"
        )
    } else {
        format!(
            "start an instance of `{service}`; an autoscaler can do that when `outrigger_queue_waiting` is above 0"
        )
    }
}

fn setting(finding: &Finding<'_>, group: &Failures) -> Option<&'static str> {
    Some(match group.setting()? {
        (Kind::CallsRejected, Topic::Capacity) => "raise the limit, or send less",
        (Kind::CallsRejected, Topic::Token) => {
            "let the caller send a valid token, or correct the settings for JWTs"
        }
        (Kind::CallsRejected, _) if finding.observer.process.is_pod => {
            "a backend may be missing; `kubectl describe` shows the conditions of the HTTPRoute or GRPCRoute"
        }
        (Kind::CallsRejected, _) => "correct the route; `outrigger routes ls` shows it",
        (Kind::CallsUnrouted, _) if group.is_tcp && group.reason == "no_route" => {
            "start the service, or correct its name; `outrigger members` lists the members"
        }
        _ if group.reason == "identity_header" => {
            "let the caller leave out these headers; the sidecar cannot rename them after malformed HTTP or an upgrade"
        }
        _ if group.reason == "tls_plaintext" => "compare `tls` of the service with what the endpoint speaks",
        _ if group.reason == "http2_unsupported" => {
            "remove `protocol: http2`, or let the endpoint speak HTTP/2"
        }
        _ => return None,
    })
}

fn allow_hosts(finding: &Finding<'_>, hosts: &Hosts) -> String {
    let own = finding.service;
    let is_pod = finding.observer.process.is_pod;
    let place = match (hosts.policy.as_deref(), &hosts.allowed) {
        (None, _) if is_pod => "`service.egress.hosts` in the settings of the pod".to_owned(),
        (None, _) => "`service.egress.hosts` in the configuration file".to_owned(),
        (Some(ALL_SERVICES), _) => {
            format!("`egress.hosts` of the policy for `*`, or give `{own}` a policy with a list of its own")
        }
        (Some(policy), _) if is_pod => format!("`egress.hosts` of the policy `{policy}`, in its ConfigMap"),
        (Some(policy), None) => format!("`egress.hosts` of the policy `{policy}`"),
        (Some(policy), Some(allowed)) => {
            let quoted =
                |host: &String| if host.contains(['*', '[']) { format!("\"{host}\"") } else { host.clone() };
            let all: Vec<_> = allowed.iter().chain(hosts.unlisted.iter().take(20)).map(quoted).collect();
            let setting = word(&format!("egress.hosts=[{}]", all.join(", ")));
            format!("the list: `outrigger policies set {policy} {setting}`")
        }
    };
    let next = if hosts.is_enforced { "" } else { "; then set `egress.mode` to `enforce`" };
    format!("add the hosts that {own} needs to {place}{next}")
}

/// `text` as one word of a shell.
fn word(text: &str) -> String {
    let is_plain = text.chars().all(|char| char.is_ascii_alphanumeric() || "._-/".contains(char));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

const NETWORK_POLICY: &str = "between pods with sidecars, a NetworkPolicy must allow port 15006 and the other ports of the mesh: \
    see `networkPolicies` in the chart";
const ENDS_SOON: &str = "ask again in 20 s, when these calls no longer count";
