//! Applies several entries of shared configuration atomically. All reachable sidecars validate them first, and none
//! ever serves a part of them.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use http::Request;
use hyper::body::Incoming;
use serde::Deserialize;
use serde_json::Value;

use super::{
    Entries, Moment,
    applied::EntryOwnership,
    bundle::{self, Bundle},
    entries,
    plan::Plan,
    proposal::{self, ApplyMode, Proposal},
    resolve,
    rollout::{self, RolloutDecision, RolloutsByKey},
};
use crate::{
    admin::{Backend, Problem, SharedKind, answer::AdminResponse},
    store::{
        Store,
        core::{
            key::{Key, Revision},
            outcome::Versioned,
        },
    },
};

const EXPECTED: &str = "{\"entries\": {\"routes/shop\": \"...\"}}, optionally with `owner`, `message`, `rollout`, `dry_run` and `force`";

/// Body of the request.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ApplyRequest {
    /// Texts by key, such as `routes/shop`.
    entries: BTreeMap<String, String>,
    /// Owner of the entries. Entries of its last apply that are missing here are deleted.
    owner: Option<String>,
    /// Reason for the change, for the history.
    message: Option<String>,
    /// Starts a rollout: a few sidecars get the change first, and the others if it does no harm.
    #[serde(default, deserialize_with = "rollout_object")]
    rollout: Option<rollout::RolloutRequest>,
    /// Only reports the effect.
    #[serde(default)]
    dry_run: bool,
    /// Applies the change even if sidecars reject it or do not respond, or if the entries belong to others.
    #[serde(default)]
    force: bool,
}

/// Handles the request.
pub(super) async fn answer(
    backend: &Arc<dyn Backend>,
    store: &Store,
    request: Request<Incoming>,
) -> Result<AdminResponse, Problem> {
    let named = |order: &ApplyRequest| {
        order.owner.as_ref().map_or_else(|| "files".to_owned(), |owner| format!("files of {owner}"))
    };
    proposal::answer(backend, store, request, EXPECTED, named, |order| propose(backend, store, order)).await
}

/// Determines the differences and conflicts.
async fn propose(
    backend: &Arc<dyn Backend>,
    store: &Store,
    order: ApplyRequest,
) -> Result<Proposal, Problem> {
    let wanted = wanted(&order)?;
    let revision = resolve(store, Moment::Now).await?;
    let now = entries(store, revision).await?;
    let mut then = Entries { revision, items: now.items.clone() };
    let mut changed = Vec::new();
    for (key, value) in &wanted {
        let has = now.items.get(key);
        if has.is_none_or(|has| !backend.says_the_same(key.as_str(), &has.value, value)) {
            let new = Revision(0);
            let has =
                Versioned { value: value.clone(), created: new, modified: new, version: 0, lease: None };
            then.items.insert(key.clone(), has);
            changed.push(key.clone());
        }
    }
    let (mut dropped, mut conflicts, mut note) = (Vec::new(), Vec::new(), None);
    if let Some(owner) = &order.owner {
        let (applied, names) =
            (EntryOwnership::read(store, owner).await?, wanted.keys().map(Key::as_str).collect());
        dropped = applied.dropped(&names, &now);
        dropped.iter().for_each(|key| drop(then.items.remove(key)));
        conflicts = applied.conflicts(store, &now, (&dropped, &changed)).await;
        note = applied.note(&names, &now, !(dropped.is_empty() && changed.is_empty()));
    }
    let mut keys = [dropped, changed].concat();
    keys.sort();
    let mut plan = Plan { now, then, keys };
    plan.check(note.as_ref(), "apply them in parts")?;
    let (known, mut start, mut under_way) = (RolloutsByKey::read(store).await?, None, Value::Null);
    let key = order.rollout.as_ref().map(|asked| asked.key(store, order.owner.as_deref())).transpose()?;
    conflicts.extend(known.conflicts(&plan, key.as_ref()));
    if let Some((asked, key)) = order.rollout.as_ref().zip(key).filter(|_| !plan.keys.is_empty()) {
        match asked.plan((key, &known), (&plan, note.as_ref()), &mut conflicts)? {
            RolloutDecision::Begin(begin) => start = Some(*begin),
            RolloutDecision::UnderWay(told) => {
                under_way = told;
                plan.keys.clear();
                (note, conflicts) = (None, Vec::new());
            }
        }
    }
    let mut told = plan.to_json("SharedChange");
    if !under_way.is_null() {
        told["rollout"] = under_way;
    }
    let message = bundle::message(order.message.as_ref())?;
    let bundle = Bundle { order: "apply".to_owned(), owner: order.owner, message, ..Bundle::default() };
    let mode = ApplyMode::of(order.dry_run, order.force);
    Ok(Proposal { plan, note, conflicts, bundle, told, start, mode })
}

/// The entries by their keys.
fn wanted(order: &ApplyRequest) -> Result<BTreeMap<Key, Bytes>, Problem> {
    let mut wanted = BTreeMap::new();
    for (name, text) in &order.entries {
        // Canaries advance by themselves, so applying one again would set it back.
        let is_shared = SharedKind::of_key(name)
            .is_some_and(|(kind, name)| kind != SharedKind::Canary && !name.is_empty());
        let Some(key) = Key::new(name).ok().filter(|_| is_shared) else {
            let detail = format!("`{name}` is not a key of shared configuration, such as `routes/shop`");
            return Err(Problem::bad_request(detail));
        };
        wanted.insert(key, Bytes::copy_from_slice(text.as_bytes()));
    }
    Ok(wanted)
}

/// Reads `rollout`. Without this, serde would take a list for the values of its keys.
fn rollout_object<'de, D: serde::Deserializer<'de>>(
    from: D,
) -> Result<Option<rollout::RolloutRequest>, D::Error> {
    let keys = Option::<serde_json::Map<String, serde_json::Value>>::deserialize(from)?;
    keys.map(|keys| serde_json::from_value(keys.into()).map_err(serde::de::Error::custom)).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rollout_is_an_object() {
        let read = |rollout: &str| {
            let order = serde_json::from_str::<ApplyRequest>(&format!(
                r#"{{"entries": {{}}, "rollout": {rollout}}}"#
            ));
            order.ok().map(|order| order.rollout.is_some())
        };
        assert_eq!(["{}", "null", "[]"].map(read), [Some(true), Some(false), None]);
    }
}
