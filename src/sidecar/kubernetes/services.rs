//! Follows the table of Services in the store, on every sidecar, and hands it to `directory`.

mod local_copy;

use std::{collections::BTreeMap, convert::Infallible, path::PathBuf, sync::Arc, time::Duration};

use tokio::{sync::watch, time::sleep};

use crate::stored::read_all;
use outrigger_rt::run_blocking;
use outrigger_snapshot::{KubernetesService, KubernetesServices, Location};
use outrigger_store::{Level, Store, StoreError, Watch as _, Watchable as _};
use outrigger_types::{Backoff, kubernetes::SERVICES_PREFIX};

type Published = watch::Sender<Option<Arc<KubernetesServices>>>;
/// By `NAMESPACE/NAME`.
type Table = BTreeMap<String, Arc<KubernetesService>>;

/// Never returns. The last table stays in use while the store is away, and is kept in `data_dir` for the next start.
pub async fn follow_services(
    store: Store,
    published: Published,
    data_dir: Option<PathBuf>,
    location: Option<Location>,
) {
    let location = location.as_ref();
    let Some(path) = data_dir.map(|directory| directory.join(local_copy::FILE_NAME)) else {
        return follow(&store, &published, location).await;
    };
    local_copy::load(path.clone(), &published, location).await;
    tokio::join!(biased; local_copy::keep(path, &published), follow(&store, &published, location));
}

async fn follow(store: &Store, published: &Published, location: Option<&Location>) {
    let mut failures = 0;
    loop {
        let Err(error) = read_and_watch(store, published, location, &mut failures).await;
        tracing::debug!(%error, "cannot follow the Services of Kubernetes; retrying");
        sleep(RETRY.delay(failures)).await;
        failures = failures.saturating_add(1);
    }
}

async fn read_and_watch(
    store: &Store,
    published: &Published,
    location: Option<&Location>,
    failures: &mut u32,
) -> Result<Infallible, StoreError> {
    // One server may lag behind, so its table only counts if there is no other.
    let (values, revision) = match read_all(store, SERVICES_PREFIX, Level::Strong).await {
        Err(_) if published.borrow().is_none() => read_all(store, SERVICES_PREFIX, Level::Eventual).await?,
        read => read?,
    };
    let (mut table, mut changes) = (Table::new(), store.watch(SERVICES_PREFIX, revision));
    run_blocking(|| {
        values.into_iter().for_each(|(name, value)| update(&mut table, &name, Some(&value)));
        publish(&table, published, location);
    });
    loop {
        let changed = changes.next().await?;
        *failures = 0;
        run_blocking(|| {
            for change in changed {
                let name = change.key.as_str().strip_prefix(SERVICES_PREFIX).unwrap_or_default();
                update(&mut table, name, change.after.as_ref().map(|entry| &*entry.value));
            }
            publish(&table, published, location);
        });
    }
}

fn update(table: &mut Table, key: &str, value: Option<&[u8]>) {
    let Some(value) = value else { return drop(table.remove(key)) };
    match (key.split_once('/'), serde_json::from_slice(value)) {
        (Some((namespace, name)), Ok(entry)) => {
            table.insert(key.to_owned(), Arc::new(KubernetesService::new(namespace, name, entry)));
        }
        // Without its earlier entry, the Service would be called in plaintext.
        _ => tracing::warn!(service = key, "invalid entry in the table of Services is ignored"),
    }
}

/// Every cluster has the Service of its API server, so an empty table is one that the servers have not written yet.
fn publish(table: &Table, published: &Published, location: Option<&Location>) {
    if !table.is_empty() {
        let services = KubernetesServices::new(table.values()).seen_from(location);
        let services = services.after(published.borrow().as_deref());
        published.send_replace(Some(Arc::new(services)));
    }
}

const RETRY: Backoff = Backoff { first: Duration::from_millis(100), max: Duration::from_secs(2) };

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{table, testing::eventually};
    use outrigger_store::MemoryStore;

    #[tokio::test(start_paused = true)]
    async fn the_table_is_followed_once_it_is_written_and_an_invalid_entry_changes_nothing() {
        let (store, (published, table)) = (Store::Memory(MemoryStore::new("test")), watch::channel(None));
        tokio::spawn(follow_services(store.clone(), published, None, None));
        let has = |name: &str| table.borrow().as_ref().is_some_and(|all| all.named(name).is_some());
        let write = async |name: &str, value: Option<&'static str>| {
            table::write(&store, vec![(name.to_owned(), value.map(Into::into))]).await.unwrap();
        };
        let service = Some(r#"{"ports": [{"number": 80}]}"#);
        write("prod/api", service).await;
        eventually(async || has("api.prod_80")).await;
        write("prod/api", Some("{")).await;
        write("prod/web", service).await;
        eventually(async || has("web.prod_80")).await;
        assert!(has("api.prod_80"));
        write("prod/api", None).await;
        eventually(async || !has("api.prod_80")).await;
    }

    #[test]
    fn an_empty_table_is_not_published() {
        let (published, table) = watch::channel(None);
        publish(&Table::new(), &published, None);
        assert!(table.borrow().is_none());
    }
}
