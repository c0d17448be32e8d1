//! For tests: a sidecar whose answers depend only on the texts of the entries.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use bytes::Bytes;
use http::StatusCode;
use tokio::sync::watch;

use crate::backend::{EntryWarnings, MinuteCounts, SharedBackend, SidecarsQuery, Silence, VoteResult};
use outrigger_admin::{Handlers, Problem, ReportFuture, testing::Fake};
use outrigger_api::shared::{Poll, RequestFilter, SidecarList, SidecarTraffic, StepProgress, Vote};
use outrigger_api::sidecar::RejectionFindings;
use outrigger_store::Store;
use outrigger_store_core::key::Revision;
use outrigger_types::{RecordKind, Tags, UnknownNames};

/// Lets this crate answer the paths that change the mesh, with `fake` as its sidecar.
pub(super) fn register(handlers: &mut Handlers, fake: &Arc<Fake>) {
    handlers.change.register(fake, |fake, change| super::handle(fake, change));
}

impl SharedBackend for Fake {
    fn store(&self) -> Option<Store> {
        Self::store(self)
    }

    fn applied_revision(&self) -> watch::Receiver<Revision> {
        Self::applied_revision(self)
    }

    fn check_shared(
        self: Arc<Self>,
        kind: RecordKind,
        _: String,
        text: Bytes,
        unknown: UnknownNames,
    ) -> ReportFuture<Option<String>> {
        Box::pin(async move {
            if text == "nobody" {
                return match unknown {
                    UnknownNames::Refused => {
                        Err(Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "nobody is called so")
                            .with_findings(one_error()))
                    }
                    UnknownNames::Accepted => Ok(Some("nobody is called so".to_owned())),
                };
            }
            if text == "wrong" {
                let problem = Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "wrong");
                return Err(problem.with_findings(one_error()));
            }
            Ok((kind == RecordKind::Intention).then(|| "beware".to_owned()))
        })
    }

    fn check_all_shared(
        self: Arc<Self>,
        entries: Vec<(String, Bytes)>,
        changed: HashSet<String>,
        unknown: UnknownNames,
    ) -> ReportFuture<EntryWarnings> {
        Box::pin(async move {
            let is_wrong = |(key, text): &(String, Bytes)| {
                changed.contains(key)
                    && (text == "wrong" || (text == "nobody" && unknown == UnknownNames::Refused))
            };
            if entries.iter().any(is_wrong) {
                return Err(
                    Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "wrong").with_findings(one_error())
                );
            }
            let warning = |(key, text): &(String, Bytes)| match text == "nobody" {
                true => Some("nobody is called so".to_owned()),
                false => key.starts_with(RecordKind::Intention.prefix()).then(|| "beware".to_owned()),
            };
            let text = entries.iter().filter(|(key, _)| changed.contains(key)).find_map(warning);
            Ok(EntryWarnings { text, findings: Vec::new() })
        })
    }

    fn vote(
        self: Arc<Self>,
        entries: Vec<(String, Bytes)>,
        changed: HashSet<String>,
        _: Silence,
    ) -> ReportFuture<VoteResult> {
        let is_refused =
            |(key, text): &(String, Bytes)| changed.contains(key) && text.starts_with(b"refused");
        let vote = if entries.iter().any(is_refused) { "no" } else { "yes" };
        Box::pin(async move {
            let reason = Some("it does not fit".to_owned());
            let vote = Vote {
                node: "other".to_owned(),
                service: "shop".to_owned(),
                vote: vote.to_owned(),
                reason,
                concerned: true,
                findings: Vec::new(),
            };
            let poll = Poll { votes: vec![vote], ..Poll::default() };
            Ok(VoteResult { poll, own_node: "own".to_owned(), is_concerned: true })
        })
    }

    fn vote_in(
        self: Arc<Self>,
        _: Option<String>,
        changes: BTreeMap<String, Option<String>>,
    ) -> ReportFuture<Poll> {
        let changed = changes.keys().cloned().collect();
        let entries = changes.into_iter().filter_map(|(key, text)| Some((key, text?.into()))).collect();
        Box::pin(async move { Ok(self.vote(entries, changed, Silence::Report).await?.poll) })
    }

    fn is_equivalent(&self, _: &str, one: &Bytes, other: &Bytes) -> bool {
        one.trim_ascii() == other.trim_ascii()
    }

    fn sidecars(self: Arc<Self>, asked: SidecarsQuery) -> ReportFuture<SidecarList> {
        Box::pin(async move {
            Ok(SidecarList {
                key: asked.key,
                revision: asked.revision.unwrap_or_default().0,
                not_asked: asked.wait.as_millis() as usize,
                items: Vec::new(),
            })
        })
    }

    fn subject_of(&self, _: &str, _: &[u8]) -> outrigger_store::Subject {
        outrigger_store::Subject::MultipleServices
    }

    fn kept_by_members(
        self: Arc<Self>,
        _: outrigger_store_core::stamps::Stamp,
    ) -> ReportFuture<crate::backend::Testimony> {
        Box::pin(async { Ok(crate::backend::Testimony::default()) })
    }

    fn canary_progress(self: Arc<Self>) -> ReportFuture<BTreeMap<String, StepProgress>> {
        Box::pin(async { Ok(BTreeMap::new()) })
    }

    fn instances(self: Arc<Self>, _: String) -> ReportFuture<Vec<Tags>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn touched_traffic(
        self: Arc<Self>,
        _: BTreeMap<String, Option<String>>,
    ) -> ReportFuture<BTreeMap<String, SidecarTraffic>> {
        Box::pin(async { Ok(BTreeMap::new()) })
    }

    fn request_stats(
        self: Arc<Self>,
        _: Option<RequestFilter>,
    ) -> ReportFuture<BTreeMap<String, MinuteCounts>> {
        Box::pin(async { Ok(BTreeMap::new()) })
    }
}

fn one_error() -> RejectionFindings {
    RejectionFindings::Several { errors: 1, records: Vec::new() }
}
