//! The answer of the caller's sidecar: the route of a request, and what it does. `service` describes where it leads.

use std::{net::IpAddr, sync::Arc};

use http::{HeaderValue, Uri, header, request::Parts};
use serde::{Deserialize, Serialize};

use super::{
    answer::{Answer, Outcome},
    connection, egress,
    request::{Forwarded, Head, PATH},
    service,
    settings::{Local, MASK, Section},
    traffic,
};
use crate::members::{Question, Role, Sidecar};
use outrigger_config::is_secret_header;
use outrigger_directory::{named_route, preview_named_route, preview_route};
use outrigger_policy::route::{HeaderEdits, host_without_port};
use outrigger_proxy::dry_run::{DryRun, Routing};
use outrigger_rt::clock;
use outrigger_snapshot::{Forward, Route, RouteAction};
use outrigger_types::{Direction, shown_path};

/// What would you do with this request of your application?
#[derive(Serialize, Deserialize)]
pub(crate) struct Outbound {
    /// The entry point at which it arrives instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) listener: Option<String>,
    pub(crate) head: Head,
}

impl Question for Outbound {
    const TOPIC: &'static str = "explain/outbound";
    type Answer = Answer;

    async fn answer(&self, sidecar: &Sidecar, role: Role) -> Result<Answer, String> {
        let local = &Local::of(sidecar, role).await?;
        if let Some(name) = &self.listener {
            return Ok(at_entry_point(local, name, self.head.to_parts()?));
        }
        if let Some((host, port)) = self.head.connection() {
            return Ok(connection::outbound(local, &host, port));
        }
        let (mut answer, listeners) = (Answer::default(), &local.config.listeners);
        if listeners.outbound.is_none() {
            let why = format!("{} has no outbound listener", local.config.directory.local.name);
            answer.end(Outcome::Rejected, format!("rejected: {why}"));
            answer.step("listener", why).problem().at(local.file.place(&["listeners", "outbound"]));
            hint_at_entry_points(local, &mut answer);
            return Ok(answer);
        }
        match DryRun::new(&local.snapshot, listeners, Direction::Outbound, None, self.head.to_parts()?) {
            Ok(request) => {
                if let Some(route) = find_route(local, &request, &mut answer) {
                    describe_route(local, &request, &route, &mut answer);
                }
            }
            Err((status, reason)) => {
                answer.reject("request", status.as_u16(), &format!("the request is invalid ({reason})"));
            }
        }
        Ok(answer)
    }
}

/// The answer about a request to the entry point `name`.
fn at_entry_point(local: &Local, name: &str, head: Parts) -> Answer {
    let (mut answer, listeners) = (Answer::default(), &local.config.listeners);
    let Some(entry) = listeners.entry_point(name) else {
        let why = format!("{} has no such listener in `listeners.http`", local.config.directory.local.name);
        answer.end(Outcome::Rejected, format!("rejected: {why}"));
        answer.step("listener", why).problem();
        return answer;
    };
    let serves = match &entry.called_host {
        Some(host) => format!("{name}, the local port of {host}"),
        None => format!("{name}, which serves only the routes that name it"),
    };
    answer.step("listener", serves).at(local.file.place(&["listeners", "http"]));
    match DryRun::at_entry_point(&local.snapshot, listeners, entry, head) {
        Ok(request) if matches!(request.route(), Routing::NoRoute | Routing::Outside) => {
            answer.reject("route", 404, "no route of this listener matches");
        }
        Ok(request) => {
            if let Some(route) = find_route(local, &request, &mut answer) {
                describe_route(local, &request, &route, &mut answer);
            }
        }
        Err((status, reason)) => {
            answer.reject("request", status.as_u16(), &format!("the request is invalid ({reason})"));
        }
    }
    answer
}

/// Returns the route, or says why there is none.
fn find_route(local: &Local, request: &DryRun<'_>, answer: &mut Answer) -> Option<Arc<Route>> {
    let (routing, tls) = (request.route(), local.parts.identity.as_ref().map(|identity| &*identity.mesh));
    let name = match &routing {
        Routing::Route(route) => return Some(Arc::clone(route)),
        Routing::UncalledRoute(route) => {
            return Some(Arc::new(preview_route(
                route,
                &local.config.directory,
                &local.snapshot,
                &local.view,
                tls,
            )));
        }
        Routing::Uncalled(service) => {
            return preview_named_route(service, &local.config.directory, &local.snapshot, &local.view, tls)
                .map(Arc::new);
        }
        Routing::UnknownService(Some(name)) if local.parts.state.recent.missing.is_expected(name) => {
            answer.reject("route", 503, &format!("no member of the mesh provides `{name}`"));
            return None;
        }
        Routing::UnknownService(_) => "no service has the name of the host",
        Routing::Outside => "the host is no name of the mesh",
        Routing::NoRoute => "`mesh.route_by_name` is off",
    };
    let why = format!("no route matches, and {name}");
    let authority = request.authority();
    let (host, port) = authority.split_at(host_without_port(authority).len());
    let is_outside = !matches!(routing, Routing::UnknownService(_));
    if is_outside && !egress::admit(local, host, port.trim_start_matches(':').parse().unwrap_or(80), answer) {
        return None;
    }
    if local
        .snapshot
        .passthrough
        .as_ref()
        .is_some_and(|known| known.outbound.allowed || known.egress.is_some())
    {
        if let Ok(ip) = host.trim_matches(['[', ']']).parse() {
            let port = if port.is_empty() { ":80" } else { port };
            describe_address(local, (ip, port.trim_start_matches(':')), &why, answer);
            answer.step("hint", format!("`outrigger explain tcp://{host}{port}` follows a connection there"));
        } else {
            answer.unknown("route", &format!("{why}; it may pass through to the address that DNS gives"));
        }
    } else {
        answer.reject("route", 404, &why);
    }
    if !local.config.directory.routes.is_empty() {
        answer.step("hint", "`outrigger routes ls` there shows what its routes match");
    }
    hint_at_entry_points(local, answer);
    None
}

fn hint_at_entry_points(local: &Local, answer: &mut Answer) {
    if !local.config.listeners.http.is_empty() {
        answer.step("hint", "with `--listener NAME`, the request arrives at a listener of `listeners.http`");
    }
}

/// Describes a request without a route, which goes to the address in its URL.
fn describe_address(local: &Local, (ip, port): (IpAddr, &str), why: &str, answer: &mut Answer) {
    let announced = || Some(&*local.snapshot.passthrough.as_ref()?.sidecars.announcing(ip)?.first()?.service);
    let Some(service) = connection::member_at(local, ip).map(|(service, _)| service).or_else(announced)
    else {
        answer.unknown("route", &format!("{why}; it passes through to that address"));
        return;
    };
    answer.unknown(
        "route",
        &format!("no route matches; the address is a member of {service}, whose rules may deny it"),
    );
    let own = &local.config.directory.local.name;
    let test = format!("outrigger intentions test --from {own} --to {service} --port {port}");
    answer.step("hint", format!("`{test}` with `--method` and `--path` shows their decision"));
}

fn describe_route(local: &Local, request: &DryRun<'_>, route: &Route, answer: &mut Answer) {
    let section = local.route(route);
    let name = section.shown(traffic::name_key(&section), &*route.name);
    if let Some(service) = route.name.strip_prefix(&named_route("")) {
        let is_kubernetes =
            local.snapshot.kubernetes.as_ref().is_some_and(|all| all.named(service).is_some());
        let kind = if is_kubernetes { "Kubernetes Service" } else { "service" };
        answer
            .step("route", format!("{name}, by the name of the {kind}"))
            .at(local.section(&["mesh"]).place("route_by_name"));
    } else {
        answer.step("route", &name).at(section.own(""));
    }
    let mut checks = request.checks(route).into_iter();
    if !checks.all(|check| traffic::passes(check, local, &section, request, route, answer)) {
        return;
    }
    let (key, status) = if request.is_preflight(route) {
        ("cors", 204)
    } else if !traffic::passes_key(&section, request, route, answer) {
        return;
    } else {
        match &route.action {
            RouteAction::Forward(forward) => return describe_forward(local, request, route, forward, answer),
            RouteAction::Redirect(redirect, _) => ("redirect", redirect.status.as_u16()),
            RouteAction::Direct(direct, _) => ("direct_response", direct.status.as_u16()),
        }
    };
    answer.step("response", format!("{status}, by `{key}`")).at(section.place(key));
    answer.end(Outcome::Answered, format!("answered with {status} by the route {name}"));
}

fn describe_forward(
    local: &Local,
    request: &DryRun<'_>,
    route: &Route,
    forward: &Forward,
    answer: &mut Answer,
) {
    let section = local.route(route);
    let describe_calls = |destination: usize, answer: &mut Answer| {
        let (section, calls) =
            (local.calls(route, forward, destination), &forward.destinations[destination].calls);
        traffic::describe_timeout(&section, calls.timeout, answer);
        traffic::describe_retries(&section, request, &calls.retry, answer);
    };
    // Timeouts and retries stand below each service only if that makes a difference.
    let has_own_calls = forward.destinations.len() > 1
        && forward.destinations.iter().any(|one| !one.cluster.params.calls.own_keys.is_empty());
    if !has_own_calls && !forward.destinations.is_empty() {
        describe_calls(0, answer);
    }
    for mirror in &route.traffic.mirrors {
        let tags = &mirror.cluster.selection(mirror.selection).tags;
        let subset = if tags.is_empty() { String::new() } else { format!(" ({tags})") };
        let text = format!("{} % are copied to {}{subset}", mirror.percent.get(), mirror.cluster.params.name);
        answer.setting("mirror", &section, "mirror", text);
    }
    service::describe_split(local, &section, forward, answer);
    for way in request.ways(route, forward, clock::now()) {
        let Some(mut head) = request.forwarded(route, forward, &way) else {
            answer.end(Outcome::Rejected, "rejected: the rewritten path is invalid".to_owned());
            answer.step("rewrite", "the new path is invalid").problem().at(section.place("rewrite"));
            return;
        };
        let name = service::describe(local, &section, forward, &way, answer);
        answer.depth += 1;
        if has_own_calls {
            describe_calls(way.destination, answer);
        }
        let mut withheld = describe_rewrite(&section, forward, &mut head, answer);
        let of_target =
            forward.shares[way.destination].headers.as_deref().map(|edits| ("split", &edits.request));
        for (key, edits) in [("headers.request", &route.request_headers)].into_iter().chain(of_target) {
            withheld.extend(describe_edits(local, (&section, key), edits, &mut head, answer));
        }
        let forwarded = Forwarded { head: Head::of(&head), caller: None, withheld, pod_port: None };
        let cluster = &forward.destinations[way.destination].cluster;
        let candidates = request.candidates(forward, cluster, way.selection, clock::now());
        service::describe_endpoints(local, cluster, way.selection, &candidates, answer);
        service::add_hops(local, (cluster, &name), &candidates, &forwarded, answer);
        answer.depth -= 1;
    }
}

/// Also takes secrets out of `head`, and returns what is withheld.
fn describe_rewrite(
    section: &Section<'_>,
    forward: &Forward,
    head: &mut Parts,
    answer: &mut Answer,
) -> Vec<String> {
    let mut withheld = Vec::new();
    let is_secret = section.place("rewrite").is_substituted;
    if forward.rewrite.path.is_some() {
        answer.setting("rewrite", section, "rewrite", format!("path {}", shown_path(head.uri.path())));
        if is_secret {
            head.uri = Uri::from_static("/");
            withheld.push(PATH.to_owned());
        }
    }
    if let Some(host) = &forward.rewrite.host {
        answer.setting(
            "rewrite",
            section,
            "rewrite",
            format!("host {}", String::from_utf8_lossy(host.as_bytes())),
        );
        if is_secret {
            head.headers.insert(header::HOST, HeaderValue::from_static("withheld"));
            withheld.push(header::HOST.to_string());
        }
    }
    withheld
}

/// Like [`describe_rewrite`]. The head goes to the sidecar that asks, which a real request would not pass.
fn describe_edits(
    local: &Local,
    (section, key): (&Section<'_>, &str),
    edits: &HeaderEdits,
    head: &mut Parts,
    answer: &mut Answer,
) -> Vec<String> {
    let (place, mut withheld) = (section.place(key), Vec::new());
    let mut changes: Vec<_> =
        edits.remove.iter().map(|name| format!("removes {}", section.shown(key, name.as_str()))).collect();
    let is_public = section.shared.is_some_and(|entry| !entry.record.is_private());
    for (name, _) in edits.set.iter().chain(&edits.add) {
        changes.push(format!("sets {name}"));
        if place.is_substituted || is_secret_header(name.as_str()) || !(local.is_trusted || is_public) {
            head.headers.insert(name, HeaderValue::from_static(MASK));
            withheld.push(name.to_string());
        }
    }
    if !changes.is_empty() {
        answer.step("headers", changes.join(", ")).at(place);
    }
    withheld
}
