//! Handles one request from its head to the head of its response: clean the head, authorize, route, choose an endpoint,
//! send with retries, respond. proxy/request/response_body.rs streams the response body; proxy/request/record.rs writes
//! metrics and logs when it ends.

use std::{cell::Cell, rc::Rc, sync::Arc};

use http::{Extensions, HeaderValue, Method, Request, Response, StatusCode, Version, header, request::Parts};

use super::{
    authorize, canary,
    client_request::ClientRequest,
    connect, direct_response, discovery, ext_authz, forwarded,
    idempotency::{self, NotRun},
    jwt, limits, mirror, probe,
    record::RequestRecord,
    rejection::{self, Rejection},
    reply::{self, Reason},
    response_body::{ResponseBody, UpstreamBody, keep_tunnel},
    retry::{RequestInProgress, RetryLoop},
    tunnel::TunnelPlan,
    upgrade,
};
use crate::{
    policy::{
        affinity::SessionId,
        balance::{HashOn, hash_key},
        retry::NonIdempotent,
        route::{self, RequestView, pick_target},
    },
    proxy::{
        context::{Downstream, intercepted::Intercepted},
        message::{
            body::{RequestBody, Upload, UploadFault},
            client_body::ClientBody,
            date,
            deadline::{Deadline, Limits},
            error::ProxyError,
            framing::REJECT_METHOD,
            headers::{self, RequestFacts},
            hints::{self, Hints},
            http1::IncomingBody,
            incoming::Incoming,
            interim::Interims,
            params::HeaderCase,
            upgrade::Upgrade,
        },
        upstream::{
            attempt::{UpstreamRequest, UpstreamResponse},
            pool::ConnectionOptions,
        },
    },
    rt::clock,
    snapshot::{Cluster, Destination, Forward, MeshSnapshot, Route, RouteAction},
    telemetry::metrics::{AuthzReason, LimitKind},
    types::Direction,
};

/// [`serve`] for HTTP/1, where only a response head can announce that the connection closes. A request that turns the connection
/// into a tunnel leaves the tunnel in `granted`.
pub(crate) async fn serve_http1(
    downstream: Rc<Downstream>,
    request: Request<IncomingBody>,
    granted: &Cell<Option<Box<TunnelPlan>>>,
) -> Response<ResponseBody> {
    let connection = Rc::clone(&downstream);
    let mut response = serve(downstream, request.map(Incoming::Http1)).await;
    if connection.state.wants_graceful() {
        headers::announce_close(&mut response);
    }
    date::add(response.headers_mut(), connection.worker.wall_at(connection.worker.clock.get()));
    keep_tunnel(&mut response, granted);
    response
}

/// Handles one request. Never fails: an error becomes a reply that names the hop at fault. Dropping the future, because
/// the client disconnected, cancels the request at the endpoint.
pub(crate) async fn serve(downstream: Rc<Downstream>, request: Request<Incoming>) -> Response<ResponseBody> {
    let snapshot = downstream.worker.snapshot.load();
    // In a block, so that the future of every request does not include the head twice.
    let mut request = {
        let (mut head, body) = request.into_parts();
        let body = ClientBody::new(body, head.version);
        let mut record = RequestRecord::begin(downstream, &head, clock::now());
        match receive(&snapshot, &mut head, &mut record) {
            Ok(Some(facts)) => ClientRequest { head, facts, body, record },
            Ok(None) => return Box::pin(connect::serve(&mut head, &snapshot, record)).await,
            Err(rejection) => return rejection.answer(record),
        }
    };
    if request.record.downstream.only_probes {
        return Box::pin(probe::serve(&snapshot, request)).await;
    }
    let route = match admit(snapshot, &mut request).await {
        Ok(route) => route,
        Err(rejection) => return rejection.answer(request.record),
    };
    match idempotency::applying(&route, &request) {
        None => forward(&route, request).await,
        Some(params) => Box::pin(idempotency::serve(route, request, params)).await,
    }
}

/// Cleans the head and identifies the request. Returns `None` for a CONNECT, which opens a tunnel.
fn receive(
    snapshot: &MeshSnapshot,
    head: &mut Parts,
    record: &mut RequestRecord,
) -> Result<Option<RequestFacts>, Box<Rejection>> {
    if head.method.as_str() == REJECT_METHOD {
        return Err(rejection::reject(snapshot, record));
    }
    if let Some(reason) = rejection::lapse(&record.downstream, record.started) {
        return Err(rejection::refuse(snapshot, reason, &mut head.headers, record));
    }
    let mut websocket = None;
    if head.method == Method::CONNECT {
        websocket = Upgrade::of_stream(&mut record.downstream.worker.rng.borrow_mut(), head);
        if websocket.is_none() {
            return Ok(None);
        }
    }
    let normalisation = &record.downstream.limits.normalisation;
    let mut facts = headers::clean_request(head, normalisation).map_err(|refused| {
        record.downstream.worker.listener_metrics(record.downstream.side).rejected(refused.reason);
        rejection::refuse(snapshot, Reason::refused(refused), &mut head.headers, record)
    })?;
    facts.upgrade = websocket.or(facts.upgrade);
    identify(snapshot, head, &facts, record);
    Ok(Some(facts))
}

/// Authenticates, routes, authorizes and limits a request, in this order.
async fn admit(
    snapshot: Arc<MeshSnapshot>,
    request: &mut ClientRequest,
) -> Result<Arc<Route>, Box<Rejection>> {
    if let Err(refusal) = jwt::authenticate(&snapshot, request)
        && !authorize::is_only_audited(&snapshot, AuthzReason::Token, request)
    {
        return Err(jwt::reject(&snapshot, refusal));
    }
    note_request(&snapshot, request);
    let Some(route) = find_route(&snapshot, request) else {
        request.record.count_in(snapshot.unrouted.of(request.record.downstream.side));
        return Err(Rejection::unrouted(Reason::no_route()));
    };
    let find = |snapshot: &MeshSnapshot| find_route(snapshot, request);
    let (snapshot, route) = discovery::wait(&request.record.downstream, snapshot, route, find).await;
    route.hit();
    let rejected = |reason| Rejection::of(&route, reason);
    authorize::check(&snapshot, request).map_err(rejected)?;
    request.record.admitted = limits::admit(&snapshot, request).map_err(rejected)?;
    // Boxed, so that the future of every request does not include the size of rare checks.
    if route.traffic.guards() {
        Box::pin(limits::check(&route, request)).await?;
    }
    // Last, so that requests over the limit cause no external authorization request.
    if snapshot.inbound.ext_authz.is_some() {
        Box::pin(ext_authz::check(&snapshot, &route, request)).await?;
    }
    Ok(route)
}

/// Adds the caller's identity to the request, for the application, and to the record.
fn identify(snapshot: &MeshSnapshot, head: &mut Parts, facts: &RequestFacts, record: &mut RequestRecord) {
    let downstream = &record.downstream;
    match &downstream.caller {
        Some(caller) => hints::announce_caller(&mut head.headers, &caller.forwarded, &caller.source),
        None => forwarded::announce_client(downstream, &mut head.headers, &facts.authority),
    }
    forwarded::name_client(downstream, &mut head.headers);
    record.identify(&mut head.headers, &snapshot.tracing);
    record.authority = Some(facts.authority.clone());
}

fn find_route(snapshot: &MeshSnapshot, request: &ClientRequest) -> Option<Arc<Route>> {
    let downstream = &request.record.downstream;
    if downstream.side == Direction::Inbound {
        return Some(Arc::clone(&snapshot.inbound.route));
    }
    let is_routed = downstream.intercepted.as_ref().is_none_or(Intercepted::is_routed);
    let found = is_routed.then(|| snapshot.table.find(&view(&request.head, &request.facts))).flatten();
    let found = found.and_then(|index| snapshot.routes.get(index)).map(Arc::clone);
    found.or_else(|| downstream.intercepted.as_ref()?.route(snapshot))
}

/// Counts a request that is about to be routed with `snapshot`, and stores it if it is sampled.
fn note_request(snapshot: &MeshSnapshot, request: &ClientRequest) {
    let Downstream { worker, intercepted, side, .. } = &*request.record.downstream;
    // Other requests go to their original destination, whatever the routes are.
    let is_routed = *side == Direction::Outbound && intercepted.as_ref().is_none_or(Intercepted::is_routed);
    if is_routed && worker.recent.is_due(request.record.started) {
        let passes =
            intercepted.is_some() && snapshot.passthrough.as_ref().is_some_and(|one| one.outbound.allowed);
        let view = view(&request.head, &request.facts);
        worker.recent.take(&view, passes, &snapshot.table, &mut worker.rng.borrow_mut());
    }
}

fn view<'a>(head: &'a Parts, facts: &'a RequestFacts) -> RequestView<'a> {
    RequestView {
        host: route::host_without_port(facts.authority.to_str().unwrap_or_default()),
        path: head.uri.path(),
        query: head.uri.query(),
        method: &head.method,
        headers: &head.headers,
        upgrade: facts.upgrade.as_ref().map(|upgrade| &upgrade.protocol),
    }
}

/// Sends a request to the service of its route, or answers it as the route is configured.
pub(super) async fn forward(route: &Arc<Route>, request: ClientRequest) -> Response<ResponseBody> {
    let RouteAction::Forward(forward) = &route.action else { return direct_response::answer(route, request) };
    let ClientRequest { mut head, facts, body, mut record } = request;
    let downstream = Rc::clone(&record.downstream);
    let hash = |hash_on: &HashOn| hash_key(hash_on, &view(&head, &facts), downstream.peer.ip());
    let chosen = canary::present(forward, share(&downstream, route, forward, hash));
    let Destination { cluster, selection, metrics, .. } = &forward.destinations[chosen];
    record.routed(route, Some(&cluster.params.name));
    record.count_in(metrics);
    record.place = cluster.enter();
    if record.place.is_none() {
        cluster.metrics.limit_reached(LimitKind::Requests);
        return not_run(reply::answer(&Reason::from(&ProxyError::overflow()), record));
    }

    let key = cluster.params.balance.hashing().and_then(|hashing| hash(&hashing.hash_on));
    let mut authority = facts.authority;
    if let Err(error) = rewrite(forward, route, &mut head, &mut authority) {
        return reply::answer(&Reason::from(&error), record);
    }
    route.request_headers.apply(&mut head.headers);

    let header_case = downstream.limits.header_case;
    let interims = Interims::of(&downstream.state, header_case, head.version, body.incoming());
    // An HTTP/2 endpoint, or the sidecar of an endpoint, can signal that it did not process a request that it has
    // received. Then it can be retried whatever its method.
    let again = route.retry.attempts > 0;
    let mirrored = facts.upgrade.is_none() && mirror::wanted(&downstream, route);
    let most = if mirrored { route.retry.max_body.max(mirror::MAX_BODY) } else { route.retry.max_body };
    let (body, upload) = RequestBody::of(body, again || mirrored, most);
    record.upload = upload.inspect(|upload| {
        upload.limit_bytes(route.traffic.max_request_bytes);
        upload.reserve(&route.reserved);
    });
    forget_connection(&mut head.extensions, header_case);
    let mut outgoing = UpstreamRequest {
        client: downstream.single_client(head.version),
        is_first: facts.hints.is_first || downstream.state.requests() <= 1,
        keep: again && matches!(body, RequestBody::Empty | RequestBody::Again(_)),
        from_http2: speaks_http2(&downstream, head.version, &facts.hints),
        upgrade: facts.upgrade,
        wants_trailers: facts.wants_trailers,
        method: head.method.clone(),
        grpc: record.grpc,
        attempt: 1,
        connection: ConnectionOptions::any(cluster, header_case),
        interims,
        trace: None,
        body: Some(body),
        authority,
        head,
    };
    let copy = mirrored.then(|| mirror::begin(route, &outgoing, &record)).flatten();
    let mut deadline = deadline(route, &outgoing, &record);
    cluster.live.budget().deposit(record.started);
    let affinity = cluster.params.affinity.as_ref();
    let asked_for = affinity.and_then(|affinity| affinity.asked_for(&outgoing.head.headers));
    let mut tries = RetryLoop {
        downstream: &downstream,
        cluster,
        selection: *selection,
        preferred: asked_for.and_then(|session| cluster.find(*selection, session, record.started)),
        policy: &route.retry,
        key,
        grpc: outgoing.grpc,
        is_repetition: facts.hints.attempt > 1,
    };
    let mut going =
        RequestInProgress { outgoing: &mut outgoing, deadline: &mut deadline, record: &mut record };
    let answered = canary::run(&mut tries, (route, forward, chosen), &mut going).await;
    let Some(answered) = answered else { return reply::answer(&Reason::denied("intentions"), record) };
    copy.into_iter().for_each(mirror::Copy::send);
    match answered {
        Ok(mut answer) => {
            if affinity.is_some() {
                remember(tries.cluster, asked_for, &mut answer);
            }
            deliver(route, *answer, &outgoing, deadline, record)
        }
        Err(error) => answer_failure(route, &error, record),
    }
}

/// Marks a reply of the proxy: the application did not receive the request.
fn not_run(mut response: Response<ResponseBody>) -> Response<ResponseBody> {
    response.extensions_mut().insert(NotRun);
    response
}

/// Whether the client uses HTTP/2. An HTTP/1.1 request that another sidecar sent over HTTP/2 still counts as HTTP/1.1.
fn speaks_http2(downstream: &Downstream, version: Version, hints: &Hints) -> bool {
    version == Version::HTTP_2 && !(hints.is_http1 && downstream.caller.is_some())
}

/// Removes what the codec of the client's connection added to a request.
fn forget_connection(extensions: &mut Extensions, header_case: HeaderCase) {
    if header_case == HeaderCase::Preserve {
        // What remains is the original spelling of the field names.
        extensions.remove::<h2::ext::Protocol>();
    } else {
        extensions.clear();
    }
}

/// Sets the affinity cookie if the client does not have it yet.
fn remember(cluster: &Cluster, asked_for: Option<SessionId>, answer: &mut UpstreamResponse) {
    let Some(session) = answer.admission.as_ref().map(|admission| admission.endpoint().session) else {
        return;
    };
    let affinity = cluster.params.affinity.as_ref().filter(|_| asked_for != Some(session));
    if let Some(field) = affinity.and_then(|affinity| affinity.set_cookie(session)) {
        answer.response.headers_mut().append(header::SET_COOKIE, field);
    }
}

/// Returns the target of a weighted split: at random, or by the sticky key, which `hash` turns into a number.
fn share(
    downstream: &Downstream,
    route: &Route,
    forward: &Forward,
    hash: impl FnOnce(&HashOn) -> Option<u64>,
) -> usize {
    if forward.shares.len() == 1 {
        return 0;
    }
    let total = forward.total_weight.max(1);
    let roll = match route.traffic.sticky.as_ref().and_then(hash) {
        Some(key) => u32::try_from(key % u64::from(total)).unwrap_or_default(),
        None => downstream.worker.rng.borrow_mut().u32(0..total),
    };
    pick_target(&forward.shares, roll)
}

/// Returns the failure as a reply: the fault of an endpoint, of the proxy, or of the client if its body broke off or was
/// malformed before the endpoint responded.
fn answer_failure(route: &Route, error: &ProxyError, record: Box<RequestRecord>) -> Response<ResponseBody> {
    let service = record.service.as_deref().unwrap_or_default();
    tracing::debug!(request_id = record.id_text(), service, %error, "request failed");
    let stalled =
        |upload: &Upload| (error.is_timeout() && upload.is_starved()).then_some(UploadFault::TimedOut);
    let fault = record.upload.as_ref().and_then(|upload| upload.fault().or_else(|| stalled(upload)));
    let reason = match (fault, fault.and_then(|_| record.active.reject())) {
        (None, _) => Reason::from(error),
        (Some(fault), None) => Reason::bad_body(fault),
        (Some(_), Some(reject)) => {
            let Downstream { worker, side, .. } = &*record.downstream;
            worker.listener_metrics(*side).rejected(reject.reason.as_str());
            Reason::rejected(reject.status, reject.reason.as_str())
        }
    };
    let response = reply::answer(&reason, record);
    // Earlier attempts were only retried if the request had not been processed, unless the route permits more.
    let is_unprocessed = error.is_unprocessed() && route.retry.retry_non_idempotent == NonIdempotent::Never;
    if fault.is_none() && is_unprocessed { not_run(response) } else { response }
}

fn rewrite(
    forward: &Forward,
    route: &Route,
    head: &mut Parts,
    authority: &mut HeaderValue,
) -> Result<(), ProxyError> {
    if let Some(host) = &forward.rewrite.host {
        *authority = host.clone();
    }
    let target = head.uri.path_and_query().map_or("/", |target| target.as_str());
    let rewritten =
        route::rewrite_target(&forward.rewrite, &route.path, target).map_err(ProxyError::bad_rewrite)?;
    if let Some(target) = rewritten {
        head.uri = target.into();
    }
    Ok(())
}

fn deadline(route: &Route, outgoing: &UpstreamRequest, record: &RequestRecord) -> Deadline {
    let (downstream, began) = (&record.downstream, record.started);
    let caller = hints::callers_deadline(&outgoing.head.headers, outgoing.grpc).map(|left| began.after(left));
    let limits = Limits {
        request: route.timeout,
        caller,
        idle: downstream.limits.silence_timeout,
        upload: downstream.limits.request_timeout,
    };
    let clock = Rc::clone(&downstream.worker.clock);
    Deadline::new(limits, began, record.upload.clone(), clock, Rc::clone(&downstream.timer))
}

/// Converts the endpoint's response into the one for the client.
fn deliver(
    route: &Route,
    answer: UpstreamResponse,
    outgoing: &UpstreamRequest,
    deadline: Deadline,
    mut record: Box<RequestRecord>,
) -> Response<ResponseBody> {
    let UpstreamResponse { response, lease, tunnel, admission, .. } = answer;
    let (mut head, incoming) = response.into_parts();
    let switching = head.status == StatusCode::SWITCHING_PROTOCOLS;
    headers::clean_response(&mut head, switching);
    route.response_headers.apply(&mut head.headers);
    record.answers_with(&head.headers);
    record.head_sent = Some(clock::now());
    let upgrade = outgoing.upgrade.as_deref();
    if switching {
        return upgrade::grant(upgrade, head, (tunnel, lease), admission, record);
    }
    if let Some(upgrade) = upgrade {
        if upgrade.looks_like_tunnel(head.status) {
            return reply::answer(&upgrade::failed("status"), record);
        }
        record.active.refuse_upgrade();
    }
    let body = UpstreamBody::new(incoming, lease, record, deadline, admission);
    Response::from_parts(head, ResponseBody::Upstream(Box::new(body)))
}
