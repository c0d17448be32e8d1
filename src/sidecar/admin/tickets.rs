//! The tickets that a command puts into its signature. Each counts once, briefly, and only for the listener and the process
//! that has issued it, so that a signed request cannot be sent again. No clock of another machine matters.

use std::{
    collections::BTreeSet,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use data_encoding::BASE64URL_NOPAD;

use outrigger_identity::{random_bytes, sha256};
use outrigger_types::{Mono, Secret};

/// The tickets of one listener. Issuing one takes no memory, since anybody may ask for it.
pub(super) struct Tickets {
    /// `None` if the kernel gave no random bytes; then there are no tickets.
    key: Option<[u8; 32]>,
    issued: AtomicU64,
    /// The times and numbers of those that are used, and have not expired.
    used: Mutex<BTreeSet<(u64, u64)>>,
}

impl Tickets {
    pub(super) fn new() -> Self {
        Self { key: random_bytes().ok(), issued: AtomicU64::new(0), used: Mutex::default() }
    }

    /// Returns a new ticket.
    pub(super) fn issue(&self, now: Mono) -> Option<String> {
        self.text(now.as_nanos(), self.issued.fetch_add(1, Relaxed))
    }

    /// Uses `ticket` up. Returns whether it was valid.
    pub(super) fn redeem(&self, ticket: &str, now: Mono) -> bool {
        let mut numbers = ticket.split('.').map(|digits| u64::from_str_radix(digits, 16).ok());
        let Some((at, number)) = numbers.next().flatten().zip(numbers.next().flatten()) else { return false };
        let has_expired = |at| now.since(Mono::from_nanos(at)) > LIFETIME;
        let is_genuine =
            self.text(at, number).is_some_and(|own| Secret::new(&own).matches(ticket.as_bytes()));
        if !is_genuine || has_expired(at) {
            return false;
        }
        let mut used = self.used.lock().unwrap_or_else(PoisonError::into_inner);
        // Later than they expire, because another thread may have read the clock earlier.
        while used.first().is_some_and(|(at, _)| now.since(Mono::from_nanos(*at)) > 2 * LIFETIME) {
            used.pop_first();
        }
        used.len() < MAX_USED && used.insert((at, number))
    }

    fn text(&self, at: u64, number: u64) -> Option<String> {
        // The input has a fixed length, so nobody can extend it.
        let tag = sha256(&[&self.key?[..], &at.to_be_bytes(), &number.to_be_bytes()].concat());
        Some(format!("{at:x}.{number:x}.{}", BASE64URL_NOPAD.encode(&tag[..18])))
    }
}

/// A command uses its ticket at once. This is also how long a sidecar can hold a change back.
const LIFETIME: Duration = Duration::from_secs(30);
/// More requests than a listener serves in twice that time, with a new connection for each.
const MAX_USED: usize = 256 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_counts_once_briefly_and_only_where_it_was_issued() {
        let (tickets, now) = (Tickets::new(), Mono::from_nanos(7));
        let [first, second] = [(); 2].map(|()| tickets.issue(now).unwrap());
        assert!(!Tickets::new().redeem(&first, now));
        assert!(tickets.redeem(&first, now.after(LIFETIME)));
        for again in [first.clone(), format!("0{first}"), format!("{first}.")] {
            assert!(!tickets.redeem(&again, now.after(LIFETIME)), "{again}");
        }
        assert!(!tickets.redeem(&second, now.after(2 * LIFETIME)));
        assert!(!tickets.redeem(&second.replacen('7', "fffffffff", 1), now.after(2 * LIFETIME)));
    }
}
