//! A sample of what each caller has sent lately, to test access rules with. A busy caller does not displace a rare one.
//! Only counts leave the process.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Mutex, PoisonError},
    time::Duration,
};

use http::Method;

use outrigger_policy::authz::Port;
use outrigger_types::{Mono, SpiffeId};

const MAX_CALLERS: usize = 256;
const MAX_CALLS: usize = 32;
/// A request with a longer path is not sampled.
const MAX_PATH_BYTES: usize = 512;
/// Includes a job that runs once a day.
const MAX_AGE: Duration = Duration::from_secs(25 * 60 * 60);

/// The calls by the caller's identity.
#[derive(Debug, Default)]
pub struct RecentCallers(Mutex<HashMap<Option<SpiffeId>, VecDeque<SampledCall>>>);

/// A request or connection.
#[derive(Clone, Debug)]
pub struct SampledCall {
    /// Method and path; `None` for a connection that is forwarded as bytes.
    pub target: Option<(Method, Box<str>)>,
    /// Where it went.
    pub port: Port,
    /// Number of calls that it stands for.
    pub weight: u32,
    at: Mono,
}

impl RecentCallers {
    /// Stores a call. With too many callers, it forgets the one that has been quiet for longest.
    pub fn record(
        &self,
        (caller, port): (Option<&SpiffeId>, Port),
        target: Option<(&Method, &str)>,
        weight: u32,
        at: Mono,
    ) {
        if target.is_some_and(|(method, path)| method.as_str().len() + path.len() > MAX_PATH_BYTES) {
            return;
        }
        let target = target.map(|(method, path)| (method.clone(), path.into()));
        let mut callers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let calls = callers.entry(caller.cloned()).or_default();
        calls.truncate(MAX_CALLS - 1);
        calls.push_front(SampledCall { target, port, weight, at });
        if callers.len() > MAX_CALLERS
            && let Some(quiet) = callers.iter().min_by_key(|(_, calls)| calls[0].at).map(|(id, _)| id.clone())
        {
            callers.remove(&quiet);
        }
    }

    /// Returns the recent calls of each caller.
    pub fn calls(&self, now: Mono) -> Vec<(Option<SpiffeId>, Vec<SampledCall>)> {
        let mut callers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        callers.retain(|_, calls| {
            calls.retain(|call| now.since(call.at) < MAX_AGE);
            !calls.is_empty()
        });
        callers.iter().map(|(id, calls)| (id.clone(), calls.iter().cloned().collect())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rare_caller_stays_beside_a_busy_one_until_there_are_too_many_or_it_is_old() {
        let recent = RecentCallers::default();
        let at = |second: usize| Mono::ZERO.after(Duration::from_secs(second as u64));
        let id = |number: usize| format!("spiffe://mesh/service/s{number}").parse::<SpiffeId>().unwrap();
        let lengths = |now| {
            recent.calls(now).into_iter().map(|(id, calls)| (id, calls.len())).collect::<HashMap<_, _>>()
        };
        recent.record((None, Port::Socket), None, 1, at(0));
        (0..1000)
            .for_each(|_| recent.record((Some(&id(0)), Port::Socket), Some((&Method::GET, "/")), 1, at(1)));
        assert_eq!(lengths(at(1)), HashMap::from([(None, 1), (Some(id(0)), MAX_CALLS)]));
        (1..MAX_CALLERS).for_each(|number| recent.record((Some(&id(number)), Port::Socket), None, 1, at(2)));
        assert_eq!((lengths(at(2)).len(), lengths(at(2)).get(&None)), (MAX_CALLERS, None));
        assert!(lengths(at(2).after(MAX_AGE)).is_empty());
    }
}
