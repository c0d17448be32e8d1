//! Tests of the store in etcd. Each test has its own etcd, because revisions count all writes.

use std::{
    fs,
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use outrigger_testkit::{LIMIT, Need, free_address, has, take_cluster_slot};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{
    EtcdParams, EtcdStore,
    proto::{Header, KeyValue, RangeResponse, WatchEvent, Watched},
};
use crate::{
    EtcdLogin, Historical as _, Leasable as _, Level, Readable as _, Scan, Store, StoreError,
    Transactional as _, Watch as _, Watchable as _, Writable as _,
};
use outrigger_client::grpc::{
    framed,
    test_server::{GrpcTestServer, ScriptedReply},
};
use outrigger_store_core::{
    command::{Lifetime, Operation, Transaction},
    key::{Key, OpId, Revision},
    outcome::{CommandResult, OperationResult},
};
use outrigger_types::Secret;

/// A running etcd. Dropping it stops the process and removes its data.
struct Etcd {
    child: Child,
    directory: PathBuf,
    endpoint: Arc<str>,
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

fn free_url() -> String {
    format!("http://{}", free_address())
}

fn start() -> Etcd {
    take_cluster_slot();
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    let name = format!("outrigger-etcd-{}-{}", std::process::id(), NEXT.fetch_add(1, Relaxed));
    let directory = std::env::temp_dir().join(name);
    let (client, peer) = (free_url(), free_url());
    let child = Command::new("etcd")
        .arg("--data-dir")
        .arg(&directory)
        .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
        .arg(format!("--initial-cluster=default={peer}"))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    Etcd { child, directory, endpoint: client.into() }
}

fn params(endpoints: &[&Arc<str>]) -> EtcdParams {
    EtcdParams {
        endpoints: endpoints.iter().map(|one| Arc::clone(one)).collect(),
        prefix: "outrigger/tests/".into(),
        login: None,
        tls: None,
        timeout: Duration::from_secs(5),
    }
}

async fn until_there(store: &EtcdStore) {
    let scan = Scan { limit: 1, ..Scan::default() };
    let there = async {
        while store.scan(&scan, Level::Strong).await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(LIMIT, there).await.expect("etcd must become ready");
}

async fn open() -> Option<(EtcdStore, Etcd)> {
    if !has(Need::Etcd) {
        return None;
    }
    let etcd = start();
    let store = EtcdStore::new("tests", params(&[&etcd.endpoint]));
    until_there(&store).await;
    Some((store, etcd))
}

/// Creates the tests for every kind of store, which are skipped without etcd.
macro_rules! rules {
    ($($rule:ident),* $(,)?) => {
        $(
            #[tokio::test]
            #[ignore = "full level: starts an etcd"]
            async fn $rule() {
                let Some((store, _etcd)) = open().await else { return };
                crate::conformance::$rule(&Store::Etcd(store)).await;
            }
        )*
    };
}

rules! {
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
    revoking_a_lease_deletes_its_keys,
    a_lease_that_is_not_there_holds_nothing,
    a_key_with_a_ttl_goes_by_itself,
    a_lease_that_nobody_keeps_ends,
    what_is_beyond_a_limit_is_refused_and_changes_nothing,
    a_read_waits_until_it_is_as_far_as_asked,
    progress_follows_the_state,
    the_past_is_as_it_was,
}

/// The operator of etcd configures how much history it keeps: here only the latest revisions.
#[tokio::test]
#[ignore = "full level: starts an etcd"]
async fn a_watch_says_that_changes_are_forgotten() {
    let Some((store, etcd)) = open().await else { return };
    let forgetful = store.clone();
    let compacting = async move {
        loop {
            let last = forgetful.0.client.revision().0;
            if last > 20 {
                // A second compaction at the same revision is rejected.
                let _ = etcd.post("/v3/kv/compaction", &json!({ "revision": last - 10 })).await;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let store = Store::Etcd(store);
    tokio::select! {
        () = compacting => unreachable!(),
        () = crate::conformance::a_watch_says_that_changes_are_forgotten(&store) => {}
    }
}

fn key(text: &str) -> Key {
    Key::new(text).unwrap()
}

fn op() -> OpId {
    Store::next_op().unwrap()
}

async fn put(store: &EtcdStore, text: &str, value: &str) -> Revision {
    store.put(op(), key(text), value.to_owned().into(), Lifetime::Forever).await.unwrap()
}

async fn value(store: &EtcdStore, text: &str) -> Option<String> {
    let found = store.get(&key(text), Level::Strong).await.unwrap()?;
    Some(String::from_utf8(found.value.to_vec()).unwrap())
}

impl Etcd {
    /// Sends a request to the JSON API of etcd, like another client. Returns the status and the body.
    async fn post(&self, path: &str, payload: &Value) -> (u16, String) {
        let host = self.endpoint.trim_start_matches("http://");
        let (payload, mut answer) = (payload.to_string(), String::new());
        let length = payload.len();
        let head = format!("POST {path} HTTP/1.0\r\nHost: {host}\r\nContent-Length: {length}\r\n\r\n");
        let mut stream = tokio::net::TcpStream::connect(host).await.unwrap();
        stream.write_all(format!("{head}{payload}").as_bytes()).await.unwrap();
        stream.read_to_string(&mut answer).await.unwrap();
        let status = answer.split(' ').nth(1).unwrap().parse().unwrap();
        (status, answer.split_once("\r\n\r\n").unwrap().1.to_owned())
    }

    async fn post_ok(&self, path: &str, payload: Value) -> Value {
        let (status, answer) = self.post(path, &payload).await;
        assert_eq!(status, 200, "{path} {payload}: {answer}");
        serde_json::from_str(&answer).unwrap()
    }
}

/// Encodes bytes for that API.
fn base64(bytes: impl AsRef<[u8]>) -> String {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = String::new();
    for three in bytes.as_ref().chunks(3) {
        let bits =
            three.iter().fold(0, |bits, byte| bits << 8 | usize::from(*byte)) << (8 * (3 - three.len()));
        for at in 0..4 {
            let letter = char::from(LETTERS[bits >> (18 - 6 * at) & 63]);
            text.push(if at <= three.len() { letter } else { '=' });
        }
    }
    text
}

#[tokio::test]
#[ignore = "full level: starts an etcd"]
async fn values_are_interoperable_with_other_etcd_clients() {
    let Some((store, etcd)) = open().await else { return };
    let mut watch = store.watch("routes/", Revision(0));
    put(&store, "routes/web", "ours").await;
    let ours = watch.next().await.unwrap();
    assert_eq!(&*ours[0].author, "tests");
    let name = "outrigger/tests/kv/routes/web";
    let range = etcd.post_ok("/v3/kv/range", json!({ "key": base64(name) })).await;
    assert_eq!(range["kvs"][0]["value"], base64("ours"));
    let theirs = async |name: &str, value: &str| {
        etcd.post_ok("/v3/kv/put", json!({ "key": base64(name), "value": base64(value) })).await
    };
    theirs(name, "theirs").await;
    assert_eq!(value(&store, "routes/web").await.as_deref(), Some("theirs"));
    let changes = watch.next().await.unwrap();
    assert_eq!((changes.len(), &*changes[0].author), (1, "etcd"));
    // Keys that are not valid for the store, and those of others, are ignored.
    for name in ["outrigger/tests/kv/a\tb", "outrigger/tests/kvs", "outrigger/test", "outrigger/testss/kv/a"]
    {
        theirs(name, "x").await;
    }
    let page = store.scan(&Scan { limit: 10, ..Scan::default() }, Level::Strong).await.unwrap();
    assert_eq!((page.entries.len(), page.next), (1, None));
}

#[tokio::test]
#[ignore = "full level: starts an etcd"]
async fn another_member_is_asked_when_one_is_gone() {
    let Some((_, etcd)) = open().await else { return };
    let dead_url: Arc<str> = free_url().into();
    for order in [[&dead_url, &etcd.endpoint], [&etcd.endpoint, &dead_url]] {
        let store = EtcdStore::new("tests", params(&order));
        put(&store, "a", "1").await;
        assert_eq!(value(&store, "a").await.as_deref(), Some("1"));
    }
}

#[tokio::test]
async fn without_a_reachable_member_every_operation_fails_as_unreachable() {
    let dead_url: Arc<str> = free_url().into();
    let store = EtcdStore::new("tests", params(&[&dead_url]));
    let read = store.get(&key("a"), Level::Eventual).await;
    assert!(matches!(&read, Err(StoreError::Unreachable(_))), "{read:?}");
    let written = store.put(op(), key("a"), "1".into(), Lifetime::Forever).await;
    assert!(matches!(&written, Err(StoreError::Unreachable(_))), "{written:?}");
    let watched = store.watch("", Revision(0)).next().await;
    assert!(matches!(&watched, Err(StoreError::Unreachable(_))), "{watched:?}");
}

#[tokio::test]
#[ignore = "full level: starts an etcd"]
async fn a_prefix_is_replaced_atomically() {
    let Some((store, _etcd)) = open().await else { return };
    for name in ["p/a", "p/b", "p/c", "q"] {
        put(&store, name, "old").await;
    }
    let mut then = vec![Operation::DeletePrefix("p/".to_owned())];
    for name in ["p/b", "p/d"] {
        then.push(Operation::Put { key: key(name), value: "new".into(), stay: Lifetime::Forever });
    }
    let outcome = store.transact(op(), Transaction { then, ..Transaction::default() }).await.unwrap();
    let CommandResult::Transacted { results, .. } = &outcome.result else { panic!("{outcome:?}") };
    assert_eq!(results[0], OperationResult::Deleted(3));
    let page = store.scan(&Scan { limit: 10, ..Scan::default() }, Level::Strong).await.unwrap();
    let found: Vec<_> = page.entries.iter().map(|(key, found)| (key.as_str(), &*found.value)).collect();
    assert_eq!(found, [("p/b", &b"new"[..]), ("p/d", b"new"), ("q", b"old")]);
}

#[tokio::test]
#[ignore = "full level: starts an etcd"]
async fn concurrent_writers_lose_no_write() {
    let Some((store, _etcd)) = open().await else { return };
    put(&store, "n", "0").await;
    let count = async |store: EtcdStore| {
        for _ in 0..5 {
            loop {
                let found = store.get(&key("n"), Level::Strong).await.unwrap().unwrap();
                let number: u64 = std::str::from_utf8(&found.value).unwrap().parse().unwrap();
                let next = Transaction::put(key("n"), (number + 1).to_string().into(), Lifetime::Forever);
                let swap = next.if_modified_at(key("n"), found.modified);
                let outcome = store.transact(op(), swap).await.unwrap();
                if matches!(outcome.result, CommandResult::Transacted { held: true, .. }) {
                    break;
                }
            }
        }
    };
    tokio::join!(count(store.clone()), count(store.clone()), count(store.clone()));
    assert_eq!(value(&store, "n").await.as_deref(), Some("15"));
}

#[tokio::test]
#[ignore = "full level: starts an etcd"]
async fn a_retried_write_with_an_unknown_outcome_returns_its_first_result() {
    let Some((store, _etcd)) = open().await else { return };
    put(&store, "a", "1").await;
    // The key would be written if it did not exist. The write changes nothing now, so only its note is written.
    let late = op();
    store.0.unknown_results.add(late);
    let make =
        || Transaction::put(key("a"), "late".into(), Lifetime::Forever).if_modified_at(key("a"), Revision(0));
    let first = store.transact(late, make()).await.unwrap();
    assert!(matches!(first.result, CommandResult::Transacted { held: false, .. }), "{first:?}");
    assert!(store.delete(op(), key("a")).await.unwrap());
    assert_eq!(store.transact(late, make()).await.unwrap(), first);
    assert_eq!(value(&store, "a").await, None);
}

#[tokio::test]
#[ignore = "full level: starts an etcd"]
async fn large_values_are_paged_without_loss() {
    let Some((store, _etcd)) = open().await else { return };
    // Together larger than one response may be, with values of which a page contains three.
    let large = bytes::Bytes::from(vec![b'x'; 400 * 1024]);
    for at in 0..50 {
        let name = format!("p/{at:02}");
        store.put(op(), key(&name), large.clone(), Lifetime::Forever).await.unwrap();
    }
    let mut scan = Scan { prefix: "p/".to_owned(), after: None, limit: 1000 };
    let mut found = Vec::new();
    loop {
        let page = store.scan(&scan, Level::Strong).await.unwrap();
        assert!(page.entries.len() <= 3, "{}", page.entries.len());
        found.extend(page.entries.into_iter().map(|(key, _)| String::from(key)));
        match page.next {
            Some(next) => scan.after = Some(next),
            None => break,
        }
    }
    assert_eq!(found.len(), 50);
    // A watch from the beginning receives them in parts.
    let mut watch = store.watch("p/", Revision(0));
    let mut received = 0;
    while received < 50 {
        received += watch.next().await.unwrap().len();
    }
    assert_eq!(received, 50);
}

/// Starts a watch after revision 10 on a member that is at revision 9, of the etcd `cluster`, and returns the first
/// changes. The newest revision of that cluster is `newest`.
async fn watched_with_one_that_is_behind(cluster: u64, newest: i64) -> Result<Vec<Revision>, StoreError> {
    let header = |cluster_id, revision| Some(Header { cluster_id, revision });
    let member = GrpcTestServer::start(move |path, _| {
        if path.ends_with("/Range") {
            return ScriptedReply::Complete(
                vec![framed(&RangeResponse { header: header(cluster, newest), ..RangeResponse::default() })],
                0,
            );
        }
        let created = Watched { header: header(cluster, 9), created: true, ..Watched::default() };
        let pair = KeyValue { key: "outrigger/tests/kv/a".into(), mod_revision: 11, ..KeyValue::default() };
        let events = vec![WatchEvent { kv: Some(pair), ..WatchEvent::default() }];
        let changed = Watched { header: header(cluster, 11), events, ..Watched::default() };
        ScriptedReply::Open(vec![framed(&created), framed(&changed)])
    })
    .await;
    let store = EtcdStore::new("tests", params(&[&format!("http://{}", member.address).into()]));
    store.0.client.record_header(header(7, 10).as_ref());
    let changes = store.watch("", Revision(10)).next().await?;
    Ok(changes.iter().map(|change| change.revision).collect())
}

#[tokio::test]
async fn a_member_that_lags_is_not_taken_for_a_restored_etcd() {
    assert_eq!(watched_with_one_that_is_behind(7, 10).await.unwrap(), [Revision(11)]);
}

#[tokio::test]
async fn a_watch_ends_if_etcd_was_restored_or_is_another_one() {
    for (cluster, newest) in [(7, 9), (8, 9), (8, 500)] {
        let result = watched_with_one_that_is_behind(cluster, newest).await;
        assert!(matches!(result, Err(StoreError::Compacted { oldest: Revision(10) })), "{result:?}");
    }
}

#[tokio::test]
#[ignore = "full level: starts an etcd"]
async fn past_revisions_can_be_read_until_etcd_compacts_them() {
    let Some((store, etcd)) = open().await else { return };
    let mut revisions = Vec::new();
    for value in ["1", "2", "3"] {
        revisions.push(put(&store, "a", value).await);
    }
    let [_, second, third] = revisions[..] else { unreachable!() };
    etcd.post_ok("/v3/kv/compaction", json!({ "revision": second.0 })).await;
    let scan = Scan { limit: 9, ..Scan::default() };
    let page = store.scan_at(second, &scan).await.unwrap();
    assert_eq!((page.revision, &*page.entries[0].1.value), (second, &b"2"[..]));
    assert_eq!(store.changes("", second).await.unwrap().0.len(), 1);
    assert_eq!(store.revision_at(u64::MAX).await.unwrap(), third);
    for forgotten in [
        store.scan_at(Revision(0), &scan).await.unwrap_err(),
        store.changes("", Revision(0)).await.unwrap_err(),
        store.revision_at(1).await.unwrap_err(),
    ] {
        assert!(matches!(&forgotten, StoreError::Compacted { oldest } if *oldest == third), "{forgotten:?}");
    }
    // Without recent changes, the first available revision is valid for any later time.
    etcd.post_ok("/v3/kv/compaction", json!({ "revision": store.0.client.revision().0 })).await;
    assert!(store.revision_at(u64::MAX).await.is_ok());
}

#[tokio::test]
#[ignore = "full level: starts an etcd"]
async fn an_etcd_user_needs_permission_only_for_the_prefix() {
    let Some((_, etcd)) = open().await else { return };
    let prefix = "outrigger/tests/";
    let right =
        json!({ "permType": "READWRITE", "key": base64(prefix), "range_end": base64("outrigger/tests0") });
    for (path, payload) in [
        ("user/add", json!({ "name": "root", "password": "root" })),
        ("user/grant", json!({ "user": "root", "role": "root" })),
        ("role/add", json!({ "name": "outrigger" })),
        ("role/grant", json!({ "name": "outrigger", "perm": right })),
        ("user/add", json!({ "name": "outrigger", "password": "secret" })),
        ("user/grant", json!({ "user": "outrigger", "role": "outrigger" })),
        ("enable", json!({})),
    ] {
        etcd.post_ok(&format!("/v3/auth/{path}"), payload).await;
    }
    let as_user = |password: &str, prefix: &str| {
        let login = EtcdLogin { user: "outrigger".into(), password: Secret::new(password) };
        let params = params(&[&etcd.endpoint]);
        EtcdStore::new("tests", EtcdParams { login: Some(login), prefix: prefix.into(), ..params })
    };
    let store = as_user("secret", prefix);
    let mut watch = store.watch("", Revision(0));
    put(&store, "a", "1").await;
    assert_eq!(watch.next().await.unwrap()[0].key, key("a"));
    assert!(store.delete(op(), key("a")).await.unwrap());
    let lease = store.grant(op(), Duration::from_secs(60)).await.unwrap();
    store.put(op(), key("b"), "1".into(), Lifetime::Lease(lease)).await.unwrap();
    assert_eq!(store.revoke(op(), lease).await.unwrap(), 1);
    let cases = [("wrong", prefix, "password"), ("secret", "elsewhere/", "store.etcd.prefix")];
    for (password, prefix, expected) in cases {
        let refused = as_user(password, prefix).put(op(), key("a"), "1".into(), Lifetime::Forever).await;
        assert!(matches!(&refused, Err(StoreError::Failed(why)) if why.contains(expected)), "{refused:?}");
    }
}
