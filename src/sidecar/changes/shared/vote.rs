//! Votes on changes of shared configuration: before a change is written, each sidecar that it concerns checks it with its own
//! configuration file and predicts the effect. Ballots are short: a sidecar that has the rest already only gets the
//! changes.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    iter::repeat,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::task::JoinSet;
use xxhash_rust::xxh64::Xxh64;

use super::{
    hidden,
    limit_effect::{self, Load, Observed},
    neighbours::other_sidecars,
    no_effect::{self, Verdicts},
    older_release::NewSettings,
    route_effect::{Effect, TotalEffect, captures, reroutes},
    rule_effect::{self, changes_rules},
    verdict::{MAX_WAIT, Verdict, judge},
    vote_queue::VoteQueue,
};
use crate::{
    audience::Audience,
    backend::{Silence, VoteResult},
    recent_counts::{LastMinute, by_route},
};
use outrigger_api::{
    shared::{AccessShift, ClosingRule, HiddenPart, Poll, RouteCapture, ShortTimeout, Vote},
    sidecar::ConfigFindings,
};
use outrigger_config::{KnownServices, Record, RecordStatus, UnknownNames};
use outrigger_membership::{Facts, Member, MembershipView, Profile};
use outrigger_process::{
    calls::{CALL_TIMEOUT, CallError, MemberCalls},
    queries::{Question, reply},
    records::{RecordState, SharedRecord, SharedRecords},
    reload::{ReloadError, ReloadHandle},
    state::ProcessState,
};
use outrigger_rpc::Refusal;
use outrigger_rt::{clock, run_blocking};
use outrigger_telemetry::metrics::Registry;
use outrigger_types::{kubernetes::namespace_of, short_duration};

/// Question to a member: vote on a change.
pub const VOTE_METHOD: &str = "shared/vote";
/// Most sidecars that vote.
const MAX_VOTERS: usize = 200;
/// A sidecar that has just joined is usually verified within a second.
pub(super) const VERIFICATION_TIME: Duration = Duration::from_secs(2);
/// What each entry that a sidecar has to check adds to the timeout of an attempt.
const TIME_PER_ENTRY: Duration = Duration::from_millis(10);
/// Pause before a sidecar is asked again.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Most entries whose errors a vote has.
const MAX_REJECTED: usize = 20;
/// Longest reason in characters: the first error and its place.
const MAX_REASON_CHARS: usize = 2000;

/// The vote of a sidecar; `against` is `None` if it accepts the change.
#[derive(Debug, Default, Serialize, Deserialize)]
struct VoteResponse {
    against: Option<String>,
    /// The errors in `against`, for programs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    findings: Vec<ConfigFindings>,
    #[serde(flatten)]
    effect: Prediction,
    /// The sidecar has other entries than expected, and needs the complete ballot.
    #[serde(default)]
    lacks: bool,
    /// Whether the change affects this sidecar.
    #[serde(default = "usually")]
    concerned: bool,
}

/// What a change would do to the recent requests of one sidecar.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Prediction {
    /// An [`Effect`]. Kept as JSON, so that data of a later version does not invalidate the vote.
    #[serde(default, rename = "effect", skip_serializing_if = "Value::is_null")]
    routes: Value,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    access: Option<Vec<AccessShift>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    timeouts: Vec<ShortTimeout>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    loads: Vec<Load>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    verdicts: Option<Verdicts>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    hidden: Vec<HiddenPart>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    closing_rules: Vec<ClosingRule>,
}

/// A poll with only the exceeded limits and the hidden parts of entries, from predictions with their services.
fn findings<'a>(all: impl Iterator<Item = (&'a str, &'a Prediction)> + Clone) -> Poll {
    let timeouts = all.clone().flat_map(|(service, one)| repeat(service).zip(&one.timeouts));
    let loads = all.clone().flat_map(|(service, one)| repeat(service).zip(&one.loads));
    Poll {
        timeouts: limit_effect::total_timeouts(timeouts),
        rate_limits: limit_effect::total_loads(loads),
        closing_rules: rule_effect::total_closing(
            all.clone().map(|(service, one)| (service, &one.closing_rules[..])),
        ),
        hidden: hidden::total(all.map(|(service, one)| (service, &one.hidden[..]))),
        ..Poll::default()
    }
}

const fn usually() -> bool {
    true
}

/// The refusal of a sidecar that can no longer check anything. It is no vote against the change.
pub fn shutting_down() -> Refusal {
    Refusal::new(StatusCode::SERVICE_UNAVAILABLE, ReloadError::ShuttingDown.to_string())
}

/// Evaluates ballots.
#[derive(Clone)]
pub struct Voter {
    state: Arc<ProcessState>,
    pub(super) reload: ReloadHandle,
    registry: Arc<Registry>,
    last_minute: Arc<LastMinute>,
    pub(super) queue: Arc<VoteQueue>,
}

impl Voter {
    /// Creates the voter of this sidecar.
    pub(crate) fn new(
        state: Arc<ProcessState>,
        reload: ReloadHandle,
        registry: Arc<Registry>,
        last_minute: Arc<LastMinute>,
    ) -> Self {
        Self { state, reload, registry, last_minute, queue: Arc::default() }
    }

    /// Responds to another sidecar.
    pub async fn answer(&self, question: Question) -> Result<Bytes, Refusal> {
        let _permit = self.queue.acquire(question.member).await?;
        let ballot: Ballot = question.parse()?;
        let started = clock::now();
        let (_, own) = self.reload.current().await.map_err(|_| shutting_down())?;
        let (changed, reroutes) = (ballot.changed.clone(), ballot.effect);
        let Some(records) = ballot.records(&own) else {
            return reply(&VoteResponse { lacks: true, concerned: true, ..VoteResponse::default() });
        };
        let (against, findings) = self.objection(&records, &changed).await.ok_or_else(shutting_down)?;
        // The vote is more important, so predict the effect only if there is time for as much work again.
        let now = clock::now();
        let has_time = question.deadline.since(now) > 2 * now.since(started);
        let (effect, concerned) = if has_time {
            self.predict_effect(&records, &changed, reroutes).await
        } else {
            (Prediction::default(), true)
        };
        reply(&VoteResponse { against, findings, effect, lacks: false, concerned })
    }

    /// The reason and the errors with which this sidecar rejects a change, if it does; `None` while it shuts down.
    async fn objection(
        &self,
        records: &[Record],
        changed: &HashSet<String>,
    ) -> Option<(Option<String>, Vec<ConfigFindings>)> {
        // The sidecar that the command has asked checks the names.
        let (services, unknown) = (KnownServices::default(), UnknownNames::Accepted);
        Some(match self.reload.check_all(records.to_vec(), changed.clone(), services, unknown).await {
            Ok(_) => (None, Vec::new()),
            Err(ReloadError::Invalid { rendered, findings }) => (
                Some(rendered.chars().take(MAX_REASON_CHARS).collect()),
                findings.into_list().into_iter().take(MAX_REJECTED).collect(),
            ),
            Err(ReloadError::ShuttingDown) => return None,
            Err(error) => (Some(error.to_string()), Vec::new()),
        })
    }

    /// The vote of this server on a change that it carries out for a member; `None` if the entries are only for others.
    async fn own_vote(
        &self,
        view: &MembershipView,
        records: &[Record],
        changed: &HashSet<String>,
        concerned: bool,
    ) -> Option<Vote> {
        let facts = view.member(view.own?)?.facts.as_ref()?;
        if !self.audience(records, changed).includes(facts) {
            return None;
        }
        let (reason, findings) = self.objection(records, changed).await?;
        let (node, service) = (facts.node.to_string(), facts.service.to_string());
        let vote = if reason.is_none() { "yes" } else { "no" }.to_owned();
        Some(Vote { node, service, vote, reason, concerned, findings })
    }

    /// Predicts the effect on this sidecar's recent requests if `records` were the whole shared configuration, on routes
    /// only if the change `reroutes`. Also returns whether any of the `changed` records applies to this sidecar.
    async fn predict_effect(
        &self,
        records: &[Record],
        changed: &HashSet<String>,
        reroutes: bool,
    ) -> (Prediction, bool) {
        let Ok((base, _)) = self.reload.current().await else { return (Prediction::default(), true) };
        let running = self.state.running();
        let is_here = |one: &&SharedRecord| one.state != RecordState::Elsewhere;
        let keys = running.shared.records.iter().filter(is_here).map(|one| one.record.key());
        let concerned = keys.into_iter().any(|key| changed.contains(&key));
        run_blocking(|| {
            let proposed = base.overlay(records);
            let is_here = |(record, status): (&Record, &RecordStatus)| {
                !matches!(status, RecordStatus::NotApplicable) && changed.contains(&record.key())
            };
            let concerned = concerned || records.iter().zip(&proposed.statuses).any(is_here);
            let effect = reroutes.then(|| Effect::new(&running.bundle, &proposed.bundle, &self.state.recent));
            let access = changes_rules(changed).then(|| {
                rule_effect::replay(
                    [&*running.bundle, &proposed.bundle]
                        .map(|one| one.directory.policy(self.state.tenants.has_namespaces())),
                    &self.state.recent.inbound.calls(clock::now()),
                )
            });
            let observed = Observed {
                counts: by_route(&self.registry),
                last_minute: &self.last_minute,
                recent: &self.state.recent,
                started: self.state.started_mono,
                now: clock::now(),
            };
            let sides = [&running.bundle.directory, &proposed.bundle.directory];
            let flows = observed.flows(sides);
            let is_judged = changed.len() <= no_effect::MAX_ENTRIES;
            let hidden = is_judged.then(|| hidden::find(&running.bundle, (records, &proposed), changed));
            let prediction = Prediction {
                routes: serde_json::to_value(effect).unwrap_or_default(),
                access,
                timeouts: observed.timeouts(&flows),
                loads: observed.loads(sides, &flows),
                verdicts: is_judged
                    .then(|| no_effect::judge(&running, (records, &proposed), changed, &flows)),
                hidden: hidden.unwrap_or_default(),
                closing_rules: rule_effect::closing_rules(records, &proposed.statuses, changed),
            };
            (prediction, concerned)
        })
    }

    /// The changed routes that would take calls of other services in `view` at this sidecar.
    async fn captures(
        &self,
        records: &[Record],
        changed: &HashSet<String>,
        view: &MembershipView,
    ) -> Vec<RouteCapture> {
        let live = view.members.iter().filter(|one| one.state.is_live()).filter_map(|one| one.facts.as_ref());
        let services: BTreeSet<_> =
            live.filter(|facts| facts.endpoint.is_some()).map(|facts| Arc::clone(&facts.service)).collect();
        let Ok((base, _)) = self.reload.current().await else { return Vec::new() };
        run_blocking(|| {
            captures([&self.state.running().bundle, &base.overlay(records).bundle], changed, &services)
        })
    }

    /// Lets the other reachable sidecars vote that use the store and that the change concerns. The effect on requests
    /// includes those of this sidecar. With an `asked` member, this sidecar votes in its place.
    pub async fn collect_votes(
        &self,
        calls: &MemberCalls,
        (entries, changed): (Vec<(String, Bytes)>, HashSet<String>),
        silence: Silence,
        asked: Option<&Facts>,
    ) -> VoteResult {
        let reroutes = reroutes(changed.iter());
        let records: Vec<Record> =
            entries.iter().filter_map(|(key, text)| Record::from_key(key, text.clone())).collect();
        let own = self.predict_effect(&records, &changed, reroutes);
        let view = calls.view();
        let voters = self.concerned(calls, &view, &records, &changed);
        let (queries, not_asked) = self.ask(calls, voters, (&entries, &records), &changed, silence);
        let ((own, concerned), responses) = tokio::join!(own, queries.join_all());
        let mut responses: Vec<_> = responses.into_iter().flatten().collect();
        responses.sort_by(|one, other| one.0.node.cmp(&other.0.node));
        let config = self.state.running().bundle;
        let own_node = config.node().to_string();
        let access = changes_rules(&changed).then(|| {
            let others = responses.iter().filter(|(vote, _)| vote.concerned || !vote.is_yes());
            let others = others.map(|(vote, effect)| (&*vote.node, &*vote.service, effect.access.as_deref()));
            rule_effect::total(others.chain([(
                &*own_node,
                &*config.directory.local.name,
                own.access.as_deref(),
            )]))
        });
        let all = responses
            .iter()
            .map(|(vote, one)| (&*vote.service, one))
            .chain([(&*config.directory.local.name, &own)]);
        // The change may have its effect at a sidecar that has not reported.
        let verdicts: Option<Vec<_>> = all.clone().map(|(_, one)| one.verdicts.as_ref()).collect();
        let mut found = findings(all);
        if let Some(all) = verdicts.filter(|_| not_asked == 0) {
            found.no_effect = no_effect::total(&records, &changed, &all);
            found.hidden.extend(no_effect::missing_listeners(&records, &changed, &all));
        }
        let (mut votes, effects): (Vec<Vote>, Vec<Prediction>) = responses.into_iter().unzip();
        let mut total = TotalEffect::default();
        effects.into_iter().chain([own]).for_each(|effect| total.add(effect.routes));
        let effect = if reroutes {
            Some(total.to_document(self.captures(&records, &changed, &view).await))
        } else {
            None
        };
        let (mut asked_node, mut is_concerned) = (own_node, concerned);
        if let Some(facts) = asked {
            // Any other vote stays, because the member may have missed the question about the check.
            let is_its_yes = |vote: &mut Vote| *vote.node == *facts.node && vote.is_yes();
            is_concerned = votes.extract_if(.., is_its_yes).next().is_some_and(|vote| vote.concerned);
            asked_node = facts.node.to_string();
            votes.extend(self.own_vote(&view, &records, &changed, concerned).await);
            votes.sort_by(|one, other| one.node.cmp(&other.node));
        }
        VoteResult {
            poll: Poll { votes, not_asked, effect, access, ..found },
            own_node: asked_node,
            is_concerned,
        }
    }

    /// Lets the pods of `namespace` vote on `changes` of the present entries, where `None` deletes one. Without a namespace, all
    /// sidecars vote that the changes concern.
    pub async fn collect_votes_in(
        &self,
        calls: &MemberCalls,
        namespace: Option<&str>,
        changes: BTreeMap<String, Option<String>>,
    ) -> Poll {
        let (view, shared) = (calls.view(), self.state.running().shared);
        let has_vote = |facts: &Facts| {
            namespace.is_none()
                || (namespace_of(&facts.service) == namespace && self.state.tenants.is_pod(&facts.service))
        };
        if !other_sidecars(&view).iter().any(|(_, facts)| has_vote(facts)) {
            return Poll::default();
        }
        let changed: HashSet<String> = changes.keys().cloned().collect();
        let kept = shared.records.iter().map(|one| &one.record).filter(|one| !changed.contains(&one.key()));
        let new = changes.into_iter().filter_map(|(key, text)| Record::from_key(&key, text?.into()));
        let mut records: Vec<Record> = kept.cloned().chain(new).collect();
        records.sort_by_cached_key(Record::key);
        let entries: Vec<_> = records.iter().map(|record| (record.key(), record.text.clone())).collect();
        let mut voters = self.concerned(calls, &view, &records, &changed);
        voters.retain(|(_, facts)| has_vote(facts));
        let (queries, not_asked) = self.ask(calls, voters, (&entries, &records), &changed, Silence::Report);
        let responses: Vec<_> = queries.join_all().await.into_iter().flatten().collect();
        let reports = responses.iter().filter(|(vote, _)| vote.concerned || !vote.is_yes());
        let reports = reports.map(|(vote, effect)| (&*vote.node, &*vote.service, effect.access.as_deref()));
        let access = changes_rules(&changed).then(|| rule_effect::total(reports));
        let found = findings(responses.iter().map(|(vote, one)| (&*vote.service, one)));
        let (votes, effects): (Vec<Vote>, Vec<Prediction>) = responses.into_iter().unzip();
        let mut total = TotalEffect::default();
        effects.into_iter().for_each(|effect| total.add(effect.routes));
        Poll {
            votes,
            not_asked,
            effect: reroutes(changed.iter()).then(|| total.to_document(Vec::new())),
            access,
            ..found
        }
    }

    /// Returns the other reachable sidecars that use the store, and to which the `changed` of `records` may apply.
    fn concerned(
        &self,
        calls: &MemberCalls,
        view: &MembershipView,
        records: &[Record],
        changed: &HashSet<String>,
    ) -> Vec<(Arc<Member>, Arc<Facts>)> {
        let audience = self.audience(records, changed);
        let mut others = other_sidecars(view);
        run_blocking(|| others.retain(|(_, facts)| calls.shares_store(facts) && audience.includes(facts)));
        others
    }

    fn audience(&self, records: &[Record], changed: &HashSet<String>) -> Audience {
        let shared = self.state.running().shared;
        Audience::of_change(shared.records.iter().map(|one| &one.record), records, changed)
    }

    /// Starts to ask `others`. Also returns how many of them are not asked.
    fn ask(
        &self,
        calls: &MemberCalls,
        mut others: Vec<(Arc<Member>, Arc<Facts>)>,
        (entries, records): (&[(String, Bytes)], &[Record]),
        changed: &HashSet<String>,
        silence: Silence,
    ) -> (JoinSet<Option<(Vote, Prediction)>>, usize) {
        let ballots = self.ballots(&others, (entries, records), changed);
        others.retain(|(_, facts)| ballots.contains_key(&facts.service));
        let (voters, service) = (others.len(), Arc::clone(&self.state.running().bundle.directory.local.name));
        others.retain(|(_, facts)| self.state.tenants.may_ask(&service, &facts.service));
        // Ask some instances of each service: what one instance rejects, the others usually reject, too.
        let mut seen: HashMap<Arc<str>, usize> = HashMap::new();
        others.sort_by_cached_key(|(_, facts)| {
            let count = seen.entry(Arc::clone(&facts.service)).or_default();
            *count += 1;
            *count
        });
        let (new_settings, mut queries) = (NewSettings::of(records, changed), JoinSet::new());
        for (_, facts) in others.split_off(MAX_VOTERS.min(others.len())) {
            if let Some(unreadable) = new_settings.unreadable_for(&facts) {
                queries.spawn(async move { Some((unreadable.vote(&facts, None), Prediction::default())) });
            }
        }
        let not_asked = voters - others.len() - queries.len();
        if let Some(mesh) = &self.state.running().bundle.mesh {
            let timeout = attempt_timeout(entries.len(), changed.len(), silence);
            let canvass =
                Arc::new(Canvass { calls: calls.clone(), profile: mesh.profile, ballots, timeout, silence });
            for (member, facts) in others {
                let (canvass, unreadable) = (Arc::clone(&canvass), new_settings.unreadable_for(&facts));
                queries.spawn(async move {
                    let (vote, effect) = canvass.vote_of(member, Arc::clone(&facts)).await?;
                    let replaced = unreadable.map(|unreadable| unreadable.vote(&facts, Some(&vote)));
                    Some((replaced.unwrap_or(vote), effect))
                });
            }
        }
        (queries, not_asked)
    }

    /// Returns the ballots for `voters`. Each has only the entries that its service may read, and a service gets none if those stay as they are.
    fn ballots(
        &self,
        voters: &[(Arc<Member>, Arc<Facts>)],
        (entries, records): (&[(String, Bytes)], &[Record]),
        changed: &HashSet<String>,
    ) -> Ballots {
        let reroutes = reroutes(changed.iter());
        let both = |entries: &[(String, Bytes)], changed: &HashSet<String>| {
            [Ballot::short, Ballot::full].map(|ballot| encode(&ballot(entries, changed, reroutes)))
        };
        let whole = both(entries, changed);
        let has_private = run_blocking(|| records.iter().any(Record::is_private));
        let ballot = |service: &Arc<str>| {
            if !has_private && !self.state.tenants.is_pod(service) {
                return Some(whole.clone());
            }
            let (entries, changed) = crate::pods::part_of_ballot(&self.state, service, records, changed);
            (!changed.is_empty()).then(|| both(&entries, &changed))
        };
        let services: HashSet<&Arc<str>> = voters.iter().map(|(_, facts)| &facts.service).collect();
        run_blocking(|| {
            services.into_iter().filter_map(|one| Some((Arc::clone(one), ballot(one)?))).collect()
        })
    }
}

/// Timeout for one attempt to ask a sidecar about a change of `changed` among so many `entries`.
pub(super) fn attempt_timeout(entries: usize, changed: usize, silence: Silence) -> Duration {
    // The clients of a single write expect their response within five seconds, also while a sidecar hangs.
    let count = if changed == 1 && silence == Silence::Report {
        0
    } else {
        u32::try_from(entries).unwrap_or(u32::MAX)
    };
    (CALL_TIMEOUT + TIME_PER_ENTRY * count).min(MAX_WAIT / 4)
}

/// The short and the full ballot, by service.
type Ballots = HashMap<Arc<str>, [Bytes; 2]>;

fn encode(ballot: &Ballot) -> Bytes {
    serde_json::to_vec(ballot).unwrap_or_default().into()
}

/// What is needed to ask the sidecars about one change.
struct Canvass {
    calls: MemberCalls,
    profile: Profile,
    ballots: Ballots,
    /// Timeout for one attempt.
    timeout: Duration,
    silence: Silence,
}

impl Canvass {
    /// Returns the vote of a sidecar and the effect there; `None` if it turns out to have no vote.
    async fn vote_of(self: Arc<Self>, member: Arc<Member>, facts: Arc<Facts>) -> Option<(Vote, Prediction)> {
        let started = clock::now();
        let (vote, response) = match self.ask_until_verdict(member, &facts).await? {
            Ok(response) => (if response.against.is_none() { "yes" } else { "no" }, response),
            Err(CallError::Unknown) => ("untold", VoteResponse::default()),
            // A member that this node has not verified may be verified by the servers, and would apply the change.
            Err(error @ (CallError::Unverified | CallError::LockedOut | CallError::Failed(_))) => {
                let against = Some(error.to_string());
                ("silent", VoteResponse { against, concerned: true, ..VoteResponse::default() })
            }
        };
        let took = clock::now().since(started);
        tracing::debug!(node = &*facts.node, vote, took = %short_duration(took), "sidecar voted on a shared configuration change");
        let VoteResponse { against: reason, findings, effect, concerned, .. } = response;
        let (node, service) = (facts.node.to_string(), facts.service.to_string());
        Some((Vote { node, service, vote: vote.to_owned(), reason, concerned, findings }, effect))
    }

    /// Returns the response, or the last failure; `None` if the sidecar is gone, or locked out of the store.
    async fn ask_until_verdict(
        &self,
        mut member: Arc<Member>,
        facts: &Facts,
    ) -> Option<Result<VoteResponse, CallError>> {
        let started = clock::now();
        loop {
            let error = match self.ask(&member, facts).await {
                Err(error) if error != CallError::Unknown => error,
                response => return Some(response),
            };
            if error == CallError::LockedOut {
                tracing::info!(
                    node = &*facts.node,
                    "sidecar has no vote: its certificate is revoked or has expired"
                );
                return None;
            }
            let waited = clock::now().since(started);
            let is_new = error == CallError::Unverified && waited < VERIFICATION_TIME;
            let latest = self.calls.view().member(member.id).cloned();
            let state = latest.as_ref().map(|one| one.state);
            // It may have restarted at another address. The ballot is only for the service that it had.
            let is_same =
                |one: &Arc<Member>| one.facts.as_ref().is_some_and(|now| now.service == facts.service);
            member = latest.filter(is_same).unwrap_or(member);
            match judge(state, waited, self.profile) {
                _ if self.silence == Silence::Report && !is_new => return Some(Err(error)),
                Verdict::Pending => tokio::time::sleep(RETRY_DELAY).await,
                Verdict::Silent => return Some(Err(error)),
                Verdict::Gone => return None,
            }
        }
    }

    /// Asks once: with the short ballot, or with the full one if the sidecar does not have the other entries.
    async fn ask(&self, member: &Member, facts: &Facts) -> Result<VoteResponse, CallError> {
        let [short, full] = self.ballots.get(&facts.service).ok_or(CallError::Unknown)?;
        let response = self.calls.ask::<VoteResponse>(member, VOTE_METHOD, short, self.timeout).await?;
        if !response.lacks {
            return Ok(response);
        }
        self.calls.ask(member, VOTE_METHOD, full, self.timeout).await
    }
}

/// A proposed shared configuration.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Ballot {
    /// Texts by key.
    entries: Vec<(String, String)>,
    /// Keys that are changed or deleted.
    pub(super) changed: HashSet<String>,
    /// Whether the vote includes the effect on recent requests.
    #[serde(default)]
    effect: bool,
    /// If present, `entries` has only the changes, and this is the hash of all other entries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    others: Option<u64>,
}

impl Ballot {
    /// Creates a ballot with all entries, for sidecars that do not know the others.
    pub(super) fn full(entries: &[(String, Bytes)], changed: &HashSet<String>, effect: bool) -> Self {
        Self { entries: texts(entries.iter()), changed: changed.clone(), effect, others: None }
    }

    /// Creates a ballot with only the changes, for sidecars that have the rest.
    pub(super) fn short(entries: &[(String, Bytes)], changed: &HashSet<String>, effect: bool) -> Self {
        let (new, others): (Vec<_>, Vec<_>) = entries.iter().partition(|(key, _)| changed.contains(key));
        let others = hash_entries(others.iter().map(|(key, text)| (key.clone(), text)).collect());
        Self { entries: texts(new.into_iter()), changed: changed.clone(), effect, others: Some(others) }
    }

    /// The whole proposed configuration; `None` if the other entries differ from those in `own`.
    pub(super) fn records(self, own: &SharedRecords) -> Option<Vec<Record>> {
        let mut records: Vec<Record> = self
            .entries
            .into_iter()
            .filter_map(|(key, text)| Record::from_any_key(&key, text.into()))
            .collect();
        if let Some(others) = self.others {
            let is_unchanged = |record: &Record| !self.changed.contains(&record.key());
            let unchanged: Vec<Record> = own.records().into_iter().filter(is_unchanged).collect();
            if hash_entries(unchanged.iter().map(|record| (record.key(), &record.text)).collect()) != others {
                return None;
            }
            records.extend(unchanged);
        }
        Some(records)
    }
}

fn texts<'e>(entries: impl Iterator<Item = &'e (String, Bytes)>) -> Vec<(String, String)> {
    entries.map(|(key, text)| (key.clone(), String::from_utf8_lossy(text).into_owned())).collect()
}

/// Hash of entries. It is not cryptographic: a node that forges one only misleads itself.
fn hash_entries(mut entries: Vec<(String, &Bytes)>) -> u64 {
    entries.sort_unstable_by(|one, other| one.0.cmp(&other.0));
    let mut hash = Xxh64::new(0);
    for part in entries.iter().flat_map(|(key, text)| [key.as_bytes(), text]) {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    hash.digest()
}

#[cfg(test)]
mod tests {

    use super::*;
    use outrigger_process::records::StoredRecord;
    use outrigger_store_core::key::Revision;

    fn entries(of: &[(&str, &str)]) -> Vec<(String, Bytes)> {
        of.iter().map(|(key, text)| ((*key).to_owned(), Bytes::copy_from_slice(text.as_bytes()))).collect()
    }

    fn shared(of: &[(&str, &str)]) -> SharedRecords {
        let stored = |(key, text)| {
            let record = Record::from_key(key, text).unwrap();
            StoredRecord { record, revision: Revision(1) }
        };
        let items = entries(of).iter().map(|(key, text)| stored((key.as_str(), text.clone()))).collect();
        SharedRecords { revision: Revision(1), items }
    }

    /// Keys and texts, as a sidecar with the shared configuration `own` reads the ballot.
    fn result(ballot: &Ballot, own: &SharedRecords) -> Option<Vec<String>> {
        let ballot: Ballot = serde_json::from_slice(&serde_json::to_vec(ballot).unwrap()).unwrap();
        let records = ballot.records(own)?;
        let text = |record: &Record| format!("{}={}", record.key(), String::from_utf8_lossy(&record.text));
        let mut result: Vec<String> = records.iter().map(text).collect();
        result.sort();
        Some(result)
    }

    #[test]
    fn a_short_ballot_carries_only_changed_entries_and_needs_a_matching_base() {
        let own = [("routes/a", "1"), ("routes/gone", "2"), ("policies/p", "long long long")];
        let proposed = entries(&[("policies/p", "long long long"), ("routes/a", "3"), ("routes/new", "4")]);
        let changed = ["routes/a", "routes/new", "routes/gone"].map(str::to_owned).into();
        let short = Ballot::short(&proposed, &changed, false);
        assert!(!serde_json::to_string(&short).unwrap().contains("long"));
        let all = ["policies/p=long long long", "routes/a=3", "routes/new=4"];
        assert_eq!(result(&short, &shared(&own)).unwrap(), all);
        // The shared configuration was changed meanwhile, or this sidecar is behind.
        assert_eq!(result(&short, &shared(&own[..2])), None);
        assert_eq!(result(&Ballot::full(&proposed, &changed, false), &shared(&[])).unwrap(), all);
    }
}
