//! Tests of the embedded store: through a replica of the same node, and through another node.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tokio::sync::watch;

use super::{ServiceParams, StoreService};
use crate::{
    Backend, Historical as _, Keyspace, KeyspaceLevel, Keyspaces, Level, OwnershipRules, Params, Peer,
    PeerState, Readable as _, Spec, Store, StoreError, StoreKeys, StoreMode, Timing, Writable as _, Writer,
    conformance::conforms,
};
use outrigger_rt::{Drain, Tasks};
use outrigger_store_core::{
    autopilot::Thresholds,
    command::Lifetime,
    key::{Key, Revision},
};
use outrigger_types::Mono;

/// Values to keep while the stores are used.
struct Running {
    _tasks: Tasks,
    _drain: Drain,
    _peers: watch::Sender<Arc<Vec<Peer>>>,
}

fn params(mode: StoreMode, expect: usize, allow: &[Writer]) -> Params {
    let alone = Spec { replicas: 1, reads: 1, writes: 1, ..Spec::default() };
    let space = Keyspace { level: KeyspaceLevel::Quorum, spec: alone };
    Params {
        backend: Backend::Embedded,
        mode,
        bind: ([127, 0, 0, 1], 0).into(),
        advertise: None,
        data_dir: None,
        bootstrap_expect: expect,
        timing: Timing { heartbeat: Duration::from_millis(50), election_timeout: Duration::from_millis(300) },
        thresholds: Thresholds::DEFAULT,
        keys: StoreKeys::default(),
        allow: allow.to_vec(),
        servers: Vec::new(),
        keyspaces: Keyspaces::new([("sessions".to_owned(), space)].into()),
        strict_servers: false,
        wait_for_rules: true,
        backup_recipients: Vec::new(),
        backup_interval: None,
    }
}

fn peer(id: u64, mode: StoreMode, address: SocketAddr) -> Peer {
    Peer {
        id,
        name: "node".into(),
        address,
        is_server: mode == StoreMode::Server,
        is_seed: id == 1,
        store: None,
        state: PeerState::Alive,
        since: Mono::ZERO,
        zone: "".into(),
        is_draining: false,
    }
}

/// Starts a server that waits for this many servers, and a client.
async fn started(expect: usize, allow: &[Writer]) -> ([Store; 2], Running) {
    let (peers, known) = watch::channel(Arc::new(Vec::new()));
    let (drain, mut tasks) = (Drain::default(), Tasks::default());
    let mut stores = Vec::new();
    let mut seen = Vec::new();
    for (id, mode) in [(1, StoreMode::Server), (2, StoreMode::Client)] {
        let service = StoreService::open(ServiceParams {
            concerns: OwnershipRules::NONE,
            operators: outrigger_identity::operators::Operators::default(),
            id,
            node: "node".into(),
            cluster: "tests".into(),
            seeds: crate::Seeds::default().fixed(),
            mesh: None,
            peers: known.clone(),
            promise_dir: None,
            store: params(mode, expect, allow),
        });
        let service = service.await.unwrap();
        seen.push(peer(id, mode, service.local_address()));
        stores.push(service.store());
        tasks.spawn("store", service.run(drain.watch()));
    }
    peers.send_replace(Arc::new(seen));
    let [server, client] = stores.try_into().unwrap();
    ([server, client], Running { _tasks: tasks, _drain: drain, _peers: peers })
}

/// Starts a server that is its own majority, and a client. Waits until both are ready.
async fn pair() -> ([Store; 2], Running) {
    let (stores, running) = started(1, &[]).await;
    // The server responds once the store is bootstrapped.
    let key = Key::new("nothing").unwrap();
    for store in &stores {
        let answered = async { while store.get(&key, Level::Strong).await.is_err() {} };
        tokio::time::timeout(Duration::from_secs(20), answered).await.expect("the store must bootstrap");
    }
    (stores, running)
}

#[tokio::test]
async fn a_change_records_the_requesting_user_as_its_author() {
    let ([server, client], _running) = pair().await;
    let key = Key::new("a").unwrap();
    for store in [&server, &client.on_behalf_of("user/alice")] {
        let op = Store::next_op().unwrap();
        store.put(op, key.clone(), "1".into(), Lifetime::Forever).await.unwrap();
    }
    let (changes, _) = client.changes("", Revision(0)).await.unwrap();
    let authors: Vec<&str> = changes.iter().map(|change| &*change.author).collect();
    assert_eq!(authors, ["node/node", "user/alice via node/node"]);
}

#[tokio::test]
async fn an_unauthorized_writer_is_denied_quorum_writes_too() {
    let ([server, client], _running) = started(1, &[Writer::Service("web".into())]).await;
    let key = Key::new("sessions/1").unwrap();
    let done = async |store: &Store| {
        let op = Store::next_op().unwrap();
        loop {
            match store.quorum().unwrap().put(op, &key, Some("1".into()), None).await {
                // The servers are not known yet.
                Err(StoreError::Quorum(_) | StoreError::Failed(_) | StoreError::Unreachable(_)) => {
                    tokio::task::yield_now().await;
                }
                other => return other,
            }
        }
    };
    let both = async { (done(&server).await, done(&client).await) };
    let (allowed, denied) =
        tokio::time::timeout(Duration::from_secs(20), both).await.expect("both requests must get a response");
    assert!(allowed.is_ok(), "{allowed:?}");
    assert!(matches!(denied, Err(StoreError::Denied(_))), "{denied:?}");
    let read = client.quorum().unwrap().get(&key, None).await.unwrap();
    assert_eq!(read.value.map(|held| held.value), Some("1".into()));
}

#[tokio::test]
async fn reads_and_writes_fail_as_unreachable_when_all_servers_of_a_keyspace_are_down() {
    let ([_, client], running) = started(1, &[]).await;
    let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    running._peers.send_modify(|peers| {
        Arc::make_mut(peers).iter_mut().for_each(|peer| peer.address = closed);
    });
    let (key, quorum) = (Key::new("sessions/1").unwrap(), client.quorum().unwrap());
    let read = quorum.get(&key, None).await;
    assert!(matches!(read, Err(StoreError::Unreachable(_))), "{read:?}");
    let written = quorum.put(Store::next_op().unwrap(), &key, Some("1".into()), None).await;
    assert!(matches!(written, Err(StoreError::Unreachable(_))), "{written:?}");
}

#[tokio::test]
async fn a_write_whose_deadline_passes_while_connecting_is_not_reported_as_possibly_applied() {
    let ([_, client], running) = started(1, &[]).await;
    // The kernel accepts connections, but nothing responds.
    let hanging = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    running._peers.send_modify(|peers| {
        Arc::make_mut(peers).iter_mut().for_each(|peer| peer.address = hanging.local_addr().unwrap());
    });
    let (op, key) = (Store::next_op().unwrap(), Key::new("a").unwrap());
    let written = client.put(op, key, "1".into(), Lifetime::Forever).await;
    assert!(matches!(written, Err(StoreError::NoQuorum)), "{written:?}");
}

#[tokio::test]
async fn reads_fail_until_the_store_is_bootstrapped() {
    let ([server, client], _running) = started(3, &[]).await;
    let key = Key::new("a").unwrap();
    let (of_server, of_client) =
        tokio::join!(server.get(&key, Level::Eventual), client.get(&key, Level::Eventual));
    assert!(of_server.is_err() && of_client.is_err(), "{of_server:?} {of_client:?}");
}

async fn server() -> (Store, Running) {
    let ([server, _], running) = pair().await;
    (server, running)
}

async fn client() -> (Store, Running) {
    let ([_, client], running) = pair().await;
    (client, running)
}

mod epochs;
mod links;
mod voter_changes;

mod of_a_server {
    use super::*;

    conforms!(server);
}

mod of_a_client {
    use super::*;

    conforms! {
        client:
        a_key_has_what_was_put_last,
        a_delete_says_whether_there_was_anything,
        a_comparison_decides_which_branch_is_done,
        only_one_concurrent_create_succeeds,
        a_transaction_is_one_revision_or_none,
        a_transaction_reads_what_it_has_written,
        a_repeat_does_nothing_twice,
        pages_have_all_keys_in_order,
        a_watch_tells_each_change_once_and_in_order,
        a_watch_resumes_after_any_revision,
        a_watch_of_quiet_keys_keeps_up,
        a_watch_that_is_cancelled_loses_nothing,
        a_watch_says_that_changes_are_forgotten,
        revoking_a_lease_deletes_its_keys,
        a_lease_that_is_not_there_holds_nothing,
        a_key_with_a_ttl_goes_by_itself,
        a_lease_that_nobody_keeps_ends,
        what_is_beyond_a_limit_is_refused_and_changes_nothing,
        the_past_is_as_it_was,
        reading_a_compacted_revision_fails,
    }
}
