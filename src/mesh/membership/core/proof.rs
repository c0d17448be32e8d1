//! What a member has said about itself on a connection with mutual TLS. Every holder of the gossip key can forge packets,
//! so this counts until the member fails to answer, whatever gossip says.

use std::{net::SocketAddr, sync::Arc};

use super::{
    calls_tag::{CALLS_TAG, without_calls},
    fact::Facts,
    packet::FactRecord,
};
use outrigger_types::Mono;

/// Whose word counts about a member that has proved its identity (ADR 0091). About any other there is only gossip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// Gossip says the same as the member.
    Agreed,
    /// Gossip says that it has ended, moved or changed. Its own word counts until it is asked again.
    Disputed,
    /// It has failed to answer, has left, or was not worth asking. Gossip is believed.
    Silent,
}

/// The holder of a certificate for the service in `facts` has presented them.
#[derive(Clone, Debug)]
pub(super) struct Proof {
    /// Its gossip address.
    pub(super) address: SocketAddr,
    pub(super) generation: u64,
    sequence: u32,
    pub(super) facts: Arc<Facts>,
    /// Since when it has answered each time.
    pub(super) since: Mono,
    /// When it last answered.
    pub(super) at: Mono,
    pub(super) standing: Standing,
    /// Whether one of its connections since [`Self::since`] had the IP address of [`Self::address`] at its end.
    pub(super) is_located: bool,
}

impl Proof {
    pub(super) fn new(address: SocketAddr, record: &FactRecord, now: Mono) -> Self {
        let FactRecord { generation, sequence, has_left, .. } = *record;
        let facts = Arc::new(without_calls(&record.facts));
        Self {
            address,
            generation,
            sequence,
            facts,
            since: now,
            at: now,
            standing: if has_left { Standing::Silent } else { Standing::Disputed },
            is_located: false,
        }
    }

    /// Takes a later answer under the same member ID.
    pub(super) fn renew(&mut self, next: Self) {
        // Answers on two connections may overtake each other.
        let is_older = (next.generation, next.sequence) < (self.generation, self.sequence);
        if self.standing == Standing::Silent {
            *self = next;
        } else if next.facts.service != self.facts.service {
            // Another service can copy the ID, but not the certificate.
        } else if is_older && next.address == self.address {
            self.at = next.at;
        } else {
            let is_located = self.is_located && next.address == self.address;
            *self = Self { since: self.since, is_located, ..next };
        }
    }

    /// Whether gossip says the same as the member did.
    pub(super) fn agrees_with(&self, record: &FactRecord) -> bool {
        // The load changes all the time, and the keys change on all members at once. Neither moves a request.
        let Facts {
            node,
            service,
            endpoint,
            speaks,
            secured,
            weight,
            tags,
            health,
            is_draining,
            version,
            store,
            load: _,
            keys: _,
        } = &record.facts;
        let own = &*self.facts;
        !record.has_left
            && (node, service, version) == (&own.node, &own.service, &own.version)
            && tags.iter().filter(|(name, _)| *name != CALLS_TAG).eq(own.tags.iter())
            && (*endpoint, *speaks, *secured, *weight) == (own.endpoint, own.speaks, own.secured, own.weight)
            && (*health, *is_draining, *store) == (own.health, own.is_draining, own.store)
    }
}
