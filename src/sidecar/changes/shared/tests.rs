//! Following an in-memory store, with the test in the place of the reloader, and the copy on disk.

use std::{
    path::PathBuf,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use tokio::sync::watch;

use super::*;
use outrigger_client::grpc::test_server::{GrpcTestServer, ScriptedReply};
use outrigger_config::{Base, ProcessEnvironment, Record, RecordKind, Text, parse};
use outrigger_process::reload::{ReloadRequest, ReloadRequests};
use outrigger_process::{
    records::{SharedRecords, SharedView, StoredRecord},
    state::ProcessState,
};
use outrigger_rt::Drain;
use outrigger_store::{EtcdParams, EtcdStore, MemoryStore, Transactional as _, Writable as _};
use outrigger_store_core::{
    command::{Lifetime, Operation, Transaction},
    key::{Key, Revision},
    stamps::memory::Memory,
};

const SOON: Duration = Duration::from_secs(10);

fn record(key: &str, text: &str, revision: u64) -> StoredRecord {
    let record = Record::from_key(key, Bytes::copy_from_slice(text.as_bytes())).unwrap();
    StoredRecord { record, revision: Revision(revision) }
}

fn saved(records: SharedRecords, exists: bool) -> Saved {
    let memory = Arc::new(Memory::without_stamps(None, records.revision));
    Saved { records: Arc::new(records), memory, exists }
}

fn directory(name: &str) -> PathBuf {
    let dir = std::env::temp_dir().join(format!("outrigger-shared-{name}-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    dir
}

/// A follower of `store` whose reloader is the test.
struct Following {
    store: Store,
    state: Arc<ProcessState>,
    updates: SharedUpdates,
    kept: watch::Receiver<Option<Saved>>,
    read: watch::Receiver<bool>,
}

fn follow(first: SharedRecords) -> Following {
    follow_store(Store::Memory(MemoryStore::new("tests")), first)
}

fn follow_store(store: Store, first: SharedRecords) -> Following {
    let (reload, updates) = ReloadHandle::new();
    let updates = SharedUpdates(updates);
    let (keep, kept) = watch::channel(None);
    let (is_read, read) = watch::channel(false);
    let file = "{ version: 1, service: { name: web-1, address: 192.0.2.1:80 }, mtls: { mode: disabled } }";
    let base = Base::load(&Text::read("a.yaml", file.as_bytes()).unwrap(), &ProcessEnvironment).unwrap();
    let state = Arc::new(ProcessState::new(
        Arc::new(base.bundle().clone()),
        String::new(),
        SharedView::default(),
        Drain::default().watch(),
    ));
    let (_, recollections) = tokio::sync::mpsc::channel(1);
    let start = (Arc::clone(&state), saved(first, false));
    let follower = Follower::new(store.clone(), reload, start, keep, is_read);
    tokio::spawn(follower.run(recollections));
    Following { store, state, updates, kept, read }
}

impl Following {
    /// Applies updates up to `revision`, and returns the changes that the sidecar then knows.
    async fn changes_at(&mut self, revision: u64) -> Vec<String> {
        while self.next().await.revision.0 < revision {}
        self.kept
            .wait_for(|kept| kept.as_ref().is_some_and(|kept| kept.records.revision.0 == revision))
            .await
            .unwrap();
        self.changes()
    }

    fn changes(&self) -> Vec<String> {
        let changes = self.state.running().changes;
        changes
            .iter()
            .map(|one| format!("{} {} {:?} {:?}", one.revision, one.key, one.edit, one.topics))
            .collect()
    }

    async fn next(&mut self) -> Arc<SharedRecords> {
        tokio::time::timeout(SOON, self.updates.next()).await.unwrap().unwrap()
    }

    async fn put(&self, key: &str, text: &str) {
        let (op, key) = (Store::next_op().unwrap(), Key::new(key).unwrap());
        self.store.put(op, key, Bytes::copy_from_slice(text.as_bytes()), Lifetime::Forever).await.unwrap();
    }
}

fn keys(records: &SharedRecords) -> Vec<String> {
    records.items.iter().map(|stored| stored.record.key()).collect()
}

#[tokio::test]
async fn written_entries_are_applied_and_deleted_ones_are_dropped() {
    let mut following = follow(SharedRecords::default());
    following.put("routes/a", "service: x").await;
    following.put("other/a", "service: x").await;
    let records = following.next().await;
    assert_eq!(keys(&records), ["routes/a"]);
    tokio::time::timeout(SOON, following.read.wait_for(|read| *read)).await.unwrap().unwrap();
    assert_eq!(records.items[0].revision, Revision(1));
    following.put("intentions/b", "source: x").await;
    assert_eq!(keys(&*following.next().await), ["intentions/b", "routes/a"]);
    let op = Store::next_op().unwrap();
    following.store.delete(op, Key::new("routes/a").unwrap()).await.unwrap();
    assert_eq!(keys(&*following.next().await), ["intentions/b"]);
    let kept =
        following.kept.wait_for(|kept| kept.as_ref().is_some_and(|kept| kept.records.items.len() == 1));
    tokio::time::timeout(SOON, kept).await.unwrap().unwrap();
}

#[tokio::test]
async fn each_change_for_this_sidecar_is_known_with_its_revision_also_after_a_restart() {
    let mut following = follow(SharedRecords::default());
    following.put("intentions/a", "{ source: x, destination: web-1 }").await;
    following.changes_at(1).await;
    following.put("policies/pay", "timeout: 1s").await;
    following.store.delete(Store::next_op().unwrap(), Key::new("intentions/a").unwrap()).await.unwrap();
    following.put("policies/pay", "{ timeout: 1s, retry: { attempts: 1 } }").await;
    following.put("intentions/b", "{ source: x, destination: other }").await;
    let all = [
        "4 policies/pay Changed [Other]",
        "3 intentions/a Removed [Access]",
        "2 policies/pay Added [Timeout]",
        "1 intentions/a Added [Access]",
    ];
    assert_eq!(following.changes_at(5).await, all);

    let mut restarted = follow_store(following.store.clone(), SharedRecords::default());
    assert_eq!(restarted.changes_at(5).await, ["4 policies/pay Added [Timeout, Other]"]);
    restarted.state.update(|running| Arc::make_mut(&mut running.shared).revision = Revision(5));
    recent_changes::read_history(restarted.store.clone(), Arc::clone(&restarted.state)).await;
    assert_eq!(restarted.changes(), all);
}

#[tokio::test]
async fn a_transaction_is_one_change() {
    let mut following = follow(SharedRecords::default());
    following.put("routes/first", "service: x").await;
    following.next().await;
    let put = |n: usize| Operation::Put {
        key: Key::new(&format!("{}{n}", RecordKind::ALL[n % 4].prefix())).unwrap(),
        value: Bytes::from_static(b"service: x"),
        stay: Lifetime::Forever,
    };
    let transaction = Transaction { then: (0..60).map(put).collect(), ..Transaction::default() };
    following.store.transact(Store::next_op().unwrap(), transaction).await.unwrap();
    assert_eq!(following.next().await.items.len(), 61);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_during_the_first_read_is_not_applied_in_part() {
    let store = Store::Memory(MemoryStore::new("tests"));
    let write = async |version: u8| {
        let put = |n: usize| Operation::Put {
            key: Key::new(&format!("{}{n}", RecordKind::ALL[n % 4].prefix())).unwrap(),
            value: vec![version].into(),
            stay: Lifetime::Forever,
        };
        let transaction = Transaction { then: (0..2400).map(put).collect(), ..Transaction::default() };
        store.transact(Store::next_op().unwrap(), transaction).await.unwrap();
    };
    write(0).await;
    for version in 1..20 {
        let mut following = follow_store(store.clone(), SharedRecords::default());
        // Lets the write fall between other pages each time.
        tokio::time::sleep(Duration::from_millis(u64::from(version % 5))).await;
        write(version).await;
        let records = following.next().await;
        assert!(
            records.items.iter().all(|item| item.record.text == records.items[0].record.text),
            "{version}"
        );
    }
}

#[tokio::test]
async fn a_store_at_an_older_revision_takes_no_entry_away_and_its_later_changes_count() {
    let first = SharedRecords { revision: Revision(9), items: vec![record("routes/old", "service: x", 9)] };
    let mut following = follow(first);
    assert_eq!(keys(&*following.next().await), ["routes/old"]);

    following.put("routes/new", "service: x").await;
    assert_eq!(keys(&*following.next().await), ["routes/new", "routes/old"]);
    following.put("routes/old", "service: y").await;
    assert_eq!(following.next().await.items[1], record("routes/old", "service: y", 2));
}

#[tokio::test]
async fn a_partitioned_lagging_replica_is_ignored() {
    // An empty etcd that has a quorum for the first reads, and then only one member, at revision 3.
    let (certain, refused) = (Arc::new(AtomicUsize::new(0)), watch::channel(0).0);
    let refusals = refused.subscribe();
    let etcd = GrpcTestServer::start(move |path, request| {
        let answer = |revision| {
            // A header with the ID of the cluster and the revision.
            ScriptedReply::Complete(
                vec![Bytes::copy_from_slice(&[0, 0, 0, 0, 6, 0x0a, 4, 8, 7, 0x18, revision])],
                0,
            )
        };
        let is_of_one_member = request.windows(2).any(|field| field == [0x38, 1]);
        match path.ends_with("/Range") {
            true if is_of_one_member => answer(3),
            true if certain.fetch_add(1, Relaxed) <= super::rollouts::PREFIXES.len() => answer(9),
            _ => {
                refused.send_modify(|count| *count += usize::from(path.ends_with("/Range")));
                ScriptedReply::Complete(Vec::new(), 14)
            }
        }
    })
    .await;
    let store = EtcdStore::new(
        "tests",
        EtcdParams {
            endpoints: vec![format!("http://{}", etcd.address).into()],
            prefix: "tests/".into(),
            login: None,
            tls: None,
            timeout: SOON,
        },
    );
    let mut following = follow_store(Store::Etcd(store), SharedRecords::default());
    assert_eq!(following.next().await.revision, Revision(9));
    let mut refusals = refusals;
    tokio::select! {
        // It has checked with a quorum read, and continues as before.
        retried = tokio::time::timeout(SOON, refusals.wait_for(|count| *count > 4)) => drop(retried.unwrap().unwrap()),
        believed = following.next() => panic!("{believed:?}"),
    }
}

#[test]
fn the_local_copy_round_trips_and_is_readable_only_by_its_owner() {
    use std::os::unix::fs::PermissionsExt as _;

    let path = directory("kept").join("shared.json");
    assert_eq!(local_copy::read(&path), None);
    let records = SharedRecords {
        revision: Revision(7),
        items: vec![record("intentions/a", "source: \"x\"\n", 3), record("routes/b/c", "service: \u{fc}", 7)],
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let (keep, newest) = watch::channel(None);
        let drain = Drain::default();
        let task = tokio::spawn(local_copy::run(
            path.clone(),
            "web".into(),
            Saved::default(),
            newest,
            drain.watch(),
        ));
        keep.send_replace(Some(saved(records.clone(), true)));
        let written = async {
            while local_copy::read(&path).is_none() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(SOON, written).await.unwrap();
        drop(keep);
        task.await.unwrap();
    });
    assert_eq!(local_copy::read(&path), Some(saved(records, true)));
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    for wrong in ["", "{", "{\"format\":2,\"revision\":1,\"records\":[]}"] {
        std::fs::write(&path, wrong).unwrap();
        assert_eq!(local_copy::read(&path), None, "{wrong}");
    }
    std::fs::remove_dir_all(path.parent().unwrap()).unwrap();
}

#[test]
fn the_local_copy_is_in_the_data_directory_of_the_mesh_or_the_store() {
    let with = |more: &str| {
        let text = format!(
            "version: 1\nservice: {{ name: web, address: 192.0.2.1:8080 }}\nmtls: {{ mode: disabled }}\n{more}\n"
        );
        let (bundle, _) =
            parse("test", &text, &ProcessEnvironment).unwrap_or_else(|error| panic!("{error:?}"));
        local_copy::path(&bundle)
    };
    let mesh = "mesh: { node: a, gossip_key: '0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef', data_dir: ";
    assert_eq!(with(&format!("{mesh}/var/mesh }}")), None);
    assert_eq!(
        with(&format!("{mesh}/var/mesh }}\nstore: {{}}")),
        Some(PathBuf::from("/var/mesh/shared.json"))
    );
    let server = "store: { mode: client, data_dir: /var/store }";
    assert_eq!(with(&format!("{mesh}none }}\n{server}")), Some(PathBuf::from("/var/store/shared.json")));
    assert_eq!(with(&format!("{mesh}none }}\nstore: {{}}")), None);
}

/// Takes the place of the reloader.
struct SharedUpdates(ReloadRequests);

impl SharedUpdates {
    /// Returns the next shared configuration and reports it as applied.
    async fn next(&mut self) -> Option<Arc<SharedRecords>> {
        loop {
            if let ReloadRequest::ApplyShared { records, reply } = self.0.recv().await? {
                let _ = reply.send(Ok(()));
                return Some(records);
            }
        }
    }
}
