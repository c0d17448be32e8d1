//! Interface to the membership for the rest of the process: the view of the mesh, the gossip keys, and changes of the
//! keyring. The driver has the other ends of the channels.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use tokio::{
    sync::{mpsc, oneshot, watch},
    time::timeout,
};

use super::{
    GossipKey, GossipKeyId, GossipKeyUsage, KeyringCommand, KeyringError, KeyringReport, MemberId,
    MembershipView, Needs, Queries, UdpTest, connection::CallError, core::encryption::Keyring,
};
use outrigger_identity::CertificateInfo;
use outrigger_types::Credential;

/// Leaves time to respond within two seconds.
const PROOF_TIMEOUT: Duration = Duration::from_millis(1500);

/// An order, and the channel for its result. If the receiver is dropped, the order is still executed.
pub type KeyringRequest = (KeyringOrder, oneshot::Sender<Result<KeyringReport, KeyringError>>);

/// What all members are asked to do with their keyrings.
#[derive(Debug, PartialEq, Eq)]
pub enum KeyringOrder {
    /// A command, with the credential that signs it.
    Command(KeyringCommand, Option<Credential>),
    /// A step of a removal.
    Replace(Box<Replacement>, RemovalStep),
}

/// The replacement of the gossip keys that a removed machine knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replacement {
    pub(super) old_keys: Vec<GossipKeyId>,
    pub(super) new_key: GossipKey,
    /// Signs the changes.
    pub(super) token: Option<Credential>,
}

/// All members take a step before any takes the next, so that no packet is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemovalStep {
    /// Accept the new key.
    Install,
    /// Encrypt with the new key.
    Use,
    /// Drop the old keys.
    Retire,
}

/// Handle of this process's membership; clones are cheap.
#[derive(Clone, Debug)]
pub struct Handle {
    view: watch::Receiver<Arc<MembershipView>>,
    keys: watch::Receiver<Arc<Vec<GossipKeyUsage>>>,
    commands: mpsc::Sender<KeyringRequest>,
    /// Members that are to get an identity check.
    pub(super) requested: watch::Sender<BTreeSet<MemberId>>,
    pub(super) needs: watch::Sender<Option<Needs>>,
    /// The certificate that each member has last presented.
    pub(super) certificates: Arc<Mutex<BTreeMap<MemberId, Arc<CertificateInfo>>>>,
    pub(super) keyring: Option<watch::Receiver<Keyring>>,
    pub(super) queries: Queries,
    pub(super) udp_test: UdpTest,
}

impl Handle {
    /// Reads `view` and `keys`, sends to `commands`. While `commands` is full, senders wait.
    pub fn new(
        view: watch::Receiver<Arc<MembershipView>>,
        keys: watch::Receiver<Arc<Vec<GossipKeyUsage>>>,
        commands: mpsc::Sender<KeyringRequest>,
    ) -> Self {
        let (requested, needs, certificates, queries, udp_test) = Default::default();
        Self { view, keys, commands, requested, needs, certificates, keyring: None, queries, udp_test }
    }

    /// Returns the interface for queries between members.
    pub fn queries(&self) -> Queries {
        self.queries.clone()
    }

    /// Returns the interface for tests of UDP between members.
    pub fn udp_test(&self) -> &UdpTest {
        &self.udp_test
    }

    /// Returns the latest view of the mesh.
    pub fn view(&self) -> Arc<MembershipView> {
        Arc::clone(&self.view.borrow())
    }

    /// Returns the gossip keys of this node, with the numbers of members that have them.
    pub fn keys(&self) -> Vec<GossipKeyUsage> {
        self.keys.borrow().to_vec()
    }

    /// Makes this node and these members prove their identities to each other. Needed when one
    /// side has not yet verified the other.
    pub fn request_handshakes(&self, members: impl IntoIterator<Item = MemberId>) {
        self.requested.send_modify(|requested| requested.extend(members));
    }

    /// Changes whom this node follows. Before the first call it follows all members.
    pub fn update_needs(&self, update: impl FnOnce(&mut Needs)) {
        self.needs.send_if_modified(|needs| {
            let before = needs.clone();
            update(needs.get_or_insert_default());
            before != *needs
        });
    }

    /// Checks the identity of all live members that have not proved it, and returns the view. Checks that take longer than
    /// 1.5 s go on. Cancel-safe.
    pub async fn proved_view(&self) -> Arc<MembershipView> {
        self.proved_view_of(None).await
    }

    /// Whether a live member has proved its identity from `ip`. Members that only announce this address are checked first, as in
    /// [`Self::proved_view`]. Cancel-safe.
    pub async fn has_member_at(&self, ip: IpAddr) -> bool {
        let view = self.proved_view_of(Some(ip)).await;
        view.members.iter().any(|member| member.state.is_live() && view.is_at(member, ip))
    }

    /// Like [`Self::proved_view`]. With `ip`, checks only the members whose gossip address has it.
    async fn proved_view_of(&self, ip: Option<IpAddr>) -> Arc<MembershipView> {
        let unproved = |view: &MembershipView| -> Vec<MemberId> {
            let live = view.members.iter().filter(|member| member.state.is_live());
            let wanted = live.filter(|member| ip.is_none_or(|ip| member.address.ip() == ip));
            wanted.filter(|member| !member.is_confirmed).map(|member| member.id).collect()
        };
        let asked = unproved(&self.view());
        if !asked.is_empty() {
            self.request_handshakes(asked.iter().copied());
            let is_done = |view: &Arc<MembershipView>| {
                unproved(view).iter().all(|id| view.failed_checks.contains(id) || !asked.contains(id))
            };
            let _ = timeout(PROOF_TIMEOUT, self.view.clone().wait_for(is_done)).await;
        }
        self.view()
    }

    /// The certificate that `member` has last presented to this node.
    pub fn certificate_of(&self, member: MemberId) -> Option<Arc<CertificateInfo>> {
        self.certificates.lock().unwrap_or_else(PoisonError::into_inner).get(&member).cloned()
    }

    /// Changes the keyring on every member that knows no operator token. Cancel-safe: an accepted command is executed, a waiting one is not.
    ///
    /// # Errors
    /// [`KeyringError`]: nothing has changed. [`KeyringError::ShuttingDown`] also if the membership ended before it
    /// responded.
    pub async fn keyring(&self, command: KeyringCommand) -> Result<KeyringReport, KeyringError> {
        self.keyring_as(command, None).await
    }

    /// Like [`Self::keyring`], signed with the operator's `token`.
    ///
    /// # Errors
    /// As [`Self::keyring`].
    pub async fn keyring_as(
        &self,
        command: KeyringCommand,
        token: Option<Credential>,
    ) -> Result<KeyringReport, KeyringError> {
        self.send(KeyringOrder::Command(command, token)).await
    }

    /// Gives all other members the record of trust with its bans, and replaces their gossip keys by `new_key`. Returns which of them have
    /// taken the last step. If it is interrupted, another removal finishes the job.
    ///
    /// # Errors
    /// This node cannot take a step, or a member refuses the first one and `may_cut_off` is false.
    pub async fn replace_keys(
        &self,
        new_key: &GossipKey,
        token: Option<&Credential>,
        may_cut_off: bool,
    ) -> Result<KeyringReport, KeyringError> {
        let keyring = self.keyring.as_ref().ok_or(KeyringError::ShuttingDown)?.borrow().clone();
        let replacement = Box::new(Replacement {
            old_keys: keyring.keys().map(|(id, _)| id).collect(),
            new_key: new_key.clone(),
            token: token.cloned(),
        });
        let installed = self.send(KeyringOrder::Replace(replacement.clone(), RemovalStep::Install)).await?;
        // One that cannot be reached gets the key later, but one without a record of trust that refuses it would be cut off.
        let refusal = CallError::Refused(String::new()).to_string();
        if !may_cut_off
            && let Some((node, reason)) = installed.failed.iter().find(|(_, why)| why.starts_with(&refusal))
        {
            return Err(KeyringError::Refused { node: node.to_string(), reason: reason.clone() });
        }
        self.send(KeyringOrder::Replace(replacement.clone(), RemovalStep::Use)).await?;
        let mut report = self.send(KeyringOrder::Replace(replacement, RemovalStep::Retire)).await?;
        // The later steps fail only because the first one has.
        for failure in &mut report.failed {
            if let Some(first) = installed.failed.iter().find(|first| first.0 == failure.0) {
                failure.clone_from(first);
            }
        }
        Ok(report)
    }

    async fn send(&self, order: KeyringOrder) -> Result<KeyringReport, KeyringError> {
        let (reply, outcome) = oneshot::channel();
        self.commands.send((order, reply)).await.map_err(|_| KeyringError::ShuttingDown)?;
        outcome.await.unwrap_or(Err(KeyringError::ShuttingDown))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::GossipKeyId;

    struct DriverParts {
        view: watch::Sender<Arc<MembershipView>>,
        keys: watch::Sender<Arc<Vec<GossipKeyUsage>>>,
        commands: mpsc::Receiver<KeyringRequest>,
    }

    fn driven() -> (Handle, DriverParts) {
        let (view, seen) = watch::channel(Arc::default());
        let (keys, known) = watch::channel(Arc::default());
        let (commands_tx, commands) = mpsc::channel(1);
        (Handle::new(seen, known, commands_tx), DriverParts { view, keys, commands })
    }

    #[test]
    fn the_handle_returns_the_latest_view_and_keys() {
        let (handle, driver) = driven();
        assert_eq!((handle.view().revision, handle.keys().len()), (0, 0));
        driver.view.send_replace(Arc::new(MembershipView { revision: 7, ..MembershipView::default() }));
        let key =
            GossipKeyUsage { id: GossipKeyId(1), is_primary: true, holders: 2, primary_users: 2, members: 2 };
        driver.keys.send_replace(Arc::new(vec![key.clone()]));
        assert_eq!((handle.view().revision, handle.keys()), (7, vec![key]));
    }

    #[tokio::test]
    async fn a_keyring_command_returns_its_outcome() {
        let (handle, mut driver) = driven();
        let pending = tokio::spawn(async move { handle.keyring(KeyringCommand::Use(GossipKeyId(5))).await });
        let (command, reply) = driver.commands.recv().await.unwrap();
        assert_eq!(command, KeyringOrder::Command(KeyringCommand::Use(GossipKeyId(5)), None));
        reply.send(Err(KeyringError::Unknown(GossipKeyId(5)))).unwrap();
        assert_eq!(pending.await.unwrap(), Err(KeyringError::Unknown(GossipKeyId(5))));
    }

    #[tokio::test]
    async fn keyring_commands_fail_with_shutting_down_after_the_driver_ends() {
        let (handle, mut driver) = driven();
        let waiting = handle.clone();
        let pending =
            tokio::spawn(async move { waiting.keyring(KeyringCommand::Remove(GossipKeyId(1))).await });
        drop(driver.commands.recv().await);
        assert_eq!(
            pending.await.unwrap(),
            Err(KeyringError::ShuttingDown),
            "an in-flight command must fail when the driver drops it"
        );
        drop(driver);
        assert_eq!(
            handle.keyring(KeyringCommand::Remove(GossipKeyId(1))).await,
            Err(KeyringError::ShuttingDown)
        );
    }
}
