//! Changes of the keyring, first on this node, then on every live member that can be reached. A new key must be on all
//! members before it is used, and an old one must be unused before it is removed. Each member checks for itself that the
//! operator has ordered the change.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream};
use tokio::sync::oneshot;

use super::{
    Driver,
    response::{PeerResponse, call_member},
    tasks::{OrderOutcome, TaskResult},
};
use crate::{
    GossipKey, GossipKeyId, GossipKeyUsage, KeyringCommand, KeyringError, KeyringOrder, KeyringReport,
    Member, MemberId, MembershipView, RemovalStep,
    connection::{CallError, KeyChange, MemberConnector, SESSION_TIMEOUT, SyncRequest},
    core::{
        encryption::{Keyring, MAX_KEYS},
        message::SignedKeyChange,
    },
};
use outrigger_identity::{CertificateInfo, TlsRefusal, operators::Signatory};
use outrigger_rt::clock;
use outrigger_trust::{ExchangeError, Trust};
use outrigger_types::operator::RequestContent;

impl Driver {
    /// Executes an order on this node and sends it to all other members.
    pub(super) fn run_keyring_order(
        &mut self,
        order: KeyringOrder,
        reply: oneshot::Sender<Result<KeyringReport, KeyringError>>,
    ) {
        // The key that was in use before the change; all members can decrypt it.
        let old_keyring = self.keyring.clone();
        let executed = match &order {
            KeyringOrder::Command(command, _) => {
                self.validate_command(command).and_then(|()| self.execute(command, THIS_NODE))
            }
            KeyringOrder::Replace(..) => plain_changes(&order)
                .into_iter()
                .try_for_each(|change| self.execute(&command(change)?, THIS_NODE)),
        };
        if let Err(error) = executed {
            let _ = reply.send(Err(error));
            return;
        }
        let (others, connector) = (self.live_others(), self.connector.clone());
        self.tasks.spawn(async move {
            let (order, connector, old_keyring) = (&order, &connector, &old_keyring);
            let call = |member: Arc<Member>| async move {
                let result = send_order(connector, (member.id, member.address), order, old_keyring).await;
                (member, result)
            };
            let calls: Vec<_> = others.into_iter().map(call).collect();
            let results = stream::iter(calls).buffer_unordered(MAX_CONCURRENT).collect().await;
            TaskResult::Ordered(OrderOutcome { results, reply })
        });
    }

    /// Reports the responses to an order. A member with a revoked certificate is not meant to follow it.
    pub(super) fn finish_keyring_order(&mut self, OrderOutcome { results, reply }: OrderOutcome) {
        let mut report = KeyringReport {
            done: vec![Arc::clone(&self.machine.own_record().facts.node)],
            failed: Vec::new(),
        };
        for (member, result) in results {
            let Some(node) = member.facts.as_ref().map(|facts| Arc::clone(&facts.node)) else { continue };
            match result {
                Ok(response) => {
                    if let Some(response) = response {
                        let _ = self.process_response(response);
                    }
                    report.done.push(node);
                }
                Err(CallError::Tls(TlsRefusal::Revoked, _)) => self.outcasts.note_revoked(member.id),
                Err(error) => {
                    self.learn_from_refusal(&error);
                    report.failed.push((node, error.to_string()));
                }
            }
        }
        report.done.sort_unstable();
        report.failed.sort_unstable();
        // Publish first, so that a later query of the keys includes this change.
        self.publish();
        // The client may have disconnected; the change stays in effect.
        let _ = reply.send(Ok(report));
    }

    /// Executes a change that the member `sender` has signed.
    pub(super) fn apply_signed_change(
        &mut self,
        signed: SignedKeyChange,
        certificate: Option<&CertificateInfo>,
        sender: &str,
    ) -> Result<(), KeyringError> {
        if self.operators.initial().is_some() && !self.is_ordered(&signed, certificate) {
            return Err(KeyringError::NotSigned);
        }
        self.execute(&command(signed.change)?, sender)
    }

    /// Whether an operator has signed the change, or a request to the admin API that leads to it.
    fn is_ordered(&self, signed: &SignedKeyChange, sender: Option<&CertificateInfo>) -> bool {
        let (signature, message, at_ms) = signed.signed_for(self.machine.own_record().id);
        let signatory = self.operators.signatory(signature, &message, at_ms);
        let Some(signatory) = signatory.filter(Signatory::may_change) else { return false };
        let Some(request) = signatory.request else { return true };
        match (&*request.method, request.path()) {
            ("POST", "/v1/keyring") => {
                // A request with the ticket of a server comes from there, and not from the service that it names.
                let sender = sender.filter(|_| request.challenge.server_ticket.is_none());
                let (body, service) = (request_body(&signed.change), sender.map(|one| one.id.service()));
                request.has_content(RequestContent { body: body.as_bytes(), ..RequestContent::default() })
                    && self.operators.admits(&request, service.map(Option::unwrap_or_default), Duration::ZERO)
            }
            // The server chooses the new key. It could also name that key in the record of trust.
            ("POST", "/v1/members/remove") => {
                let is_server =
                    |(trust, machine): (&Trust, _)| trust.held().record().servers.contains_key(&machine);
                self.connector.trust.as_ref().zip(sender.and_then(|one| one.machine)).is_some_and(is_server)
            }
            _ => false,
        }
    }

    /// Executes a change without a signature.
    pub(super) fn apply_key_change(&mut self, change: KeyChange, sender: &str) -> Result<(), KeyringError> {
        if self.operators.initial().is_some() {
            return Err(KeyringError::NotSigned);
        }
        self.execute(&command(change)?, sender)
    }

    /// The other live members, apart from those that are removed or known to be revoked.
    fn live_others(&self) -> Vec<Arc<Member>> {
        let view = self.current_view();
        counted(&view)
            .filter(|member| view.own != Some(member.id) && member.facts.is_some())
            .cloned()
            .collect()
    }

    /// Checks whether all members can execute a command, as far as this node knows.
    fn validate_command(&self, command: &KeyringCommand) -> Result<(), KeyringError> {
        let others = self.live_others();
        let names = |predicate: &dyn Fn(&[u32]) -> bool| {
            let facts = others.iter().filter_map(|member| member.facts.as_ref());
            facts
                .filter(|facts| predicate(&facts.keys))
                .map(|facts| &*facts.node)
                .collect::<Vec<_>>()
                .join(", ")
        };
        self.check_against_record(command)?;
        match command {
            KeyringCommand::Install(_) => Ok(()),
            KeyringCommand::Use(id) => {
                self.keyring.find(*id).ok_or(KeyringError::Unknown(*id))?;
                let names = names(&|keys| !keys.contains(&id.0));
                if names.is_empty() {
                    return Ok(());
                }
                Err(KeyringError::NotEverywhere { id: *id, names })
            }
            KeyringCommand::Remove(id) => {
                let names = names(&|keys| keys.first() == Some(&id.0));
                if names.is_empty() { Ok(()) } else { Err(KeyringError::InUse { id: *id, names }) }
            }
        }
    }

    fn execute(&mut self, command: &KeyringCommand, sender: &str) -> Result<(), KeyringError> {
        let mut keyring = self.keyring.clone();
        let (is_done, error) = match command {
            KeyringCommand::Install(key) => (keyring.install(key), KeyringError::Full(MAX_KEYS)),
            KeyringCommand::Use(id) => (keyring.promote(*id), KeyringError::Unknown(*id)),
            KeyringCommand::Remove(id) => {
                self.trust_sync.removed_keys.insert(*id);
                let names = self.machine.own_record().facts.node.as_ref().to_owned();
                (keyring.remove(*id), KeyringError::InUse { id: *id, names })
            }
        };
        if is_done { self.replace_keyring(keyring, sender) } else { Err(error) }
    }

    fn replace_keyring(&mut self, keyring: Keyring, sender: &str) -> Result<(), KeyringError> {
        // The file is small and rarely written. A key that could not be stored must not be advertised.
        let is_persisted = self
            .data_dir
            .persist_keyring(&keyring)
            .map_err(|error| KeyringError::Storage(error.to_string()))?;
        if !is_persisted {
            tracing::warn!(
                "gossip keyring is not stored and will be lost at the next restart: mesh.data_dir is not set"
            );
        }
        self.use_keyring(keyring, sender);
        Ok(())
    }

    pub(super) fn use_keyring(&mut self, keyring: Keyring, sender: &str) {
        let (primary, keys) = (keyring.primary(), keyring.keys().count());
        self.queries.keyring.send_replace(keyring.clone());
        if let Some(trust) = &self.connector.trust {
            trust.hold_keys(super::trust_sync::gossip_keys(&self.connector.cluster, &keyring));
        }
        self.keyring = keyring;
        tracing::info!(%primary, keys, sender, "gossip keyring changed");
        self.publish_facts();
        // Before the sender learns of the change, so that this member does not list its old keys afterwards.
        self.publish();
    }
}

/// Sends an order to a member. Returns no response if the member does not make the change, but will follow the record of trust.
async fn send_order(
    connector: &MemberConnector,
    (id, address): (MemberId, SocketAddr),
    order: &KeyringOrder,
    keyring: &Keyring,
) -> Result<Option<PeerResponse>, CallError> {
    let limit = SESSION_TIMEOUT / 4;
    let call = async |request| call_member(connector, address, &request, None, keyring, limit).await;
    // First the bans: the member will hand the new key to whoever it still trusts.
    let has_record = match connector.trust.as_ref().filter(|trust| !trust.held().is_empty()) {
        None => false,
        Some(trust) => match trust.exchange_with(address, limit).await {
            Ok(()) => true,
            Err(ExchangeError::Unsupported) => false,
            Err(error) => return Err(error.into()),
        },
    };
    let token = match order {
        KeyringOrder::Command(_, token) => token,
        KeyringOrder::Replace(replacement, _) => &replacement.token,
    };
    let follows_record = has_record && matches!(order, KeyringOrder::Replace(..));
    let mut response = None;
    for change in plain_changes(order) {
        let signed = token
            .as_ref()
            .and_then(|token| SignedKeyChange::new(change.clone(), id, token, clock::wall_ms()));
        match call(signed.map_or(SyncRequest::Keyring(change), SyncRequest::SignedKeyring)).await {
            // A member that has refused the new key cannot decrypt the last step until it has taken the key from the record.
            Err(CallError::Refused(_) | CallError::Closed) if follows_record => return Ok(None),
            result => response = Some(result?),
        }
    }
    Ok(response)
}

/// What an order does to the keyring.
fn plain_changes(order: &KeyringOrder) -> Vec<KeyChange> {
    let install = |key: &GossipKey| KeyChange::Install(key.expose().to_owned());
    let remove = |id: &GossipKeyId| KeyChange::Remove(id.0);
    match order {
        KeyringOrder::Command(KeyringCommand::Install(key), _) => vec![install(key)],
        KeyringOrder::Command(KeyringCommand::Use(id), _) => vec![KeyChange::Use(id.0)],
        KeyringOrder::Command(KeyringCommand::Remove(id), _) => vec![remove(id)],
        KeyringOrder::Replace(replacement, RemovalStep::Install) => {
            // A full keyring first gives up a key that it does not encrypt with.
            let room = replacement.old_keys.get(MAX_KEYS - 1).map(remove);
            room.into_iter().chain([install(&replacement.new_key)]).collect()
        }
        KeyringOrder::Replace(replacement, RemovalStep::Use) => {
            vec![KeyChange::Use(GossipKeyId::of(&replacement.new_key).0)]
        }
        KeyringOrder::Replace(replacement, RemovalStep::Retire) => {
            replacement.old_keys.iter().map(remove).collect()
        }
    }
}

/// The body with which `outrigger keyring` orders `change`.
fn request_body(change: &KeyChange) -> String {
    let (verb, key) = match change {
        KeyChange::Install(key) => ("install", key.clone()),
        KeyChange::Use(id) => ("use", GossipKeyId(*id).to_string()),
        KeyChange::Remove(id) => ("remove", GossipKeyId(*id).to_string()),
    };
    serde_json::json!({ verb: key }).to_string()
}

fn command(change: KeyChange) -> Result<KeyringCommand, KeyringError> {
    Ok(match change {
        KeyChange::Install(text) => KeyringCommand::Install(
            GossipKey::parse(&text).map_err(|error| KeyringError::Storage(error.to_string()))?,
        ),
        KeyChange::Use(id) => KeyringCommand::Use(GossipKeyId(id)),
        KeyChange::Remove(id) => KeyringCommand::Remove(GossipKeyId(id)),
    })
}

/// The members that a rotation must not leave behind.
fn counted(view: &MembershipView) -> impl Iterator<Item = &Arc<Member>> {
    view.members.iter().filter(|member| member.state.is_live() && !view.is_revoked(member))
}

/// Counts the live members that have and use each key.
pub(super) fn key_usage(keyring: &Keyring, view: &MembershipView) -> Vec<GossipKeyUsage> {
    let live_keys: Vec<&[u32]> =
        counted(view).map(|member| member.facts.as_ref().map_or(&[][..], |facts| &facts.keys)).collect();
    keyring
        .keys()
        .map(|(id, _)| GossipKeyUsage {
            id,
            is_primary: id == keyring.primary(),
            holders: live_keys.iter().filter(|keys| keys.contains(&id.0)).count(),
            primary_users: live_keys.iter().filter(|keys| keys.first() == Some(&id.0)).count(),
            members: live_keys.len(),
        })
        .collect()
}

/// Maximum number of members that are contacted concurrently.
const MAX_CONCURRENT: usize = 32;
/// The sender of an order that came through the admin API, whose audit log has the author.
const THIS_NODE: &str = "this node";
