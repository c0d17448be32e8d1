//! What exchanges of the record have shown about other machines: their clocks, and whether they run with an expired
//! certificate. No other connection succeeds with such a machine. This only serves the diagnosis, and admits nobody.

#[cfg(test)]
mod tests;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use outrigger_identity::ca::{MachineId, Stamp};
use outrigger_types::{Mono, counted};

/// Clocks may differ by this many seconds. At five minutes, new certificates would not be valid yet.
pub const MAX_CLOCK_DIFFERENCE: u64 = 4 * 60;

/// Both clocks of this machine.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The one that may be wrong.
    pub wall: Stamp,
    /// The one that does not jump.
    pub mono: Mono,
}

impl Now {
    /// Whether the clock was set since `earlier`, or the machine has slept.
    pub fn has_jumped_since(self, earlier: Self) -> bool {
        earlier.wall.plus(self.mono.since(earlier.mono)).unix().abs_diff(self.wall.unix())
            > MAX_CLOCK_DIFFERENCE / 4
    }
}

/// The other side of an exchange, by its certificate and its word.
#[derive(Clone, Debug)]
pub struct Peer {
    /// Its machine, if its certificate names one.
    pub machine: Option<MachineId>,
    /// The name of that.
    pub node: String,
    /// Its service.
    pub service: String,
    /// Whether the record lists it as a server.
    pub is_server: bool,
    /// When its certificate expires; `None` for a disposable member, which nobody expects back.
    pub not_after: Option<Stamp>,
    /// What its clock shows; `None` from release 0.5.
    pub time: Option<Stamp>,
    /// Whether it has found that clock to be wrong.
    pub doubts_clock: bool,
}

/// A clock that differs from that of the mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WrongClock {
    /// Its machine; empty for this one.
    pub node: String,
    /// The service there.
    pub service: String,
    /// Whether that is a server.
    pub is_server: bool,
    /// By how many seconds it is ahead; negative if it is behind.
    pub ahead: i64,
}

impl WrongClock {
    /// Such as `2 days ahead`.
    pub fn describe(&self) -> String {
        let seconds = self.ahead.unsigned_abs();
        let units = [(47 * 3600, 86_400, "day"), (59 * 60, 3600, "hour")];
        let (_, size, unit) =
            units.into_iter().find(|(from, ..)| seconds >= *from).unwrap_or((0, 60, "minute"));
        let side = if self.ahead > 0 { "ahead" } else { "behind" };
        format!("{} {side}", counted((seconds + size / 2) / size, unit))
    }
}

/// A machine that runs, but has no valid certificate and gets none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LockedOut {
    /// Its name.
    pub node: String,
    /// Its service.
    pub service: String,
    /// Whether it is a server.
    pub is_server: bool,
    /// When its certificate expired, in seconds since 1970.
    pub expired_at: u64,
}

/// What follows from the meetings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The clock of this machine, if it is wrong.
    pub own_clock: Option<WrongClock>,
    /// Those of others.
    pub clocks: Vec<WrongClock>,
    /// The machines that keep coming with an expired certificate.
    pub locked_out: Vec<LockedOut>,
}

/// The last meeting with each machine, the oldest first.
#[derive(Debug, Default)]
pub struct Meetings(Vec<Meeting>);

#[derive(Debug)]
struct Meeting {
    peer: Peer,
    at: Now,
    /// Since when it has come with this certificate after its end.
    expired_since: Option<Mono>,
}

impl Meetings {
    /// Notes an exchange.
    pub fn note(&mut self, peer: Peer, now: Now) {
        self.0.retain(|meeting| meeting.counts(now));
        let known =
            self.0.iter().position(|one| (one.peer.machine, &one.peer.node) == (peer.machine, &peer.node));
        let before = known.map(|at| self.0.remove(at)).filter(|one| one.peer.not_after == peer.not_after);
        let expired_since = before.and_then(|one| one.expired_since).unwrap_or(now.mono);
        if self.0.len() >= MAX_MEETINGS {
            self.0.remove(self.0.iter().position(|one| !one.peer.is_server).unwrap_or(0));
        }
        self.0.push(Meeting {
            expired_since: peer.not_after.is_some_and(|end| end < now.wall).then_some(expired_since),
            peer,
            at: now,
        });
    }

    /// Judges the clocks and the certificates. `is_server` says whether this machine is one.
    pub fn verdict(&self, is_server: bool, now: Now) -> Verdict {
        let current = || self.0.iter().filter(|meeting| meeting.counts(now));
        // A member doubts its clock on the word of a server, so its doubt says nothing against that server.
        let voters = current().filter(|one| !(one.peer.is_server && one.peer.doubts_clock));
        let votes = voters.filter_map(|one| Some((one.ahead()?, one.peer.is_server)));
        let right = right_time(votes.chain([(0, is_server)]).collect());
        let error = |ahead: i64| Some(ahead.saturating_sub(right)).filter(|error| is_large(*error));
        let own_clock = error(0).map(|ahead| WrongClock { is_server, ahead, ..WrongClock::default() });
        let mut verdict = Verdict { own_clock, ..Verdict::default() };
        for meeting @ Meeting { peer, at, expired_since } in current() {
            let (node, service) = (|| peer.node.clone(), || peer.service.clone());
            let is_server = peer.is_server;
            if let Some(ahead) = meeting.ahead().and_then(error) {
                verdict.clocks.push(WrongClock { node: node(), service: service(), is_server, ahead });
            } else if verdict.own_clock.is_none()
                && expired_since.is_some_and(|since| at.mono.since(since) >= RETURN_TIME)
            {
                let expired_at = peer.not_after.unwrap_or_default().unix();
                verdict.locked_out.push(LockedOut {
                    node: node(),
                    service: service(),
                    is_server,
                    expired_at,
                });
            }
        }
        verdict
    }
}

impl Meeting {
    /// By how many seconds the peer's clock was ahead of this one.
    fn ahead(&self) -> Option<i64> {
        i64::try_from(i128::from(self.peer.time?.unix()) - i128::from(self.at.wall.unix())).ok()
    }

    /// A machine with a problem comes again soon, unless it has stopped.
    fn counts(&self, now: Now) -> bool {
        let has_problem = self.expired_since.is_some() || self.ahead().is_some_and(is_large);
        let memory = if has_problem { PROBLEM_MEMORY } else { MEMORY };
        now.mono.since(self.at.mono) <= memory && !now.has_jumped_since(self.at)
    }
}

/// The median of the clocks, each with whether it is that of a server. Three servers decide among themselves. Of two in the
/// middle, the one nearer to a server's counts, and then the one nearer to this machine's.
fn right_time(mut votes: Vec<(i64, bool)>) -> i64 {
    if votes.iter().filter(|(_, is_server)| *is_server).count() >= 3 {
        votes.retain(|(_, is_server)| *is_server);
    }
    votes.sort_unstable();
    let servers = || votes.iter().filter(|(_, is_server)| *is_server);
    let distance =
        |ahead: &i64| (servers().map(|(other, _)| other.abs_diff(*ahead)).min(), ahead.unsigned_abs());
    let middle = [votes.len().saturating_sub(1) / 2, votes.len() / 2];
    middle.iter().filter_map(|at| Some(votes.get(*at)?.0)).min_by_key(distance).unwrap_or(0)
}

fn is_large(seconds: i64) -> bool {
    seconds.unsigned_abs() > MAX_CLOCK_DIFFERENCE
}

/// How often a member compares its clock with those of the servers, and how often while something is wrong.
pub const COMPARE_INTERVAL: Duration = Duration::from_secs(300);
/// See [`COMPARE_INTERVAL`].
pub const URGENT_COMPARE_INTERVAL: Duration = Duration::from_secs(5);
/// Two intervals.
const MEMORY: Duration = Duration::from_secs(600);
/// Several urgent intervals, also with exchanges that time out.
const PROBLEM_MEMORY: Duration = Duration::from_secs(30);
/// A machine that may return has its new certificate by then.
const RETURN_TIME: Duration = Duration::from_secs(5);
const MAX_MEETINGS: usize = 128;
