//! Repeats probes and gossip through servers. The engine chooses random members, and this node may not reach those if firewalls
//! keep teams apart. Every member reaches the servers.

use foca::{Header, Message};

use super::{Machine, Output, identity::Identity};
use crate::core::{
    packet::{self, Hop},
    view::MemberId,
};

/// Two, because one may be down.
const ASKED_SERVERS: usize = 2;

impl Machine {
    /// Sends copies of the request that the engine has just made.
    pub(super) fn probe_through_servers(&mut self) {
        let Some(request) = self.hooks.relay_requests.first().cloned() else { return };
        let Message::PingReq { target, .. } = &request.message else { return };
        let mut servers = self.roster.live_servers();
        servers.retain(|(id, _)| *id != target.id && !self.is_asked_by_engine(*id));
        self.rng.shuffle(&mut servers);
        for (id, status) in servers.into_iter().take(ASKED_SERVERS) {
            let server = Identity { id, generation: status.generation, address: status.address };
            if let Ok(swim) = postcard::to_vec(&Header { dst: server.clone(), ..request.clone() }) {
                self.hooks.send(&server, &swim, None);
            }
        }
    }

    /// Gives the engine the answer of a server. It accepts one only in the name of a member that it has asked itself.
    pub(super) fn pass_on_answer(&mut self) {
        let Some(answer) =
            self.hooks.relayed_answer.take().filter(|answer| !self.is_asked_by_engine(answer.src.id))
        else {
            return;
        };
        let mut relays = self.hooks.relay_requests.iter().map(|request| &request.dst);
        let Some(relay) = relays.find(|relay| self.swim.iter_members().any(|member| member.id() == *relay))
        else {
            return;
        };
        // The first incarnation refutes no suspicion of that member.
        if let Ok(swim) = postcard::to_vec(&Header { src: relay.clone(), src_incarnation: 0, ..answer }) {
            let _ = self.swim.handle_data(&swim, &mut self.hooks);
        }
    }

    /// Gives a server a copy of each gossip packet that may not arrive.
    pub(super) fn gossip_through_servers(&mut self) {
        if self.hooks.for_servers.is_empty() {
            return;
        }
        let servers = self.roster.live_servers();
        for (receiver, inner) in std::mem::take(&mut self.hooks.for_servers) {
            if let Some((_, server)) = self.rng.choice(&servers) {
                let packet = packet::wrap(Hop::ToServer, receiver, &inner);
                self.hooks.out.push(Output::Send { to: server.address, packet });
            }
        }
    }

    /// A server's part in that.
    pub(super) fn forward(&mut self, sender: MemberId, receiver: MemberId, inner: &[u8]) {
        if let Some(status) = self.roster.status_of(receiver).filter(|_| self.own_record.facts.is_server()) {
            let packet = packet::wrap(Hop::FromServer, sender, inner);
            self.hooks.out.push(Output::Send { to: status.address, packet });
        }
    }

    fn is_asked_by_engine(&self, id: MemberId) -> bool {
        self.hooks.relay_requests.iter().any(|request| request.dst.id == id)
    }
}
