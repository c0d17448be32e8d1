//! A client that is in a later epoch than the only server.

use tokio::time::{sleep, timeout};

use super::*;
use crate::{Seeds, StoreId, younger_store::CHECK_INTERVAL};

#[tokio::test]
async fn a_client_returns_to_an_earlier_epoch_only_if_that_is_ahead_of_what_it_has_applied() {
    let (server, running) = server().await;
    let key = Key::new("a").unwrap();
    let put = async || {
        server.put(Store::next_op().unwrap(), key.clone(), "1".into(), Lifetime::Forever).await.unwrap()
    };
    let applied = put().await;
    let earlier = server.id().unwrap();
    let later = StoreId(earlier).next_epoch().unwrap().0;
    let server_in = |store| Arc::new(vec![Peer { store: Some(store), ..running._peers.borrow()[0].clone() }]);
    let (peers, known) = watch::channel(server_in(later));
    let service = StoreService::open(ServiceParams {
        concerns: OwnershipRules::NONE,
        operators: outrigger_identity::operators::Operators::default(),
        id: 3,
        node: "node".into(),
        cluster: "tests".into(),
        seeds: Seeds::default().fixed(),
        mesh: None,
        peers: known,
        promise_dir: None,
        store: params(StoreMode::Client, 0, &[]),
    });
    let service = service.await.unwrap();
    let client = service.store();
    service.embedded().record_applied_revision(applied);
    let mut tasks = Tasks::default();
    tasks.spawn("store", service.run(running._drain.watch()));
    timeout(outrigger_testkit::LIMIT, client.id_changed(None)).await.unwrap();

    peers.send_replace(server_in(earlier));
    sleep(CHECK_INTERVAL * 2).await;
    assert_eq!(client.id(), Some(later), "old voters are not followed");
    put().await;
    timeout(outrigger_testkit::LIMIT, client.id_changed(Some(later))).await.unwrap();
    assert!(client.get(&key, Level::Strong).await.unwrap().is_some());
}
