//! Tests of the recovery from the disk of one server. tests/process/mesh/store.rs tests that other servers join it.

use std::{path::PathBuf, sync::Arc, time::Duration};

use tokio::sync::watch;

use super::*;
use crate::{
    Backend, DiskUnavailable, Keyspaces, Level, OwnershipRules, Params, Peer, PeerState, Readable as _,
    ServiceParams, Store, StoreError, StoreKey, StoreMode, StoreService, Timing, Watch as _, Watchable as _,
    Writable as _,
    backend::{Batch, Durability, Table},
    files::{Files, OpenFiles},
};
use outrigger_rt::{Drain, Tasks};
use outrigger_store_core::{autopilot::Thresholds, command::Lifetime, key::Key};
use outrigger_types::Mono;

pub(crate) const WHOSE: DiskOwner<'static> = DiskOwner { cluster: "tests", id: 1, node: "one" };

/// A directory that is removed when the value is dropped.
pub(crate) struct Folder(pub(crate) PathBuf);

impl Folder {
    pub(crate) fn new(name: &str) -> Self {
        let path = std::env::temp_dir().join(format!("outrigger-recover-{}-{name}", std::process::id()));
        let _ = std::fs::remove_dir_all(&path);
        std::fs::create_dir_all(&path).unwrap();
        Self(path)
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// A server that is its own majority.
pub(crate) struct Server {
    pub(crate) store: Store,
    tasks: Tasks,
    drain: Drain,
    _peers: watch::Sender<Arc<Vec<Peer>>>,
}

impl Server {
    pub(crate) async fn start(folder: &Folder, keys: &StoreKeys) -> Self {
        let (peers, known) = watch::channel(Arc::new(Vec::new()));
        let (drain, mut tasks) = (Drain::default(), Tasks::default());
        let service = StoreService::open(ServiceParams {
            concerns: OwnershipRules::NONE,
            operators: outrigger_identity::operators::Operators::default(),
            id: 1,
            node: "one".into(),
            cluster: "tests".into(),
            seeds: crate::Seeds::default().fixed(),
            mesh: None,
            peers: known,
            promise_dir: None,
            store: Params {
                backend: Backend::Embedded,
                mode: StoreMode::Server,
                bind: ([127, 0, 0, 1], 0).into(),
                advertise: None,
                data_dir: Some(folder.0.clone()),
                bootstrap_expect: 1,
                timing: Timing {
                    heartbeat: Duration::from_millis(50),
                    election_timeout: Duration::from_millis(300),
                },
                thresholds: Thresholds::DEFAULT,
                keys: keys.clone(),
                keyspaces: Keyspaces::default(),
                allow: Vec::new(),
                servers: Vec::new(),
                strict_servers: false,
                wait_for_rules: true,
                backup_recipients: Vec::new(),
                backup_interval: None,
            },
        });
        let service = service.await.unwrap();
        let own = Peer {
            id: 1,
            name: "one".into(),
            address: service.local_address(),
            is_server: true,
            is_seed: true,
            store: None,
            state: PeerState::Alive,
            since: Mono::ZERO,
            zone: "".into(),
            is_draining: false,
        };
        peers.send_replace(Arc::new(vec![own]));
        let store = service.store();
        tasks.spawn("store", service.run(drain.watch()));
        let key = Key::new("nothing").unwrap();
        let answered = async { while store.get(&key, Level::Strong).await.is_err() {} };
        tokio::time::timeout(Duration::from_secs(20), answered).await.expect("the server must become leader");
        Self { store, tasks, drain, _peers: peers }
    }

    pub(crate) async fn put(&self, key: &str) -> Revision {
        let value = bytes::Bytes::from(key.to_owned());
        let op = Store::next_op().unwrap();
        self.store.put(op, Key::new(key).unwrap(), value, Lifetime::Forever).await.unwrap()
    }

    pub(crate) async fn has(&self, key: &str) -> bool {
        self.store.get(&Key::new(key).unwrap(), Level::Strong).await.unwrap().is_some()
    }

    /// Stops the server and closes its files.
    pub(crate) async fn end(self) {
        self.drain.advance(outrigger_rt::Phase::Stopped);
        self.tasks.join_all(Duration::from_secs(10)).await;
    }
}

/// Repeats the inspection while the files are still being closed.
pub(crate) async fn inspected(folder: &Folder, keys: &StoreKeys) -> Position {
    let inspection = async {
        loop {
            match inspect(&folder.0, keys) {
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                position => return position.unwrap(),
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(20), inspection)
        .await
        .expect("the store files must be closed in time")
}

#[tokio::test]
async fn a_recovered_store_keeps_all_data_on_disk_and_watchers_learn_of_the_gap() {
    let folder = Folder::new("goes-on");
    let key = StoreKey::parse(&"5a".repeat(32)).unwrap();
    let keys = StoreKeys { keys: vec![key], reads_plain: false };
    let server = Server::start(&folder, &keys).await;
    server.put("a").await;
    let before = server.put("b").await;
    // A running server cannot be inspected.
    assert_eq!(inspect(&folder.0, &keys).unwrap_err().kind(), io::ErrorKind::ResourceBusy);
    server.end().await;

    let position = inspected(&folder, &keys).await;
    assert_eq!((position.cluster.as_deref(), position.epoch), (Some("tests"), Some(0)));
    assert_eq!((position.revision, position.keys, position.voters.len()), (before, 2, 1));
    // An inspection changes nothing.
    assert_eq!(inspect(&folder.0, &keys).unwrap().digest, position.digest);
    assert!(
        inspect(&folder.0, &StoreKeys::default()).is_err(),
        "inspection must fail without the encryption key"
    );

    let renewed = recover(&folder.0, &keys, WHOSE).unwrap();
    assert_eq!((renewed.epoch, renewed.keys), (1, 2));
    assert_eq!(renewed.kept.as_deref(), Some(&*folder.0.join("raft.redb.epoch-0")));
    let server = Server::start(&folder, &keys).await;
    assert!(server.has("a").await && server.has("b").await);
    assert_eq!(server.store.status().unwrap().epoch, Some(1));
    assert!(server.put("c").await > Revision(before.0 + 1_000_000));
    let missed = server.store.watch("", before).next().await;
    assert!(matches!(missed, Err(StoreError::Compacted { .. })), "{missed:?}");
    server.end().await;
    // Recover a second time.
    inspected(&folder, &keys).await;
    assert_eq!(recover(&folder.0, &keys, WHOSE).unwrap().epoch, 2);
}

#[tokio::test]
async fn the_disk_of_another_mesh_or_member_is_refused() {
    let folder = Folder::new("anothers");
    let keys = StoreKeys::default();
    let server = Server::start(&folder, &keys).await;
    server.put("a").await;
    server.end().await;
    let before = inspected(&folder, &keys).await;
    for (whose, why) in [
        (DiskOwner { cluster: "other", ..WHOSE }, "mesh `tests`"),
        (DiskOwner { id: 2, ..WHOSE }, "another member"),
    ] {
        let error = recover(&folder.0, &keys, whose).unwrap_err();
        assert!(error.to_string().contains(why), "{error}");
    }
    let after = inspect(&folder.0, &keys).unwrap();
    assert_eq!((after.epoch, after.digest), (before.epoch, before.digest));
    assert!(!folder.0.join("raft.redb.epoch-0").exists());
}

/// Opens the files of server 1 of the mesh `tests`. They stay open while the first part of the result exists.
pub(crate) fn open(folder: &Folder, keys: &StoreKeys) -> Result<(OpenFiles, Files), DiskUnavailable> {
    let location = files::FileLocation {
        directory: Some(folder.0.clone()),
        promise_dir: Some(folder.0.clone()),
        node: 1,
        cluster: "tests".into(),
        keys: files::keys(keys),
        mode: StoreMode::Server,
    };
    let open = OpenFiles::default();
    let files = location.open(&open, &Arc::default(), None)?;
    Ok((open, files))
}

#[test]
fn recovery_fails_without_a_usable_log() {
    let folder = Folder::new("nothing");
    let keys = StoreKeys::default();
    assert_eq!(inspect(&folder.0, &keys).unwrap_err().kind(), io::ErrorKind::NotFound);
    assert!(!folder.0.join("raft.redb").exists(), "inspection must not create raft.redb");
    open(&folder, &keys).unwrap();
    let error = recover(&folder.0, &keys, WHOSE).unwrap_err();
    assert!(error.to_string().contains("never part of a store"), "{error}");
    std::fs::write(folder.0.join("raft.redb"), b"not a store").unwrap();
    assert!(inspect(&folder.0, &keys).is_err());
}

#[tokio::test]
async fn a_superseded_log_is_set_aside_and_a_missing_one_is_reported() {
    let folder = Folder::new("left");
    let keys = StoreKeys::default();
    let server = Server::start(&folder, &keys).await;
    server.put("a").await;
    server.end().await;
    inspected(&folder, &keys).await;
    let open = || open(&folder, &keys);
    let store = open().unwrap().1.label.store.unwrap();
    let later = store.next_epoch().unwrap();
    BootstrapFile::open(Some(&folder.0), 1).unwrap().set_store(later).unwrap();
    let error = recover(&folder.0, &keys, WHOSE).unwrap_err();
    assert!(error.to_string().contains("it is obsolete"), "{error}");
    assert_eq!(open().unwrap().1.label.store, Some(later));
    let position = inspect(&folder.0, &keys).unwrap();
    assert_eq!((position.epoch, position.last_index, position.keys), (Some(1), 0, 0));
    // The old log is kept with all of its data.
    std::fs::create_dir(folder.0.join("copy")).unwrap();
    std::fs::copy(folder.0.join("raft.redb.epoch-0"), folder.0.join("copy/raft.redb")).unwrap();
    assert_eq!(inspect(&folder.0.join("copy"), &keys).unwrap().keys, 1);
    // A server of an existing store does not start with an empty log.
    std::fs::remove_file(folder.0.join("raft.redb")).unwrap();
    assert!(open().is_err_and(|error| error.to_string().contains("is missing")));
}

#[test]
fn quorum_records_survive_a_log_replacement_and_are_rejected_by_another_store() {
    let folder = Folder::new("records");
    let keys = StoreKeys::default();
    let open = || open(&folder, &keys);
    let remember = |store| BootstrapFile::open(Some(&folder.0), 1).unwrap().set_store(store).unwrap();
    let first = StoreId(7 << 16);
    let (closing, files) = open().unwrap();
    let mut batch = Batch::default();
    batch.put(Table::Log, *b"ra/1", *b"a record");
    files.records.apply(batch, Durability::Durable).unwrap();
    drop((closing, files));
    remember(first);
    drop(open().unwrap());
    // The log is obsolete and replaced; the data of the leaderless tier remains valid.
    remember(first.next_epoch().unwrap());
    let (closing, files) = open().unwrap();
    assert!(folder.0.join("raft.redb.epoch-0").exists());
    assert_eq!(files.records.get(Table::Log, b"ra/1").unwrap().unwrap(), b"a record");
    drop((closing, files));
    // Files of another store or node are rejected.
    for (node, store, why) in [(1, StoreId(9 << 16), "quorum.redb"), (2, first, "another member")] {
        let label = Label { cluster: "tests".to_owned(), node, store: Some(store) };
        label.write(&files::open_log(&folder.0.join("quorum.redb"), files::keys(&keys)).unwrap()).unwrap();
        let error = open().err().unwrap();
        assert!(error.to_string().contains(why), "{error}");
    }
}

#[tokio::test]
#[ignore = "full level: takes seconds of CPU"]
async fn a_snapshot_is_triggered_by_the_size_of_the_log_in_bytes() {
    let folder = Folder::new("bytes");
    let keys = StoreKeys::default();
    let server = Server::start(&folder, &keys).await;
    // Far fewer entries than trigger a snapshot, but 36 MiB.
    let value = bytes::Bytes::from(vec![7; 512 * 1024]);
    for _ in 0..72 {
        let op = Store::next_op().unwrap();
        server.store.put(op, Key::new("a").unwrap(), value.clone(), Lifetime::Forever).await.unwrap();
    }
    let shortened = async {
        while server.store.status().unwrap().snapshot == 0 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), shortened).await.expect("the server must take a snapshot");
    server.end().await;
    let position = inspected(&folder, &keys).await;
    assert!(position.snapshot >= 60 && position.keys == 1, "{position:?}");
}
