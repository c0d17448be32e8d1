//! Finds out whether a member that fails its check is really at its address, which then gets no plaintext. It is if a server has
//! met it there, or if its packets come from there. What it announces cannot decide that: it could close the way to any host.

use std::{
    future::Future,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};

use super::{Driver, peer_sync::call_member};
use crate::{
    MemberId,
    connection::{MemberInfo, SyncRequest},
    core::packet::{MemberDigest, SwimState},
};
use outrigger_rt::clock;

impl Driver {
    /// Notes that a packet of `sender` has come from `source`.
    pub(super) fn note_source(&mut self, sender: MemberId, source: IpAddr) {
        let source = source.to_canonical();
        if self.announced_ip(sender) == Some(source) {
            self.packet_sources.insert(sender, source);
        }
    }

    pub(super) fn was_heard_at_its_address(&self, id: MemberId) -> bool {
        self.announced_ip(id).is_some_and(|ip| self.packet_sources.get(&id) == Some(&ip))
    }

    fn announced_ip(&self, id: MemberId) -> Option<IpAddr> {
        self.machine.roster.status_of(id).map(|status| status.address.ip().to_canonical())
    }

    /// Returns what `id` has proved to a server of the record of trust. Does nothing until it is polled.
    pub(super) fn ask_servers_about(
        &self,
        id: MemberId,
    ) -> impl Future<Output = Option<MemberInfo>> + Send + use<> {
        let is_called = self.needs.borrow().as_ref().is_some_and(|needs| needs.members.contains_key(&id));
        let servers: Vec<SocketAddr> = if is_called { self.recorded_servers() } else { Vec::new() };
        let (connector, keyring) = (self.connector.clone(), self.keyring.clone());
        async move {
            let request = SyncRequest::Vouch(id);
            let mut answers = FuturesUnordered::new();
            for server in servers {
                answers.push(call_member(&connector, server, &request, None, &keyring, TIMEOUT));
            }
            loop {
                if let Ok(response) = answers.next().await? {
                    return Some(response.info).filter(|info| info.record.id == id);
                }
            }
        }
    }

    /// The answer to that question.
    pub(super) fn vouch_for(&self, id: MemberId) -> Option<MemberInfo> {
        let (address, record) = self.machine.roster.located_proof(id)?;
        let seen = MemberDigest {
            id,
            generation: record.generation,
            address,
            incarnation: 0,
            standing: SwimState::Alive,
        };
        Some(MemberInfo { seen, record })
    }

    /// Treats the member as if this node had met it before it fell silent.
    pub(super) fn take_vouched(&mut self, MemberInfo { seen, record }: &MemberInfo) {
        let roster = &mut self.machine.roster;
        roster.mark_silent(record.id);
        roster.confirm(seen.address, record, clock::now());
        roster.locate(record.id, seen.address.ip());
        roster.mark_silent(record.id);
    }
}

const TIMEOUT: Duration = Duration::from_secs(3);
