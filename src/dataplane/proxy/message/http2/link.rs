//! What the streams of one HTTP/2 connection share with the task that drives it: their received data, their windows, and
//! which of them wait for the peer (ADR 0048).

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::Bytes;
use h2::RecvStream;
use http::HeaderMap;
use slab::Slab;

use super::{
    backlog::Backlog,
    head_limit::PeerLimit,
    peer_window::{self, PeerWindow},
    window,
};
use crate::message::waker::WakerSlot;
use outrigger_rt::clock;
use outrigger_types::Mono;

/// A stream that was read by this many bytes may need a larger window.
const BULK: u32 = window::BASE / 2;
/// A sender that has waited this long for the peer's window counts as stalled.
const STALLED_AFTER: Duration = Duration::from_millis(100);
/// How often a link without a driver does the driver's work for its streams.
const UPKEEP_INTERVAL: Duration = Duration::from_millis(50);

thread_local! {
    /// The part of [`window::BUDGET`] that this worker has granted.
    static GRANTED: Cell<u64> = const { Cell::new(0) };
}

/// The shared state of one connection.
#[derive(Default)]
pub(crate) struct Link {
    streams: RefCell<Slab<Entry>>,
    /// Bytes by which the window of each stream exceeds [`window::BASE`].
    extra: Cell<u32>,
    /// Number of the current measurement, and the most that a stream was read during it.
    sample: Cell<(u32, u32)>,
    /// The senders that have had to wait for the peer's window, and since when they are waiting now.
    blocked: RefCell<Slab<Option<Mono>>>,
    /// Whether the peer's connection window is so large that stalled streams do not use it up.
    pub(super) is_peer_isolating: Cell<bool>,
    /// Only counted for an endpoint that is not isolating.
    pub(super) peer_window: PeerWindow,
    /// What the peer has announced so far about the heads that it accepts.
    pub(crate) head_limit: Cell<PeerLimit>,
    /// Whether both sides have agreed on [blocks](super::field_block).
    pub(crate) takes_blocks: Cell<bool>,
    /// Whether a head was sent.
    pub(super) has_sent_head: Cell<bool>,
    /// Number of DATA frames that were received, and of small ones among them. Both wrap around.
    pub(super) frames: Cell<(u32, u32)>,
    /// Whether bytes were read or written since this was last reset.
    pub(super) has_moved: Cell<bool>,
    /// Number of small frames that may be read before the streams have had their turn.
    pub(super) allowance: Cell<u32>,
    /// Wakes the driver when the budget is exceeded.
    pub(super) driver: WakerSlot,
}

#[derive(Default)]
struct Entry {
    /// `None` until the head was received.
    receive: Option<RecvStream>,
    /// Data that was taken from h2 and not read.
    joined: Backlog,
    /// The reader, if it has waited for h2 since it last got data.
    reader: Option<Waker>,
    /// The largest `extra` that the stream has had; the peer may have used it.
    granted: u32,
    read: u32,
    /// Number of a measurement, and the bytes read during it.
    sample: (u32, u32),
}

/// What is known about the peer of a connection.
#[derive(Clone, Copy)]
pub(crate) struct Peer {
    is_isolating: bool,
    takes_blocks: bool,
    head_limit: PeerLimit,
}

impl Link {
    /// Returns a link for streams on a connection that another worker drives, which cannot reach them.
    #[expect(clippy::disallowed_methods, reason = "ends one interval after the link was dropped")]
    pub(crate) fn without_driver(peer: Peer) -> Rc<Self> {
        let link = Rc::new(Self {
            is_peer_isolating: Cell::new(peer.is_isolating),
            takes_blocks: Cell::new(peer.takes_blocks),
            head_limit: Cell::new(peer.head_limit),
            has_sent_head: Cell::new(true),
            ..Self::default()
        });
        let kept = Rc::downgrade(&link);
        tokio::task::spawn_local(async move {
            loop {
                tokio::time::sleep(UPKEEP_INTERVAL).await;
                let Some(link) = kept.upgrade() else { return };
                link.join_frames();
                link.renew_windows();
            }
        });
        link
    }

    /// Returns what [`Self::without_driver`] needs.
    pub(crate) fn peer(&self) -> Peer {
        Peer {
            is_isolating: self.is_peer_isolating.get(),
            takes_blocks: self.takes_blocks.get(),
            head_limit: self.head_limit.get(),
        }
    }

    /// Lets h2 read nothing in this poll of the connection. An attempt wakes the driver again.
    pub(crate) fn pause_reading(&self) {
        self.allowance.set(0);
    }

    /// Whether a stalled sender may have used up the peer's connection window, which all streams need, or several soon may.
    pub(crate) fn is_congested(&self, now: Mono) -> bool {
        let blocked = self.blocked.borrow();
        let is_stalled = |since: &Option<Mono>| since.is_some_and(|since| now.since(since) >= STALLED_AFTER);
        blocked.len() >= 2 || blocked.iter().any(|(_, since)| is_stalled(since))
    }

    /// Whether the windows of an endpoint have room for a new stream with a body of `length` bytes. If so, that must be sent.
    pub(super) fn takes_at_once(&self, length: usize) -> bool {
        let stream_window = self.head_limit.get().stream_window.unwrap_or(peer_window::DEFAULT);
        let fits = |length| length <= stream_window && self.peer_window.try_promise(length);
        self.is_peer_isolating.get() || u32::try_from(length).is_ok_and(fits)
    }

    /// Returns the window of each stream.
    pub(super) fn window(&self) -> u32 {
        window::BASE + self.extra.get()
    }

    /// Whether larger windows take at most half of what is left of the budget, so that other connections can grow, too.
    pub(super) fn can_afford(&self, window: u32) -> bool {
        let streams = self.streams.borrow();
        let costs =
            streams.iter().map(|(_, entry)| u64::from((window - window::BASE).saturating_sub(entry.granted)));
        GRANTED.get() + 2 * costs.sum::<u64>() <= window::BUDGET
    }

    /// Whether the windows have to return to their base size.
    pub(super) fn is_over_budget(&self) -> bool {
        self.extra.get() > 0 && GRANTED.get() > window::BUDGET
    }

    /// Records the window that the peer is told.
    pub(super) fn set_window(&self, window: u32) {
        self.extra.set(window - window::BASE);
        self.streams.borrow_mut().iter_mut().for_each(|(_, entry)| entry.grant(self.extra.get()));
    }

    /// Returns the most that a large body was read since the last call.
    pub(super) fn take_sample(&self) -> u32 {
        self.sample.replace((self.sample.get().0.wrapping_add(1), 0)).1
    }

    /// Joins the small frames that wait for their readers. In h2 each one costs 256 bytes, and keeps the buffer that it was
    /// read into.
    pub(super) fn join_frames(&self) {
        for (_, Entry { receive, joined, reader, .. }) in self.streams.borrow_mut().iter_mut() {
            let Some(receive) = receive else { continue };
            let mut cx = Context::from_waker(reader.as_ref().unwrap_or(Waker::noop()));
            // h2 reports the end or an error again.
            while let Poll::Ready(Some(Ok(data))) = receive.poll_data(&mut cx) {
                joined.push(data);
            }
            reader.iter().filter(|_| !joined.is_empty()).for_each(Waker::wake_by_ref);
        }
    }

    pub(super) fn streams(&self) -> usize {
        self.streams.borrow().len()
    }

    /// Lets h2 check which windows need an update. It does not when they shrink, and a stream would then wait forever.
    pub(super) fn renew_windows(&self) {
        let mut streams = self.streams.borrow_mut();
        let shrunk = streams.iter_mut().filter(|(_, entry)| entry.read >= BULK);
        for receive in shrunk.filter_map(|(_, entry)| entry.receive.as_mut()) {
            // Releasing nothing cannot fail.
            let _ = receive.flow_control().release_capacity(0);
        }
    }
}

impl Entry {
    fn grant(&mut self, extra: u32) {
        if extra > self.granted {
            GRANTED.set(GRANTED.get() + u64::from(extra - self.granted));
            self.granted = extra;
        }
    }

    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        let Some(receive) = &mut self.receive else { return Poll::Ready(None) };
        let polled = match self.joined.pop() {
            None => receive.poll_data(cx),
            Some(piece) => Poll::Ready(Some(Ok(piece))),
        };
        self.reader = polled.is_pending().then(|| cx.waker().clone());
        if let Poll::Ready(Some(Ok(data))) = &polled {
            // An error means that the stream has closed, which the next poll reports.
            let _ = receive.flow_control().release_capacity(data.len());
        }
        polled
    }
}

/// The receiving side of a stream. Flow control stops the peer while it is not read.
pub(crate) struct Inflow {
    link: Rc<Link>,
    key: usize,
}

impl Inflow {
    /// Registers a stream on which the peer may send data from now on.
    pub(crate) fn new(link: &Rc<Link>) -> Self {
        let mut entry = Entry::default();
        entry.grant(link.extra.get());
        if link.is_over_budget() {
            link.driver.wake();
        }
        Self { link: Rc::clone(link), key: link.streams.borrow_mut().insert(entry) }
    }

    /// Adds the stream when its head was received.
    pub(crate) fn with(self, receive: RecvStream) -> Self {
        self.link.streams.borrow_mut()[self.key].receive = Some(receive);
        self
    }

    pub(super) fn link(&self) -> &Rc<Link> {
        &self.link
    }

    pub(super) fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        let entry = &mut self.link.streams.borrow_mut()[self.key];
        let polled = entry.poll_data(cx);
        if let Poll::Ready(Some(Ok(data))) = &polled {
            let count = u32::try_from(data.len()).unwrap_or(u32::MAX);
            entry.read = entry.read.saturating_add(count);
            if entry.read >= BULK {
                let (number, most) = self.link.sample.get();
                let before = if entry.sample.0 == number { entry.sample.1 } else { 0 };
                entry.sample = (number, before.saturating_add(count));
                self.link.sample.set((number, most.max(entry.sample.1)));
            }
        }
        polled
    }

    pub(super) fn poll_trailers(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<HeaderMap>, h2::Error>> {
        let receive = &mut self.link.streams.borrow_mut()[self.key].receive;
        receive.as_mut().map_or(Poll::Ready(Ok(None)), |receive| receive.poll_trailers(cx))
    }

    pub(super) fn is_end_stream(&self) -> bool {
        let entry = &self.link.streams.borrow()[self.key];
        entry.joined.is_empty() && entry.receive.as_ref().is_none_or(RecvStream::is_end_stream)
    }
}

impl Drop for Inflow {
    fn drop(&mut self) {
        let entry = self.link.streams.borrow_mut().remove(self.key);
        if entry.granted > 0 {
            GRANTED.set(GRANTED.get() - u64::from(entry.granted));
        }
    }
}

/// Tells the connection when one sender waits for the peer's window, unless that cannot affect other streams.
pub(super) struct Outflow {
    link: Rc<Link>,
    /// `None` until it first waits.
    key: Option<usize>,
}

impl Outflow {
    pub(super) fn new(link: Rc<Link>) -> Self {
        Self { link, key: None }
    }

    pub(super) fn link(&self) -> &Link {
        &self.link
    }

    pub(super) fn on_blocked(&mut self) {
        if self.link.is_peer_isolating.get() {
            return;
        }
        let mut blocked = self.link.blocked.borrow_mut();
        let key = *self.key.get_or_insert_with(|| blocked.insert(None));
        blocked[key].get_or_insert_with(clock::now);
    }

    pub(super) fn on_sent(&self) {
        if let Some(key) = self.key {
            self.link.blocked.borrow_mut()[key] = None;
        }
    }
}

impl Drop for Outflow {
    fn drop(&mut self) {
        if let Some(key) = self.key {
            self.link.blocked.borrow_mut().remove(key);
        }
    }
}
