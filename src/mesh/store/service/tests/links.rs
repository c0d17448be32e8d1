//! Tests with three servers and a client. All connections use links that can be slow or broken.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::{mpsc, watch},
    task::JoinSet,
};

use super::*;
use crate::{Role, Watch as _, Watchable as _};
use outrigger_rt::clock;

/// The servers, followed by the client.
const SERVERS: usize = 3;
/// Timeout for operations that take a second or two.
const SOON: Duration = Duration::from_secs(30);
/// Maximum number of bytes read at once, and of pieces queued on a link.
const PIECE: usize = 16 * 1024;
const QUEUE: usize = 64;

/// Properties of a link, the same in both directions.
#[derive(Clone, Copy, Debug)]
struct LinkProfile {
    delay: Duration,
    /// Bytes per second.
    rate: u32,
    hangs: bool,
}

const FAST: LinkProfile = LinkProfile { delay: Duration::ZERO, rate: u32::MAX, hangs: false };
/// A link between continents: 150 ms round trip, 10 Mbit/s.
const FAR: LinkProfile = LinkProfile { delay: Duration::from_millis(75), rate: 1_250_000, hangs: false };

/// Forwards connections from the returned address to `target`.
async fn link(target: SocketAddr, way: watch::Receiver<LinkProfile>, tasks: &mut JoinSet<()>) -> SocketAddr {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((near, _)) = listener.accept().await {
            let way = way.clone();
            connections.spawn(async move {
                let Ok(far) = TcpStream::connect(target).await else { return };
                let _ = (near.set_nodelay(true), far.set_nodelay(true));
                let ((near_in, near_out), (far_in, far_out)) = (near.into_split(), far.into_split());
                tokio::join!(carry(near_in, far_out, way.clone()), carry(far_in, near_out, way));
            });
        }
    });
    address
}

async fn carry(
    mut from: tokio::net::tcp::OwnedReadHalf,
    mut to: tokio::net::tcp::OwnedWriteHalf,
    way: watch::Receiver<LinkProfile>,
) {
    let (sender, mut pieces) = mpsc::channel(QUEUE);
    let mut arriving = way.clone();
    let reading = async move {
        let (mut piece, mut free) = (vec![0; PIECE], clock::now());
        while let Ok(length @ 1..) = from.read(&mut piece).await {
            let LinkProfile { delay, rate, .. } = *way.borrow();
            let takes = Duration::from_secs_f64(length as f64 / f64::from(rate));
            free = free.max(clock::now()).after(takes);
            if sender.send((free.after(delay), piece[..length].to_vec())).await.is_err() {
                return;
            }
        }
    };
    let writing = async move {
        while let Some((due, piece)) = pieces.recv().await {
            tokio::time::sleep_until(clock::instant(due)).await;
            if arriving.wait_for(|way| !way.hangs).await.is_err() || to.write_all(&piece).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(reading, writing);
}

struct Far {
    stores: Vec<Store>,
    /// Links from each node to each server.
    ways: Vec<Vec<watch::Sender<LinkProfile>>>,
    _links: JoinSet<()>,
    _tasks: Tasks,
    _drain: Drain,
}

/// Publishes the store of each node, like gossip.
async fn gossip_stores(
    founded: Vec<watch::Receiver<Option<u64>>>,
    peers: Vec<watch::Sender<Arc<Vec<Peer>>>>,
) {
    loop {
        let now: Vec<_> = founded.iter().map(|one| *one.borrow()).collect();
        for sender in &peers {
            sender.send_if_modified(|seen| {
                let updated =
                    seen.iter().zip(&now).map(|(peer, founded)| Peer { store: *founded, ..peer.clone() });
                let updated = Arc::new(updated.collect());
                let changed = *seen != updated;
                *seen = updated;
                changed
            });
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

impl Far {
    async fn start() -> Self {
        outrigger_testkit::take_cluster_slot();
        let (drain, mut tasks, mut links) = (Drain::default(), Tasks::default(), JoinSet::new());
        let (mut stores, mut founded) = (Vec::new(), Vec::new());
        let (mut addresses, mut peers) = (Vec::new(), Vec::new());
        for id in 0..=SERVERS {
            let (sender, known) = watch::channel(Arc::new(Vec::new()));
            let mode = if id < SERVERS { StoreMode::Server } else { StoreMode::Client };
            let timing = Timing {
                heartbeat: Duration::from_millis(200),
                election_timeout: Duration::from_millis(300),
            };
            let service = StoreService::open(ServiceParams {
                concerns: OwnershipRules::NONE,
                operators: outrigger_identity::operators::Operators::default(),
                id: id as u64 + 1,
                node: "node".into(),
                cluster: "tests".into(),
                seeds: crate::Seeds {
                    addresses: [([10, 0, 0, 1], 7946).into()].into(),
                    includes_self: id == 0,
                    ..crate::Seeds::default()
                }
                .fixed(),
                mesh: None,
                peers: known,
                promise_dir: None,
                store: Params { timing, ..params(mode, SERVERS, &[]) },
            });
            let service = service.await.unwrap();
            addresses.push(service.local_address());
            stores.push(service.store());
            founded.push(service.store_id());
            peers.push(sender);
            tasks.spawn("store", service.run(drain.watch()));
        }
        let mut ways = Vec::new();
        for sender in &peers {
            let (mut row, mut seen) = (Vec::new(), Vec::new());
            for (at, address) in addresses.iter().enumerate() {
                let (way, profile_rx) = watch::channel(FAST);
                let mode = if at < SERVERS { StoreMode::Server } else { StoreMode::Client };
                seen.push(peer(at as u64 + 1, mode, link(*address, profile_rx, &mut links).await));
                row.push(way);
            }
            sender.send_replace(Arc::new(seen));
            ways.push(row);
        }
        links.spawn(gossip_stores(founded, peers));
        let far = Self { stores, ways, _links: links, _tasks: tasks, _drain: drain };
        for store in &far.stores {
            let key = Key::new("nothing").unwrap();
            let answered = async { while store.get(&key, Level::Strong).await.is_err() {} };
            tokio::time::timeout(SOON, answered).await.expect("the store must bootstrap");
        }
        far
    }

    async fn leader(&self) -> usize {
        let found = async {
            loop {
                if let Some(at) = self
                    .stores
                    .iter()
                    .position(|store| store.status().is_some_and(|status| status.role == Role::Leader))
                {
                    return at;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(SOON, found).await.expect("a leader must be elected")
    }

    /// Changes all links from and to this node.
    fn change(&self, node: usize, way: LinkProfile) {
        for (from, row) in self.ways.iter().enumerate() {
            for (to, link) in row.iter().enumerate() {
                if from == node || to == node {
                    link.send_replace(way);
                }
            }
        }
    }

    async fn put(&self, at: usize, key: &str, value: Vec<u8>) -> Result<Revision, StoreError> {
        let op = Store::next_op().unwrap();
        self.stores[at].put(op, Key::new(key).unwrap(), value.into(), Lifetime::Forever).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full level: the default election timeout must hold in real time"]
async fn the_largest_values_are_written_over_slow_links_without_a_leader_change() {
    let far = Far::start().await;
    let leader = far.leader().await;
    let term = far.stores[leader].status().unwrap().term;
    (0..=SERVERS).for_each(|node| far.change(node, FAR));
    for number in 0..4_usize {
        // Through the leader, a follower, and the client.
        let at = [leader, (leader + 1) % SERVERS, SERVERS, leader][number];
        far.put(at, &format!("large-{number}"), vec![7; 512 * 1024]).await.unwrap();
    }
    assert_eq!((far.leader().await, far.stores[leader].status().unwrap().term), (leader, term));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full level: a failover must fit into the time limit of a request"]
async fn requests_sent_to_a_hung_leader_are_completed_by_the_next_leader() {
    let far = Far::start().await;
    let leader = far.leader().await;
    let follower = (leader + 1) % SERVERS;
    // All of them have connected to it before.
    for at in [follower, SERVERS] {
        far.put(at, "before", b"1".to_vec()).await.unwrap();
    }
    far.change(leader, LinkProfile { hangs: true, ..FAST });
    let key = Key::new("before").unwrap();
    let (by_follower, by_client, read) = tokio::join!(
        far.put(follower, "a", b"1".to_vec()),
        far.put(SERVERS, "b", b"1".to_vec()),
        far.stores[SERVERS].get(&key, Level::Strong),
    );
    assert!(by_follower.is_ok() && by_client.is_ok(), "{by_follower:?} {by_client:?}");
    assert!(read.is_ok_and(|found| found.is_some()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full level: waits for longer than one request of a watch may take"]
async fn a_watch_that_moves_to_another_server_in_the_middle_of_its_wait_does_not_fail() {
    let far = Far::start().await;
    let before = far.put(SERVERS, "watched", b"1".to_vec()).await.unwrap();
    let mut watching = far.stores[SERVERS].watch("watched", before);
    let changing = async {
        for (seconds, hangs) in [(4, false), (3, true), (9, false)] {
            far.change(SERVERS, LinkProfile { hangs, ..FAST });
            tokio::time::sleep(Duration::from_secs(seconds)).await;
        }
        far.put(0, "watched", b"2".to_vec()).await.unwrap()
    };
    let (changes, written) = tokio::join!(watching.next(), changing);
    assert_eq!(changes.unwrap()[0].revision, written);
}
