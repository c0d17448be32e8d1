//! For the lists of shared entries: the state of an entry that is for other sidecars, as those report it.

use std::{cell::OnceCell, time::Duration};

use serde::{Deserialize, de::DeserializeOwned};

use super::sidecars;
use outrigger_api::{
    Received,
    shared::{ListedEntry, SidecarList, SidecarStanding},
    sidecar::Condition,
};
use outrigger_config::RecordKind;
use outrigger_console::{admin::QueryArgs, failure::Failure, output::note};

/// The entries of a list, each with its `destination` if it has one.
pub(super) type Entries<'l> = Vec<(&'l mut ListedEntry, Option<&'l str>)>;

/// Prints the list at `path`. JSON is printed as it was received.
pub(super) fn show<T: DeserializeOwned + Clone>(
    args: &QueryArgs,
    (path, kind): (&str, RecordKind),
    text: fn(&T) -> String,
    entries: fn(&mut T) -> Entries<'_>,
) -> Result<(), Failure> {
    let ask = |key: Option<&str>| {
        sidecars::query(&args.admin, key, None, WAIT).ok().map(|list| SidecarList::clone(&list))
    };
    args.output.print(&args.admin.get::<Received<T>>(path)?, |received| {
        let mut list = T::clone(received);
        fill_in(kind, entries(&mut list), ask);
        text(&list)
    });
    let status = args.admin.get::<Conditions>("/v1/status").unwrap_or_default();
    if status.conditions.iter().any(|one| ["store-unreachable", "store-no-quorum"].contains(&&*one.name)) {
        note("warning: this sidecar cannot reach a quorum of the store, so the list may lack later changes");
    }
    Ok(())
}

/// A part of a sidecar's status.
#[derive(Default, Deserialize)]
struct Conditions {
    conditions: Vec<Condition>,
}

/// One question about all entries settles those for one service. The others need a question each.
fn fill_in(kind: RecordKind, entries: Entries<'_>, ask: impl Fn(Option<&str>) -> Option<SidecarList>) {
    let (all, mut questions) = (OnceCell::new(), 0..MAX_QUESTIONS);
    for (entry, destination) in
        entries.into_iter().filter(|(entry, _)| entry.state.as_deref() == Some("elsewhere"))
    {
        let key = format!("{}{}", kind.prefix(), entry.name);
        let at_service = destination.filter(|_| entry.only.is_none()).and_then(|service| {
            let sidecars = &all.get_or_init(|| ask(None)).as_ref()?.items;
            describe(&key, sidecars.iter().filter(|one| one.service == service))
        });
        let state = at_service.or_else(|| {
            let list = questions.next().and_then(|_| ask(Some(&key)))?;
            let has_answered =
                |one: &SidecarStanding| matches!(&*one.state, "elsewhere" | "no_store" | "absent");
            let is_unused = list.not_asked == 0 && list.items.iter().all(has_answered);
            describe(&key, list.items.iter()).or_else(|| is_unused.then(|| "elsewhere".to_owned()))
        });
        entry.state = Some(state.unwrap_or_else(|| "for other sidecars".to_owned()));
    }
}

/// Names the sidecars that reject the entry, or else those that apply it; `None` if there are none.
fn describe<'s>(key: &str, sidecars: impl Iterator<Item = &'s SidecarStanding>) -> Option<String> {
    let (rejecting, applying): (Vec<_>, Vec<_>) = sidecars
        .filter(|one| matches!(&*one.state, "current" | "applied" | "quarantined"))
        .partition(|one| one.left_out.iter().flatten().any(|entry| entry.key == key));
    let (state, named) =
        if rejecting.is_empty() { ("applied at", applying) } else { ("rejected by", rejecting) };
    let (first, others) = named.split_first()?;
    let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    Some(format!("{state} {}{more}", first.node))
}

/// A member that hangs delays each question by this time.
const WAIT: Duration = Duration::from_millis(400);
/// Most entries that get a question of their own, so that a long list stays quick.
const MAX_QUESTIONS: usize = 12;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::change::json::parsed;

    #[test]
    fn an_entry_for_other_sidecars_has_the_state_that_it_has_there() {
        let sidecar = |node, state| json!({ "node": node, "service": "shop", "state": state });
        let mut picky = sidecar("shop-2", "current");
        picky["left_out"] = json!([{ "key": "intentions/bad", "revision": 1, "reason": "" }]);
        let ask = |key: Option<&str>| {
            let items = match key {
                None => json!([sidecar("shop-1", "current"), picky]),
                Some("intentions/pattern") => {
                    json!([sidecar("shop-1", "elsewhere"), sidecar("shop-2", "applied")])
                }
                Some("intentions/unused") => json!([sidecar("shop-1", "elsewhere")]),
                Some(_) => json!([sidecar("shop-1", "silent")]),
            };
            Some(parsed::<SidecarList>(&json!({ "items": items })))
        };
        for (name, destination, expected) in [
            ("good", "shop", "applied at shop-1 and 1 more"),
            ("bad", "shop", "rejected by shop-2"),
            ("pattern", "sh*", "applied at shop-2"),
            ("unused", "pay", "elsewhere"),
            ("unknown", "sh*", "for other sidecars"),
        ] {
            let mut entry = ListedEntry {
                name: name.to_owned(),
                state: Some("elsewhere".to_owned()),
                ..ListedEntry::default()
            };
            fill_in(RecordKind::Intention, vec![(&mut entry, Some(destination))], ask);
            assert_eq!(entry.state.as_deref(), Some(expected));
        }
    }
}
