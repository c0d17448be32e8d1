//! A change is checked against the file of the sidecar that the command has asked. If that is a member which hands the change to
//! a server (ADR 0092), the server asks it for these checks, and votes like any other sidecar.

use std::{collections::HashSet, sync::Arc, time::Duration};

use bytes::Bytes;
use http::StatusCode;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::vote::{Ballot, RETRY_DELAY, VERIFICATION_TIME, Voter, attempt_timeout, shutting_down};
use crate::backend::{EntryWarnings, SharedBackend, Silence};
use outrigger_admin::{Problem, changes::RelayingMember};
use outrigger_api::sidecar::{ConfigFindings, RejectionFindings};
use outrigger_config::{Record, Succession};
use outrigger_membership::{Facts, Member, MemberId};
use outrigger_process::{
    calls::{CALL_TIMEOUT, CallError, MemberCalls},
    queries::{Question, reply},
    state::ProcessState,
};
use outrigger_rpc::Refusal;
use outrigger_rt::{clock, run_blocking};
use outrigger_types::{RecordKind, Tags, UnknownNames};

/// Question to a member: check a change that it has handed over.
pub const CHECK_METHOD: &str = "shared/check";

/// The methods of `SharedBackend` whose results depend on the file.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Inquiry {
    /// The answer is a [`Checked`].
    Change { ballot: Ballot, accepts_unknown: bool },
    /// The answer is a [`Checked`].
    Entry { key: String, text: String, accepts_unknown: bool },
    /// The answer has the tags of each instance of this service.
    Instances(String),
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Checked {
    Valid {
        warnings: Option<String>,
        findings: Vec<ConfigFindings>,
    },
    Invalid {
        detail: String,
        findings: Option<RejectionFindings>,
    },
    /// The member has other entries than expected, and needs the complete ballot.
    Lacks,
}

impl Checked {
    fn into_result(self) -> Option<Result<EntryWarnings, Problem>> {
        match self {
            Self::Valid { warnings, findings } => Some(Ok(EntryWarnings { text: warnings, findings })),
            Self::Invalid { detail, findings } => {
                let problem = Problem::new(StatusCode::UNPROCESSABLE_ENTITY, detail);
                Some(Err(findings.into_iter().fold(problem, Problem::with_findings)))
            }
            Self::Lacks => None,
        }
    }
}

/// The member that has handed a change to this server. Its methods return `None` if it cannot tell; the server then uses its own file.
#[derive(Clone)]
pub struct AskedMember {
    calls: MemberCalls,
    member: Arc<Member>,
    pub(crate) facts: Arc<Facts>,
}

impl AskedMember {
    /// Returns `None` for a member that may not read all entries, or that has given the ID of another service.
    pub(crate) fn find(state: &ProcessState, calls: &MemberCalls, relaying: &RelayingMember) -> Option<Self> {
        let member = Arc::clone(calls.view().member(MemberId(relaying.id))?);
        let facts = member.facts.clone().filter(|facts| facts.service == relaying.service)?;
        (!state.tenants.is_pod(&facts.service)).then(|| Self {
            calls: calls.clone().with_large_answers(),
            member,
            facts,
        })
    }

    pub(crate) async fn check_all(
        &self,
        entries: &[(String, Bytes)],
        changed: &HashSet<String>,
        unknown: UnknownNames,
    ) -> Option<Result<EntryWarnings, Problem>> {
        // A ballot would replace the bytes that make such an entry invalid.
        if entries.iter().any(|(key, text)| changed.contains(key) && str::from_utf8(text).is_err()) {
            return None;
        }
        let is_needed = |key: &String| changed.contains(key) || RecordKind::from_key(key).is_some();
        let entries: Vec<_> = entries.iter().filter(|(key, _)| is_needed(key)).cloned().collect();
        let entries = self.readable_part(entries, changed)?;
        let limit = attempt_timeout(entries.len(), changed.len(), Silence::Report);
        let accepts_unknown = unknown == UnknownNames::Accepted;
        for ballot in [Ballot::short, Ballot::full] {
            let inquiry = Inquiry::Change { ballot: ballot(&entries, changed, false), accepts_unknown };
            if let Some(result) = self.ask::<Checked>(&inquiry, limit).await?.into_result() {
                return Some(result);
            }
        }
        None
    }

    pub(crate) async fn check(
        &self,
        key: String,
        text: &Bytes,
        unknown: UnknownNames,
    ) -> Option<Result<EntryWarnings, Problem>> {
        let text = str::from_utf8(text).ok()?.to_owned();
        let inquiry = Inquiry::Entry { key, text, accepts_unknown: unknown == UnknownNames::Accepted };
        self.ask::<Checked>(&inquiry, CALL_TIMEOUT).await?.into_result()
    }

    pub(crate) async fn instances(&self, service: &str) -> Option<Vec<Tags>> {
        let all: Vec<Vec<(String, String)>> =
            self.ask(&Inquiry::Instances(service.to_owned()), CALL_TIMEOUT).await?;
        Some(all.into_iter().map(Tags::new).collect())
    }

    /// Leaves out the `entries` that the member may not read; `None` if one of the `changed` is among them.
    fn readable_part(
        &self,
        mut entries: Vec<(String, Bytes)>,
        changed: &HashSet<String>,
    ) -> Option<Vec<(String, Bytes)>> {
        let hidden: HashSet<String> = run_blocking(|| {
            let records: Vec<Record> =
                entries.iter().filter_map(|(key, text)| Record::from_key(key, text.clone())).collect();
            let succession = Succession::of(&records);
            let hidden =
                records.iter().filter(|record| !record.is_readable_by(&self.facts.service, &succession));
            hidden.map(Record::key).collect()
        });

        entries.retain(|(key, _)| !hidden.contains(key));
        hidden.is_disjoint(changed).then_some(entries)
    }

    async fn ask<A: DeserializeOwned>(&self, inquiry: &Inquiry, limit: Duration) -> Option<A> {
        let (question, started) = (serde_json::to_vec(inquiry).ok()?.into(), clock::now());
        loop {
            match self.calls.ask(&self.member, CHECK_METHOD, &question, limit).await {
                Ok(answer) => return Some(answer),
                Err(CallError::Unverified) if clock::now().since(started) < VERIFICATION_TIME => {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(error) => {
                    tracing::warn!(node = &*self.facts.node, %error, "a member does not check its change; using the file of this server");
                    return None;
                }
            }
        }
    }
}

/// Responds to the server that carries out a change for this member.
pub async fn answer(
    own: Arc<dyn SharedBackend>,
    voter: &Voter,
    question: Question,
) -> Result<Bytes, Refusal> {
    let _permit = voter.queue.acquire(question.member).await?;
    let unknown = |accepts| if accepts { UnknownNames::Accepted } else { UnknownNames::Refused };
    let result = match question.parse()? {
        Inquiry::Change { ballot, accepts_unknown } => {
            let (_, shared) = voter.reload.current().await.map_err(|_| shutting_down())?;
            let changed = ballot.changed.clone();
            let Some(records) = ballot.records(&shared) else { return reply(&Checked::Lacks) };
            let entries = records.into_iter().map(|record| (record.key(), record.text)).collect();
            own.check_all_shared(entries, changed, unknown(accepts_unknown)).await
        }
        Inquiry::Entry { key, text, accepts_unknown } => {
            let (kind, name) = RecordKind::from_any_key(&key)
                .ok_or_else(|| Refusal::new(StatusCode::BAD_REQUEST, "it knows no such kind of entry"))?;
            let checked =
                own.check_shared(kind, name.to_owned(), text.into(), unknown(accepts_unknown)).await;
            checked.map(|text| EntryWarnings { text, findings: Vec::new() })
        }
        Inquiry::Instances(service) => {
            let all = own.instances(service).await.map_err(|_| shutting_down())?;
            return reply(&all.iter().map(|tags| tags.iter().collect()).collect::<Vec<Vec<_>>>());
        }
    };
    reply(&match result {
        Ok(EntryWarnings { text, findings }) => Checked::Valid { warnings: text, findings },
        Err(problem) if problem.document().status == StatusCode::UNPROCESSABLE_ENTITY => Checked::Invalid {
            detail: problem.detail().to_owned(),
            findings: problem.document().findings.clone(),
        },
        Err(_) => return Err(shutting_down()),
    })
}
