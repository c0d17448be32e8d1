//! Judges single endpoints by their latest attempts: whether one hangs, fails, or is much slower than the others.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use rustc_hash::FxHashMap;

use crate::diagnosis::observations::Trouble;
use outrigger_policy::usual::PROMPT;
use outrigger_snapshot::{Endpoint, EndpointId, MeshSnapshot, WaitReading};
use outrigger_types::{EndpointAddress, Mono};

/// The troubles of all endpoints, including the application, as of the last check.
#[derive(Debug, Default)]
pub(super) struct Troubles {
    /// Each with the check that first found one at its endpoint.
    found: FxHashMap<EndpointId, (Trouble, Mono)>,
    /// The check from which an endpoint has owed a response.
    owing_since: FxHashMap<EndpointId, Mono>,
    pub(super) is_cut_off: bool,
    /// When this sidecar last regained the mesh. Requests from before that say nothing about other services.
    pub(super) reconnected_at: Option<Mono>,
    /// The requests of that time that were given up, for each endpoint that has not responded since.
    excused: FxHashMap<EndpointId, u32>,
}

impl Troubles {
    pub(super) fn update(&mut self, snapshot: &MeshSnapshot, is_cut_off: bool, now: Mono) {
        let before = std::mem::take(self);
        self.is_cut_off = is_cut_off;
        self.reconnected_at =
            if before.is_cut_off && !is_cut_off { Some(now) } else { before.reconnected_at };
        for cluster in snapshot.all_clusters().filter(|cluster| cluster.live.was_used()) {
            let readings: Vec<_> =
                cluster.endpoints.iter().map(|one| (&one.live, one.live.waits().read())).collect();
            let pace = Pace::of(readings.iter().map(|(live, reading)| (reading, live.track_record().mean())));
            let fastest = Pace::of_fastest_version(&cluster.endpoints);
            let memory = if readings.len() > 1 { AVOIDED_MEMORY } else { MEMORY };
            for (endpoint, (live, mut reading)) in cluster.endpoints.iter().zip(readings) {
                if now.since(reading.given_up_at) > memory {
                    reading.given_up = 0;
                }
                let (mut usual, silence) = live.track_record().silence(now);
                if let Some(at) = self.reconnected_at.filter(|_| needs_network(endpoint)) {
                    if reading.responded_at < Some(at) {
                        let excused = match reading.given_up_at <= at.after(SETTLING_TIME) {
                            true => live.waits().read().given_up,
                            false => before.excused.get(&live.id()).copied().unwrap_or_default(),
                        };
                        self.excused.insert(live.id(), excused);
                        reading.given_up = reading.given_up.saturating_sub(excused);
                        usual = usual.saturating_sub(excused);
                    }
                    if is_outdated(&reading, at, now) {
                        continue;
                    }
                }
                if reading.shows_only_impatience(now) {
                    (reading.waiting, reading.given_up, usual) = (0, 0, 0);
                }
                let owing = before.owing_since.get(&live.id()).copied();
                let owing = owing.filter(|since| Some(*since) >= reading.responded_at).unwrap_or(now);
                if reading.waiting > 0 || reading.given_up > 0 {
                    self.owing_since.insert(live.id(), owing);
                }
                let found = silent(&reading, usual > 0, now.since(owing)).map(|trouble| (trouble, owing));
                let overdue = if silence >= MIN_SILENCE { usual } else { 0 };
                let stalled = stalled(&reading, overdue, now).map(|trouble| (trouble, reading.owing_since));
                let unfinished = (overdue >= 2 && live.track_record().is_in_doubt(now))
                    .then_some((Trouble::Unfinished { requests: overdue, seconds: silence.as_secs() }, now));
                let confirmed = [found, stalled].into_iter().flatten().find(|one| one.0.is_confirmed());
                let found = confirmed.or(unfinished).or(found).or(stalled);
                let compared = || {
                    let (_, fastest) =
                        fastest.filter(|(version, _)| *version != endpoint.tags.version()).unzip();
                    let beside_fastest =
                        || worse(&reading, fastest?, now).filter(|trouble| trouble.is_confirmed());
                    worse(&reading, pace?, now).or_else(beside_fastest)
                };
                if let Some((trouble, since)) = found.or_else(|| Some((compared()?, now))) {
                    self.found.insert(
                        live.id(),
                        (trouble, before.found.get(&live.id()).map_or(since, |found| found.1)),
                    );
                }
            }
        }
    }

    /// The trouble of `endpoint`, and since when it has one.
    pub(super) fn of(&self, endpoint: &Endpoint) -> Option<(Trouble, Mono)> {
        self.found.get(&endpoint.live.id()).copied()
    }
}

/// How the working endpoints of a service respond.
#[derive(Clone, Copy, Debug)]
struct Pace {
    /// The lower median of their last latencies.
    latency: Duration,
    /// The lower median of their mean latencies. A service with slow paths has a high one at every endpoint.
    mean: Duration,
    responded_at: Mono,
}

impl Pace {
    /// The fastest of several versions, with its pace. A slow version sets the pace of its service if it has most of the instances.
    fn of_fastest_version(endpoints: &[Arc<Endpoint>]) -> Option<(Option<&str>, Self)> {
        /// A version with fewer attempts may only have had easy requests.
        const MIN_ATTEMPTS: u64 = 10;
        let first = endpoints.first()?.tags.version();
        if endpoints.iter().all(|endpoint| endpoint.tags.version() == first) {
            return None;
        }
        let mut versions = BTreeMap::<_, (u64, Vec<_>)>::new();
        for Endpoint { tags, live, .. } in endpoints.iter().map(Arc::as_ref) {
            let (attempts, readings) = versions.entry(tags.version()).or_default();
            *attempts += live.finished();
            readings.push((live.waits().read(), live.track_record().mean()));
        }
        let tried = versions.into_iter().filter(|(_, (attempts, _))| *attempts >= MIN_ATTEMPTS);
        let paces = tried.filter_map(|(version, (_, readings))| {
            Some((version, Self::of(readings.iter().map(|(reading, mean)| (reading, *mean)))?))
        });
        let paces: Vec<_> = paces.collect();
        // One that gets no requests any more is no measure.
        let latest = paces.iter().map(|(_, pace)| pace.responded_at).max()?;
        let current = paces.into_iter().filter(|(_, pace)| latest.since(pace.responded_at) <= MEMORY);
        current.min_by_key(|(_, pace)| pace.mean)
    }

    fn of<'a>(endpoints: impl Iterator<Item = (&'a WaitReading, Option<Duration>)>) -> Option<Self> {
        let working: Vec<_> =
            endpoints.filter(|(one, _)| one.failures == 0 && one.responded_at.is_some()).collect();
        let responded_at = working.iter().filter_map(|(one, _)| one.responded_at).max()?;
        let median = |mut all: Vec<Duration>| *all.select_nth_unstable((working.len() - 1) / 2).1;
        Some(Self {
            latency: median(working.iter().map(|(one, _)| one.latency).collect()),
            mean: median(working.iter().map(|(_, mean)| mean.unwrap_or_default()).collect()),
            responded_at,
        })
    }
}

/// `has_usual` says that the service usually answers one of the requests promptly. Otherwise they may be long polls, as
/// long as no client gives up.
fn silent(reading: &WaitReading, has_usual: bool, silence: Duration) -> Option<Trouble> {
    let WaitReading { waiting: stuck, given_up, .. } = *reading;
    let patience = match (has_usual, given_up) {
        (true, _) => MIN_SILENCE,
        (false, 0) => MAX_LONG_POLL.max(reading.latency.saturating_mul(2)),
        (false, _) => MIN_SILENCE.max(reading.latency.saturating_mul(2)),
    };
    ((stuck > 0 || given_up > 0) && silence >= patience).then_some(Trouble::Silent {
        stuck,
        given_up,
        seconds: silence.as_secs(),
    })
}

fn needs_network(endpoint: &Endpoint) -> bool {
    matches!(endpoint.address, EndpointAddress::Tcp(address) if !address.ip().is_loopback())
}

/// Whether `reading` may only show the time without a network, which ended at `reconnected_at`.
fn is_outdated(reading: &WaitReading, reconnected_at: Mono, now: Mono) -> bool {
    let has_later_attempt = reading.responded_at.is_some_and(|at| at > reconnected_at.after(reading.latency));
    let settled_at = reconnected_at.after(SETTLING_TIME);
    let is_still_silent = reading.waiting > 0 || reading.owing > 0 || reading.given_up_at > settled_at;
    !(has_later_attempt || (now >= settled_at && is_still_silent))
}

/// `overdue` counts the usual requests since the last complete response. They confirm a single stuck response, because the
/// balancer then sends only tests, which it soon gives up.
fn stalled(reading: &WaitReading, overdue: u32, now: Mono) -> Option<Trouble> {
    let (stuck, silence) = (reading.owing, now.since(reading.owing_since));
    (stuck > 0 && silence >= MIN_SILENCE).then_some(Trouble::Stalled {
        stuck,
        unfinished: overdue.saturating_sub(stuck),
        seconds: silence.as_secs(),
    })
}

/// Compares an endpoint with the working ones.
fn worse(reading: &WaitReading, pace: Pace, now: Mono) -> Option<Trouble> {
    let responded_at = reading.responded_at.filter(|at| now.since(*at) <= AVOIDED_MEMORY)?;
    if responded_at.since(pace.responded_at) > MEMORY {
        return None;
    }
    if reading.failures >= Trouble::MIN_REQUESTS {
        return Some(Trouble::Failing { attempts: reading.failures, status: reading.status });
    }
    let is_slow = reading.latency >= MIN_SLOW.max(pace.latency * SLOW_FACTOR).max(pace.mean * SLOW_FACTOR);
    let may_be_long_poll = !reading.was_usual && reading.latency >= PROMPT && pace.latency < PROMPT;
    let is_avoided = pace.responded_at.since(responded_at) >= MIN_AVOIDED;
    let slow = Trouble::Slow {
        responses: reading.alike,
        millis: reading.latency.as_millis() as u64,
        others_micros: pace.latency.as_micros() as u64,
    };
    (is_slow && !may_be_long_poll && (is_avoided || slow.is_confirmed())).then_some(slow)
}

const MIN_SILENCE: Duration = Duration::from_secs(5);
/// After an outage, TCP needs a while to send again what was lost.
const SETTLING_TIME: Duration = Duration::from_secs(5);
const MAX_LONG_POLL: Duration = Duration::from_secs(130);
const MIN_SLOW: Duration = Duration::from_millis(100);
const SLOW_FACTOR: u32 = 5;
/// An endpoint is avoided if others have been responding for this long since it last did.
const MIN_AVOIDED: Duration = Duration::from_secs(2);
/// How long an attempt counts if no other follows it, as for the trends.
const MEMORY: Duration = Duration::from_secs(20);
/// The same for one endpoint of several. The default balancer returns to one that was 1,000 times slower within 70 s.
pub(super) const AVOIDED_MEMORY: Duration = Duration::from_secs(90);

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Mono {
        Mono::ZERO.after(Duration::from_secs(seconds))
    }

    fn responded(second: u64, millis: u64) -> WaitReading {
        WaitReading {
            responded_at: Some(at(second)),
            latency: Duration::from_millis(millis),
            alike: 1,
            ..WaitReading::default()
        }
    }

    #[test]
    fn only_requests_after_a_lost_network_count_against_an_endpoint() {
        let given_up = |second| WaitReading { given_up: 3, given_up_at: at(second), ..responded(1, 1) };
        assert!(is_outdated(&given_up(19), at(20), at(40)) && !is_outdated(&given_up(30), at(20), at(40)));
        let stuck = WaitReading { waiting: 3, ..responded(1, 1) };
        assert!(is_outdated(&stuck, at(20), at(21)) && !is_outdated(&stuck, at(20), at(25)));
        assert!(
            is_outdated(&responded(22, 9000), at(20), at(23))
                && !is_outdated(&responded(22, 900), at(20), at(23))
        );
    }

    fn beside(one: &WaitReading, other: &WaitReading, mean_millis: u64, now: u64) -> Option<Trouble> {
        let both = [(one, Some(one.latency)), (other, Some(Duration::from_millis(mean_millis)))];
        worse(one, Pace::of(both.into_iter())?, at(now))
    }

    #[test]
    fn an_avoided_endpoint_stays_slow_until_its_evidence_is_old() {
        let slow = responded(100, 500);
        assert_eq!(beside(&slow, &responded(99, 2), 5, 105), None, "nothing shows that it is avoided");
        let found = beside(&slow, &responded(160, 2), 5, 160).unwrap();
        assert_eq!(found, Trouble::Slow { responses: 1, millis: 500, others_micros: 2000 });
        assert!(!found.is_confirmed());
        assert_eq!(beside(&slow, &responded(200, 2), 5, 200), None);
    }

    #[test]
    fn slow_paths_at_all_endpoints_single_out_none() {
        let slow = WaitReading { alike: 5, ..responded(100, 500) };
        assert!(beside(&slow, &responded(100, 2), 5, 100).unwrap().is_confirmed());
        assert_eq!(beside(&slow, &responded(100, 2), 400, 100), None);
    }

    #[test]
    fn an_endpoint_is_failing_only_beside_one_that_works() {
        let failing = WaitReading { failures: 4, status: 500, ..responded(100, 1) };
        assert_eq!(
            beside(&failing, &responded(100, 1), 1, 100),
            Some(Trouble::Failing { attempts: 4, status: 500 })
        );
        assert_eq!(beside(&failing, &failing, 1, 100), None);
    }

    #[test]
    fn tests_that_were_given_up_confirm_one_stuck_response() {
        let stuck = WaitReading { owing: 1, owing_since: at(100), ..responded(106, 1) };
        let found = stalled(&stuck, 3, at(107)).unwrap();
        assert_eq!(found, Trouble::Stalled { stuck: 1, unfinished: 2, seconds: 7 });
        assert!(found.is_confirmed());
        assert!(!stalled(&stuck, 0, at(107)).unwrap().is_confirmed(), "the endpoint finishes others");
        assert_eq!(stalled(&responded(106, 1), 3, at(107)), None);
    }

    #[test]
    fn long_polls_are_neither_a_hang_nor_slowness() {
        let waiting = |millis| WaitReading { waiting: 18, ..responded(100, millis) };
        assert_eq!(
            beside(&WaitReading { alike: 5, ..responded(100, 20_000) }, &responded(100, 2), 2, 100),
            None
        );
        assert_eq!(silent(&waiting(2), false, Duration::from_secs(60)), None);
        assert_eq!(silent(&waiting(2), true, Duration::from_secs(4)), None);
        assert_eq!(
            silent(&waiting(2), true, Duration::from_secs(6)).unwrap(),
            Trouble::Silent { stuck: 18, given_up: 0, seconds: 6 }
        );
        assert_eq!(silent(&waiting(300_000), false, Duration::from_secs(400)), None);
    }
}
