//! Observes the store through the admin APIs of the sidecars: its servers, its leader, the routes of the clients, and
//! the canary.

use std::{fmt, net::SocketAddr, time::Duration};

use serde::Deserialize;
use serde_json::Value;
use tokio::{
    sync::{mpsc, watch},
    time::{MissedTickBehavior, interval},
};

use super::{
    Scenario,
    client::DemoConnection,
    fleet::{NAMES, SERVERS},
    sidecar::{ROUTE, SERVICE},
};
use crate::types::Mono;

/// Interval of the queries.
const INTERVAL: Duration = Duration::from_millis(200);

/// Timeout of a query.
const LIMIT: Duration = Duration::from_secs(1);

/// A leader that has not heard from a majority for this many milliseconds no longer counts. Several times as long as an
/// election.
const UNHEARD: u64 = 4_000;

/// State of the store as reported by the sidecars.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct StoreState {
    /// Names of the voters; empty before the bootstrap.
    pub(super) voters: Vec<String>,
    /// The leader with its term, if it has a majority.
    pub(super) leader: Option<Leader>,
    /// Revision of each client's route; `None` if it is the one of its file.
    pub(super) routes: Vec<Option<u64>>,
    /// The canary of the service, if there is one.
    pub(super) canary: Option<Canary>,
}

/// Progress of a canary.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct Canary {
    /// Share of the new version.
    pub(super) percent: u64,
    /// `running`, `promoted` or `rolled_back`, for example.
    pub(super) state: String,
    /// Reason for the state.
    pub(super) reason: Option<String>,
}

/// A leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Leader {
    /// Its name.
    pub(super) node: String,
    /// Its term.
    pub(super) term: u64,
}

/// A change of the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum StoreEvent {
    /// It was bootstrapped with these voters.
    Founded(Vec<String>),
    /// A new leader was elected.
    Leads(Leader),
    /// It has no leader.
    Leaderless,
    /// The client with this index uses the route of the store with this revision, or the one of its file.
    Route(usize, Option<u64>),
    /// The canary was started or has changed.
    Canary(Canary),
}

/// A leader that was killed.
#[derive(Debug)]
pub(super) struct Killed {
    instance: usize,
    pid: u32,
    at: Mono,
    /// The next leader, or `None` if there is none, and the time until then.
    next: Option<(Option<String>, Duration)>,
}

impl StoreState {
    /// Changes since `before`.
    pub(super) fn turns(&self, before: &Self) -> Vec<StoreEvent> {
        let mut turns = Vec::new();
        if before.voters.is_empty() && !self.voters.is_empty() {
            turns.push(StoreEvent::Founded(self.voters.clone()));
        }
        match (&before.leader, &self.leader) {
            (before, now) if before == now => {}
            (_, Some(leader)) => turns.push(StoreEvent::Leads(leader.clone())),
            (_, None) => turns.push(StoreEvent::Leaderless),
        }
        for (client, revision) in self.routes.iter().enumerate() {
            if before.routes.get(client).copied().flatten() != *revision {
                turns.push(StoreEvent::Route(client, *revision));
            }
        }
        turns.extend(self.canary.clone().filter(|_| before.canary != self.canary).map(StoreEvent::Canary));
        turns
    }

    /// Index of the leading instance.
    pub(super) fn leading(&self) -> Option<usize> {
        let leader = self.leader.as_ref()?;
        NAMES[..SERVERS].iter().position(|name| *name == leader.node)
    }

    /// Parses the responses of the servers in `said`. Unknown values stay as in `before`.
    fn read(said: &[Value], routes: &[Option<Value>], canaries: Option<&Value>, before: &Self) -> Self {
        let has_store = |said: &&Value| said["store"].is_string();
        let newest = said.iter().filter(has_store).max_by_key(|said| said["term"].as_u64());
        let voters = newest.map(voters).filter(|voters| !voters.is_empty());
        let leader = said.iter().filter_map(leader).max_by_key(|leader| leader.term);
        let known = |client: usize| before.routes.get(client).copied().flatten();
        let route = |(client, told): (usize, &Option<Value>)| told.as_ref().map_or(known(client), taken_over);
        Self {
            voters: voters.unwrap_or_else(|| before.voters.clone()),
            leader,
            routes: routes.iter().enumerate().map(route).collect(),
            canary: canaries.map_or_else(|| before.canary.clone(), Canary::read),
        }
    }
}

impl Canary {
    fn read(told: &Value) -> Option<Self> {
        let item = told["items"].as_array()?.iter().find(|item| item["service"] == SERVICE)?;
        Self::deserialize(item).ok()
    }
}

impl Killed {
    /// Records that the sidecar of this instance was killed at `at`.
    pub(super) fn new(instance: usize, pid: u32, at: Mono) -> Self {
        Self { instance, pid, at, next: None }
    }

    /// Records the next leader. After the loss of the majority (`is_last`) there is none.
    pub(super) fn observe(&mut self, store: &StoreState, is_last: bool, now: Mono) {
        let leader = store.leader.as_ref().map(|leader| leader.node.clone());
        let is_next = match &leader {
            Some(leader) => *leader != NAMES[self.instance],
            // No leader is only final after the second server was killed; before, an election follows.
            None => is_last,
        };
        if self.next.is_none() && is_next {
            self.next = Some((leader, now.since(self.at)));
        }
    }

    /// Whether the next leader is known.
    pub(super) fn is_settled(&self) -> bool {
        self.next.is_some()
    }
}

impl fmt::Display for Killed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the sidecar of {}, the leader (pid {})", NAMES[self.instance], self.pid)?;
        match &self.next {
            Some((Some(next), after)) => write!(f, ": {next} was elected {:.1} s later", after.as_secs_f64()),
            Some((None, _)) => f.write_str(": no leader, since one of three is no majority"),
            None => Ok(()),
        }
    }
}

fn voters(said: &Value) -> Vec<String> {
    let voters = said["voters"].as_array().into_iter().flatten();
    let mut names: Vec<_> = voters.filter_map(|voter| voter["node"].as_str()).map(str::to_owned).collect();
    names.sort_unstable();
    names
}

/// The leader, if this response is from it.
fn leader(said: &Value) -> Option<Leader> {
    let is_heard = said["quorum_heard_ms"].as_u64().is_some_and(|heard| heard < UNHEARD);
    if said["role"] != "leader" || !is_heard {
        return None;
    }
    let own = said["voters"].as_array()?.iter().find(|voter| voter["id"] == said["id"])?;
    Some(Leader { node: own["node"].as_str()?.to_owned(), term: said["term"].as_u64()? })
}

/// Revision of the route in a sidecar's list of routes, if it comes from the store.
pub(super) fn taken_over(routes: &Value) -> Option<u64> {
    let items = routes["items"].as_array()?;
    items.iter().find(|item| item["name"] == ROUTE && item["from"] == "store")?["revision"].as_u64()
}

/// The document at `path`; `None` without a valid response.
pub(super) async fn ask(admin: &mut DemoConnection, path: &str) -> Option<Value> {
    admin.json(path, LIMIT).await
}

/// Queries `servers` and `clients` regularly and sends the state, until the receiver is dropped. Canaries are only
/// queried in their scenario.
pub(super) async fn follow(
    mut servers: watch::Receiver<Vec<SocketAddr>>,
    clients: Vec<SocketAddr>,
    scenario: Scenario,
    report: mpsc::Sender<StoreState>,
) {
    let connect = |all: &[SocketAddr]| all.iter().copied().map(DemoConnection::new).collect::<Vec<_>>();
    let (mut keepers, mut clients) = (connect(&servers.borrow_and_update()), connect(&clients));
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last = StoreState::default();
    loop {
        ticks.tick().await;
        if servers.has_changed().unwrap_or(false) {
            keepers = connect(&servers.borrow_and_update());
        }
        let mut said = Vec::with_capacity(keepers.len());
        for server in &mut keepers {
            said.extend(ask(server, "/v1/raft").await);
        }
        let mut routes = Vec::with_capacity(clients.len());
        for client in &mut clients {
            routes.push(ask(client, "/v1/routes").await);
        }
        let canaries = match clients.first_mut().filter(|_| scenario == Scenario::Canary) {
            Some(client) => ask(client, "/v1/canaries").await,
            None => None,
        };
        last = StoreState::read(&said, &routes, canaries.as_ref(), &last);
        if report.send(last.clone()).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn said(id: &str, role: &str, term: u64, heard: Option<u64>) -> Value {
        let voters = ["b", "a"].map(|id| json!({ "id": id, "node": format!("api-{id}") }));
        json!({ "id": id, "role": role, "store": "17", "term": term, "quorum_heard_ms": heard, "voters": voters })
    }

    fn look(said: &[Value]) -> StoreState {
        StoreState::read(said, &[], None, &StoreState::default())
    }

    #[test]
    fn nobody_keeps_a_store_that_is_not_founded() {
        let searching = json!({ "id": "a", "role": "searching", "store": null, "term": 0, "voters": [] });
        assert_eq!(look(&[searching]), StoreState::default());
        assert_eq!(look(&[]), StoreState::default());
    }

    #[test]
    fn of_two_who_say_that_they_lead_the_later_one_does() {
        let both = [said("a", "leader", 2, Some(900)), said("b", "leader", 3, Some(4))];
        let found = look(&both);
        assert_eq!(found.leader, Some(Leader { node: "api-b".to_owned(), term: 3 }));
        assert_eq!(found.voters, ["api-a", "api-b"]);
    }

    #[test]
    fn who_hears_no_majority_leads_nobody() {
        assert_eq!(look(&[said("a", "leader", 2, Some(UNHEARD))]).leader, None);
        assert_eq!(look(&[said("a", "leader", 2, None), said("b", "follower", 2, None)]).leader, None);
    }

    #[test]
    fn each_change_is_told_once_and_silence_is_no_change() {
        let route = json!({ "items": [{ "name": "api", "from": "store", "revision": 7 }] });
        let first = StoreState::read(
            &[said("a", "leader", 1, Some(1))],
            &[Some(route), Some(json!({ "items": [{ "name": "api", "from": "file" }] }))],
            None,
            &StoreState::default(),
        );
        let leads = StoreEvent::Leads(Leader { node: "api-a".to_owned(), term: 1 });
        let founded = StoreEvent::Founded(vec!["api-a".to_owned(), "api-b".to_owned()]);
        assert_eq!(first.turns(&StoreState::default()), [founded, leads, StoreEvent::Route(0, Some(7))]);
        assert_eq!(first.turns(&first), []);
        let silent = StoreState::read(&[], &[None, None], None, &first);
        assert_eq!(silent.turns(&first), [StoreEvent::Leaderless]);
    }
}
