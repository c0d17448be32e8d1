//! What the sidecar tells its store about clients. confined.rs and pods.rs enforce it.

use std::sync::Arc;

use bytes::Bytes;

use super::{Change, Key, Kv, Revision, Versioned};

/// What a server needs to know about its clients.
pub struct ClientRules {
    /// Whether its file says that the mesh has pods. Otherwise the table of Services does.
    pub has_pods: bool,
    /// The services that its file names as those of servers.
    pub servers: Vec<Arc<str>>,
    /// Which shared entries a pod needs.
    pub for_pods: Box<dyn PodEntries>,
    /// Which shared entries any other member may read.
    pub for_members: Box<dyn MemberEntries>,
}

/// Decides which shared entries a pod gets, since the store cannot read them.
pub trait PodEntries: Send + Sync {
    /// Returns the view of the pods of `service` in the state `kv`.
    fn view<'a>(&'a self, kv: &'a Kv, service: &'a str) -> EntryView<'a>;

    /// Whether those pods may need other entries after `change`, of an entry or a Service, than before.
    fn changes_view(&self, kv: &Kv, service: &str, change: &Change) -> bool;
}

/// Decides which shared entries any other member gets.
pub trait MemberEntries: Send + Sync {
    /// Returns the view of the members of `service` in the state `kv`.
    fn view<'a>(&'a self, kv: &'a Kv, service: &'a str) -> EntryView<'a>;

    /// Returns a revision after `after` at which older entries may have come into that view. The members must then read the present,
    /// which they learn from their watch of `prefix`.
    fn widened_at(&self, kv: &Kv, service: &str, prefix: &str, after: Revision) -> Option<Revision>;
}

/// Returns the value that a client gets for a shared entry; `None` if it gets none.
pub type EntryView<'a> = Box<dyn Fn(&Key, &Versioned) -> Option<Bytes> + 'a>;
