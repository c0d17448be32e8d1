//! Finds the instance for a request by talking to the sidecars of several: asks for their load, and waits for the first that
//! has a slot (ADR 0085, 0086). `policy/queue` decides; `listener/queue.rs` is the other end.

use std::{rc::Rc, sync::Arc, time::Duration};

use super::{
    link::{Inbox, Link, Pending, Reply},
    pool::Pools,
};
use outrigger_policy::{
    balance::{BalanceParams, Candidate as _, Rival},
    queue::{
        Load, Next, Offers, Refusal, Renewal, Ticket, WIDTH,
        wire::{Answer, Offer, Question},
    },
    usual::RequestKind,
};
use outrigger_rt::clock;
use outrigger_snapshot::{Cluster, Endpoint, EndpointId, Group, SelectionId, SnapshotCell};
use outrigger_types::{Mono, Priority};

/// The search of one request for an instance. Waiting may take long, so it follows the snapshots.
pub(crate) struct Search<'a> {
    pub(crate) pools: &'a Pools,
    pub(crate) snapshots: &'a SnapshotCell,
    /// The service as of the last look.
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) selection: SelectionId,
    /// Endpoints that have failed the request.
    pub(crate) tried: Vec<EndpointId>,
    pub(crate) rng: fastrand::Rng,
}

/// The result of asking.
pub(crate) struct Asked {
    /// The index of the endpoint with the least load; `None` if all that answered are full.
    pub(crate) least: Option<usize>,
    /// Whether any has a limit.
    pub(crate) is_limited: bool,
}

/// A request that needs a slot.
#[derive(Clone, Copy)]
pub(crate) struct Wanted {
    /// The endpoint that the balancer or a session has chosen.
    pub(crate) drawn: EndpointId,
    /// Whether no other may take it.
    pub(crate) is_bound: bool,
    pub(crate) priority: Priority,
    pub(crate) is_stream: bool,
    /// When it first began to wait.
    pub(crate) since: Mono,
}

/// Where a request has found room.
pub(crate) struct Found {
    pub(crate) endpoint: EndpointId,
    /// `None` if the endpoint has no sidecar that knows slots. Dropping the offer returns a slot that was not used.
    pub(crate) grant: Option<(Ticket, Pending)>,
}

impl Search<'_> {
    /// Asks the endpoint `drawn` and some of its group for their load. Takes a moment at most. Cancel-safe.
    pub(crate) async fn ask(&mut self, drawn: usize, kind: RequestKind) -> Asked {
        let (cluster, now) = (Arc::clone(&self.cluster), clock::now());
        let (asking, job) = (cluster.live.asking(), cluster.live.job_time(kind));
        asking.spend(now);
        let (inbox, peers) = (Rc::new(Inbox::default()), self.peers(drawn, now));
        let (mut pending, mut patience) = (Vec::new(), asking.patience(job));
        for &index in &peers {
            let link = self.link(&cluster.endpoints[index]);
            if link.is_responsive(now) {
                patience = if link.is_up() { patience } else { asking.patience(None) };
                pending.push(link.put(|id| Question::Ask { id, kind }, &inbox, index as u64));
            }
        }
        let own: Vec<u32> = peers.iter().map(|index| cluster.endpoints[*index].live.in_flight()).collect();
        let mut replies = Vec::new();
        let receiving = async {
            while replies.len() < pending.len() {
                replies.push(inbox.receive().await);
            }
        };
        // Whoever has not answered by then is left out.
        let _ = tokio::time::timeout(patience, receiving).await;
        let reply =
            |index: usize| replies.iter().find(|(tag, _)| *tag == index as u64).map(|(_, reply)| *reply);
        let answers: Vec<_> =
            peers.iter().zip(own).map(|(index, own)| (*index, own, reply(*index))).collect();
        choose(&cluster, &answers)
    }

    /// Offers a request to instances until one has a slot. Returns `None` if none can be asked, or is fit: sending the request
    /// will show why. Dropping the future tells the instances that the client has given up.
    ///
    /// # Errors
    /// If the instances reject the request.
    pub(crate) async fn wait_for_slot(&mut self, wanted: Wanted) -> Result<Option<Found>, Refusal> {
        let (inbox, mut offers) = (Rc::new(Inbox::default()), Offers::new(self.rng.u64(..)));
        let (mut open, mut is_moved, mut was_in_vain) = (Vec::<(u64, Pending)>::new(), false, false);
        let ended = 'waiting: loop {
            self.follow_snapshot();
            let (candidates, waited) = (self.candidates(wanted), clock::now().since(wanted.since));
            let ids: Vec<u64> = candidates.iter().map(|endpoint| endpoint.live.id().0).collect();
            let Renewal { withdraw, offer: new } = offers.renew(&ids);
            open.extract_if(.., |(id, _)| withdraw.contains(id)).for_each(|(_, pending)| pending.withdraw());
            let offer = Offer { priority: wanted.priority, waited, is_stream: wanted.is_stream, is_moved };
            for (endpoint, id) in candidates.iter().zip(ids).filter(|(_, id)| new.contains(id)) {
                open.push((id, self.link(endpoint).put(|id| Question::Offer { id, offer }, &inbox, id)));
            }
            if open.is_empty() {
                break Ok(None);
            }
            is_moved = true;
            let mut until = clock::now().after(Offers::interval(waited));
            let mut is_in_vain = false;
            while let Ok((id, reply)) = tokio::time::timeout_at(clock::instant(until), inbox.receive()).await
            {
                let Some(at) = open.iter().position(|(known, _)| *known == id) else { continue };
                let (endpoint, (_, pending)) = (EndpointId(id), open.swap_remove(at));
                let refusal = match reply {
                    Reply::Answer(Answer::Grant(ticket)) => {
                        break 'waiting Ok(Some(Found { endpoint, grant: Some((ticket, pending)) }));
                    }
                    Reply::Unsupported => break 'waiting Ok(Some(Found { endpoint, grant: None })),
                    Reply::Answer(Answer::Refuse(refusal)) => refusal,
                    Reply::Answer(Answer::Load(_)) | Reply::Lost => Refusal::Unfit,
                };
                match offers.on_refusal(id, refusal) {
                    Next::Wait => {}
                    Next::Fail(refusal) => break 'waiting Err(refusal),
                    Next::Send if was_in_vain => break 'waiting Ok(None),
                    // All links close if this process has stood still. New ones will work.
                    Next::Send => {
                        (until, is_in_vain) = (clock::now().after(Offers::interval(Duration::ZERO)), true);
                    }
                }
            }
            was_in_vain = is_in_vain;
        };
        open.into_iter().for_each(|(_, pending)| pending.withdraw());
        ended
    }

    /// Waits until the service has an instance that can serve, or until `end`. Cancel-safe.
    pub(crate) async fn wait_for_instance(&mut self, end: Mono) {
        // Instances that look fit may just have refused the request.
        let mut pause =
            if has_instance(&self.cluster, self.selection) { REFUSED_PAUSE } else { INSTANCE_POLL_INTERVAL };
        self.tried.clear();
        loop {
            tokio::time::sleep(std::mem::replace(&mut pause, INSTANCE_POLL_INTERVAL)).await;
            self.follow_snapshot();
            if has_instance(&self.cluster, self.selection) || clock::now() >= end {
                return;
            }
        }
    }

    /// The index of `endpoint` in [`Self::cluster`].
    pub(crate) fn index_of(&self, endpoint: EndpointId) -> Option<usize> {
        self.cluster.endpoints.iter().position(|one| one.live.id() == endpoint)
    }

    /// Those of [`Self::tried`].
    pub(crate) fn tried_indices(&self) -> Vec<usize> {
        self.tried.iter().filter_map(|id| self.index_of(*id)).collect()
    }

    fn follow_snapshot(&mut self) {
        let snapshot = self.snapshots.peek();
        let is_successor = |new: &&Arc<Cluster>| {
            Arc::ptr_eq(&new.live, &self.cluster.live) && !Arc::ptr_eq(new, &self.cluster)
        };
        let Some(new) = snapshot.cluster(&self.cluster.params.name).filter(is_successor) else { return };
        if let Some(selection) = new.same_selection(&self.cluster, self.selection) {
            (self.cluster, self.selection) = (Arc::clone(new), selection);
        }
    }

    fn link(&self, endpoint: &Arc<Endpoint>) -> Rc<Link> {
        self.pools.link(endpoint, &self.cluster)
    }

    /// Returns `drawn`, and then random other endpoints that may take its request.
    fn peers(&mut self, drawn: usize, now: Mono) -> Vec<usize> {
        let (cluster, id) = (&self.cluster, self.cluster.endpoints[drawn].live.id());
        let group = cluster.selection(self.selection).groups().iter().find(|group| contains(group, id));
        let is_peer = |index: &usize| {
            let one = &cluster.endpoints[*index];
            *index != drawn
                && one.eligible(now)
                && !one.live.track_record().is_in_doubt(now)
                && !self.tried.contains(&one.live.id())
        };
        let others = group.filter(|_| cluster.params.balance == BalanceParams::PeakEwma).into_iter();
        let mut peers = self.rng.choose_multiple(others.flat_map(Group::indices).filter(is_peer), WIDTH - 1);
        self.rng.shuffle(&mut peers);
        peers.insert(0, drawn);
        peers
    }

    /// The endpoints that may take the request: those of all priorities and zones that get traffic.
    fn candidates(&self, wanted: Wanted) -> Vec<Arc<Endpoint>> {
        let (now, groups) = (clock::now(), self.cluster.selection(self.selection).groups());
        let in_use = groups.iter().filter(|group| group.share() > 0.0 || contains(group, wanted.drawn));
        let all = in_use.flat_map(Group::indices).map(|index| &self.cluster.endpoints[index]);
        let is_drawn = |one: &&Arc<Endpoint>| one.live.id() == wanted.drawn;
        let is_fit = |one: &&Arc<Endpoint>| {
            !wanted.is_bound && one.eligible(now) && (is_drawn(one) || !self.tried.contains(&one.live.id()))
        };
        let fit: Vec<_> = all.clone().filter(is_fit).cloned().collect();
        if fit.is_empty() { all.filter(is_drawn).cloned().collect() } else { fit }
    }
}

/// Whether `selection` has an endpoint that is not known to be unable to serve.
pub(crate) fn has_instance(cluster: &Cluster, selection: SelectionId) -> bool {
    cluster.selection(selection).endpoints().any(|one| one.live.is_healthy() && !one.live.is_dead())
}

fn contains(group: &Group, endpoint: EndpointId) -> bool {
    group.endpoints().iter().any(|one| one.live.id() == endpoint)
}

/// Chooses among endpoints, each with the own requests that it had when it was asked. The first is the one that was drawn.
fn choose(cluster: &Cluster, answers: &[(usize, u32, Option<Reply>)]) -> Asked {
    let load_in = |reply| if let Some(Reply::Answer(Answer::Load(load))) = reply { Some(load) } else { None };
    let known: Vec<_> = answers.iter().filter_map(|(_, own, reply)| Some((*own, load_in(*reply)?))).collect();
    let (now, asking) = (clock::now(), cluster.live.asking());
    let is_limited = known.iter().any(|(_, load)| load.is_limited);
    asking.note_limited(is_limited);
    if let Some(drawn) = answers.first().and_then(|(.., reply)| load_in(*reply)).filter(|load| load.open > 0)
    {
        asking.note_busy(drawn.job, now);
    }
    // An endpoint that cannot tell has as many requests of other callers as the rest.
    let others: u64 = known.iter().map(|(own, load)| u64::from(load.open.saturating_sub(*own))).sum();
    let others = (others / known.len().max(1) as u64) as u32;
    let guess =
        |own: u32| Load { open: own.saturating_add(others), job: Duration::ZERO, is_limited, is_full: false };
    let (indices, rivals): (Vec<usize>, Vec<Rival>) = answers
        .iter()
        .filter_map(|&(index, own, reply)| {
            let load =
                load_in(reply).or_else(|| matches!(reply, Some(Reply::Unsupported)).then(|| guess(own)))?;
            let endpoint = &cluster.endpoints[index];
            let more = endpoint.live.in_flight().saturating_sub(own);
            (!load.is_full).then(|| (index, Rival::described(endpoint, load, more, now)))
        })
        .unzip();
    let drawn = answers.first().map(|(index, ..)| *index).filter(|_| known.is_empty());
    Asked { least: indices.get(Rival::least(&rivals)).copied().or(drawn), is_limited }
}

const INSTANCE_POLL_INTERVAL: Duration = Duration::from_millis(100);
const REFUSED_PAUSE: Duration = Duration::from_millis(500);
