//! Takes and settles the claims of the workers in the store: waits for earlier requests, and outlasts a change of the
//! leader. What is written is decided in `claim`.

use std::{pin::pin, sync::Arc, time::Duration};

use tokio::{
    sync::{Semaphore, mpsc, oneshot},
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    claim::{Claim, Earlier, Markers},
    record::{Answer, Instance, State},
    versions::{CANARIES, Versions},
};
use outrigger_membership::MemberState;
use outrigger_policy::idempotency::{IdempotencyParams, WhenUnknown};
use outrigger_process::Members;
use outrigger_proxy::{ClaimMessage, Decision, IdempotentRequest, Outcome, Refusal, RunClaim};
use outrigger_rt::clock;
use outrigger_store::{
    Historical as _, Level, Readable as _, Store, StoreError, Transactional as _, Watch as _, Watchable as _,
};
use outrigger_store_core::{
    area::FORMER_CANARIES,
    command::Transaction,
    key::{Key, OpId, Revision},
    outcome::{self, CommandResult, OperationResult, Scan},
};
use outrigger_types::Mono;

/// Handles questions of the workers.
#[derive(Clone)]
pub struct ClaimManager {
    /// The replicated store.
    pub store: Store,
    /// `None` without a mesh.
    pub members: Option<Members>,
}

/// The end of the attempts to take a claim.
enum Attempt {
    /// It was taken at this revision.
    Taken(Revision),
    /// The request does not run.
    Decided(Decision),
    /// The store has not answered this operation, and may still apply it.
    Unanswered(OpId),
}

impl ClaimManager {
    /// Handles questions until their sender is dropped.
    pub async fn run(self, mut messages: mpsc::Receiver<ClaimMessage>) {
        let (mut handlers, mut batch) = (JoinSet::new(), Vec::new());
        let cleanups = Arc::new(Semaphore::new(MAX_CLEANUPS));
        while messages.recv_many(&mut batch, usize::MAX).await > 0 {
            while handlers.try_join_next().is_some() {}
            // Read after the requests have arrived, and not from this sidecar's copy: a caller may learn of a canary first.
            let versions = timeout(BATCH_TIMEOUT, self.versions(Level::Strong))
                .await
                .ok()
                .and_then(Result::ok)
                .map(Arc::new);
            for message in batch.drain(..) {
                handlers.spawn(self.clone().handle(message, versions.clone(), Arc::clone(&cleanups)));
            }
        }
    }

    /// Follows one request from its question until its outcome is stored.
    async fn handle(self, message: ClaimMessage, versions: Option<Arc<Versions>>, cleanups: Arc<Semaphore>) {
        let ClaimMessage { request, reply } = message;
        let store_deadline = clock::now().after(STORE_TIMEOUT);
        let Some(mut claim) = self.prepare(&request, versions, store_deadline).await else {
            return drop(reply.send(Decision::Refuse(Refusal::StoreUnavailable, None)));
        };
        let (service, params) = (Arc::clone(&request.service), request.params.clone());
        drop(request);
        match self.take(&mut claim, (&service, &params), store_deadline).await {
            Attempt::Decided(decision) => drop(reply.send(decision)),
            Attempt::Taken(revision) => {
                let (outcome_tx, outcome_rx) = oneshot::channel();
                if reply.send(Decision::Run(RunClaim(outcome_tx))).is_err() {
                    return self.settle(&claim, revision, Outcome::NotRun).await;
                }
                let Ok((outcome, stored)) = outcome_rx.await else {
                    return self.settle(&claim, revision, Outcome::Unknown).await;
                };
                let mut settling = pin!(self.settle(&claim, revision, outcome));
                let is_settled = timeout(STORE_TIMEOUT, &mut settling).await.is_ok();
                // The client gets its response in any case.
                let _ = stored.send(());
                if !is_settled {
                    settling.await;
                }
            }
            Attempt::Unanswered(op) => {
                drop(reply.send(Decision::Refuse(Refusal::StoreUnavailable, None)));
                // Otherwise the key might look as if it were running until it expires.
                let Ok(_permit) = cleanups.try_acquire() else { return };
                let taken = self.transact(op, &claim.take(), clock::now().after(OUTAGE_TIMEOUT)).await;
                if let Ok(outcome::Outcome {
                    revision,
                    result: CommandResult::Transacted { held: true, .. },
                }) = taken
                {
                    self.settle(&claim, revision, Outcome::NotRun).await;
                }
            }
        }
    }

    async fn prepare(
        &self,
        request: &IdempotentRequest,
        versions: Option<Arc<Versions>>,
        deadline: Mono,
    ) -> Option<Claim> {
        let versions = match versions {
            Some(versions) => versions,
            None => Arc::new(
                retry(deadline, || self.versions(Level::Strong)).await.inspect_err(log_refusal).ok()?,
            ),
        };
        Claim::new(request, &versions, self.instance(), clock::wall_ms() / 1000)
    }

    async fn versions(&self, level: Level) -> Result<Versions, StoreError> {
        let mut versions = Versions::default();
        let mut scan = Scan { prefix: CANARIES.to_owned(), ..Scan::default() };
        loop {
            let page = self.store.scan(&scan, level).await?;
            for (key, entry) in &page.entries {
                versions.add(key.as_str(), &entry.value);
            }
            scan.after = page.next;
            if scan.after.is_none() {
                return Ok(versions);
            }
        }
    }

    /// Returns those of `strangers` that were versions of `service` while a record with this `ttl` could be written; `None`
    /// if the store does not answer.
    async fn former_versions(
        &self,
        service: &str,
        mut strangers: Vec<String>,
        ttl: Duration,
    ) -> Option<Vec<String>> {
        let (period, deadline) = (ttl.saturating_add(OUTAGE_TIMEOUT), clock::now().after(STORE_TIMEOUT));
        let versions = timeout(STORE_TIMEOUT, retry(deadline, || self.versions_within(period))).await;
        let versions = versions.ok()?.inspect_err(log_refusal).ok()?;
        let connected = versions.connected(service);
        strangers.retain(|one| connected.contains(&**one));
        Some(strangers)
    }

    /// Returns the versions by all canaries that have existed in the last `period`, as far as the history reaches.
    async fn versions_within(&self, period: Duration) -> Result<Versions, StoreError> {
        let start = clock::wall_ms().saturating_sub(u64::try_from(period.as_millis()).unwrap_or(u64::MAX));
        // A replica that is behind has a removed canary in its state, and not yet in its history.
        let mut versions = self.versions(Level::Eventual).await?;
        let (mut prefix, mut after) = (CANARIES, Revision(0));
        loop {
            match self.store.changes(prefix, after).await {
                Ok((changes, _)) if changes.is_empty() => return Ok(versions),
                Ok((changes, next)) => {
                    // The time of a change in etcd may be unknown.
                    for change in changes.iter().filter(|change| change.at_ms >= start || change.at_ms == 0) {
                        change
                            .before
                            .iter()
                            .for_each(|before| versions.add(change.key.as_str(), &before.value));
                    }
                    after = next;
                }
                Err(StoreError::Denied(_)) if prefix == CANARIES => prefix = FORMER_CANARIES,
                Err(StoreError::Compacted { oldest }) if oldest.0 > after.0 + 1 => {
                    after = Revision(oldest.0 - 1);
                }
                Err(StoreError::Denied(_) | StoreError::Compacted { .. }) => return Ok(versions),
                Err(error) => return Err(error),
            }
        }
    }

    async fn take(
        &self,
        claim: &mut Claim,
        (service, params): (&str, &IdempotencyParams),
        mut store_deadline: Mono,
    ) -> Attempt {
        let refuse = |refusal| Attempt::Decided(Decision::Refuse(refusal, None));
        let deadline = clock::now().after(params.wait);
        loop {
            let Ok(op) = Store::next_op() else { return refuse(Refusal::StoreUnavailable) };
            let outcome =
                match self.transact(op, &claim.take(), store_deadline).await.inspect_err(log_refusal) {
                    Ok(outcome) => outcome,
                    Err(StoreError::Full) => return refuse(Refusal::StoreFull),
                    Err(error) if is_final(&error) => return refuse(Refusal::StoreUnavailable),
                    Err(_) => return Attempt::Unanswered(op),
                };
            let CommandResult::Transacted { held, results } = outcome.result else {
                return refuse(Refusal::StoreUnavailable);
            };
            if held {
                return Attempt::Taken(outcome.revision);
            }
            claim.update(results.into_iter().map(|result| match result {
                OperationResult::Got(found) => found,
                OperationResult::Put | OperationResult::Deleted(_) => None,
            }));
            let strangers = claim.strangers();
            if !strangers.is_empty() {
                let Some(former) = self.former_versions(service, strangers, params.ttl).await else {
                    return refuse(Refusal::StoreUnavailable);
                };
                claim.add_former_versions(former);
            }
            if let Some(Earlier { key, id, revision, state }) = self.most_advanced(claim) {
                let refuse = |refusal| Decision::Refuse(refusal, Some(id.to_owned()));
                let decision = match state {
                    Ok(State::Unknown) if params.unknown == WhenUnknown::Run => None,
                    Ok(State::Running(_)) if clock::now() < deadline => {
                        self.wait(key, revision, deadline).await;
                        // What was read must not be overwritten: the next attempt holds only if it is gone.
                        claim.update([]);
                        None
                    }
                    Ok(State::Running(_)) => Some(refuse(Refusal::Running)),
                    Ok(State::Unknown) => Some(refuse(Refusal::Unknown)),
                    Ok(State::NotKept(_)) => Some(refuse(Refusal::NotStored)),
                    Ok(State::Answered(answer)) => Some(match answer.into_response() {
                        Some(response) => Decision::Replay(Box::new(response)),
                        None => refuse(Refusal::NotStored),
                    }),
                    Err(refusal) => Some(refuse(refusal)),
                };
                if let Some(decision) = decision {
                    return Attempt::Decided(decision);
                }
            }
            store_deadline = clock::now().after(STORE_TIMEOUT);
        }
    }

    /// Returns the earlier request about which most is known. There are several after `unknown: run`, for example.
    fn most_advanced<'a>(&self, claim: &'a Claim) -> Option<Earlier<'a>> {
        let earlier = claim.earlier().map(|earlier| match earlier.state {
            Ok(State::Running(instance)) if self.is_gone(instance) => {
                Earlier { state: Ok(State::Unknown), ..earlier }
            }
            _ => earlier,
        });
        earlier.min_by_key(|earlier| match earlier.state {
            Ok(State::Answered(_)) => 0,
            Ok(State::NotKept(_)) | Err(_) => 1,
            Ok(State::Running(_)) => 2,
            Ok(State::Unknown) => 3,
        })
    }

    /// Waits until the entry changes, or until the sidecar that runs the request has to be checked again.
    async fn wait(&self, key: &Key, after: Revision, deadline: Mono) {
        let mut watch = self.store.watch(key.as_str(), after);
        let limit = deadline.since(clock::now()).min(OWNER_CHECK_INTERVAL);
        // If the store cannot watch the key, read it again after a pause.
        if let Ok(Err(_)) = timeout(limit, watch.next()).await {
            sleep(RETRY_DELAY).await;
        }
    }

    /// Writes the outcome of the claim that was taken at `revision`.
    async fn settle(&self, claim: &Claim, revision: Revision, outcome: Outcome) {
        let state = match outcome {
            Outcome::NotRun => None,
            Outcome::Unknown => Some(State::Unknown),
            Outcome::TooLarge(status) => Some(State::NotKept(Some(status.as_u16()))),
            Outcome::Responded(response) => Some(State::Answered(Answer::of(&response))),
        };
        let mut result = self.write_state(claim, revision, state.as_ref()).await;
        if let (Err(error @ (StoreError::Full | StoreError::Request(_))), Some(State::Answered(answer))) =
            (&result, &state)
        {
            tracing::warn!(%error, "the response to a request with an idempotency key is not kept");
            // Smaller than the claim, so it fits.
            result = self.write_state(claim, revision, Some(&State::NotKept(Some(answer.status)))).await;
        }
        if let Err(error) = result {
            tracing::warn!(%error, "cannot store the outcome of a request with an idempotency key");
        }
    }

    async fn write_state(
        &self,
        claim: &Claim,
        revision: Revision,
        state: Option<&State>,
    ) -> Result<(), StoreError> {
        let deadline = clock::now().after(OUTAGE_TIMEOUT);
        for markers in [Markers::Unchanged, Markers::Shared] {
            let outcome =
                self.transact(Store::next_op()?, &claim.settle(revision, state, markers), deadline).await?;
            if matches!(outcome.result, CommandResult::Transacted { held: true, .. }) {
                break;
            }
        }
        Ok(())
    }

    /// Executes a transaction once, however often it has to be sent.
    async fn transact(
        &self,
        op: OpId,
        transaction: &Transaction,
        deadline: Mono,
    ) -> Result<outcome::Outcome, StoreError> {
        retry(deadline, || self.store.transact(op, transaction.clone())).await
    }

    /// This sidecar.
    fn instance(&self) -> Instance {
        let Some(members) = &self.members else { return Instance::default() };
        let view = Arc::clone(&members.borrow());
        let own = view.members.iter().find(|member| view.own == Some(member.id));
        own.map(|own| Instance { member: own.id.0, generation: own.generation }).unwrap_or_default()
    }

    fn is_gone(&self, instance: Instance) -> bool {
        let Some(members) = &self.members else { return false };
        let view = Arc::clone(&members.borrow());
        let member = view.members.iter().find(|member| member.id.0 == instance.member);
        member.is_some_and(|member| instance.is_gone((member.generation, has_ended(member.state))))
    }
}

fn has_ended(state: MemberState) -> bool {
    matches!(state, MemberState::Dead | MemberState::Left)
}

/// Repeats a call until the store answers it, or until `deadline`.
async fn retry<T, F: Future<Output = Result<T, StoreError>>>(
    deadline: Mono,
    call: impl Fn() -> F,
) -> Result<T, StoreError> {
    let started = clock::now();
    loop {
        match call().await {
            Err(error) if !is_final(&error) && clock::now() < deadline => {}
            result => return result,
        }
        sleep((clock::now().since(started) / 20).clamp(RETRY_DELAY, MAX_RETRY_DELAY)).await;
    }
}

/// Whether the store has rejected a call, and would do so again.
fn is_final(error: &StoreError) -> bool {
    matches!(error, StoreError::Full | StoreError::Request(_) | StoreError::Denied(_))
}

fn log_refusal(error: &StoreError) {
    // A full quota lasts, and has a condition in the status.
    if !matches!(error, StoreError::Full) {
        tracing::warn!(%error, "cannot reserve the idempotency key in the store; request rejected");
    }
}

/// How long a client waits for the store. A new leader is elected within this time.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an outcome is offered to the store. Less than the 15 minutes for which that remembers an operation.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long one read for all waiting requests may hold up the queue. After that, each request reads for itself.
const BATCH_TIMEOUT: Duration = Duration::from_millis(250);
/// Delays between two attempts to reach the store, at the start of an outage and later.
const RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Interval at which the sidecar that runs a request is checked.
const OWNER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of unanswered claims that are followed up. Further ones stay as they are, if they were applied.
const MAX_CLEANUPS: usize = 1024;
