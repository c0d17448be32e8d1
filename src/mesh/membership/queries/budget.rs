//! Limits the incoming connections for queries, apart from those for joins and state exchanges.

use std::sync::{Arc, Weak};

use tokio::sync::Semaphore;

use crate::MemberId;

/// The member at the other end of a connection. It counts against the budget until it is dropped.
#[derive(Debug)]
pub(super) struct Caller {
    pub(super) id: MemberId,
    pub(super) service: Arc<str>,
    /// Turns for large queries. All callers of one service share them, which bounds the memory that it can occupy.
    pub(super) large_queries: Arc<Semaphore>,
}

/// The callers of the open connections.
#[derive(Debug, Default)]
pub(super) struct Budget(Vec<Weak<Caller>>);

impl Budget {
    /// Counts a connection of the member `id`; `None` above a limit. A service holds no more connections than remain free, so
    /// that several greedy ones still leave some.
    pub(super) fn admit(&mut self, id: MemberId, service: Arc<str>) -> Option<Arc<Caller>> {
        self.0.retain(|other| other.strong_count() > 0);
        // Only the service is proved, so a member is counted within it.
        let of_service = self.0.iter().filter_map(Weak::upgrade).filter(|other| other.service == service);
        let of_member = of_service.clone().filter(|other| other.id == id);
        if of_member.count() >= MAX_PER_MEMBER || of_service.clone().count() >= MAX_CONNECTIONS - self.0.len()
        {
            return None;
        }
        let shared = of_service.map(|other| Arc::clone(&other.large_queries)).next();
        let large_queries = shared.unwrap_or_else(|| Arc::new(Semaphore::new(MAX_LARGE_PER_SERVICE)));
        let caller = Arc::new(Caller { id, service, large_queries });
        self.0.push(Arc::downgrade(&caller));
        Some(caller)
    }
}

/// Half of it is enough for one connection from each instance of a large service.
const MAX_CONNECTIONS: usize = 1024;
/// Enough for eight topics whose queries are all slow.
const MAX_PER_MEMBER: usize = 32;
/// Large queries are changes of the whole configuration, which a sidecar checks one at a time anyway.
const MAX_LARGE_PER_SERVICE: usize = 2;

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(budget: &mut Budget, service: &str, id: impl Fn(u64) -> u64) -> Vec<Arc<Caller>> {
        (0..2000).map_while(|number| budget.admit(MemberId(id(number)), service.into())).collect()
    }

    #[test]
    fn a_service_gets_no_more_turns_for_large_queries_by_opening_more_connections() {
        let mut budget = Budget::default();
        let [greedy, other] = ["a", "b"].map(|service| fill(&mut budget, service, |id| id));
        let turns: Vec<_> =
            greedy.iter().filter_map(|caller| caller.large_queries.try_acquire().ok()).collect();
        assert_eq!(turns.len(), MAX_LARGE_PER_SERVICE);
        assert!(other[0].large_queries.try_acquire().is_ok());
    }

    #[test]
    fn a_member_has_its_own_limit_which_another_service_cannot_use_in_its_name() {
        let mut budget = Budget::default();
        let held = [("a", 1), ("a", 2), ("b", 1)].map(|(service, id)| fill(&mut budget, service, |_| id));
        assert_eq!(held.map(|held| held.len()), [MAX_PER_MEMBER; 3]);
    }

    #[test]
    fn a_service_takes_half_of_what_is_free_and_gives_it_back() {
        let mut budget = Budget::default();
        let held = ["a", "b", "c"].map(|service| fill(&mut budget, service, |id| id));
        assert_eq!(held.map(|held| held.len()), [512, 256, 128]);
        assert_eq!(fill(&mut budget, "c", |id| id).len(), 512);
    }
}
