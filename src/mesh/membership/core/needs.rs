//! The members that a sidecar *follows*: it proves their identity, and asks them before it believes gossip about them. Of all
//! others it knows only what gossip says (ADR 0084).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{fact::Facts, member_id::MemberId};

/// Whom a sidecar works with, besides the servers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Needs {
    /// The services that it calls.
    pub services: BTreeSet<Arc<str>>,
    /// The members that it calls by their addresses, with their services.
    pub members: BTreeMap<MemberId, Arc<str>>,
    /// The services with which it shares rate limits.
    pub partners: BTreeSet<Arc<str>>,
}

impl Needs {
    /// Whether the sidecar follows the member `id`, which has these `facts`.
    pub fn includes(&self, id: MemberId, facts: &Facts) -> bool {
        self.calls(id, facts) || self.partners.contains(&facts.service) || facts.is_server()
    }

    /// Whether it may send requests to that member.
    pub fn calls(&self, id: MemberId, facts: &Facts) -> bool {
        self.services.contains(&facts.service) || self.members.contains_key(&id)
    }

    /// The services whose instances should tell the sidecar when they start and stop.
    pub fn called_services(&self) -> BTreeSet<&str> {
        self.services.iter().chain(self.members.values()).map(|name| &**name).collect()
    }
}
