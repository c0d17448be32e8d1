//! Queries between members in one process. `tests/process/mesh/queries.rs` has those with certificates.

use futures_util::future::join_all;

use super::*;
use crate::{
    GossipKey, GossipKeyId, Handle, KeyringCommand, Member, Membership, Params, Profile, Seed,
    core::fact::tests::facts,
};
use outrigger_rt::{Drain, clock};
use outrigger_telemetry::metrics::Registry;

const LIMIT: Duration = Duration::from_secs(20);

struct Node {
    id: MemberId,
    handle: Handle,
    queries: Queries,
    driver: DriverState,
    _drain: Drain,
}

fn key(digit: &str) -> GossipKey {
    GossipKey::parse(&digit.repeat(64)).unwrap()
}

/// A member that answers the topic `echo`.
async fn node(name: &str, join: Vec<Seed>) -> Node {
    let members = 1 + join.len();
    let params = Params {
        node: name.into(),
        cluster: "mesh".into(),
        bind: ([127, 0, 0, 1], 0).into(),
        advertise: None,
        advertise_endpoint: None,
        join,
        key: key("a"),
        profile: Profile::Lan,
        data_dir: None,
        weight: 1,
    };
    let lookup = Arc::new(|_| Box::pin(async { Ok(Vec::new()) }) as _);
    let mut membership = Membership::bind(params, None, None, &Registry::new(100, 1), lookup).await.unwrap();
    let (id, handle, drain) = (membership.id(), membership.handle(), Drain::default());
    let queries = handle.queries();
    let mut driver = queries.pool.as_ref().unwrap().driver.clone();
    let mut echoes = queries.subscribe("echo");
    tokio::spawn(async move {
        while let Some(query) = echoes.recv().await {
            let body = query.body.clone();
            query.answer(Ok(body));
        }
    });
    tokio::spawn(membership.query_server().run());
    let own = crate::Facts { version: env!("CARGO_PKG_VERSION").into(), ..facts(name) };
    tokio::spawn(membership.run(watch::channel(own).1, drain.watch()));
    timeout(LIMIT, driver.view.wait_for(|view| view.members.len() == members)).await.unwrap().unwrap();
    Node { id, handle, queries, driver, _drain: drain }
}

async fn pair() -> (Node, Node) {
    let asked = node("asked", Vec::new()).await;
    (node("asking", vec![Seed::Address(asked.handle.view().members[0].address)]).await, asked)
}

impl Node {
    async fn echo(&self, member: MemberId) {
        assert_eq!(self.queries.ask(member, "echo", vec![7], LIMIT).await, Ok(vec![7]));
    }

    fn pool(&self) -> &Pool {
        self.queries.pool.as_ref().unwrap()
    }

    /// The local addresses of its unused connections.
    fn kept(&self) -> Vec<std::net::SocketAddr> {
        let peers = self.pool().peers();
        peers.values().flat_map(|peer| &peer.idle).map(|(session, _)| session.local_address()).collect()
    }

    /// Its queries, with a view of `member` alone.
    fn seeing(&self, member: Member) -> (Queries, watch::Sender<Arc<MembershipView>>) {
        let (sender, view) =
            watch::channel(Arc::new(MembershipView { members: vec![member.into()], ..Default::default() }));
        (Queries::new(self.pool().connector.clone(), DriverState { view, ..self.driver.clone() }), sender)
    }

    fn as_member(&self) -> Member {
        Member::clone(self.handle.view().member(self.id).unwrap())
    }
}

#[tokio::test]
async fn one_connection_outlasts_many_queries_and_a_key_rotation_and_closes_when_idle() {
    let (asking, asked) = pair().await;
    asking.echo(asked.id).await;
    let first = asking.kept();
    for command in [
        KeyringCommand::Install(key("b")),
        KeyringCommand::Use(GossipKeyId::of(&key("b"))),
        KeyringCommand::Remove(GossipKeyId::of(&key("a"))),
    ] {
        assert_eq!(asking.handle.keyring(command).await.unwrap().done.len(), 2);
    }
    for _ in 0..300 {
        asking.echo(asked.id).await;
    }
    assert_eq!((first.len(), asking.kept()), (1, first));
    asking.pool().sweep(clock::now().after(IDLE_TIMEOUT));
    assert!(asking.pool().peers().is_empty());
}

#[tokio::test]
async fn queries_and_answers_have_a_maximum_size_also_for_the_node_itself() {
    let (asking, asked) = pair().await;
    let mut queries = asked.queries.subscribe("large");
    for node in [&asking, &asked] {
        for size in [MAX_ANSWER + 1, MAX_ANSWER] {
            let answering = async {
                let query = queries.recv().await.unwrap();
                assert_eq!((query.from, &query.service), (node.id, &facts("any").service));
                query.answer(Ok(vec![1; size]));
            };
            let (answer, ()) =
                tokio::join!(node.queries.ask(asked.id, "large", vec![0; MAX_QUERY], LIMIT), answering);
            assert_eq!(answer.ok().map(|answer| answer.len()), (size == MAX_ANSWER).then_some(size));
        }
        for (topic, size) in [("echo", MAX_QUERY + 1), ("unknown", 0)] {
            let answer = node.queries.ask(asked.id, topic, vec![0; size], LIMIT).await;
            assert!(matches!(answer, Err(QueryError::Refused(_))), "{answer:?}");
        }
    }
}

#[tokio::test]
async fn a_large_answer_needs_a_large_topic_and_a_member_that_takes_it() {
    let (asking, asked) = pair().await;
    let mut topics =
        [("small", asked.queries.subscribe("small")), ("large", asked.queries.subscribe_large("large"))];
    let taking = asking.queries.clone().with_large_answers();
    for (queries, index, is_taken) in [(&asking.queries, 1, false), (&taking, 0, false), (&taking, 1, true)] {
        let (topic, received) = &mut topics[index];
        let answering = async { received.recv().await.unwrap().answer(Ok(vec![1; 2 * MAX_ANSWER])) };
        let (answer, ()) = tokio::join!(queries.ask(asked.id, topic, Vec::new(), LIMIT), answering);
        assert_eq!(answer.is_ok(), is_taken, "{topic}");
    }
}

#[tokio::test]
async fn only_a_large_topic_takes_large_queries() {
    let (asking, asked) = pair().await;
    let mut queries = asked.queries.subscribe_large("ballot");
    let answering = async {
        let query = queries.recv().await.unwrap();
        assert_eq!(query.body.len(), MAX_LARGE_QUERY);
        query.answer(Ok(Vec::new()));
    };
    let ask = |topic, size| asking.queries.ask(asked.id, topic, vec![0; size], LIMIT);
    assert_eq!(tokio::join!(ask("ballot", MAX_LARGE_QUERY), answering).0, Ok(Vec::new()));
    for (topic, size) in [("echo", 2 * MAX_QUERY), ("ballot", MAX_LARGE_QUERY + 1)] {
        assert!(matches!(ask(topic, size).await, Err(QueryError::Refused(_))), "{topic}");
    }
}

#[tokio::test]
async fn slow_queries_hold_up_no_other_topic_and_end_when_they_are_cancelled() {
    let (asking, asked) = pair().await;
    let mut queries = asked.queries.subscribe("slow");
    let slow = join_all((0..100).map(|_| asking.queries.ask(asked.id, "slow", Vec::new(), LIMIT)));
    let other = async {
        let waiting = queries.recv().await.unwrap();
        asking.echo(asked.id).await;
        waiting
    };
    let mut waiting = tokio::select! {
        answers = slow => panic!("{answers:?}"),
        waiting = other => waiting,
    };
    timeout(LIMIT, waiting.reply.closed()).await.unwrap();
    asking.echo(asked.id).await;
}

#[tokio::test]
async fn another_member_at_the_address_is_not_asked() {
    let (asking, asked) = pair().await;
    let (queries, _) = asking.seeing(Member { id: MemberId(1), ..asked.as_member() });
    let error = queries.ask(MemberId(1), "echo", Vec::new(), LIMIT).await.unwrap_err();
    assert_eq!(error.to_string(), "another member responded at its address");
}
