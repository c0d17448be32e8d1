//! The answers of both sidecars about a TCP connection. It has no route and no headers: its address and the rules decide.

use std::net::{IpAddr, SocketAddr};

use crate::{
    diagnosis::words::how_to_allow,
    explain::{
        answer::{Answer, Hop, Outcome, Step},
        egress,
        request::{Forwarded, Head},
        service,
        settings::Local,
        traffic,
    },
    status::denial::Rules,
};
use outrigger_policy::authz::{Action, EnforcementMode, Port, Reason};
use outrigger_rt::clock;
use outrigger_snapshot::{
    Cluster, Endpoint, Protocol, SelectionId, Version,
    listeners::{MtlsMode, TcpListenerParams},
};
use outrigger_types::{EndpointState, RecordKind};

/// What the caller's sidecar does with a connection to `host`.
pub(crate) fn outbound(local: &Local, host: &str, port: Option<u16>) -> Answer {
    let mut answer = Answer::default();
    let (name, ip) =
        (host.strip_suffix(".mesh").unwrap_or(host), host.trim_matches(['[', ']']).parse::<IpAddr>().ok());
    let is_loopback = host == "localhost" || ip.is_some_and(|ip| ip.is_loopback());
    let service_of = |listener: &TcpListenerParams| match is_loopback {
        true => listener.service.clone().filter(|_| Some(listener.address.port()) == port),
        false => listener
            .service
            .iter()
            .chain(listener.routes.iter().map(|route| &route.service))
            .find(|one| ***one == *name)
            .cloned(),
    };
    let mut listeners = local.config.listeners.tcp.iter().enumerate();
    let listener = listeners
        .find_map(|(at, listener)| Some((at, listener, local.snapshot.cluster(&service_of(listener)?)?)));
    if let Some((at, listener, cluster)) = listener {
        let place = local.file.place(&["listeners", "tcp", &at.to_string()]);
        answer.step("listener", format!("`listeners.tcp`, to {}", cluster.params.name)).at(place).state =
            Some(listener.address.to_string());
        to_service(local, cluster, &mut answer);
    } else if local.config.listeners.dns.is_some() && (name != host || is_short_name(local, name)) {
        answer
            .step("listener", "captured at the address of the name")
            .at(local.section(&["listeners"]).place("dns"));
        let services = local.snapshot.kubernetes.as_ref();
        match services.zip(port).and_then(|(all, port)| all.behind(host, port)) {
            Some(port) if local.snapshot.cluster(port.name).is_none() => {
                let why =
                    format!("{} is a Kubernetes Service, whose pods are chosen at the first call", port.name);
                answer.unknown("service", &why);
            }
            Some(port) => by_name(local, port.name, &mut answer),
            None => by_name(local, name, &mut answer),
        }
        if name == host && port.is_some() {
            let hint = format!(
                "every port of `{name}.mesh` leads to the application; for another program, name an address"
            );
            answer.step("hint", hint);
        }
    } else if local.snapshot.passthrough.is_none() || is_loopback {
        let why =
            format!("no entry of `listeners.tcp` leads to {host}, and such connections are not captured");
        match ip {
            Some(_) => answer.unknown("listener", &why),
            None => reject(&mut answer, "listener", &why),
        };
    } else if is_left_alone(local, name, ip) {
        answer
            .step("listener", "only calls within the mesh are captured")
            .at(local.section(&["listeners"]).place("capture"));
        answer.end(Outcome::Forwarded, format!("sent directly to {name}, outside the mesh"));
    } else {
        answer.step("listener", "captured").at(local.section(&["listeners"]).place("transparent"));
        captured(local, name, ip, port, &mut answer);
    }
    answer
}

/// What the called sidecar does with a connection of `caller`. Without `port` it is for the application.
pub(crate) fn inbound(local: &Local, caller: Option<&str>, port: Option<u16>) -> Answer {
    let (mut answer, own, inbound) =
        (Answer::default(), &local.config.directory.local.name, &local.snapshot.inbound);
    let mode = local.config.listeners.mtls.mode;
    let other_port = port.filter(|port| inbound.port().is_some_and(|own| own != *port));
    if let Some(port) = other_port {
        let place = local.section(&["listeners", "inbound"]).place("passthrough");
        match local
            .snapshot
            .passthrough
            .as_ref()
            .filter(|_| !local.config.is_unprotected(Port::Program(port)))
        {
            Some(passthrough) if !passthrough.inbound.allowed => {
                reject(&mut answer, "port", &format!("{own} closes all ports but that of its application"))
                    .at(place);
                return answer;
            }
            Some(_) => answer.step("port", format!("{port}, not that of the application")).at(place),
            None => {
                answer.step("port", format!("{port} is open without mutual TLS, and no rule applies"));
                answer.end(Outcome::Forwarded, format!("forwarded to {own}"));
                return answer;
            }
        };
    }
    let protocol = inbound.cluster.params.protocol;
    let rules = Rules {
        config: &local.config,
        shared: &local.shared,
        policy: &inbound.authz,
        has_store: local.parts.store.is_some(),
    };
    let (name, port) =
        (caller.unwrap_or("anonymous"), port.map_or(inbound.port_for(None), |port| inbound.port_at(port)));
    if matches!((mode, caller), (MtlsMode::Strict, None) | (MtlsMode::Disabled, Some(_))) {
        let why = format!("{own} {} mutual TLS", if caller.is_some() { "has no" } else { "requires" });
        reject(&mut answer, "mtls", &why).at(local.section(&["mtls"]).place("mode"));
    } else if other_port.is_none() && matches!(protocol, Protocol::Http1 | Protocol::Http2) {
        reject(&mut answer, "protocol", &format!("{own} takes only HTTP"))
            .at(local.section(&["service"]).place("protocol"));
    } else if port == Port::Undecided && !inbound.authz.ports().is_empty() {
        answer.unknown(
            "rule",
            &format!("the rules of {own} name ports, and that of the connection is not known"),
        );
    } else if other_port.is_none() && !inbound.allows_raw_tcp(rules.identity(name).as_ref()) {
        let why =
            format!("{own} checks each request with a JWT or `ext_authz`, which a connection cannot pass");
        reject(&mut answer, "rule", &why).at(local.file.place(&["intentions"]));
    } else if is_allowed(local, &rules, (name, port), &mut answer) {
        if other_port.is_none() {
            traffic::describe_limit(local, &mut answer);
        }
        answer.end(Outcome::Forwarded, format!("forwarded to {own}"));
    }
    answer
}

fn to_service(local: &Local, cluster: &Cluster, answer: &mut Answer) {
    let is_used = |one: &Endpoint| {
        one.state(clock::now()) == EndpointState::Healthy || cluster.live.in_panic_at(one.priority)
    };
    let selection = cluster.select_unjudged(SelectionId::ALL, clock::now());
    let mut candidates: Vec<_> =
        cluster.selection(selection).endpoints().filter(|one| is_used(one)).collect();
    if candidates.is_empty() {
        candidates.extend(cluster.last_resorts(selection, &[]).map(|index| &cluster.endpoints[index]));
    }
    let name = &*cluster.params.name;
    if let Some(versions) = &cluster.versions {
        let text = match selection {
            one if one == versions.selection(Version::New) => "connections go to the new version",
            one if one == versions.selection(Version::Old) => "connections go to the old version",
            _ => "connections go to other versions, because the old one is not available",
        };
        answer.step("canary", text).at(local.entry(RecordKind::Canary, name));
    }
    service::describe_endpoints(local, cluster, selection, &candidates, answer);
    if service::awaits_instance(cluster, name, answer) {
        return;
    }
    if candidates.is_empty() {
        reject(answer, "endpoint", &format!("{name} has no endpoint for it"));
        return;
    }
    let request = Forwarded {
        head: Head::of_connection(name, None),
        caller: None,
        withheld: Vec::new(),
        pod_port: None,
    };
    service::add_hops(local, (cluster, name), &candidates, &request, answer);
}

/// Whether `name` stands for `NAME.mesh`. In Kubernetes, the DNS of the cluster has the short names.
fn is_short_name(local: &Local, name: &str) -> bool {
    local.snapshot.kubernetes.is_none() && !inbound_listeners(local, name).is_empty()
}

/// A connection to `NAME.mesh` goes to the application of the service, whatever its port is.
fn by_name(local: &Local, name: &str, answer: &mut Answer) {
    // A service is built when it is first called.
    match (local.snapshot.cluster(name), inbound_listeners(local, name)) {
        (Some(cluster), _) => to_service(local, cluster, answer),
        (None, addresses) if addresses.is_empty() => {
            reject(answer, "service", &format!("no member of the mesh provides `{name}`"));
        }
        (None, addresses) => to_sidecars(local, name, addresses, None, answer),
    }
}

/// Where the sidecars of the live members of `service` listen.
fn inbound_listeners(local: &Local, service: &str) -> Vec<SocketAddr> {
    let members = local
        .view
        .members
        .iter()
        .filter(|member| member.state.is_live())
        .filter_map(|one| one.facts.as_ref());
    members.filter(|facts| *facts.service == *service).filter_map(|facts| facts.endpoint).collect()
}

fn to_sidecars(
    local: &Local,
    service: &str,
    addresses: Vec<SocketAddr>,
    port: Option<u16>,
    answer: &mut Answer,
) {
    let caller = local.parts.identity.as_ref().map(|_| local.config.directory.local.name.to_string());
    answer.step(
        "service",
        format!("{service}, {}", if caller.is_some() { "with mutual TLS" } else { "in plaintext" }),
    );
    let request =
        Forwarded { head: Head::of_connection(service, port), caller, withheld: Vec::new(), pod_port: None };
    answer.hops.push(Hop { service: service.to_owned(), request, addresses });
}

/// Whether the firewall redirects only calls within the mesh, and no sidecar is known at `ip`, or for the service `name`.
fn is_left_alone(local: &Local, name: &str, ip: Option<IpAddr>) -> bool {
    let Some(passthrough) = &local.snapshot.passthrough else { return false };
    let is_outside = match ip {
        Some(ip) => {
            passthrough.sidecars.announcing(ip).is_none()
                && !passthrough.sidecars.uncalled.members.contains_key(&ip)
        }
        None => inbound_listeners(local, name).is_empty(),
    };
    is_outside && local.config.listeners.captures_only_mesh() && passthrough.egress.is_none()
}

/// The service and the inbound listener of the member that a captured call to `ip` goes to.
pub(super) fn member_at(local: &Local, ip: IpAddr) -> Option<(&str, SocketAddr)> {
    let known = &local.snapshot.passthrough.as_ref()?.sidecars;
    let uncalled = known.uncalled.members.get(&ip).map(|(service, listener)| (&**service, *listener));
    let first = known.at(ip).first().map(|first| (&*first.service, first.address));
    first.or(uncalled.filter(|_| known.announcing(ip).is_none()))
}

/// A captured connection goes to the address that the client has chosen: `ip`, or that of any member of the service `name`.
fn captured(local: &Local, name: &str, ip: Option<IpAddr>, port: Option<u16>, answer: &mut Answer) {
    let Some(passthrough) = &local.snapshot.passthrough else { return };
    let (service, addresses): (&str, Vec<SocketAddr>) = match ip {
        Some(ip) => {
            member_at(local, ip).map_or((name, Vec::new()), |(service, listener)| (service, vec![listener]))
        }
        None => (name, inbound_listeners(local, name)),
    };
    let place = local.section(&["listeners", "outbound"]).place("passthrough");
    let is_service =
        ip.zip(port).is_some_and(|(ip, port)| local.snapshot.is_in_mesh(SocketAddr::new(ip, port)));
    let is_checked = addresses.is_empty() && !is_service && passthrough.egress.is_some();
    if is_checked && !egress::admit(local, name, port.unwrap_or_default(), answer) {
        return;
    }
    if !passthrough.outbound.allowed && !is_checked {
        reject(answer, "route", "connections that are not HTTP may not pass through").at(place);
    } else if addresses.is_empty() && ip.is_some_and(|ip| passthrough.sidecars.announcing(ip).is_some()) {
        answer.step("route", format!("a member announces {name}, but has not answered there yet")).at(place);
        answer
            .end(Outcome::Unknown, format!("unknown: the next connection shows whether a member has {name}"));
    } else if addresses.is_empty() {
        answer.step("route", format!("{name} is outside the mesh; the connection passes through")).at(place);
        answer.end(Outcome::Forwarded, format!("forwarded to {name}, outside the mesh"));
    } else {
        to_sidecars(local, service, addresses, port, answer);
    }
}

/// Describes the decision of the rules, and how to change a denial.
fn is_allowed(local: &Local, rules: &Rules<'_>, (caller, port): (&str, Port), answer: &mut Answer) -> bool {
    let (own, policy) = (&local.config.directory.local.name, &local.snapshot.inbound.authz);
    if policy.mode() == EnforcementMode::Enforce && !local.parts.state.opening.is_open() {
        reject(answer, "rule", &format!("{own} has not read the shared rules yet"));
        return false;
    }
    let id = rules.identity(caller);
    let (decision, denial) = (policy.decide_connection(id.as_ref(), port), rules.denial(caller, port));
    let text = local.describe_decision(caller, port, decision);
    let step = match decision.action {
        Action::Allow => answer.step("rule", text),
        Action::Deny if denial.is_some() => reject(answer, "rule", &text),
        Action::Deny => answer.step("rule", format!("{text}; only logged, by `mode: audit`")).problem(),
    };
    step.at(match decision.reason {
        Reason::Rule(index) => local.rule_place(index),
        Reason::Default => Some(local.section(&["intentions"]).place("default_action")),
    });
    let Some(denial) = denial else { return true };
    if matches!(port, Port::Program(_)) && policy.may_allow_requests(id.as_ref(), port) {
        answer.step("hint", "some HTTP requests are allowed there; ask `outrigger intentions test --port`");
    } else if decision.reason == Reason::Default {
        let ports = match port {
            Port::Application(port) | Port::Program(port) if !policy.ports().is_empty() => vec![port],
            Port::Application(_) | Port::Program(_) | Port::Socket | Port::Undecided => Vec::new(),
        };
        answer.step("hint", how_to_allow(&denial, caller, own, &ports));
    }
    false
}

/// Adds a step at which the connection is closed. TCP has no status.
fn reject<'a>(answer: &'a mut Answer, topic: &str, why: &str) -> &'a mut Step {
    answer.end(Outcome::Rejected, format!("rejected: {why}"));
    answer.step(topic, why).problem()
}
