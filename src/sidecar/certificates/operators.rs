//! Adds and ends operators on a server of the authority, and finds out which sidecars enforce that (ADR 0092).

use std::{sync::Arc, time::Duration};

use http::StatusCode;

use crate::Signer;
use outrigger_admin::{OperatorOrder, Problem};
use outrigger_api::sidecar::{NewOperator, OperatorChange, OperatorFailure, OperatorReport};
use outrigger_identity::{ca::Stamp, is_signed_by_root, operators::Operators};
use outrigger_membership::{Handle, Member};
use outrigger_process::{
    calls::{CallError, MemberCalls},
    cut_off,
    queries::{answer_members, live_members},
    state::ProcessState,
};
use outrigger_rt::clock;
use outrigger_store::{Store, events::Action};
use outrigger_trust::core::operators::{self, AddedBy, Refused};
use outrigger_types::operator::{INITIAL_OPERATOR, Operator, OperatorRole};

/// The question which keys a member accepts under a name.
const KEYS_METHOD: &str = "operators/keys";

/// The parts of a server that a change needs.
pub(crate) struct OperatorChanges {
    pub(crate) signer: Signer,
    pub(crate) state: Arc<ProcessState>,
    pub(crate) members: Option<Handle>,
}

/// Tells members which keys this sidecar accepts, until the membership ends.
pub fn answer_about_operators(mesh: Handle, state: Arc<ProcessState>) -> impl Future<Output = ()> {
    let operators = state.operators.clone();
    answer_members(mesh, state, KEYS_METHOD, move |name: String, _| {
        std::future::ready(Ok(accepted(&operators, &name)))
    })
}

impl OperatorChanges {
    /// Signs the change, and waits briefly for the members. Must not be cancelled, or the client learns nothing of a change.
    pub(crate) async fn change(&self, order: OperatorOrder) -> Result<OperatorReport, Problem> {
        // After a restore or a long stop, the members may know that this client's operator has been ended.
        if self.members.is_some() {
            let _ = tokio::time::timeout(SPREAD_TIME, self.signer.trust().until_asked()).await;
        }
        if self.state.operators.initial().is_none() {
            let detail = "this mesh has no operator yet: set `admin.operator_token` on all sidecars first";
            return Err(Problem::conflict(detail));
        }
        let (known, now) = (self.state.operators.clone(), Stamp::from(clock::wall()));
        let by = match &order.change {
            OperatorChange::Add(new) if self.has_root_signature(new) => AddedBy::Root,
            _ if order.operator.as_ref().is_some_and(|one| known.active(one.key).is_some()) => {
                AddedBy::Operator
            }
            _ => {
                let detail = "this is from no active operator, and not from root on a server of this mesh";
                return Err(Problem::new(StatusCode::FORBIDDEN, detail));
            }
        };
        let (name, signed) = match &order.change {
            OperatorChange::Add(new) => {
                let operator = parse(new)?;
                (
                    &new.name,
                    self.signer
                        .change_operators(move || operators::add(&known.all(), &operator, by, now))
                        .await,
                )
            }
            OperatorChange::End(name) => {
                let ended = name.clone();
                (name, self.signer.change_operators(move || operators::end(&known.all(), &ended, now)).await)
            }
        };
        let is_new =
            signed.map_err(|error| Problem::new(StatusCode::SERVICE_UNAVAILABLE, error))?.map_err(refusal)?;
        if let Some(store) = order.store.as_ref().filter(|_| is_new) {
            let (action, detail) = describe(&order.change);
            store.record(action, &format!("operators/{name}"), &detail).await;
        }
        Ok(self.survey(order.store.as_ref(), name, matches!(order.change, OperatorChange::End(_))).await)
    }

    fn has_root_signature(&self, new: &NewOperator) -> bool {
        let signature =
            new.root_signature.as_ref().and_then(|digits| outrigger_admin::base64::decode(digits));
        let roots = self.signer.trust().held().roots_with(Vec::new());
        signature.is_some_and(|signature| {
            roots.iter().any(|root| is_signed_by_root(root, &new.signed_bytes(), &signature))
        })
    }

    /// Asks the members until each accepts the same keys under `name` as this server, or the time is up.
    async fn survey(&self, store: Option<&Store>, name: &str, is_end: bool) -> OperatorReport {
        let (bundle, wanted) = (self.state.running().bundle, accepted(&self.state.operators, name));
        let calls = MemberCalls::new(&bundle, self.members.clone(), None);
        let (view, end) = (calls.view(), clock::now().after(SPREAD_TIME));
        let mut report =
            OperatorReport { done: vec![bundle.node().to_string()], ..OperatorReport::default() };
        let mut open: Vec<Arc<Member>> =
            live_members(&view).filter(|one| !view.is_revoked(one)).cloned().collect();
        while !open.is_empty() {
            let is_last = clock::now() >= end;
            let answers = calls.ask_all::<Vec<String>>(open.clone(), KEYS_METHOD, name).await;
            for (member, (node, _, answer)) in std::mem::take(&mut open).into_iter().zip(answers) {
                report.older.extend((answer == Err(CallError::Unknown)).then(|| node.to_string()));
                match obstacle(&answer, &wanted, name, is_end) {
                    None => report.done.push(node.to_string()),
                    Some(why) if is_last || answer == Err(CallError::Unknown) => {
                        report.failed.push(OperatorFailure { node: node.to_string(), reason: why });
                    }
                    Some(_) => open.push(member),
                }
            }
            tokio::time::sleep(if open.is_empty() { Duration::ZERO } else { ASK_INTERVAL }).await;
        }
        let absent = view
            .members
            .iter()
            .filter(|one| !one.state.is_live() && !view.is_replaced(one) && !view.is_revoked(one));
        let cut_off = cut_off::members(&view, store, |_| true).await;
        let failure =
            |node: &str| OperatorFailure { node: node.to_owned(), reason: cut_off::REASON.to_owned() };
        report.failed.extend(cut_off.iter().map(|facts| failure(&facts.node)));
        let stopped =
            absent.filter_map(|member| member.facts.as_ref()).filter(|facts| !cut_off.contains(facts));
        report.missed.extend(stopped.map(|facts| facts.node.to_string()));
        [&mut report.done, &mut report.missed, &mut report.older]
            .into_iter()
            .for_each(|names| names.sort_unstable());
        report.failed.sort_by(|one, other| one.node.cmp(&other.node));
        report
    }
}

/// Why a member with this answer does not enforce a change after which the keys `wanted` have the name.
fn obstacle(
    answer: &Result<Vec<String>, CallError>,
    wanted: &[String],
    name: &str,
    is_end: bool,
) -> Option<String> {
    let why = match answer {
        Ok(keys) if keys == wanted => return None,
        // It has never known the name.
        Err(CallError::Unknown) if is_end && name != INITIAL_OPERATOR => return None,
        Err(CallError::Unknown) if is_end => {
            "it is of release 0.5 or earlier, and accepts the token until it is upgraded"
        }
        Err(CallError::Unknown) => "it is of release 0.5 or earlier, which knows no named operators",
        Ok(_) if name == INITIAL_OPERATOR => {
            "it has not received the record of trust, or has another `admin.operator_token`"
        }
        Ok(_) => "it has not received the record of trust",
        Err(error) => return Some(error.to_string()),
    };
    Some(why.to_owned())
}

/// The keys of the active operators with this name, sorted.
fn accepted(operators: &Operators, name: &str) -> Vec<String> {
    let now = clock::wall_ms() / 1000;
    let named = operators.all().into_iter().filter(|one| &*one.name == name && one.is_active(now));
    let mut keys: Vec<String> = named.map(|operator| operator.key.to_string()).collect();
    keys.sort_unstable();
    keys
}

fn describe(change: &OperatorChange) -> (Action, String) {
    match change {
        OperatorChange::Add(NewOperator { role, key, expires_at, .. }) => {
            let until = expires_at.as_ref().map(|end| format!(" until {end}")).unwrap_or_default();
            (Action::Added, format!("{role} with {key}{until}"))
        }
        OperatorChange::End(_) => (Action::Revoked, String::new()),
    }
}

fn parse(new: &NewOperator) -> Result<Operator, Problem> {
    let expires_at = new.expires_at.as_deref().map(str::parse::<Stamp>).transpose();
    Ok(Operator {
        name: new.name.as_str().into(),
        key: new.key.parse().map_err(|error| Problem::invalid(format!("`key`: {error}")))?,
        role: OperatorRole::parse(&new.role)
            .ok_or_else(|| Problem::invalid("`role` must be `admin` or `reader`"))?,
        expires_at: expires_at
            .map_err(|_| Problem::invalid("`expires_at` must be a time in RFC 3339"))?
            .map(Stamp::unix),
        added_at: clock::wall_ms() / 1000,
        ended_at: None,
    })
}

fn refusal(refused: Refused) -> Problem {
    match refused {
        Refused::Name | Refused::Expired => Problem::invalid(refused),
        Refused::Unknown(_) => Problem::not_found(refused),
        Refused::NameTaken(_) | Refused::KeyTaken(_) | Refused::Full(_) | Refused::Last(_) => {
            Problem::conflict(refused)
        }
    }
}

/// The record reaches a thousand members in less.
const SPREAD_TIME: Duration = Duration::from_secs(5);
const ASK_INTERVAL: Duration = Duration::from_millis(100);
