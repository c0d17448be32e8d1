//! Lets several viewers share the answers to one question.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use tokio::sync::OnceCell;

use outrigger_rt::clock;
use outrigger_types::Mono;

/// The latest result of a question to all members, so that their load does not grow with the number of viewers.
pub(crate) struct Recent<T>(Mutex<Option<(Mono, Arc<Pending<T>>)>>);

type Pending<T> = OnceCell<Arc<T>>;

impl<T> Default for Recent<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> Recent<T> {
    /// The result of a question that was put a moment ago, or else that of `fetch`.
    pub(crate) async fn or_fetch(&self, fetch: impl Future<Output = T>) -> Arc<T> {
        let pending = {
            let (mut latest, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), clock::now());
            latest.take_if(|(asked, _)| now.since(*asked) >= SHARED_FOR);
            Arc::clone(&latest.get_or_insert_with(|| (now, Arc::default())).1)
        };
        Arc::clone(pending.get_or_init(|| async { Arc::new(fetch.await) }).await)
    }

    pub(crate) fn clear(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

/// A little less than the shortest interval of `top`.
const SHARED_FOR: Duration = Duration::from_millis(900);
