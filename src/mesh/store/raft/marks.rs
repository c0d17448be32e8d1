//! The marks on the disk of a replica, and the guard that they feed (`store_core::rollback`). The messages that carry them are
//! in `node/inquiry.rs`.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use serde::{Deserialize, Serialize};

use super::{
    codec,
    types::{LogId, Vote},
};
use crate::backend::{Batch, Durability, StorageBackend, Table};
use outrigger_rt::clock;
use outrigger_store_core::rollback::{Floor, Guard, Position, Term};

/// Where the log of a replica that starts comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// It was found on the disk, and may be an old copy.
    Found,
    /// It was just created, and the replica has promised nothing that it lacks.
    Created,
}

/// A record in the file of the log, so that both go back together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Marks {
    /// Grows at each start, and while the log or the vote changes.
    pub(super) own: u64,
    /// The highest mark that each other replica has shown.
    pub(super) seen: BTreeMap<u64, u64>,
}

impl Marks {
    /// Blocks.
    pub(super) fn read(backend: &Arc<dyn StorageBackend>) -> io::Result<Self> {
        Ok(codec::load(backend, Table::Meta, MARKS)?.unwrap_or_default())
    }

    /// Blocks.
    pub(super) fn write(&self, backend: &Arc<dyn StorageBackend>) -> io::Result<()> {
        let mut batch = Batch::default();
        batch.put(Table::Meta, MARKS, codec::encode(self)?);
        backend.apply(batch, Durability::Durable)
    }
}

/// What a running replica knows about its past, and about that of the others. Clones share it.
#[derive(Clone)]
pub(super) struct Past(Arc<Mutex<PastState>>);

pub(super) struct PastState {
    pub(super) guard: Guard,
    /// The marks at the start, with those that others have shown since.
    pub(super) marks: Marks,
    /// Whether the store has gone on without entries that this replica has applied, or the reverse.
    pub(super) has_forked: bool,
}

impl Past {
    pub(super) fn new(id: u64, marks: Marks, origin: Origin) -> Self {
        let guard = match origin {
            Origin::Found => Guard::after_restart(id, marks.own),
            // Marks grow more slowly than the clock, so this is above those of an earlier log.
            Origin::Created => Guard::without_past(id, marks.own.max(clock::wall_ms())),
        };
        Self(Arc::new(Mutex::new(PastState { guard, marks, has_forked: false })))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, PastState> {
        // Each change is a single step, so the data is consistent even if the lock is poisoned.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// See [`Guard::floor`].
    pub(super) fn floor(&self) -> Option<Floor> {
        let state = self.lock();
        state.guard.floor().filter(|_| !state.has_forked)
    }
}

pub(super) fn term(vote: &Vote) -> Term {
    Term { number: vote.leader_id.term, node: vote.leader_id.node_id }
}

pub(super) fn position(id: LogId) -> Position {
    Position { term: Term { number: id.leader_id.term, node: id.leader_id.node_id }, index: id.index }
}

/// Returns the vote that tells a leader or a candidate that its term is below `floor`.
pub(super) fn vote_of(floor: Floor) -> Vote {
    Vote::new(floor.vote.number, floor.vote.node)
}

const MARKS: &[u8] = b"marks";
