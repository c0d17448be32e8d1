//! A small Raft with guards, in which seeds choose every message, restart, snapshot of a disk and return to one.

use super::*;

const SEEDS: u64 = 300;
const STEPS: usize = 1500;

#[test]
fn no_committed_entry_is_lost_and_the_store_recovers() {
    let mut rollbacks = 0;
    for seed in 0..SEEDS {
        for evidence in [Evidence::Marks, Evidence::Answers] {
            let mut world = World::new(seed, evidence);
            assert_eq!(world.run(), Ok(()), "seed {seed}, {evidence:?}");
            assert_eq!(world.heal(), Ok(true), "seed {seed}, {evidence:?}");
            rollbacks += world.rollbacks;
        }
    }
    assert!(rollbacks > 4 * SEEDS, "only {rollbacks} disks went back");
}

#[test]
fn without_guards_the_same_steps_lose_entries() {
    assert!((0..SEEDS).any(|seed| World::new(seed, Evidence::Ignored).run().is_err()));
}

/// What shows a replica that its disk went back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Evidence {
    /// All others have seen a later mark. Answers may take any time.
    Marks,
    /// Nobody may have seen one, but no replica runs out of patience.
    Answers,
    /// The same, and a replica takes part without asking.
    Ignored,
}

#[derive(Clone, Default)]
struct Disk {
    vote: Term,
    /// The term of each entry, and its content.
    log: Vec<(Term, u64)>,
    mark: u64,
    seen: BTreeMap<u64, u64>,
}

enum Role {
    Follower,
    Candidate(BTreeSet<usize>),
    /// The length of the log that each replica has acknowledged.
    Leader(BTreeMap<usize, usize>),
}

struct Replica {
    disk: Disk,
    snapshot: Disk,
    guard: Guard,
    role: Role,
}

impl Replica {
    fn last(&self) -> Option<Position> {
        self.disk.log.last().map(|(term, _)| Position { term: *term, index: self.disk.log.len() as u64 })
    }

    fn follow(&mut self, vote: Term) {
        if vote > self.disk.vote {
            (self.disk.vote, self.role) = (vote, Role::Follower);
        }
    }
}

struct World {
    random: fastrand::Rng,
    evidence: Evidence,
    replicas: Vec<Replica>,
    committed: Vec<(Term, u64)>,
    /// The replica whose disk went back, until it has caught up: there is one at a time.
    returning: Option<usize>,
    rollbacks: u64,
    /// Two replicas that exchange no votes and entries, so that an earlier leader lasts.
    cut: [usize; 2],
    now: Mono,
}

impl World {
    fn new(seed: u64, evidence: Evidence) -> Self {
        let replica = |id| Replica {
            disk: Disk::default(),
            snapshot: Disk::default(),
            guard: Guard::without_past(id, 0),
            role: Role::Follower,
        };
        Self {
            random: fastrand::Rng::with_seed(seed),
            evidence,
            replicas: (0..3 + seed % 2 * 2).map(replica).collect(),
            committed: Vec::new(),
            returning: None,
            rollbacks: 0,
            cut: [0, 1],
            now: Mono::ZERO,
        }
    }

    fn run(&mut self) -> Result<(), String> {
        for _ in 0..STEPS {
            let count = self.replicas.len();
            let one = self.random.usize(..count);
            let other = (one + self.random.usize(1..count)) % count;
            match self.random.u32(..100) {
                0..30 => self.ask(one, other),
                30..75 if self.cut != [one.min(other), one.max(other)] => self.send(one, other)?,
                30..75 => {}
                75..82 => self.write(one),
                82..86 => self.campaign(one),
                86..91 => self.mark(one),
                91..93 => self.replicas[one].snapshot = self.replicas[one].disk.clone(),
                93..96 => self.roll_back(one),
                96 => self.restart(one),
                97 => self.cut = [one.min(other), one.max(other)],
                _ if self.evidence == Evidence::Marks => self.now = self.now.after(FLOOR_PATIENCE),
                _ => {}
            }
            self.advance(one);
        }
        Ok(())
    }

    /// Restarts all replicas, and delivers everything. Returns whether all of them get a new entry and catch up.
    fn heal(&mut self) -> Result<bool, String> {
        let (count, before) = (self.replicas.len(), self.committed.len());
        (0..count).for_each(|one| self.restart(one));
        for one in 0..count {
            (0..count).filter(|other| *other != one).for_each(|other| self.ask(one, other));
            self.advance(one);
        }
        // Pre-Vote keeps the others from disturbing it.
        let longest = (0..count).max_by_key(|one| self.replicas[*one].last()).unwrap();
        for other in (0..count).cycle().take(30 * count) {
            if matches!(self.replicas[longest].role, Role::Follower) {
                self.campaign(longest);
            }
            if other != longest {
                self.send(longest, other)?;
            }
            self.advance(other);
        }
        Ok(self.committed.len() > before && self.replicas.iter().all(|replica| replica.guard.is_current()))
    }

    fn standing(&self, one: usize) -> Standing {
        let (replica, voters) = (&self.replicas[one], vec![(0..self.replicas.len() as u64).collect()]);
        let (vote, last) = (replica.disk.vote, replica.last());
        Standing { vote, last, applied: None, committed_voters: voters.clone(), voters }
    }

    fn advance(&mut self, one: usize) {
        let (own, nobody) = (self.standing(one), BTreeSet::new());
        self.replicas[one].guard.advance(&own, &nobody, &nobody, self.now);
    }

    fn ask(&mut self, one: usize, other: usize) {
        let told = self.replicas[one].disk.mark;
        let seen = self.replicas[other].disk.seen.entry(one as u64).or_default();
        *seen = told.max(*seen);
        let answer = Answer { mark: *seen, standing: self.standing(other) };
        self.replicas[one].guard.hear(other as u64, Some(answer));
    }

    fn mark(&mut self, one: usize) {
        if let Some(mark) = self.replicas[one].guard.next_mark() {
            self.replicas[one].disk.mark = mark;
            self.returning = self.returning.filter(|returning| *returning != one);
        }
    }

    fn restart(&mut self, one: usize) {
        let start =
            if self.evidence == Evidence::Ignored { Guard::without_past } else { Guard::after_restart };
        let replica = &mut self.replicas[one];
        (replica.guard, replica.role) = (start(one as u64, replica.disk.mark), Role::Follower);
    }

    fn roll_back(&mut self, one: usize) {
        let old = self.replicas[one].snapshot.clone();
        let is_witness = |(other, replica): (usize, &Replica)| {
            other == one || replica.disk.seen.get(&(one as u64)).is_some_and(|seen| *seen > old.mark)
        };
        if self.returning.is_some_and(|returning| returning != one)
            || (self.evidence == Evidence::Marks && !self.replicas.iter().enumerate().all(is_witness))
        {
            return;
        }
        self.replicas[one].disk = old;
        self.restart(one);
        (self.returning, self.rollbacks) = (Some(one), self.rollbacks + 1);
        // An election is over before a disk is restored. A leader remembers acknowledgements for any time.
        for replica in &mut self.replicas {
            if matches!(&replica.role, Role::Candidate(votes) if votes.contains(&one)) {
                replica.role = Role::Follower;
            }
        }
    }

    fn campaign(&mut self, one: usize) {
        let replica = &mut self.replicas[one];
        replica.disk.vote = Term { number: replica.disk.vote.number + 1, node: one as u64 };
        replica.role = Role::Candidate([one].into());
    }

    fn write(&mut self, one: usize) {
        let replica = &mut self.replicas[one];
        if matches!(replica.role, Role::Leader(_)) {
            replica.disk.log.push((replica.disk.vote, self.random.u64(..)));
        }
    }

    /// Delivers what a candidate or a leader sends, and the response.
    fn send(&mut self, one: usize, other: usize) -> Result<(), String> {
        let count = self.replicas.len();
        let [sender, receiver] = self.replicas.get_disjoint_mut([one, other]).unwrap();
        let (vote, last) = (sender.disk.vote, sender.last());
        let Some(floor) = receiver.guard.floor() else { return Ok(()) };
        match &mut sender.role {
            Role::Follower => {}
            _ if vote < receiver.disk.vote.max(floor.vote) => {
                sender.follow(receiver.disk.vote.max(floor.vote));
            }
            Role::Candidate(votes) => {
                let Some(own) = sender.guard.floor() else { return Ok(()) };
                if !own.may_campaign(vote, last) {
                    sender.follow(own.vote);
                } else if last >= receiver.last() && floor.may_elect(vote, last) {
                    receiver.follow(vote);
                    votes.insert(other);
                    if 2 * votes.len() > count {
                        sender.role = Role::Leader(BTreeMap::new());
                        self.write(one);
                    }
                }
            }
            Role::Leader(acknowledged) => {
                receiver.follow(vote);
                let (log, copy) = (&sender.disk.log, &mut receiver.disk.log);
                let common = log.iter().zip(&*copy).take_while(|(a, b)| a.0 == b.0).count();
                if log[..common] != copy[..common] {
                    return Err(format!("{vote:?} has written an entry twice"));
                }
                let length =
                    if self.random.bool() { log.len() } else { self.random.usize(common..=log.len()) };
                if length > common {
                    *copy = log[..length].to_vec();
                }
                acknowledged.extend([(other, length), (one, log.len())]);
                let has_majority = 2 * acknowledged.values().filter(|has| **has >= length).count() > count;
                if has_majority && log[..length].last().is_some_and(|(term, _)| *term == vote) {
                    if log[..length].iter().zip(&self.committed).any(|(a, b)| a != b) {
                        return Err(format!("{vote:?} has overwritten a committed entry"));
                    }
                    self.committed.extend(log[..length].iter().skip(self.committed.len()));
                }
            }
        }
        Ok(())
    }
}
