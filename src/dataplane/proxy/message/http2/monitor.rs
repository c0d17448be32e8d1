//! The work of a connection's driver besides polling h2: PINGs that detect a dead peer and measure the link, the size of
//! the windows, and the frames that wait for their readers.

use std::{
    future::Future,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use h2::{Ping, PingPong};
use tokio::time::{Sleep, sleep};

use super::{link::Link, window};
use outrigger_rt::clock;
use outrigger_types::Mono;

/// A peer that does not acknowledge a PING for this long counts as dead. Long enough for a short pause of the peer.
const PING_TIMEOUT: Duration = Duration::from_secs(60);
/// Waiting frames are joined after this many small ones, or after one for each stream if that is more.
const JOIN_AFTER: usize = 64;
/// Small frames that h2 reads at once.
const FRAMES_PER_POLL: u32 = 1024;
/// Pause between two measurements of a short link.
const SHORT_LINK_PAUSE: Duration = Duration::from_secs(10);

pub(crate) struct Monitor {
    link: Rc<Link>,
    pings: Option<PingPong>,
    interval: Duration,
    timer: Pin<Box<Sleep>>,
    /// When the PING was sent that is not acknowledged yet.
    ping_sent: Option<Mono>,
    /// The shortest round trip so far.
    round_trip: Duration,
    next_sample: Mono,
    /// Number of DATA frames at the last acknowledgement.
    frames_at_pong: u32,
    /// Number of small frames when they were last joined.
    frames_at_join: u32,
    has_shrunk: bool,
}

impl Monitor {
    /// Creates the monitor of a connection that gets a PING every `interval`.
    pub(crate) fn new(link: Rc<Link>, pings: Option<PingPong>, interval: Duration) -> Self {
        Self {
            link,
            pings,
            interval,
            timer: Box::pin(sleep(interval)),
            ping_sent: None,
            round_trip: Duration::MAX,
            next_sample: Mono::ZERO,
            frames_at_pong: 0,
            frames_at_join: 0,
            has_shrunk: false,
        }
    }

    /// Must be called before each poll of the connection. `set_window` tells the peer the window of all streams, and
    /// returns false if it cannot yet. Completes when the peer did not respond to a PING in time; PINGs for that are only
    /// sent while `should_ping` returns true.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        should_ping: impl Fn() -> bool,
        mut set_window: impl FnMut(u32) -> bool,
    ) -> Poll<()> {
        self.link.driver.register(cx);
        self.link.allowance.set(FRAMES_PER_POLL);
        let small = self.link.frames.get().1;
        if small.wrapping_sub(self.frames_at_join) as usize >= JOIN_AFTER.max(self.link.streams()) {
            self.frames_at_join = small;
            self.link.join_frames();
        }
        if self.link.is_over_budget() && set_window(window::BASE) {
            self.link.set_window(window::BASE);
            self.has_shrunk = true;
        }
        loop {
            let Some(pings) = &mut self.pings else { return Poll::Pending };
            if let Some(sent) = self.ping_sent {
                match pings.poll_pong(cx) {
                    Poll::Ready(Ok(_)) => self.on_pong(sent, &mut set_window),
                    // The connection has closed, and reports that itself.
                    Poll::Ready(Err(_)) => return Poll::Pending,
                    Poll::Pending => return self.timer.as_mut().poll(cx),
                }
            } else if self.wants_sample() {
                self.ping(true);
            } else {
                ready!(self.timer.as_mut().poll(cx));
                self.ping(should_ping());
            }
        }
    }

    /// Whether a PING is not acknowledged yet.
    pub(crate) fn awaits_pong(&self) -> bool {
        self.ping_sent.is_some()
    }

    /// Must be called after each poll of the connection, in which the peer may have acknowledged a smaller window.
    pub(crate) fn after_poll(&self) {
        self.link.peer_window.after_poll();
        // Not after each poll: h2 wakes the driver for windows of ended streams, which it never renews.
        if self.link.has_moved.take() && self.has_shrunk {
            self.link.renew_windows();
        }
    }

    /// Whether a large body is read, and the link should be measured.
    fn wants_sample(&self) -> bool {
        // gRPC servers only accept a PING if they have sent data since the last one (gRFC A8).
        self.link.frames.get().0 != self.frames_at_pong
            && self.link.take_sample() > 0
            && clock::now() >= self.next_sample
    }

    fn ping(&mut self, is_wanted: bool) {
        let is_sent =
            is_wanted && self.pings.as_mut().is_some_and(|pings| pings.send_ping(Ping::opaque()).is_ok());
        self.ping_sent = is_sent.then(clock::now);
        self.link.take_sample();
        self.timer.set(sleep(if is_sent { PING_TIMEOUT } else { self.interval }));
    }

    fn on_pong(&mut self, sent: Mono, mut set_window: impl FnMut(u32) -> bool) {
        let (now, link) = (clock::now(), &self.link);
        self.ping_sent = None;
        self.timer.set(sleep(self.interval));
        self.frames_at_pong = link.frames.get().0;
        self.round_trip = self.round_trip.min(now.since(sent));
        if self.round_trip < window::LONG_ROUND_TRIP {
            self.next_sample = now.after(SHORT_LINK_PAUSE);
            return;
        }
        let grown = window::grown(link.window(), link.take_sample(), |window| link.can_afford(window));
        if grown > link.window() && set_window(grown) {
            link.set_window(grown);
        } else {
            self.next_sample = now.after(2 * self.round_trip);
        }
    }
}
