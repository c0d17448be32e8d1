//! Which members a change of shared entries concerns. Only they are asked about it, and only they have a vote.

use std::collections::{BTreeMap, HashSet};

use outrigger_config::{Record, RecordKind, Succession};
use outrigger_membership::Facts;
use outrigger_process::records::SharedView;
use outrigger_store::{Historical as _, Scan, Store, StoreError};
use outrigger_store_core::{key::Revision, outcome::Versioned};

/// The members to which some entries may apply.
pub(crate) struct Audience {
    /// Empty if they are not known.
    entries: Vec<Record>,
    succession: Succession,
}

impl Audience {
    /// All members.
    pub(crate) fn everybody() -> Self {
        Self::of_entries(Vec::new(), &SharedView::default())
    }

    /// The audience of `entries`, with the canaries in `shared`; everybody if there are no entries.
    pub(crate) fn of_entries(entries: Vec<Record>, shared: &SharedView) -> Self {
        Self { entries, succession: Succession::of(shared.records.iter().map(|one| &one.record)) }
    }

    /// The audience of a change from the records `before` to those `after`. No service has a say in the rules and rate
    /// limits of another.
    pub(crate) fn of_change<'r>(
        before: impl Iterator<Item = &'r Record>,
        after: &'r [Record],
        changed: &HashSet<String>,
    ) -> Self {
        let entries = before.chain(after).filter(|record| changed.contains(&record.key())).cloned().collect();
        Self { entries, succession: Succession::of(after) }
    }

    /// The audience of what the store has changed at `revision`, or only of the entry `key` there; everybody if the store
    /// does not tell.
    pub(crate) async fn of_revision(
        store: &Store,
        revision: Revision,
        key: Option<&str>,
        shared: &SharedView,
    ) -> Self {
        let prefixes =
            key.map_or_else(|| RecordKind::APPLIED.map(RecordKind::prefix).to_vec(), |key| vec![key]);
        let read = |revision| entries_at(store, revision, &prefixes);
        let Ok((before, after)) =
            tokio::try_join!(read(Revision(revision.0.saturating_sub(1))), read(revision))
        else {
            return Self::everybody();
        };
        let modified =
            |entries: &BTreeMap<String, Versioned>, key: &str| entries.get(key).map(|entry| entry.modified);
        let changed =
            before.iter().chain(&after).filter(|(key, _)| modified(&before, key) != modified(&after, key));
        Self::of_entries(
            changed.filter_map(|(key, entry)| Record::from_key(key, entry.value.clone())).collect(),
            shared,
        )
    }

    /// Whether its entries are known.
    pub(crate) fn is_known(&self) -> bool {
        !self.entries.is_empty()
    }

    /// Whether one of its entries says who may call the member with `facts`, or which hosts that may call.
    pub(crate) fn has_access_of(&self, Facts { service, node, tags, endpoint, .. }: &Facts) -> bool {
        let is_of_access = |entry: &&Record| match entry.kind {
            RecordKind::Intention => endpoint.is_some(),
            _ => entry.has_egress() && (entry.is_default() || entry.name == *service),
        };
        let mut entries = self.entries.iter().filter(is_of_access);
        entries.any(|entry| entry.may_apply_to(&self.succession, service, node, tags))
    }

    /// Whether the member with `facts` belongs to it.
    pub(crate) fn includes(&self, Facts { service, node, tags, .. }: &Facts) -> bool {
        self.entries.is_empty()
            || self.entries.iter().any(|entry| entry.may_apply_to(&self.succession, service, node, tags))
    }
}

async fn entries_at(
    store: &Store,
    revision: Revision,
    prefixes: &[&str],
) -> Result<BTreeMap<String, Versioned>, StoreError> {
    let mut entries = BTreeMap::new();
    for prefix in prefixes {
        let mut scan = Scan { prefix: (*prefix).to_owned(), after: None, limit: PAGE_SIZE };
        loop {
            let page = Box::pin(store.scan_at(revision, &scan)).await?;
            entries.extend(page.entries.into_iter().map(|(key, entry)| (key.as_str().to_owned(), entry)));
            let Some(next) = page.next else { break };
            scan.after = Some(next);
        }
    }
    Ok(entries)
}

const PAGE_SIZE: usize = 500;

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use outrigger_membership::{AppProtocol, Health};
    use outrigger_store::{MemoryStore, Writable as _};
    use outrigger_store_core::{command::Lifetime, key::Key};
    use outrigger_types::Tags;

    pub(crate) fn facts(service: &str, zone: &str) -> Facts {
        Facts {
            node: format!("{service}-1").into(),
            service: service.into(),
            endpoint: None,
            speaks: AppProtocol::Auto,
            secured: true,
            weight: 1,
            tags: Tags::new([("zone".to_owned(), zone.to_owned())]),
            health: Health::Healthy,
            store: None,
            is_draining: false,
            load: 0,
            version: "".into(),
            keys: Vec::new(),
        }
    }

    fn members(audience: &Audience) -> String {
        let all = [("pay", "eu"), ("shop", "eu"), ("shop-v2", "us"), ("web", "us")];
        let included = all.into_iter().filter(|(service, zone)| audience.includes(&facts(service, zone)));
        included.map(|(service, _)| service).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_change_concerns_the_members_that_its_old_or_new_text_may_apply_to() {
        let record = |key: &str, text: &'static str| Record::from_key(key, text.into()).unwrap();
        let canary = record("canaries/shop", "{ to: shop-v2, percent: 5 }");
        let before = [canary.clone(), record("ratelimits/a", "destination: pay")];
        for (key, text, expected) in [
            ("intentions/a", "destination: shop", "shop shop-v2"),
            ("ratelimits/a", "destination: web", "pay web"),
            ("intentions/a", "destination: 'p*'", "pay"),
            ("intentions/a", "action: deny", "pay shop shop-v2 web"),
            ("intentions/a", "{ action: deny, only: { zones: [] } }", "pay shop shop-v2 web"),
            ("intentions/a", "destination: [", "pay shop shop-v2 web"),
            ("routes/a", "only: { zones: [us] }", "shop-v2 web"),
            ("routes/a", "only: { nodes: [pay-1] }", "pay"),
            ("policies/shop", "slow_start: 1s", "pay shop shop-v2 web"),
        ] {
            let after = [canary.clone(), record(key, text)];
            let audience = Audience::of_change(before.iter(), &after, &[key.to_owned()].into());
            assert_eq!(members(&audience), expected, "{key}: {text}");
        }
    }

    #[tokio::test]
    async fn the_audience_of_a_revision_includes_that_of_a_deleted_entry() {
        let store = Store::Memory(MemoryStore::new("tests"));
        for (key, text) in [("intentions/a", "destination: pay"), ("intentions/b", "destination: web")] {
            let key = Key::new(key).unwrap();
            store.put(Store::next_op().unwrap(), key, text.into(), Lifetime::Forever).await.unwrap();
        }
        store.delete(Store::next_op().unwrap(), Key::new("intentions/a").unwrap()).await.unwrap();
        for (revision, expected) in [(2, "web"), (3, "pay")] {
            let audience =
                Audience::of_revision(&store, Revision(revision), None, &SharedView::default()).await;
            assert_eq!(members(&audience), expected);
        }
    }
}
