//! Ends connections whose peer has vanished while data is on its way to it. Keep-alive pauses then, and Linux repeats the data
//! for 15 minutes. Reads and writes take no part: the kernel is asked about each connection about once a minute.

use std::{
    cell::RefCell,
    io,
    net::{IpAddr, SocketAddr},
    rc::Weak,
    time::Duration,
};

use super::{SockDiag, Stream, knock, links::Ends, sock_diag::Contact};
use outrigger_rt::clock;
use outrigger_types::Mono;

/// The owner of a connection.
pub trait Cut {
    /// Ends the connection. Must not call a function of this module.
    fn cut(&self);
}

/// Which side has opened a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opener {
    /// This process, so the peer listens at its address.
    Own,
    /// The peer.
    Peer,
}

/// Watches `stream` for as long as `owner` exists, if it leads to another machine. This thread must call [`sweep`].
pub fn add(stream: &Stream, opener: Opener, owner: Weak<dyn Cut>) {
    let Some(ends @ Ends { local, peer }) = Ends::of(stream) else { return };
    // For a mesh without TLS.
    if opener == Opener::Own && !matches!(stream, Stream::Tls(_)) {
        ends.offer();
    }
    WATCHED.with_borrow_mut(|all| {
        // For threads that do not sweep.
        if all.len() == all.capacity() {
            all.retain(|watched| watched.owner.strong_count() > 0);
            all.reserve(all.len());
        }
        let since = clock::now();
        all.push(Watched { owner, local, peer, opener, since, schedule: Schedule::new(since) });
    });
}

/// Cuts the connections of this thread whose peer has ignored them for almost a minute. Call it several times a second.
pub fn sweep(now: Mono) {
    let mut kernel = None;
    let mut queries = 0;
    WATCHED.with_borrow_mut(|all| {
        all.retain_mut(|watched| {
            if watched.owner.strong_count() == 0 {
                return false;
            }
            if now < watched.schedule.due || queries == MAX_QUERIES {
                return true;
            }
            queries += 1;
            let contact = watched.contact(kernel.get_or_insert_with(|| SockDiag::new().ok()).as_ref());
            let has_vanished = watched.schedule.has_vanished(contact.unwrap_or_default(), now);
            if has_vanished {
                watched.cut();
            }
            !has_vanished
        });
    });
}

/// Returns the addresses that this thread is connected to, and whose machine `is_in_doubt`. That gets the start of a connection.
pub fn servers(is_in_doubt: impl Fn(IpAddr, Mono) -> bool) -> Vec<SocketAddr> {
    let mut found: Vec<_> = WATCHED.with_borrow(|all| {
        let opened = all.iter().filter(|watched| watched.opener == Opener::Own);
        opened
            .filter(|watched| is_in_doubt(watched.peer.ip(), watched.since))
            .map(|watched| watched.peer)
            .collect()
    });
    found.sort_unstable();
    found.dedup();
    found
}

/// Cuts the silent connections of this thread to `server`, unless it accepts or refuses a new one. Cancel-safe.
pub async fn test(server: SocketAddr) {
    // Other errors, such as a lack of file descriptors, say nothing about the server.
    let has_no_route = |error: io::Error| {
        matches!(error.kind(), io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable)
    };
    let started = clock::now();
    if tokio::time::timeout(KNOCK_TIMEOUT, knock(server))
        .await
        .is_ok_and(|reply| !reply.is_err_and(has_no_route))
    {
        return;
    }
    let kernel = SockDiag::new().ok();
    let waited = clock::now().since(started).max(KNOCK_TIMEOUT);
    let is_silent = |watched: &Watched| {
        watched.peer == server
            && watched.contact(kernel.as_ref()).is_some_and(|contact| contact.silence >= waited)
    };
    WATCHED.with_borrow_mut(|all| {
        all.extract_if(.., |watched| is_silent(watched)).for_each(|watched| watched.cut());
    });
}

struct Watched {
    owner: Weak<dyn Cut>,
    local: SocketAddr,
    peer: SocketAddr,
    opener: Opener,
    since: Mono,
    schedule: Schedule,
}

impl Watched {
    fn contact(&self, kernel: Option<&SockDiag>) -> Option<Contact> {
        kernel?.contact(self.local, self.peer)
    }

    fn cut(&self) {
        if let Some(owner) = self.owner.upgrade() {
            tracing::debug!(peer = %self.peer, "closing connection: the machine of the peer does not respond");
            owner.cut();
        }
    }
}

/// When the kernel is asked about a connection.
struct Schedule {
    due: Mono,
    /// Whether the peer owed a reply the last time.
    is_suspect: bool,
}

impl Schedule {
    fn new(now: Mono) -> Self {
        Self { due: now.after(MAX_SILENCE), is_suspect: false }
    }

    /// Silence alone proves nothing: a peer that has stopped reading is probed only every two minutes.
    fn has_vanished(&mut self, contact: Contact, now: Mono) -> bool {
        let was_suspect = self.is_suspect;
        self.is_suspect = contact.silence >= MAX_SILENCE && contact.repeats >= MIN_REPEATS;
        self.due = now.after(MAX_SILENCE.saturating_sub(contact.silence).max(REPLY_TIME));
        was_suspect && self.is_suspect
    }
}

thread_local! {
    static WATCHED: RefCell<Vec<Watched>> = RefCell::default();
}

/// With [`REPLY_TIME`], this stays below the minute of keep-alive.
const MAX_SILENCE: Duration = Duration::from_secs(55);
/// For a reply that is on its way when the kernel is asked.
const REPLY_TIME: Duration = Duration::from_secs(2);
/// As for keep-alive, so that single lost packets end no connection.
const MIN_REPEATS: u8 = 3;
/// Limits a sweep to a few milliseconds.
const MAX_QUERIES: usize = 500;
/// Long enough for the kernel to send a lost SYN again.
const KNOCK_TIMEOUT: Duration = Duration::from_millis(1250);

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the second in which the connection is cut, and the number of queries. `kernel` gives the silence and the repeats.
    fn run_for_an_hour(kernel: impl Fn(u64) -> (u64, u8)) -> (Option<u64>, u32) {
        let mut schedule = Schedule::new(Mono::ZERO);
        let mut queries = 0;
        let cut = (0..3600).find(|&second| {
            let now = Mono::ZERO.after(Duration::from_secs(second));
            let (silence, repeats) = kernel(second);
            now >= schedule.due && {
                queries += 1;
                schedule.has_vanished(Contact { silence: Duration::from_secs(silence), repeats }, now)
            }
        });
        (cut, queries)
    }

    #[test]
    fn a_peer_that_ignores_data_is_cut_within_a_minute_of_its_last_packet() {
        for last in 0..200 {
            let (cut, _) = run_for_an_hour(|second| if second > last { (second - last, 9) } else { (0, 0) });
            assert!(cut.is_some_and(|cut| (55..60).contains(&(cut - last))), "{last}: {cut:?}");
        }
    }

    #[test]
    fn a_peer_that_does_not_read_but_answers_probes_is_never_cut() {
        assert_eq!(run_for_an_hour(|second| (second % 120, 0)).0, None);
        assert_eq!(
            run_for_an_hour(|second| (second % 240, u8::from(second % 240 >= 120))).0,
            None,
            "lost probes"
        );
        assert_eq!(run_for_an_hour(|second| (second % 120, if second % 120 == 119 { 9 } else { 0 })).0, None);
    }

    #[test]
    fn a_busy_connection_costs_about_one_query_a_minute() {
        assert_eq!(run_for_an_hour(|_| (0, 0)), (None, 65));
    }
}
