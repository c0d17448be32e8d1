//! Keeps this sidecar's list of the servers' services current and on disk. The list comes from the authority, which a
//! member cannot imitate; gossip only tells when to ask, and where.

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use tokio::time::sleep_until;

use super::announcement::announced;
use outrigger_authority::{
    ServerList, fetch_server_list,
    joining::{LOOKUP_TIMEOUT, resolve},
};
use outrigger_identity::{Builtin, MeshTls};
use outrigger_membership::{MemberId, MembershipView};
use outrigger_process::Members;
use outrigger_rt::{clock, random};
use outrigger_store::ServerServices;
use outrigger_types::{Backoff, CollectMap as _, EndpointAddress};

/// Follows the list for one sidecar.
pub struct ServerListFollower {
    services: ServerServices,
    config: Builtin,
    mesh: Arc<MeshTls>,
    members: Members,
    rng: fastrand::Rng,
    /// Members that were logged as refused.
    logged: Vec<MemberId>,
}

/// Other live members that say that they are servers, without a list that confirms it, and their generations.
type Claims = BTreeMap<MemberId, u64>;

impl ServerListFollower {
    /// Gives `services` the list on disk. Call it before the store hears of other members.
    pub async fn open(
        services: ServerServices,
        config: Builtin,
        mesh: Arc<MeshTls>,
        members: Members,
    ) -> Self {
        let directory = config.dir.clone();
        let stored = outrigger_rt::spawn_blocking(move || ServerList::read(&directory)).await;
        services.set_list(stored.unwrap_or_else(|error| Err(error.into())).unwrap_or_else(|error| {
            tracing::warn!(
                directory = %config.dir.display(), %error,
                "cannot read the list of the servers' services; waiting for that of the certificate authority"
            );
            Some(ServerList::default())
        }));
        Self { services, config, mesh, members, rng: random::seeded(u64::MAX - 6), logged: Vec::new() }
    }

    /// Runs until the membership ends.
    pub async fn run(self) {
        let (mut list, directory) = (self.services.list(), self.config.dir.clone());
        // It may have changed since it was read.
        list.mark_changed();
        let storing = async {
            while list.changed().await.is_ok() {
                let current = list.borrow_and_update().clone();
                store(current, &directory).await;
            }
        };
        tokio::select! {
            () = storing => {}
            () = self.follow() => {}
        }
    }

    async fn follow(mut self) {
        let (mut known, mut retries) = (Claims::new(), 0_u32);
        let mut due = clock::now().after(self.delay(u32::MAX));
        loop {
            let view = Arc::clone(&self.members.borrow_and_update());
            let claims = self.claims(&view);
            if claims.iter().any(|(id, generation)| known.get(id) != Some(generation)) {
                retries = 0;
                due = due.min(clock::now().after(self.delay(0)));
            }
            known = claims;
            tokio::select! {
                changed = self.members.changed() => if changed.is_err() { return },
                () = sleep_until(clock::instant(due)) => {
                    let has_answer = self.fetch(&view).await;
                    let is_refused = self.services.is_restricted() && !self.claims(&view).is_empty();
                    // The server that has answered may be behind, so a refusal is logged when it is repeated.
                    if is_refused && retries > 0 {
                        self.log_refusals(&view);
                    }
                    let is_open = is_refused || (!has_answer && !known.is_empty());
                    retries = retries.saturating_add(1);
                    due = clock::now().after(self.delay(if is_open { retries } else { u32::MAX }));
                }
            }
        }
    }

    fn delay(&mut self, retries: u32) -> Duration {
        BACKOFF.jittered(retries, 0.5..1.0, self.rng.f64())
    }

    fn claims(&self, view: &MembershipView) -> Claims {
        let is_confirmed = |service: &str| self.services.is_restricted() && self.services.admits(service);
        let claimants = view.members.iter().filter(|member| view.own != Some(member.id)).filter(|member| {
            let facts = member.facts.as_ref().filter(|_| member.is_identified && member.state.is_live());
            facts.is_some_and(|facts| {
                facts.store.is_some_and(|role| role.is_server) && !is_confirmed(&facts.service)
            })
        });
        claimants.map(|member| (member.id, member.generation)).collect_map()
    }

    /// Asks the authority; returns whether it has answered.
    async fn fetch(&mut self, view: &MembershipView) -> bool {
        let mut announced: Vec<_> = announced(view, |_| true).into_iter().filter_map(|(_, at)| at).collect();
        self.rng.shuffle(&mut announced);
        announced.truncate(MAX_ANNOUNCED);
        let material = self.mesh.material();
        let ask = async |addresses: Vec<_>| {
            let addresses: Vec<_> = addresses.into_iter().map(EndpointAddress::Tcp).collect();
            fetch_server_list(&addresses, &material).await.ok()
        };
        let mut answer = ask(announced).await;
        for server in &self.config.servers {
            if answer.is_none() {
                answer = ask(resolve(server, LOOKUP_TIMEOUT).await.unwrap_or_default()).await;
            }
        }
        let Some(list) = answer else { return false };
        // A server of an earlier release admits others without a word, so a member that kept its list might never find
        // them. A replica of the authority has the list from the store.
        if list.is_some() || !self.config.authority.as_ref().is_some_and(|hosted| hosted.is_replicated) {
            self.services.set_list(list);
        }
        true
    }

    fn log_refusals(&mut self, view: &MembershipView) {
        self.logged.retain(|id| view.member(*id).is_some());
        for id in self.claims(view).into_keys() {
            let facts = view.member(id).and_then(|member| member.facts.as_ref());
            let Some(facts) = facts.filter(|_| !self.logged.contains(&id)) else { continue };
            self.logged.push(id);
            tracing::warn!(
                node = %facts.node,
                service = %facts.service,
                "member is not taken for a server of the store, because its service has no servers: set its \
                 `store.mode` to `client`, or let it join with `outrigger invite --server`"
            );
        }
    }
}

/// Writes `list` unless the file has it.
async fn store(list: Option<ServerList>, directory: &Path) {
    let directory = directory.to_owned();
    let writing = outrigger_rt::spawn_blocking(move || match ServerList::read(&directory) {
        Ok(stored) if stored == list => Ok(()),
        Ok(_) | Err(_) => ServerList::write(list.as_ref(), &directory),
    });
    if let Ok(Err(error)) = writing.await {
        tracing::error!(%error, "cannot write the list of the servers' services; it is used until the next start");
    }
}

/// From a new claim to the first question. The longest pause is also the interval without claims, after which a member
/// learns that a service has lost its permission.
const BACKOFF: Backoff = Backoff { first: Duration::from_millis(500), max: Duration::from_secs(15 * 60) };
/// Most announced servers that one attempt tries: false ones must not keep it from the configured ones for long.
const MAX_ANNOUNCED: usize = 3;
