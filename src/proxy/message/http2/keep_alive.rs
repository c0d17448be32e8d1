//! HTTP/2 keep-alive: detects a dead peer with PINGs.

use std::{
    future::Future,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use h2::{Ping, PingPong};
use tokio::time::{Sleep, sleep};

use super::PING_TIMEOUT;

/// Sends PINGs at an interval.
pub(crate) struct KeepAlive {
    pings: PingPong,
    interval: Duration,
    timer: Pin<Box<Sleep>>,
    awaits_pong: bool,
}

impl KeepAlive {
    pub(crate) fn new(pings: PingPong, interval: Duration) -> Self {
        Self { pings, interval, timer: Box::pin(sleep(interval)), awaits_pong: false }
    }

    /// Completes when the peer did not respond to a PING in time. PINGs are sent only while `should_ping` returns true.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, should_ping: impl Fn() -> bool) -> Poll<()> {
        loop {
            if self.awaits_pong {
                match self.pings.poll_pong(cx) {
                    Poll::Ready(Ok(_)) => self.reset_timer(self.interval),
                    // The connection has closed, and reports that itself.
                    Poll::Ready(Err(_)) => return Poll::Pending,
                    Poll::Pending => return self.timer.as_mut().poll(cx),
                }
                self.awaits_pong = false;
            }
            ready!(self.timer.as_mut().poll(cx));
            self.awaits_pong = should_ping() && self.pings.send_ping(Ping::opaque()).is_ok();
            self.reset_timer(if self.awaits_pong { PING_TIMEOUT } else { self.interval });
        }
    }

    fn reset_timer(&mut self, time: Duration) {
        self.timer.set(sleep(time));
    }
}
