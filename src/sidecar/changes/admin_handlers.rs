//! Connects the admin API with the shared configuration of a running sidecar.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use bytes::Bytes;
use http::StatusCode;
use tokio::sync::watch;

use crate::{
    backend::{EntryWarnings, MinuteCounts, SharedBackend, SidecarsQuery, Silence, Testimony, VoteResult},
    http::state::rollout::ended_by_write,
    leader::{Observations, health, touched::TrafficSurvey},
    ownership::OWNERSHIP_RULES,
    route_list,
    shared::{self, AskedMember, Voter},
};
use outrigger_admin::{EntryCheck, EntryText, Handlers, Problem, ReportFuture, changes::ChangeRequest};
use outrigger_api::shared::{Poll, RequestFilter, SidecarList, SidecarTraffic, StepProgress};
use outrigger_config::{Code, Findings, Record, RecordKind, Style};
use outrigger_membership::{self as membership, MembershipView};
use outrigger_process::{calls::MemberCalls, reload::ReloadHandle, state::ProcessState};
use outrigger_snapshot::SnapshotCell;
use outrigger_store::{Store, Subject};
use outrigger_store_core::{key::Revision, stamps::Stamp};
use outrigger_telemetry::metrics::Registry;
use outrigger_types::{CollectMap as _, Tags, UnknownNames};

/// The parts of a running sidecar that a change needs.
#[derive(Clone)]
pub struct Changes {
    /// The state of the process.
    pub state: Arc<ProcessState>,
    /// The snapshot that requests are served with.
    pub cell: SnapshotCell,
    /// `None` without a mesh.
    pub membership: Option<membership::Handle>,
    /// `None` without a store.
    pub store: Option<Store>,
    /// Validates entries together with the file.
    pub reload: ReloadHandle,
    /// The metrics.
    pub registry: Arc<Registry>,
    /// What this sidecar has observed for canaries and rollouts.
    pub observations: Arc<Observations>,
    /// Asks other members.
    pub calls: MemberCalls,
    /// Set only for one change that a member has handed to this server.
    pub asked: Option<AskedMember>,
}

impl Changes {
    /// Registers the handlers that list and change routes, rules, policies, rate limits, canaries and rollouts.
    pub fn register(self: &Arc<Self>, handlers: &mut Handlers) {
        handlers.routes.register(self, |own| Ok(route_list::list(&own.cell.load(), own.state.running())));
        handlers.intentions.register(self, |own| {
            let running = own.state.running();
            Ok(shared::intentions(&running.bundle, &running.shared))
        });
        handlers.policies.register(self, |own| {
            let running = own.state.running();
            let mut list = shared::policies(&running.bundle, &running.shared);
            let name = running.pending_policy().unwrap_or(&running.bundle.directory.local.name);
            for item in
                list.items.iter_mut().filter(|item| running.is_list_pending() && item.entry.name == name)
            {
                item.entry.state = Some("pending".to_owned());
            }
            Ok(list)
        });
        handlers.rate_limits.register(self, |own| {
            let (running, snapshot) = (own.state.running(), own.cell.load());
            Ok(shared::rate_limits(&running.bundle, &running.shared, &snapshot.inbound.route.traffic.limits))
        });
        handlers.change.register(self, |own, change| crate::http::handle(own.for_request(&change), change));
        handlers.check_entry.register(self, Self::check_entry);
        handlers.applied_revision.register(self, Self::applied_revision);
    }

    fn for_request(self: Arc<Self>, change: &ChangeRequest) -> Arc<Self> {
        match change
            .relayed_by
            .as_ref()
            .and_then(|member| AskedMember::find(&self.state, &self.calls, member))
        {
            None => self,
            asked => Arc::new(Self { asked, ..Self::clone(&self) }),
        }
    }

    async fn check_entry(
        self: Arc<Self>,
        EntryText { kind, name, text }: EntryText,
    ) -> Result<EntryCheck, Problem> {
        let ended = match &self.store {
            Some(store) => ended_by_write(store, &format!("{}{name}", kind.prefix())).await,
            None => None,
        };
        match self.check_shared(kind, name.clone(), text.clone(), UnknownNames::Accepted).await {
            Ok(warnings) => {
                Ok(EntryCheck::Valid(warnings.into_iter().chain(ended).reduce(|all, more| all + &more)))
            }
            Err(problem) if problem.document().status == StatusCode::UNPROCESSABLE_ENTITY => {
                let effect = if has_only_faults(&problem) {
                    "applied, although it is invalid".to_owned()
                } else {
                    Record::new(kind, name.into(), text).effect_if_invalid()
                };
                Ok(EntryCheck::Invalid { effect, detail: problem.detail().to_owned() })
            }
            Err(problem) => Err(problem),
        }
    }

    /// What evaluates ballots.
    pub fn voter(&self) -> Voter {
        Voter::new(
            Arc::clone(&self.state),
            self.reload.clone(),
            Arc::clone(&self.registry),
            Arc::clone(&self.observations.last_minute),
        )
    }

    /// What finds the requests that a change touches.
    pub fn survey(&self) -> TrafficSurvey {
        TrafficSurvey {
            state: Arc::clone(&self.state),
            reload: self.reload.clone(),
            registry: Arc::clone(&self.registry),
            observations: Arc::clone(&self.observations),
        }
    }

    /// The members of the mesh; `None` without a mesh.
    fn view(&self) -> Option<Arc<MembershipView>> {
        self.membership.as_ref().map(membership::Handle::view)
    }
}

impl SharedBackend for Changes {
    fn store(&self) -> Option<Store> {
        self.store.clone()
    }

    fn applied_revision(&self) -> watch::Receiver<Revision> {
        self.state.served()
    }

    fn check_shared(
        self: Arc<Self>,
        kind: RecordKind,
        name: String,
        text: Bytes,
        unknown: UnknownNames,
    ) -> ReportFuture<Option<String>> {
        Box::pin(async move {
            if let Some(asked) = &self.asked
                && let Some(result) = asked.check(format!("{}{name}", kind.prefix()), &text, unknown).await
            {
                return result.map(|warnings| warnings.text);
            }
            let record = Record::new(kind, name.into(), text);
            let neighbours = shared::known_services(self.view().as_deref());
            let warnings = self.reload.check(record, neighbours, unknown).await?;
            Ok((!warnings.is_empty()).then(|| warnings.render_text(Style::Plain)))
        })
    }

    fn check_all_shared(
        self: Arc<Self>,
        entries: Vec<(String, Bytes)>,
        changed: HashSet<String>,
        unknown: UnknownNames,
    ) -> ReportFuture<EntryWarnings> {
        Box::pin(async move {
            if let Some(asked) = &self.asked
                && let Some(result) = asked.check_all(&entries, &changed, unknown).await
            {
                return result;
            }
            let records =
                entries.into_iter().filter_map(|(key, text)| Record::from_any_key(&key, text)).collect();
            let neighbours = shared::known_services(self.view().as_deref());
            let warnings = self.reload.check_all(records, changed, neighbours, unknown).await?;
            let rendered: String = warnings.iter().map(|found| found.render_text(Style::Plain)).collect();
            let findings = warnings.iter().map(Findings::to_document).collect();
            Ok(EntryWarnings { text: (!rendered.is_empty()).then_some(rendered), findings })
        })
    }

    fn vote(
        self: Arc<Self>,
        entries: Vec<(String, Bytes)>,
        changed: HashSet<String>,
        silence: Silence,
    ) -> ReportFuture<VoteResult> {
        Box::pin(async move {
            Ok(self
                .voter()
                .collect_votes(
                    &self.calls,
                    (entries, changed),
                    silence,
                    self.asked.as_ref().map(|asked| &*asked.facts),
                )
                .await)
        })
    }

    fn vote_in(
        self: Arc<Self>,
        namespace: Option<String>,
        changes: BTreeMap<String, Option<String>>,
    ) -> ReportFuture<Poll> {
        Box::pin(async move {
            Ok(self.voter().collect_votes_in(&self.calls, namespace.as_deref(), changes).await)
        })
    }

    fn is_equivalent(&self, key: &str, one: &Bytes, other: &Bytes) -> bool {
        let read = |text: &Bytes| Record::from_any_key(key, text.clone());
        read(one).zip(read(other)).is_some_and(|(one, other)| one.has_same_content(&other))
    }

    fn sidecars(self: Arc<Self>, query: SidecarsQuery) -> ReportFuture<SidecarList> {
        Box::pin(async move {
            Ok(shared::query_sidecars(&self.state, &self.calls, self.store.as_ref(), query).await)
        })
    }

    fn subject_of(&self, key: &str, text: &[u8]) -> Subject {
        (OWNERSHIP_RULES.classify)(key, text).subject
    }

    fn kept_by_members(self: Arc<Self>, head: Stamp) -> ReportFuture<Testimony> {
        Box::pin(async move {
            Ok(shared::collect_kept(&self.state, &self.calls, self.store.as_ref(), head).await)
        })
    }

    fn canary_progress(self: Arc<Self>) -> ReportFuture<BTreeMap<String, StepProgress>> {
        Box::pin(async move { Ok(self.observations.progress.fetch(&self.calls, self.store.as_ref()).await) })
    }

    fn instances(self: Arc<Self>, service: String) -> ReportFuture<Vec<Tags>> {
        Box::pin(async move {
            if let Some(asked) = &self.asked
                && let Some(instances) = asked.instances(&service).await
            {
                return Ok(instances);
            }
            Ok(shared::instances(&self.cell.load(), &self.view().unwrap_or_default(), &service))
        })
    }

    fn touched_traffic(
        self: Arc<Self>,
        changes: BTreeMap<String, Option<String>>,
    ) -> ReportFuture<BTreeMap<String, SidecarTraffic>> {
        Box::pin(async move {
            let Some(store) = &self.store else { return Ok(BTreeMap::new()) };
            Ok(self.survey().query_all(store, &self.calls, &changes).await)
        })
    }

    fn request_stats(
        self: Arc<Self>,
        filter: Option<RequestFilter>,
    ) -> ReportFuture<BTreeMap<String, MinuteCounts>> {
        Box::pin(async move {
            if self.store.is_none() {
                return Ok(BTreeMap::new());
            }
            let members = self.calls.store_users(&self.calls.view(), |_| true);
            let own = health::local(&self.state, &self.registry, &self.observations, filter.as_slice());
            let all = health::collect_all(&self.calls, members, (&self.state, own), filter.as_slice()).await;
            Ok(all.into_iter().map(|(node, health)| (node.to_string(), health.into_minute())).collect_map())
        })
    }
}

/// Whether sidecars would apply the entry that `problem` rejects.
fn has_only_faults(problem: &Problem) -> bool {
    let Some(findings) = problem.document().findings.clone() else { return false };
    let items = findings.into_list().into_iter().flat_map(|findings| findings.items);
    items
        .filter(|item| item.severity == "error")
        .all(|item| Code::find(&item.code).is_some_and(Code::is_fault))
}
