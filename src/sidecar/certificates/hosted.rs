//! The authority in a running sidecar: carries out the orders of its service one at a time, and keeps a replica current.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use tokio::sync::oneshot;

use super::{
    announcement::{self, Announcement},
    copy, deadlines,
    machines::MachineList,
    removal::is_running,
    replica::{BATCH, Replica, with_authority},
    signer::Signer,
    store_servers,
    succession::Succession,
    tasks::Tasks,
    welcome::MeshParts,
};
use outrigger_authority::{
    Decision, NotAdmitted, Orders, PodAdmission, PodOrder, TokenReviewer, joining::AuthorityParts,
};
use outrigger_config::KubernetesParams;
use outrigger_identity::{
    HostedAuthority, MeshTls,
    ca::{
        Admitted, Authority, Candidate, Leaf, MachineId, MasterKey, NameClash, NodeName, ReplicaNote, TokenId,
    },
};
use outrigger_membership::Handle;
use outrigger_process::state::{Process, ProcessState};
use outrigger_rt::{Phase, clock};
use outrigger_store::{EmbeddedStore, Store, events::Action};
use outrigger_telemetry::metrics::CaCopyMetrics;
use outrigger_trust::{Signed, Trust, core::record::StoreServers};
use outrigger_types::{Mono, error_chain};

/// An authority whose service listens. Candidates wait until [`Hosted::start`].
pub struct Hosted {
    pub(super) authority: Arc<Authority>,
    pub(super) location: HostedAuthority,
    pub(super) bound: Option<SocketAddr>,
    pub(super) orders: Orders,
    pub(super) trust: Trust,
}

impl Hosted {
    /// What this sidecar, whose certificates are `mesh`, announces.
    pub fn announcement(&self, mesh: Arc<MeshTls>) -> Announcement {
        Announcement { mesh, bound: self.bound }
    }

    /// Starts its tasks, and returns what a removal needs. Without a `reviewer`, it admits no pods.
    pub fn start(
        self,
        store: Option<&Store>,
        members: Option<Handle>,
        reviewer: Option<Arc<dyn TokenReviewer>>,
        process: &mut Process,
    ) -> Signer {
        let Self { authority, location, bound: _, orders, trust } = self;
        let signer = Signer::new(Arc::clone(&authority), trust, members.clone());
        process.spawn_until(Phase::Stopped, "record of trust", signer.clone().run());
        if let Some((reviewer, params)) = reviewer.zip(process.state.running().bundle.kubernetes.clone()) {
            let KubernetesParams { namespace, account } = params;
            orders.pod_admission.get_or_init(|| PodAdmission { reviewer, namespace, account });
        }
        let replica =
            store.filter(|_| location.is_replicated).map(|store| Replica::new(Arc::clone(&authority), store));
        // Only where every server can remove a machine, which is how an absence is ended.
        if let Some((replica, members)) = replica.as_ref().zip(members.clone())
            && let Some(store) = store.filter(|store| store.embedded().is_some())
        {
            let list = MachineList {
                store: store.clone(),
                authority: Arc::clone(&authority),
                members,
                trust: signer.trust().clone(),
                state: Arc::clone(&process.state),
                gone: Arc::clone(&replica.gone),
            };
            process.spawn_until(Phase::Stopped, "list of machines", list.follow());
        }
        if let Some(members) = members.clone().filter(|_| replica.is_some()) {
            let answering = crate::delivery::answer_requests(
                location.dir.clone(),
                signer.clone(),
                members,
                store.cloned(),
            );
            process.spawn_until(Phase::Stopped, "delivery of revocations", answering);
        }
        let tasks = replica
            .as_ref()
            .map(|replica| Arc::new(Tasks::new(replica.store.clone(), Arc::clone(&authority))));
        if let Some(tasks) = &tasks {
            orders.task_reviewer.get_or_init(|| Arc::clone(tasks) as _);
            let following = Arc::clone(tasks).follow_roots(Arc::clone(&process.state));
            process.spawn_until(Phase::Stopped, "roots of issuers", following);
        }
        let following = deadlines::follow(Arc::clone(&authority), Arc::clone(&process.state));
        process.spawn_until(Phase::Stopped, "deadlines", following);
        if replica.is_none() {
            copy::start(Arc::clone(&authority), store, process);
        }
        let task = AuthorityTask {
            metrics: replica.as_ref().map(|_| CaCopyMetrics::resolve(&process.registry)),
            state: Arc::clone(&process.state),
            authority,
            location,
            replica,
            history: store.cloned(),
            tasks,
            signer: signer.clone(),
            members,
            invited_servers: BTreeSet::new(),
            note: None,
            answered: 0,
            last_synced: clock::now(),
            problem: None,
            has_warned: false,
        };
        process.spawn_until(Phase::Stopped, "orders of the authority", task.run(orders));
        signer
    }
}

struct AuthorityTask {
    authority: Arc<Authority>,
    location: HostedAuthority,
    replica: Option<Replica>,
    /// The store, also if the authority is not replicated.
    history: Option<Store>,
    tasks: Option<Arc<Tasks>>,
    signer: Signer,
    members: Option<Handle>,
    state: Arc<ProcessState>,
    metrics: Option<CaCopyMetrics>,
    /// The machines that this process has admitted as servers.
    invited_servers: BTreeSet<MachineId>,
    /// As last written.
    note: Option<ReplicaNote>,
    /// For [`ReplicaNote::answered`].
    answered: u64,
    last_synced: Mono,
    /// Why the last exchange with the store has failed.
    problem: Option<String>,
    has_warned: bool,
}

impl AuthorityTask {
    async fn run(mut self, Orders { mut syncs, mut candidates, mut pods, .. }: Orders) {
        let mut next_sync = Mono::ZERO;
        loop {
            let (mut replies, mut batch) = (Vec::new(), Vec::new());
            tokio::select! {
                Some((candidate, reply)) = candidates.recv() => {
                    // A client that has gone must not use up its token.
                    if !reply.is_closed() {
                        drop(reply.send(self.decide(candidate).await));
                    }
                    continue;
                }
                // Leaves room in the transaction for the permission of a server.
                1.. = pods.recv_many(&mut batch, BATCH - 1) => {
                    self.answer_pods(batch).await;
                    continue;
                }
                // One exchange serves all who wait.
                1.. = syncs.recv_many(&mut replies, usize::MAX) => {}
                () = tokio::time::sleep_until(clock::instant(next_sync)), if self.replica.is_some() => {}
                else => return,
            }
            // Those who wait may be tasks that return, which they do only while their entry exists.
            if let Some(tasks) = self.tasks.as_ref().filter(|_| !replies.is_empty()) {
                tasks.refresh().await;
            }
            let result = self.sync().await;
            self.problem = result.clone().err();
            replies.into_iter().for_each(|reply| drop(reply.send(result.clone())));
            next_sync = clock::now().after(SYNC_INTERVAL);
        }
    }

    async fn decide(&mut self, mut candidate: Candidate) -> Decision {
        // First, so that a failure costs no use of the token.
        let mesh = match candidate.member {
            Some(_) => Some(MeshParts::collect(self.state.running().bundle, self.members.as_ref()).await?),
            None => None,
        };
        let insists =
            candidate.member.as_ref().is_some_and(|member| member.if_name_is_taken != NameClash::Rename);
        if let Some(members) = self.members.as_ref().filter(|_| insists) {
            if let Some(replica) = &mut self.replica {
                replica.sync().await?;
            }
            let succession = Succession { authority: &self.authority, members, trust: self.signer.trust() };
            succession.check(&mut candidate).await?;
        }
        let token = candidate.token.id();
        let admitted = match &mut self.replica {
            Some(replica) => replica.admit(&candidate).await?,
            None => {
                with_authority(&self.authority, move |authority| authority.admit(&candidate, clock::wall()))
                    .await?
            }
        };
        if let Some(leaf) = admitted.revoked.last() {
            let node = leaf.node.as_ref().map(NodeName::as_str);
            tracing::warn!(
                node,
                "a new machine has got the name of one that does not run; the earlier one is banned"
            );
        }
        if !admitted.is_repeated {
            self.record_join(token, &admitted).await;
        }
        if admitted.is_server {
            self.invited_servers.extend(admitted.signed.leaf.machine());
        }
        let parts = if admitted.is_server { self.parts().await? } else { None };
        let record = self.current_record().await;
        let welcome =
            mesh.map(|mesh| mesh.welcome(&admitted.signed, &self.servers(), parts, self.store(), record));
        Ok((admitted.signed, welcome))
    }

    async fn record_join(&self, token: TokenId, Admitted { signed, is_server, revoked, .. }: &Admitted) {
        let Some(store) = &self.history else { return };
        let Leaf { identity, node, serial, .. } = &signed.leaf;
        let service = identity.service().unwrap_or_default();
        let role = if *is_server { "a server" } else { "an instance" };
        let earlier = if revoked.is_empty() { "" } else { "; the earlier machine of this name is banned" };
        let key = format!("members/{}", node.as_ref().map_or(service, NodeName::as_str));
        let detail = format!("{role} of `{service}`, with certificate {serial}{earlier}");
        store.on_behalf_of(&format!("invitation/{token}")).record(Action::Joined, &key, &detail).await;
    }

    async fn answer_pods(&mut self, batch: Vec<(PodOrder, oneshot::Sender<Decision>)>) {
        let (pods, replies): (Vec<_>, Vec<_>) =
            batch.into_iter().filter(|(_, reply)| !reply.is_closed()).unzip();
        let decisions = self.admit_pods(&pods).await.unwrap_or_else(|refusal| {
            let why = match refusal {
                NotAdmitted::Authority(error) => error_chain(&error),
                NotAdmitted::Unsupported(explanation) => explanation.error,
                NotAdmitted::Later(why) => why,
            };
            pods.iter().map(|_| Err(NotAdmitted::Later(why.clone()))).collect()
        });
        replies.into_iter().zip(decisions).for_each(|(reply, decision)| drop(reply.send(decision)));
    }

    async fn admit_pods(&mut self, pods: &[PodOrder]) -> Result<Vec<Decision>, NotAdmitted> {
        // At once: another server may have the store, and renewals must not wait behind pods that time out.
        if let Some(problem) = &self.problem {
            return Err(NotAdmitted::Later(problem.clone()));
        }
        let mesh = MeshParts::collect(self.state.running().bundle, self.members.as_ref()).await?;
        let replica =
            self.replica.as_mut().ok_or_else(|| NotAdmitted::Later("it has no store".to_owned()))?;
        let candidates: Vec<_> = pods.iter().map(|pod| pod.candidate.clone()).collect();
        let server =
            pods.iter().find(|pod| pod.is_server).and_then(|pod| pod.candidate.spec.identity.service());
        let results = replica.admit_pods(&candidates, server).await?;
        let servers = self.servers();
        let record = self.current_record().await;
        let mut decisions = Vec::new();
        for (pod, result) in pods.iter().zip(results) {
            let parts = if pod.is_server { self.parts().await? } else { None };
            decisions.push(result.map_err(NotAdmitted::Authority).map(|signed| {
                let welcome = mesh.welcome(&signed, &servers, parts, self.store(), record.clone());
                (signed, Some(welcome))
            }));
        }
        Ok(decisions)
    }

    /// Signs what the store has brought, and returns the record. Call it after the gossip keys were read: a new member must
    /// know the bans for which they were made.
    async fn current_record(&self) -> Vec<Signed> {
        self.list_servers().await;
        self.signer.update().await;
        self.signer.trust().held().to_list()
    }

    /// Call it after a read of the store.
    async fn list_servers(&self) {
        let list = self.store().and_then(|store| store.server_services().list().borrow().clone());
        self.signer.list_services(list.map(|list| list.0));

        let Some(store) = self.store() else { return };
        let held = self.signer.trust().held();
        let Some(mut machines) = store_servers::present_machines(store, &self.authority, held.record()).await
        else {
            return;
        };
        machines.extend(&self.invited_servers);

        let config = self.state.running().bundle;
        let account = config.kubernetes.as_ref().map(|_| config.directory.local.name.to_string());
        self.signer.list_store_servers(StoreServers { machines, accounts: account.into_iter().collect() });
    }

    /// What a new server makes its replica from; `None` if this authority has no replicas.
    async fn parts(&self) -> Result<Option<AuthorityParts>, NotAdmitted> {
        let Some(replica) = &self.replica else { return Ok(None) };
        let file = self.location.key_file.clone();
        let key = with_authority(&self.authority, move |_| MasterKey::read(&file)).await?;
        Ok(Some(AuthorityParts { key: key.reveal(), records: replica.records() }))
    }

    /// The store of a replicated authority.
    fn store(&self) -> Option<&EmbeddedStore> {
        self.replica.as_ref()?.store.embedded()
    }

    fn servers(&self) -> Vec<SocketAddr> {
        let store = self.replica.as_ref().map(|replica| &replica.store);
        self.members.as_ref().map(|members| announcement::servers(&members.view(), store)).unwrap_or_default()
    }

    /// For [`ReplicaNote::voters`].
    fn voters(&self) -> Vec<(String, bool)> {
        let status = self.replica.as_ref().and_then(|replica| replica.store.status()).unwrap_or_default();
        let view = self.members.as_ref().map(Handle::view).unwrap_or_default();
        status.voters.iter().map(|voter| (voter.node.clone(), is_running(voter, &view))).collect()
    }

    /// For [`ReplicaNote::older`].
    fn older_servers(&self) -> Option<Vec<String>> {
        let (status, view) = (self.store()?.status(), self.members.as_ref()?.view());
        let facts = || view.members.iter().filter_map(|member| member.facts.as_deref());
        // A server that has just joined is not in the store yet, and one that has just started knows only the record.
        let held = self.signer.trust().held();
        let recorded = held.record().current_servers().into_iter().map(|server| server.node.clone());
        let announced = facts().filter(|facts| facts.is_server()).map(|facts| facts.node.to_string());
        let replicas = status.voters.into_iter().chain(status.standbys).map(|replica| replica.node);
        let mut older: BTreeSet<String> = replicas.chain(recorded).chain(announced).collect();
        older.retain(|node| !facts().any(|facts| *facts.node == **node && facts.knows_release_0_6()));
        Some(older.into_iter().collect())
    }

    async fn sync(&mut self) -> Result<(), String> {
        let (Some(replica), Some(metrics)) = (&mut self.replica, &self.metrics) else { return Ok(()) };
        // First: only a read that begins after a request answers it.
        let request = with_authority(&self.authority, |authority| Ok(authority.sync_request())).await;
        let result = replica.sync().await.map_err(|error| error.to_string());
        let now = clock::now();
        match &result {
            Ok(()) => {
                self.last_synced = now;
                self.answered = request.unwrap_or(self.answered);
                if std::mem::take(&mut self.has_warned) {
                    tracing::info!("the certificate authority agrees with the store again");
                }
            }
            Err(problem) => {
                metrics.record_copy(false);
                if now.since(self.last_synced) > LOG_DELAY && !std::mem::replace(&mut self.has_warned, true) {
                    tracing::warn!(
                        problem,
                        "the certificate authority cannot use the store: this server admits nobody, and renews the \
                         certificates of pods only when they are overdue"
                    );
                }
            }
        }
        metrics.set_lag(now.since(self.last_synced));
        let note = Some(ReplicaNote {
            stored: replica.stored.clone(),
            servers: self.servers(),
            answered: self.answered,
            voters: self.voters(),
            older: self.older_servers(),
        });
        if result.is_ok() {
            self.list_servers().await;
        }
        if note != self.note {
            // Before a command goes on to the next step of a rotation: only the old root can endorse the new one.
            self.signer.update().await;
            let writing =
                move |authority: &Authority| authority.write_replica_note(note.as_ref()).map(|()| note);
            // After a failure it is written again, and meanwhile commands report their changes as unconfirmed.
            self.note = with_authority(&self.authority, writing).await.unwrap_or(None);
        }
        result
    }
}

/// Commands change the directory, and wait until that has reached the store.
const SYNC_INTERVAL: Duration = Duration::from_millis(500);
/// A store may still be starting, or have no leader.
const LOG_DELAY: Duration = Duration::from_secs(15);
