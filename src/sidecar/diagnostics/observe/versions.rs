//! The versions at both ends of the calls in the journal, which only has the addresses of endpoints.

use std::{cell::OnceCell, sync::Arc};

use crate::{members::Sidecar, status::node_names::NodeNames};
use outrigger_journal::Call;
use outrigger_snapshot::MeshSnapshot;
use outrigger_types::{Direction, Tags};

/// What one sidecar knows of versions at present.
pub(super) struct Versions<'a> {
    sidecar: &'a Sidecar,
    snapshot: Arc<MeshSnapshot>,
    own: Tags,
    /// Built only for an address that is no endpoint: one that has left, or one that an application has called by itself.
    members: OnceCell<NodeNames>,
}

impl<'a> Versions<'a> {
    pub(super) fn new(sidecar: &'a Sidecar) -> Self {
        let own = sidecar.parts.state.running().bundle.directory.local.tags.clone();
        Self { sidecar, snapshot: sidecar.parts.cell.load(), own, members: OnceCell::new() }
    }

    /// That of the local application.
    pub(super) fn own(&self) -> Option<&str> {
        self.own.version()
    }

    /// That of the instance that got `call` at `endpoint`.
    pub(super) fn called(&self, call: Call<'_>, endpoint: &str) -> Option<&str> {
        if call.direction == Direction::Inbound {
            return self.own();
        }
        let mut endpoints =
            self.snapshot.cluster(call.service).into_iter().flat_map(|cluster| &cluster.endpoints);
        match endpoints.find(|known| *known.label == *endpoint) {
            Some(known) => known.tags.version(),
            None if endpoint.is_empty() => None,
            None => self.members.get_or_init(|| self.sidecar.node_names()).version_at(endpoint),
        }
    }
}
