//! Assigns keys to servers: the servers with the highest score for a key are its replicas (rendezvous hashing, Thaler
//! and Ravishankar 1998). A node that joins or leaves moves only its own records.

use std::time::Duration;

use xxhash_rust::xxh64::xxh64;

use crate::types::Mono;

/// Maximum number of servers that keep records. Other nodes ask them.
pub(super) const MOST_MEMBERS: usize = 64;

/// The servers that keep records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Ring(Vec<u64>);

impl Ring {
    /// Returns a ring of these members, in any order; at most [`MOST_MEMBERS`], those with the lowest ids.
    pub(super) fn new(members: impl IntoIterator<Item = u64>) -> Self {
        let mut members: Vec<u64> = members.into_iter().collect();
        members.sort_unstable();
        members.dedup();
        members.truncate(MOST_MEMBERS);
        Self(members)
    }

    /// Returns the members, ordered by id.
    pub(super) fn members(&self) -> &[u64] {
        &self.0
    }

    /// Returns whether `node` is a member.
    pub(super) fn has(&self, node: u64) -> bool {
        self.0.binary_search(&node).is_ok()
    }

    /// Returns a digest that is equal for equal members.
    pub(super) fn epoch(&self) -> u64 {
        let bytes: Vec<u8> = self.0.iter().flat_map(|member| member.to_le_bytes()).collect();
        xxh64(&bytes, 0)
    }

    /// Returns the replicas of `key`, the one with the highest score first; all members if there are no more than
    /// `count`.
    pub(super) fn replicas(&self, key: &str, count: usize) -> Vec<u64> {
        let score = |member: &u64| xxh64(key.as_bytes(), *member);
        let mut scored: Vec<(u64, u64)> = self.0.iter().map(|member| (score(member), *member)).collect();
        scored.sort_unstable_by(|one, other| other.cmp(one));
        scored.into_iter().take(count).map(|(_, member)| member).collect()
    }
}

/// The current ring and previous ones that still count: while nodes disagree about the members, a write is confirmed
/// once it has its quorum in each ring.
#[derive(Clone, Debug)]
pub(super) struct Rings {
    pub(super) current: Ring,
    pub(super) before: Vec<Before>,
    changed: Mono,
}

/// A ring that other nodes may still use, or that may hold records found nowhere else.
#[derive(Clone, Debug)]
pub(super) struct Before {
    pub(super) ring: Ring,
    /// Other nodes may write by this ring until then.
    pub(super) until: Mono,
    /// Whether this node used it or received it from a node that uses it. Otherwise other nodes reported it.
    pub(super) is_seen: bool,
}

/// Maximum number of rings reported at once.
pub(super) const MOST_BEFORE: usize = 8;
/// Maximum number of previous rings. If the mesh changes faster, the oldest ring is dropped.
const MOST_HEEDED: usize = 2 * MOST_BEFORE;

impl Rings {
    /// Returns a ring without previous ones.
    pub(super) fn new(current: Ring, now: Mono) -> Self {
        Self { current, before: Vec::new(), changed: now }
    }

    /// Changes the ring of this node. Returns whether it is a different one.
    pub(super) fn change(&mut self, next: Ring, now: Mono, handover: Duration) -> bool {
        if next == self.current {
            return false;
        }
        let last = std::mem::replace(&mut self.current, next);
        self.before.retain(|before| before.ring != self.current);
        self.changed = now;
        if !last.members().is_empty() {
            self.keep(Before { ring: last, until: now.after(handover), is_seen: true });
        }
        true
    }

    /// Records a ring that another node uses, or has reported as used. Returns whether it is new.
    pub(super) fn learn(&mut self, theirs: Before, now: Mono) -> bool {
        if theirs.ring == self.current || theirs.ring.members().is_empty() {
            return false;
        }
        let known = self.before.iter_mut().find(|before| before.ring == theirs.ring);
        if theirs.is_seen || known.is_none() {
            self.changed = now;
        }
        match known {
            Some(known) if theirs.is_seen => *known = theirs,
            // Nodes that have seen this ring report it for as long as they use it. Extending it here would make them
            // extend it for each other forever.
            Some(known) if known.is_seen => {}
            Some(known) => known.until = known.until.max(theirs.until),
            None => {
                self.keep(theirs);
                return true;
            }
        }
        false
    }

    /// Returns the rings to report to others, and the minimum remaining time of each in milliseconds: at least half of
    /// `handover` while it counts. Rings reported by others are not reported again, otherwise nodes would repeat them
    /// forever; nodes of the first release repeat those with more than that half remaining.
    pub(super) fn to_report(&self, now: Mono, handover: Duration) -> Vec<(Vec<u64>, u32)> {
        let seen = self.before.iter().filter(|before| before.is_seen);
        let left = |before: &Before| before.until.since(now).max(handover / 2);
        let millis = |left: Duration| u32::try_from(left.as_millis()).unwrap_or(u32::MAX);
        seen.map(|before| (before.ring.members().to_vec(), millis(left(before)))).collect()
    }

    fn keep(&mut self, before: Before) {
        if self.before.len() >= MOST_HEEDED {
            // A dropped ring is added again when it is reported again.
            let at = self.before.iter().position(|before| !before.is_seen);
            self.before.remove(at.unwrap_or(0));
        }
        self.before.push(before);
    }

    /// Drops rings that no node uses any more, if `is_copied` confirms that all their records up to that time are in
    /// the current ring as well. Returns whether any ring was dropped.
    pub(super) fn advance(&mut self, now: Mono, is_copied: impl Fn(&Ring, Mono) -> bool) -> bool {
        let count = self.before.len();
        self.before.retain(|before| before.until > now || !is_copied(&before.ring, before.until));
        let is_news = self.before.len() != count;
        if is_news {
            self.changed = now;
        }
        is_news
    }

    /// Returns for how long there has been only one ring; zero while there are several.
    pub(super) fn unchanged(&self, now: Mono) -> Duration {
        if self.before.is_empty() { now.since(self.changed) } else { Duration::ZERO }
    }

    /// Returns the replicas of `key` in each ring that counts: reads and writes need `reads` and `writes` of the
    /// `count` replicas in each set. A previous ring is left out if it has too few members to confirm a write, or if
    /// its quorums overlap with those of the current ring anyway, for example when servers join a ring with too few.
    pub(super) fn sets(&self, key: &str, count: usize, reads: usize, writes: usize) -> Vec<Vec<u64>> {
        let current = self.current.replicas(key, count);
        let mut sets = vec![current.clone()];
        for Before { ring, .. } in &self.before {
            let set = ring.replicas(key, count);
            let meets = quorums_overlap(&set, &current, reads, writes)
                && quorums_overlap(&current, &set, reads, writes);
            if set.len() >= writes && !meets && !sets.contains(&set) {
                sets.push(set);
            }
        }
        sets
    }

    /// Returns the members of all rings, without previous rings whose members are all in the current one.
    pub(super) fn widest(&self) -> Vec<Vec<u64>> {
        let is_new = |ring: &&Ring| ring.members().iter().any(|member| !self.current.has(*member));
        let before = self.before.iter().map(|before| &before.ring).filter(is_new);
        std::iter::once(&self.current).chain(before).map(|ring| ring.members().to_vec()).collect()
    }
}

/// Returns whether any `reads` of `readers` and any `writes` of `writers` have a member in common.
fn quorums_overlap(writers: &[u64], readers: &[u64], reads: usize, writes: usize) -> bool {
    let apart = writers.iter().filter(|writer| !readers.contains(writer)).count();
    writes.saturating_sub(apart) + reads > readers.len()
}

/// Returns the members of several sets, each once, in order of appearance.
pub(super) fn union(sets: &[Vec<u64>]) -> Vec<u64> {
    let mut all = Vec::new();
    for member in sets.iter().flatten() {
        if !all.contains(member) {
            all.push(*member);
        }
    }
    all
}

/// Changes `sets` to `next`. Returns the members that were in none of them before.
pub(super) fn replace(sets: &mut Vec<Vec<u64>>, next: Vec<Vec<u64>>) -> Vec<u64> {
    let known = union(&std::mem::replace(sets, next));
    union(sets).into_iter().filter(|node| !known.contains(node)).collect()
}

/// Returns whether `has` holds for at least `count` members of each set.
pub(super) fn reached(sets: &[Vec<u64>], count: usize, has: impl Fn(u64) -> bool) -> bool {
    sets.iter().all(|set| set.iter().filter(|member| has(**member)).count() >= count)
}
