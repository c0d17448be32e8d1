//! The waker of a connection to an endpoint, which two tasks may drive: one reads the response, one sends the request.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Wake, Waker},
};

/// A task that drives the connection.
#[derive(Clone, Copy)]
pub(super) enum Driver {
    Reader,
    Uploader,
}

/// Wakes both tasks. The lock is never contended, but a waker must be usable from any thread.
#[derive(Default)]
pub(super) struct Wakers(Mutex<Waiting>);

#[derive(Default)]
struct Waiting {
    tasks: [Option<Waker>; 2],
    was_woken: bool,
}

impl Wakers {
    pub(super) fn set(&self, driver: Driver, waker: Option<Waker>) {
        self.lock().tasks[driver as usize] = waker;
    }

    /// Whether there was a wake since the last call.
    pub(super) fn take_woken(&self) -> bool {
        std::mem::take(&mut self.lock().was_woken)
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wake for Wakers {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let waiting = std::mem::replace(&mut *self.lock(), Waiting { tasks: [None, None], was_woken: true });
        waiting.tasks.into_iter().flatten().for_each(Waker::wake);
    }
}
