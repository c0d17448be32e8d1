//! Answers questions about the requests in this sidecar's journal.

use std::{cmp::Reverse, sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{
    members::{self, Role, Sidecar},
    observe::versions::Versions,
    status::endpoint_state::wall_time,
};
use outrigger_api::mesh::{ConnectionHop, RequestAttempt, RequestHop};
use outrigger_journal::{Attempt, Entry, Filter, SLOW, TapOwner, TapRequest};
use outrigger_process::queries::Asker;
use outrigger_rt::clock;
use outrigger_types::{Direction, GrpcStatus, Mono};

/// Most IDs in a question, and most hops in its answer.
pub(super) const MAX_IDS: usize = 32;
pub(super) const MAX_HOPS: usize = 50;
/// Most calls that are guessed for one request.
const MAX_SERIES: usize = 10;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Question {
    Tap { session: u64, filter: Filter, limit: usize },
    Latest { filter: Filter, limit: usize },
    Ids(Vec<String>),
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Page {
    pub(super) hops: Vec<Found>,
    pub(super) skipped: u64,
}

/// A hop, with its start in milliseconds on the monotonic clock of its sidecar.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Found {
    pub(super) hop: RequestHop,
    pub(super) started: f64,
}

impl members::Question for Question {
    const TOPIC: &'static str = "observe/requests";
    type Answer = Page;

    async fn answer(&self, sidecar: &Sidecar, role: Role) -> Result<Page, String> {
        page(sidecar, self, &role)
    }
}

fn page(sidecar: &Sidecar, question: &Question, role: &Role) -> Result<Page, String> {
    let state = &sidecar.parts.state;
    let owner = match role {
        Role::Member(Asker { request: Some(request), .. })
            if !super::follows_from(question, request, sidecar) =>
        {
            return Err("the operator has asked for other requests".to_owned());
        }
        Role::Member(Asker { is_operator: true, .. }) | Role::LocalOperator => TapOwner::Operator,
        Role::Local => TapOwner::Local,
        Role::Member(_) if state.running().bundle.admin.access.operator.is_none() => {
            return Err("it has no `admin.operator_token`".to_owned());
        }
        Role::Member(_) => {
            return Err("it does not accept this operator, or the clocks differ by over 5 minutes".to_owned());
        }
    };
    let (journal, service) = (&state.journal, sidecar.service());
    let (entries, skipped) = match question {
        Question::Tap { session, filter, limit } => {
            let tap = TapRequest {
                owner,
                session: *session,
                filter: filter.clone(),
                service: Arc::clone(&service),
                limit: *limit,
            };
            let page = journal.tap(tap, clock::now()).ok_or("too many taps are open")?;
            (page.entries, page.skipped)
        }
        Question::Latest { filter, limit } => newest(
            journal.kept().into_iter().filter(|entry| filter.matches(entry, &service)).collect(),
            *limit,
        ),
        Question::Ids(ids) => with_ids(&journal.kept(), &ids[..ids.len().min(MAX_IDS)]),
    };
    let versions = Versions::new(sidecar);
    let found = |entry: &Arc<Entry>| Found {
        hop: hop(entry, &service, &versions),
        started: millis(Mono::ZERO, entry.started),
    };
    Ok(Page { hops: entries.iter().map(found).collect(), skipped })
}

fn newest(mut entries: Vec<Arc<Entry>>, limit: usize) -> (Vec<Arc<Entry>>, u64) {
    entries.sort_by_key(|entry| Reverse(entry.ended));
    let skipped = entries.len().saturating_sub(limit);
    entries.truncate(limit);
    (entries, skipped as u64)
}

/// The requests with one of these IDs, and those that the application probably made for them without passing one on.
fn with_ids(kept: &[Arc<Entry>], ids: &[String]) -> (Vec<Arc<Entry>>, u64) {
    let matching = kept.iter().filter(|entry| ids.iter().any(|id| entry.has_id(id)));
    let (mut found, skipped) = newest(matching.cloned().collect(), MAX_HOPS);
    if found.iter().all(|entry| entry.direction == Direction::Inbound) {
        let guess = found.iter().find_map(|served| {
            let one = probable_call(kept, served);
            let series = probable_series(kept, served);
            let has_one = |series: &Vec<&Arc<Entry>>| {
                one.is_none_or(|one| series.iter().any(|call| Arc::ptr_eq(call, one)))
            };
            series.filter(has_one).or_else(|| one.map(|one| vec![one]))
        });
        found.extend(guess.into_iter().flatten().cloned());
    }
    (found, skipped)
}

/// The first call that began while the application had `served`, and could explain its failure or its delay.
fn probable_call<'a>(kept: &'a [Arc<Entry>], served: &Entry) -> Option<&'a Arc<Entry>> {
    let waited = served.answered.since(served.sent);
    let calls = kept.iter().filter(|call| {
        let fails = call.ended <= served.ended
            && served.status >= 400
            && (call.failure.is_some() || call.status >= 400);
        let delays = waited >= SLOW && call.answered.min(served.answered).since(call.started) >= waited / 2;
        call.direction == Direction::Outbound
            && (served.sent..served.answered).contains(&call.started)
            && (fails || delays)
    });
    let call = calls.min_by_key(|call| call.started).filter(|_| !served.attempts.is_empty())?;
    // An application that has passed an ID on would have done so here.
    (!call.has_inherited_id).then_some(call)
}

/// Calls that the application made one after the other while it had `served`, if together they explain its delay.
fn probable_series<'a>(kept: &'a [Arc<Entry>], served: &Entry) -> Option<Vec<&'a Arc<Entry>>> {
    let (mut series, mut free_from, mut total) = (Vec::new(), served.sent, Duration::ZERO);
    while series.len() < MAX_SERIES {
        let calls = kept.iter().filter(|call| {
            call.direction == Direction::Outbound
                && call.started >= free_from
                && call.started < call.ended
                && call.ended <= served.answered
        });
        let Some(call) = calls.min_by_key(|call| call.started) else { break };
        (free_from, total) = (call.ended, total + call.ended.since(call.started));
        series.push(call);
    }
    let waited = served.answered.since(served.sent);
    let explains = waited >= SLOW && total >= waited / 2 && !served.attempts.is_empty();
    (explains && series.iter().all(|call| !call.has_inherited_id)).then_some(series)
}

fn hop(entry: &Entry, service: &str, versions: &Versions<'_>) -> RequestHop {
    let (texts, (from, to)) = (entry.texts(), entry.call().ends(service));
    let present = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let mut attempts: Vec<_> = entry.attempts.iter().collect();
    attempts.sort_by_key(|attempt| attempt.started);
    let attempt = |Attempt { endpoint, started, ended }: &Attempt| RequestAttempt {
        endpoint: endpoint.to_string(),
        node: None,
        version: versions
            .called(entry.call(), endpoint)
            .filter(|_| entry.direction == Direction::Outbound)
            .map(str::to_owned),
        result: ended.map_or("given_up".to_owned(), |(_, result)| {
            result.map_or_else(str::to_owned, |status| status.to_string())
        }),
        duration_ms: millis(*started, ended.map_or(entry.answered, |(at, _)| at)),
    };
    let reasons = entry.failure.map(|failure| failure.reason).into_iter();
    let mut reasons = reasons.chain(attempts.iter().filter_map(|attempt| attempt.ended?.1.err()));
    let sent = if attempts.is_empty() { entry.answered } else { entry.sent };
    RequestHop {
        at: humantime::format_rfc3339_millis(wall_time(entry.started)).to_string(),
        node: String::new(),
        version: versions.own().map(str::to_owned),
        direction: entry.direction.as_str().to_owned(),
        from: from.to_owned(),
        to: to.to_owned(),
        method: texts.method.to_owned(),
        host: texts.host.to_owned(),
        path: texts.path.to_owned(),
        request_id: texts.request_id.to_owned(),
        trace_id: entry.trace.map(|trace| String::from_utf8_lossy(&trace.hex()).into_owned()),
        route: present(texts.route).filter(|_| entry.direction == Direction::Outbound),
        rule: present(texts.rule).filter(|_| !entry.is_limited()),
        rate_limit: present(texts.rule).filter(|_| entry.is_limited()),
        status: entry.status,
        grpc_status: entry.grpc_status.map(|status| GrpcStatus::NAMES[usize::from(status.code())].to_owned()),
        failed_at: entry.failure.map(|failure| failure.hop.as_str().to_owned()),
        reason: entry.failure.map(|failure| failure.reason.to_owned()),
        timer: reasons.find_map(|reason| timer(reason, entry.direction)).map(str::to_owned),
        attempts: attempts.iter().copied().map(attempt).collect(),
        not_retried: entry.not_retried.map(|denied| denied.as_str().to_owned()),
        mtls: entry.is_mutual,
        duration_ms: millis(entry.started, entry.ended),
        send_ms: millis(entry.started, sent),
        queue_ms: entry.queued.as_micros() as f64 / 1e3,
        fault_delay_ms: f64::from(entry.fault_delay_millis).min(millis(entry.started, sent)),
        wait_ms: millis(sent, entry.answered),
        body_ms: millis(entry.answered, entry.ended),
        connection: entry.transfer.as_ref().map(|transfer| ConnectionHop {
            port: (transfer.port != 0).then_some(transfer.port),
            state: transfer.state.to_owned(),
            bytes_in: transfer.bytes[0],
            bytes_out: transfer.bytes[1],
        }),
    }
}

/// The setting behind a reason that is a timeout.
fn timer(reason: &str, direction: Direction) -> Option<&'static str> {
    Some(match reason {
        "request_timeout" if direction == Direction::Inbound => "service.timeout",
        "request_timeout" => "timeout of the route or service",
        "try_timeout" => "retry.per_try_timeout",
        "callers_deadline" => "deadline of the caller",
        "connect_timeout" | "tls_timeout" => "connect_timeout",
        "silence_timeout" => "listeners.silence_timeout",
        "upload_timeout" => "listeners.request_timeout",
        "body_timeout" => "listeners.request_timeout or stream_idle_timeout",
        "header_timeout" => "listeners.header_timeout",
        _ => return None,
    })
}

fn millis(from: Mono, to: Mono) -> f64 {
    to.since(from).as_micros() as f64 / 1e3
}
