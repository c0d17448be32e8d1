//! Stall watchdog for bodies that wait for HTTP/2 flow control. The task that sends a body holds one piece until the
//! peer opens its window, and does not poll the body meanwhile. So the sweeper checks all such tasks, and aborts those
//! without progress.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    task::{Context, Waker},
    time::Duration,
};

use tokio::task::AbortHandle;

use outrigger_types::Mono;

/// Progress of a body on an HTTP/2 stream.
#[derive(Debug, Default)]
pub(crate) struct Flow {
    /// Since when the last piece has been waiting; `None` while the sender polls the body for more.
    blocked_since: Cell<Option<Mono>>,
    /// Maximum wait; without a limit the body is not watched.
    pub(super) timeout: Cell<Option<Duration>>,
    stalled: Cell<bool>,
    /// The task that serves the stream.
    task: RefCell<Option<Waker>>,
}

impl Flow {
    /// Creates a flow that may stall for at most `timeout`.
    pub(crate) fn with_timeout(timeout: Duration) -> Self {
        Self { timeout: Cell::new(Some(timeout)), ..Self::default() }
    }

    /// Records that the flow belongs to the task that is being polled.
    pub(crate) fn register_task(&self, cx: &Context<'_>) {
        self.task.borrow_mut().get_or_insert_with(|| cx.waker().clone());
    }

    /// Wakes the task.
    pub(crate) fn wake(&self) {
        if let Some(task) = &*self.task.borrow() {
            task.wake_by_ref();
        }
    }

    /// The sender polled for more, so the previous piece has been sent.
    pub(crate) fn on_poll(&self) {
        self.blocked_since.set(None);
    }

    /// A piece was passed to the sender.
    pub(crate) fn on_chunk(&self, now: Mono) {
        self.blocked_since.set(Some(now));
    }

    /// There was progress in the other direction of the request.
    pub(crate) fn on_reverse_progress(&self, now: Mono) {
        if self.blocked_since.get().is_some() {
            self.blocked_since.set(Some(now));
        }
    }

    /// Since when a piece has been waiting.
    pub(crate) fn blocked_since(&self) -> Option<Mono> {
        self.blocked_since.get()
    }

    /// Lets the watchdog abort the task, unless it makes progress at once.
    pub(crate) fn give_up(&self) {
        self.timeout.set(Some(Duration::ZERO));
        self.blocked_since.set(Some(Mono::ZERO));
    }

    /// Whether it was aborted because it stalled.
    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled.get()
    }

    fn is_timed_out(&self, now: Mono) -> bool {
        matches!((self.blocked_since.get(), self.timeout.get()), (Some(since), Some(timeout)) if now.since(since) > timeout)
    }
}

/// All flows of one worker that belong to a task.
#[derive(Default)]
pub(crate) struct StallWatchdog(RefCell<Vec<WatchedFlow>>);

struct WatchedFlow {
    flow: Rc<dyn AsRef<Flow>>,
    task: AbortHandle,
    /// Whether the last sweep found it timed out.
    was_late: bool,
}

impl StallWatchdog {
    /// Watches `flow` as long as `task` runs.
    pub(crate) fn watch(&self, flow: Rc<dyn AsRef<Flow>>, task: AbortHandle) {
        let mut flows = self.0.borrow_mut();
        // Most tasks end within milliseconds. Their memory should be used again while it is in the CPU's cache.
        if flows.len() == flows.capacity() {
            flows.retain(|watched| !watched.task.is_finished());
            let running = flows.len();
            flows.reserve(running);
        }
        flows.push(WatchedFlow { flow, task, was_late: false });
    }

    /// Wakes all tasks that serve streams.
    pub(crate) fn wake_all(&self) {
        for watched in self.0.borrow().iter() {
            let flow: &Flow = (*watched.flow).as_ref();
            flow.wake();
        }
    }

    /// Aborts the tasks whose flows stalled for too long. h2 then resets the stream, and dropping the body releases the
    /// other side. That takes two sweeps: a request's own idle timer expires at the same time, and must come first to
    /// report a timeout instead of a reset.
    pub(crate) fn sweep(&self, now: Mono) {
        self.0.borrow_mut().retain_mut(|watched| {
            if watched.task.is_finished() {
                return false;
            }
            let flow: &Flow = (*watched.flow).as_ref();
            let was_late = std::mem::replace(&mut watched.was_late, flow.is_timed_out(now));
            if !(was_late && watched.was_late) {
                return true;
            }
            tracing::debug!("HTTP/2 stream stalled: the flow-control window stayed closed");
            flow.stalled.set(true);
            watched.task.abort();
            false
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(10);

    impl AsRef<Flow> for Flow {
        fn as_ref(&self) -> &Flow {
            self
        }
    }

    fn at(seconds: u64) -> Mono {
        Mono::ZERO.after(Duration::from_secs(seconds))
    }

    #[test]
    fn a_flow_times_out_only_while_a_chunk_is_unconsumed() {
        let flow = Flow::with_timeout(LIMIT);
        assert!(!flow.is_timed_out(at(1000)), "a flow must not time out before its first chunk");
        flow.on_chunk(at(1000));
        assert!(!flow.is_timed_out(at(1010)));
        assert!(flow.is_timed_out(at(1011)));
        flow.on_reverse_progress(at(1005));
        assert!(!flow.is_timed_out(at(1015)));
        flow.on_poll();
        assert!(!flow.is_timed_out(at(5000)), "the next poll must mark the chunk as consumed");
        flow.on_reverse_progress(at(5000));
        assert!(!flow.is_timed_out(at(9000)));
    }

    #[tokio::test]
    async fn only_the_task_of_a_stalled_flow_is_cancelled() {
        let flows = StallWatchdog::default();
        let (late, fresh) = (Rc::new(Flow::with_timeout(LIMIT)), Rc::new(Flow::with_timeout(LIMIT)));
        late.on_chunk(at(0));
        fresh.on_chunk(at(9));
        let tasks = [tokio::spawn(std::future::pending::<()>()), tokio::spawn(std::future::pending::<()>())];
        flows.watch(Rc::clone(&late) as Rc<dyn AsRef<Flow>>, tasks[0].abort_handle());
        flows.watch(Rc::clone(&fresh) as Rc<dyn AsRef<Flow>>, tasks[1].abort_handle());
        flows.sweep(at(11));
        assert!(!late.is_stalled(), "the timer of the request must get its turn");
        flows.sweep(at(11));
        let [first, second] = tasks;
        assert!(first.await.unwrap_err().is_cancelled());
        assert!(late.is_stalled() && !fresh.is_stalled());
        assert!(!second.is_finished());
        second.abort();
        assert!(second.await.is_err());
        flows.sweep(at(12));
        assert!(flows.0.borrow().is_empty(), "finished flows are removed");
    }
}
