//! The caller's end of a link: one connection from a worker to the sidecar of an endpoint, for questions and offers.

pub(crate) mod wire;

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    future::poll_fn,
    rc::Rc,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use rustc_hash::FxHashMap;

use self::wire::Wire;
use crate::message::waker::WakerSlot;
use outrigger_identity::{Alpn, PeerTls, TlsRefusal};
use outrigger_net::{
    dial,
    tls::{self, TlsTarget},
};
use outrigger_policy::{
    queue::{
        GRANT_HOLD, Leaving,
        wire::{Answer, Question},
    },
    usual::RequestKind,
};
use outrigger_rt::clock;
use outrigger_snapshot::{Cluster, ClusterLive, Endpoint, TlsEpoch};
use outrigger_types::{EndpointAddress, Mono};

/// A link in any state. One that has closed is replaced by a new one.
pub(crate) struct Link {
    state: Cell<State>,
    epoch: TlsEpoch,
    /// When the link closes, the next one may be opened from then on.
    reopens_at: Cell<Mono>,
    /// Since when an answer or the handshake is due, and nothing was received.
    silent_since: Cell<Option<Mono>>,
    unsent: RefCell<Vec<u8>>,
    task: WakerSlot,
    /// The questions without an answer, by their ID.
    open: RefCell<FxHashMap<u32, (Rc<Inbox>, u64)>>,
    last_id: Cell<u32>,
    last_used: Cell<Mono>,
    /// Granted offers that are withdrawn later, with the time.
    kept: RefCell<Vec<(u32, Mono)>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Connecting,
    Up,
    /// All questions get this reply.
    Closed(Reply),
}

/// What a question gets, exactly once.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reply {
    Answer(Answer),
    /// The link has closed, or could not be opened.
    Lost,
    /// The endpoint has no sidecar, or one that does not know links.
    Unsupported,
}

/// Takes the replies for one request, each with the tag of its question.
#[derive(Default)]
pub(super) struct Inbox {
    replies: RefCell<VecDeque<(u64, Reply)>>,
    task: WakerSlot,
}

impl Inbox {
    /// Cancel-safe.
    pub(super) async fn receive(&self) -> (u64, Reply) {
        poll_fn(|cx| {
            self.task.register(cx);
            self.replies.borrow_mut().pop_front().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    fn add(&self, tag: u64, reply: Reply) {
        self.replies.borrow_mut().push_back((tag, reply));
        self.task.wake();
    }
}

/// A question that was put. Dropping it withdraws an offer, and forgets a reply that was not read.
pub(crate) struct Pending {
    link: Rc<Link>,
    id: u32,
    is_offer: bool,
    inbox: Rc<Inbox>,
    tag: u64,
    leaving: Leaving,
}

impl Pending {
    /// Ends an offer whose request goes on elsewhere. Dropping it says that the client has given up.
    pub(crate) fn withdraw(mut self) {
        self.leaving = Leaving::Elsewhere;
    }

    /// For a TCP connection that has used its grant. It may have taken that of another connection, which then needs this one.
    pub(crate) fn keep(mut self) {
        self.is_offer = false;
        self.link.kept.borrow_mut().push((self.id, clock::now().after(GRANT_HOLD)));
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.link.open.borrow_mut().remove(&self.id);
        self.inbox.replies.borrow_mut().retain(|(tag, _)| *tag != self.tag);
        if self.is_offer {
            self.link.send(Question::Withdraw { id: self.id, leaving: self.leaving });
        }
    }
}

impl Link {
    /// Begins to connect to the sidecar of `endpoint`. `sidecar` stands for this process.
    #[expect(
        clippy::disallowed_methods,
        reason = "drives a connection on the worker's runtime, until it is idle"
    )]
    pub(crate) fn open(endpoint: &Endpoint, cluster: &Cluster, sidecar: u64) -> Rc<Self> {
        let now = clock::now();
        let link = Rc::new(Self {
            state: Cell::new(State::Connecting),
            epoch: cluster.tls.epoch(),
            reopens_at: Cell::new(now.after(REOPEN_DELAY)),
            silent_since: Cell::new(Some(now)),
            unsent: RefCell::new(Question::Hello(sidecar).encode().into()),
            task: WakerSlot::default(),
            open: RefCell::default(),
            last_id: Cell::new(PING),
            last_used: Cell::new(now),
            kept: RefCell::default(),
        });
        match cluster.tls.sidecar(&endpoint.address) {
            Some((address, peer)) => {
                let service = Arc::clone(&cluster.live);
                tokio::task::spawn_local(Rc::clone(&link).run(address, Arc::clone(peer), service));
            }
            None => link.close(Reply::Unsupported),
        }
        link
    }

    /// Whether it is still the link to use. One with other trust settings serves its offers until they end.
    pub(crate) fn is_current(&self, cluster: &Cluster, now: Mono) -> bool {
        self.epoch == cluster.tls.epoch()
            && !(matches!(self.state.get(), State::Closed(_)) && now >= self.reopens_at.get())
    }

    /// Whether the endpoint has lately shown that it knows nothing of links and conditions.
    #[inline]
    pub(crate) fn is_unsupported(&self, now: Mono) -> bool {
        self.state.get() == State::Closed(Reply::Unsupported) && now < self.reopens_at.get()
    }

    /// Whether the sidecar answers questions. Takes a few seconds at most. Cancel-safe.
    pub(crate) async fn works(self: &Rc<Self>) -> bool {
        let inbox = Rc::default();
        let _pending = self.put(|id| Question::Ask { id, kind: RequestKind::CONNECTION }, &inbox, 0);
        matches!(inbox.receive().await, (_, Reply::Answer(_)))
    }

    pub(super) fn is_up(&self) -> bool {
        self.state.get() != State::Connecting
    }

    /// Whether an answer can be expected in a moment.
    pub(super) fn is_responsive(&self, now: Mono) -> bool {
        self.silent_since.get().is_none_or(|since| now.since(since) < OVERDUE)
    }

    /// Sends the question with the next ID. Its reply goes to `inbox`, with `tag`.
    pub(super) fn put(
        self: &Rc<Self>,
        question: impl FnOnce(u32) -> Question,
        inbox: &Rc<Inbox>,
        tag: u64,
    ) -> Pending {
        let id = self.last_id.get().wrapping_add(1).max(PING + 1);
        let (question, now) = (question(id), clock::now());
        self.last_id.set(id);
        self.last_used.set(now);
        let is_offer = matches!(question, Question::Offer { .. });
        if let State::Closed(reply) = self.state.get() {
            inbox.add(tag, reply);
        } else {
            self.open.borrow_mut().insert(id, (Rc::clone(inbox), tag));
            self.silent_since.set(self.silent_since.get().or((!is_offer).then_some(now)));
            self.send(question);
        }
        Pending {
            link: Rc::clone(self),
            id,
            is_offer,
            inbox: Rc::clone(inbox),
            tag,
            leaving: Leaving::GaveUp,
        }
    }

    fn send(&self, question: Question) {
        if !matches!(self.state.get(), State::Closed(_)) {
            self.unsent.borrow_mut().extend(question.encode());
            self.task.wake();
        }
    }

    fn close(&self, reply: Reply) {
        self.state.set(State::Closed(reply));
        self.silent_since.set(None);
        if reply == Reply::Unsupported {
            self.reopens_at.set(clock::now().after(UNSUPPORTED_MEMORY));
        }
        self.unsent.take();
        self.open.take().into_values().for_each(|(inbox, tag)| inbox.add(tag, reply));
    }

    async fn run(self: Rc<Self>, address: EndpointAddress, peer: Arc<PeerTls>, service: Arc<ClusterLive>) {
        let Ok(stream) = dial(&address, SILENCE_TIMEOUT).await else { return self.close(Reply::Lost) };
        let stream = match tls::connect(stream, TlsTarget::Peer(&peer), Alpn::Queue, SILENCE_TIMEOUT).await {
            Ok(stream) if tls::negotiated(&stream) == Some(Alpn::Queue) => stream,
            Err(error) if error.reason != TlsRefusal::Alpn => return self.close(Reply::Lost),
            Ok(_) | Err(_) => return self.close(Reply::Unsupported),
        };
        self.state.set(State::Up);
        // The first answers also wait for the other end of the handshake.
        self.silent_since.set(None);
        let mut wire = Wire::new(stream);
        let mut ticks = tokio::time::interval_at(clock::instant(clock::now().after(TICK)), TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        poll_fn(|cx| {
            self.task.register(cx);
            loop {
                wire.unsent.append(&mut self.unsent.borrow_mut());
                match wire.poll_message(cx) {
                    Poll::Ready(Ok(message)) => self.receive(Answer::decode(message), &service),
                    Poll::Ready(Err(_)) => return Poll::Ready(()),
                    Poll::Pending if ticks.poll_tick(cx).is_pending() => return Poll::Pending,
                    Poll::Pending if !self.stays_open(clock::now()) => return Poll::Ready(()),
                    Poll::Pending => {}
                }
            }
        })
        .await;
        self.close(Reply::Lost);
    }

    fn receive(&self, message: Option<(u32, Answer)>, service: &ClusterLive) {
        let asked_at = self.silent_since.take();
        let Some((id, answer)) = message else { return };
        if let (Answer::Load(_), Some(asked_at), now) = (answer, asked_at, clock::now()) {
            service.asking().note_round_trip(now.since(asked_at), now);
        }
        let asker = self.open.borrow_mut().remove(&id);
        asker.inspect(|(inbox, tag)| inbox.add(*tag, Reply::Answer(answer)));
    }

    /// Does what is due. Returns false if the link is idle, or the other end is silent.
    fn stays_open(&self, now: Mono) -> bool {
        for (id, _) in self.kept.borrow_mut().extract_if(.., |(_, until)| now >= *until) {
            self.send(Question::Withdraw { id, leaving: Leaving::Elsewhere });
        }
        let is_in_use = !self.open.borrow().is_empty();
        match self.silent_since.get() {
            Some(since) => now.since(since) < SILENCE_TIMEOUT,
            None if is_in_use => {
                self.last_used.set(now);
                self.silent_since.set(Some(now));
                self.send(Question::Ask { id: PING, kind: RequestKind::CONNECTION });
                true
            }
            None => now.since(self.last_used.get()) < IDLE_TIMEOUT,
        }
    }
}

/// The ID of the question that only shows whether the other end lives.
const PING: u32 = 0;
const TICK: Duration = Duration::from_secs(2);
/// A link that owes an answer for this long is not waited for, and after the next time it is closed.
const OVERDUE: Duration = Duration::from_millis(500);
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// Half of the time after which the other end closes a silent link.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The shortest time between two links to one sidecar.
const REOPEN_DELAY: Duration = Duration::from_millis(500);
const UNSUPPORTED_MEMORY: Duration = Duration::from_secs(30);
