//! Executes commands of operators about replicas, and lists the members of the store, on the leader.
//! `store_core::operator_command` checks the commands.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{
    EmbeddedStore, PeerState, Role, StoreError,
    embedded::{Destination, TimeLimit},
    format_id, millis,
    protocol::{
        self, CommandOutcome, OPERATOR_REQUEST, OperatorRequest, OperatorResponse, StoreMember, StoreReply,
    },
    raft::{Node, ReplicaStatus},
    voters::{self, RemovalReason},
};
use outrigger_rpc::Call;
use outrigger_store_core::{
    autopilot::MembershipStep,
    operator_command::{MembershipError, MembershipState, NodeEntry, OperatorCommand, steps},
};

/// Twelve heartbeats. A follower that missed all of them counts as unreachable.
const MAX_ACK_AGE: Duration = Duration::from_millis(600);
/// A leader without contact to a quorum for this long gives no information about the store. Longer than a large entry
/// takes on a slow link.
const MAX_QUORUM_AGE: Duration = Duration::from_secs(3);
/// Timeout for a command with all its steps.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause before the leader is looked up again if there was none.
const LEADER_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Maximum number of attempts for a step, and the pause between them.
const MAX_ATTEMPTS: usize = 8;
const STEP_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Timeout for a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

impl EmbeddedStore {
    /// Lists the members of the store and the nodes that may become members, as known to the leader.
    ///
    /// # Errors
    /// If there is no leader, or it does not respond.
    pub async fn members(&self) -> Result<Vec<StoreMember>, StoreError> {
        match self.send_to_leader(OperatorRequest::Members).await? {
            Ok(OperatorResponse::Members(members)) => Ok(members),
            Ok(OperatorResponse::Done(_)) => Err(StoreError::unexpected()),
            Err(error) => Err(StoreError::Failed(error.to_string())),
        }
    }

    /// Executes `command` on the leader. Without a response, the command may still be executed; it can be repeated.
    ///
    /// # Errors
    /// [`StoreError::TimedOut`] if there is no leader, or it does not respond. The inner error is the reason why the leader rejects the command.
    pub async fn run_command(
        &self,
        command: OperatorCommand,
    ) -> Result<Result<CommandOutcome, MembershipError>, StoreError> {
        self.send_command(OperatorRequest::Order(command)).await
    }

    /// Returns the steps that `command` would take, and changes nothing.
    ///
    /// # Errors
    /// As [`EmbeddedStore::members`]. The inner error is the reason why the leader would reject the command.
    pub async fn preview_command(
        &self,
        command: OperatorCommand,
    ) -> Result<Result<CommandOutcome, MembershipError>, StoreError> {
        self.send_command(OperatorRequest::Preview(command)).await
    }

    async fn send_command(
        &self,
        request: OperatorRequest,
    ) -> Result<Result<CommandOutcome, MembershipError>, StoreError> {
        match self.send_to_leader(request).await? {
            Ok(OperatorResponse::Done(done)) => Ok(Ok(done)),
            Ok(OperatorResponse::Members(_)) => Err(StoreError::unexpected()),
            Err(error) => Ok(Err(error)),
        }
    }

    async fn send_to_leader(
        &self,
        request: OperatorRequest,
    ) -> Result<Result<OperatorResponse, MembershipError>, StoreError> {
        let attempts = async {
            loop {
                let reply = match self.as_leader() {
                    Some(_) => self.handle_operator_request(&request).await,
                    None => {
                        let limit = TimeLimit::PerServer(COMMAND_TIMEOUT);
                        self.send_request(Destination::Leader, OPERATOR_REQUEST, &request, limit).await
                    }
                };
                match reply {
                    StoreReply::Elsewhere(leader) => self.record_leader(leader),
                    StoreReply::NoQuorum => self.record_leader(None),
                    other => return other.result(),
                }
                sleep(LEADER_RETRY_DELAY).await;
            }
        };
        // A leader that has lost its quorum without noticing may have a step in its log, and commit it when that returns.
        let unanswered = match request {
            OperatorRequest::Members | OperatorRequest::Preview(_) => self.unavailable_error(),
            OperatorRequest::Order(_) => StoreError::TimedOut,
        };
        timeout(COMMAND_TIMEOUT, Box::pin(attempts)).await.unwrap_or(Err(unanswered))
    }

    /// Handles a request if this node is the leader.
    pub(super) async fn handle_operator_request(
        &self,
        request: &OperatorRequest,
    ) -> StoreReply<Result<OperatorResponse, MembershipError>> {
        let Some(node) = self.as_leader() else {
            return StoreReply::Elsewhere(self.inner.node.as_ref().and_then(Node::leader));
        };
        // Without a quorum, a node may still consider itself the leader, but its information may be outdated.
        let status = node.status();
        let has_quorum = status.since_quorum_ack.is_some_and(|age| age < MAX_QUORUM_AGE);
        if status.voters.len() > 1 && !has_quorum {
            return StoreReply::NoQuorum;
        }
        StoreReply::Done(match request {
            OperatorRequest::Members => Ok(OperatorResponse::Members(self.list_members(node))),
            OperatorRequest::Order(command) => {
                self.execute_command(node, command).await.map(OperatorResponse::Done)
            }
            OperatorRequest::Preview(command) => self.plan(node, command).await.map(|steps| {
                let describe = |step| voters::describe_step(node, &self.inner.peers, step);
                OperatorResponse::Done(CommandOutcome { steps: steps.into_iter().map(describe).collect() })
            }),
        })
    }

    /// Returns the steps of `command`. A server that has just started is ready before the leader has tried it again, so it
    /// gets some time to respond.
    async fn plan(
        &self,
        node: &Node,
        command: &OperatorCommand,
    ) -> Result<Vec<MembershipStep>, MembershipError> {
        for _ in 1..MAX_ATTEMPTS {
            match steps(command, &self.membership(node)) {
                Err(MembershipError::Silent(_) | MembershipError::Alone) => sleep(STEP_RETRY_DELAY).await,
                planned => return planned,
            }
        }
        steps(command, &self.membership(node))
    }

    /// Executes `order` on `node`, the leader. A cancelled command may be partly executed; it can be repeated.
    async fn execute_command(
        &self,
        node: &Node,
        order: &OperatorCommand,
    ) -> Result<CommandOutcome, MembershipError> {
        let mut done = Vec::new();
        for step in self.plan(node, order).await? {
            let description = voters::describe_step(node, &self.inner.peers, step);
            self.step_with_retries(node, step).await.map_err(MembershipError::Failed)?;
            done.push(description);
        }
        let order = match order {
            OperatorCommand::Add(node) => format!("add {node}"),
            OperatorCommand::Remove(node) => format!("remove {node}"),
            OperatorCommand::Transfer(node) => format!("transfer to {}", node.as_deref().unwrap_or("any")),
        };
        tracing::warn!(order, ?done, "store members changed by an operator");
        Ok(CommandOutcome { steps: done })
    }

    /// Lists the members of the store and the nodes that may become members, as known to `node`, the leader.
    fn list_members(&self, node: &Node) -> Vec<StoreMember> {
        let (status, tombstones) = (node.status(), voters::tombstones(node));
        let peers = self.inner.peers.borrow();
        let mut members = Vec::new();
        for (id, member) in status.members() {
            let peer = peers.iter().find(|peer| peer.id == *id);
            let (_, lag) = status.follower(*id);
            let role = match (*id == status.id, status.voter_ids().any(|voter| voter == *id)) {
                (true, _) => "leader",
                (false, true) => "voter",
                (false, false) => "standby",
            };
            members.push(StoreMember {
                id: format_id(*id),
                node: member.name.clone(),
                address: peer.map_or(member.address, |peer| peer.address).to_string(),
                zone: (!member.zone.is_empty()).then(|| member.zone.clone()),
                role: role.to_owned(),
                state: peer.map_or(PeerState::Gone, |peer| peer.state).to_string(),
                lag: Some(lag),
                heard_ms: status.since_heard(*id).map(millis),
            });
        }
        for peer in peers.iter().filter(|peer| status.members().all(|(id, _)| *id != peer.id)) {
            let role = match (tombstones.contains(&peer.id), peer.is_server) {
                (true, _) => "removed",
                (false, true) => "server",
                (false, false) => "client",
            };
            members.push(StoreMember {
                id: format_id(peer.id),
                node: peer.name.as_ref().to_owned(),
                address: peer.address.to_string(),
                zone: (!peer.zone.is_empty()).then(|| peer.zone.as_ref().to_owned()),
                role: role.to_owned(),
                state: peer.state.to_string(),
                lag: None,
                heard_ms: None,
            });
        }
        members
    }

    fn membership(&self, node: &Node) -> MembershipState {
        let (parts, status) = (&self.inner, node.status());
        let mut membership = MembershipState {
            leader: status.id,
            voters: status.voter_ids().collect(),
            learners: status.learners.iter().map(|(id, _)| *id).collect(),
            tombstones: voters::tombstones(node),
            is_changing: status.is_changing,
            ..MembershipState::default()
        };
        for (id, member) in status.members() {
            membership.nodes.insert(*id, NodeEntry { name: member.name.clone(), ..entry(&status, *id) });
        }
        // Without an operator token, a command may come from the very member that it adds.
        let is_by_operator = parts.owners.refuse_membership_change(false).is_some();
        for peer in parts.peers.borrow().iter() {
            let entry = NodeEntry {
                name: peer.name.as_ref().to_owned(),
                is_server: peer.is_server && (is_by_operator || parts.permissions.permits(peer.id, node)),
                is_current_epoch: peer.store.is_none_or(|store| parts.fence.is_replica_store(store)),
                is_alive: peer.state == PeerState::Alive,
                ..entry(&status, peer.id)
            };
            membership.nodes.insert(peer.id, entry);
        }
        membership
    }

    /// Repeats a step: the autopilot may be changing the members at the same time.
    async fn step_with_retries(&self, node: &Node, step: MembershipStep) -> Result<(), String> {
        for _ in 1..MAX_ATTEMPTS {
            let done = self.step(node, step).await;
            if done.is_ok() || node.role() != Role::Leader {
                return done;
            }
            sleep(STEP_RETRY_DELAY).await;
        }
        self.step(node, step).await
    }

    async fn step(&self, node: &Node, step: MembershipStep) -> Result<(), String> {
        if let MembershipStep::Demote(id) | MembershipStep::Tombstone(id) = step {
            // Add the tombstone first, otherwise the autopilot could promote or add the node again.
            voters::add_tombstone(self, id, RemovalReason::ByOperator).await?;
        }
        voters::execute(node, &self.inner.peers, step).await?;
        match step {
            MembershipStep::TransferLeadership(to)
                if !voters::has_stepped_down(node, TRANSFER_TIMEOUT).await =>
            {
                let name = voters::node_name(&node.status(), &self.inner.peers.borrow(), to);
                Err(format!("{name} did not become the leader in time"))
            }
            _ => Ok(()),
        }
    }
}

/// Returns whether `call` changes the members: this requires permission to write.
pub(super) fn is_change(call: &Call) -> bool {
    call.method.as_str() == OPERATOR_REQUEST
        && !matches!(protocol::read(&call.body), Some(OperatorRequest::Members))
}

fn entry(status: &ReplicaStatus, id: u64) -> NodeEntry {
    let (follower, _) = status.follower(id);
    NodeEntry {
        is_reachable: follower.since_ack.is_some_and(|age| age < MAX_ACK_AGE),
        match_index: follower.match_index.unwrap_or(0),
        ..NodeEntry::default()
    }
}
