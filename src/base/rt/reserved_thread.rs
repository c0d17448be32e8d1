//! A thread that is reserved for a few tasks.

use std::{io, pin::Pin, time::Duration};

use tokio::{
    runtime::{Builder, Handle, Runtime},
    task::JoinSet,
};

use crate::allocator::{self, Demand};

/// A runtime with one thread, for tasks that must not wait for others. Its owner shuts it down outside of async code.
#[derive(Debug)]
pub struct ReservedThread(Runtime);

/// A handle to spawn tasks on a runtime from any thread; clones are cheap.
#[derive(Clone, Debug)]
pub struct Spawner(pub(super) Handle);

impl ReservedThread {
    /// Starts the thread `name`.
    ///
    /// # Errors
    /// The operating system cannot create the thread.
    pub fn start(name: &'static str) -> io::Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name(name).enable_all().build()?;
        // Not for the threads of its blocking work.
        runtime.spawn(async { allocator::prepare_for(Demand::Messages) });
        Ok(Self(runtime))
    }

    /// Returns a handle to spawn tasks on this thread.
    pub fn spawner(&self) -> Spawner {
        Spawner(self.0.handle().clone())
    }

    /// The runtime of this thread.
    pub fn handle(&self) -> &Handle {
        self.0.handle()
    }

    /// Shuts the runtime down and aborts its tasks. Waits for blocking work for at most `timeout`.
    pub fn shutdown(self, timeout: Duration) {
        self.0.shutdown_timeout(timeout);
    }
}

impl Spawner {
    /// Returns a handle of the current runtime.
    ///
    /// # Panics
    /// Outside of a runtime.
    pub fn current() -> Self {
        Self(Handle::current())
    }

    /// Runs `work` on that runtime and waits for it. Sockets that it opens and tasks that it starts stay on that
    /// runtime. `None` if the runtime is shutting down or `work` panicked. Dropping the future aborts `work`.
    pub async fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> Option<T> {
        let mut task = JoinSet::new();
        self.spawn(&mut task, work);
        task.join_next().await?.ok()
    }

    /// Spawns `work` on that runtime, as one of `tasks`.
    pub fn spawn<T: Send + 'static>(
        &self,
        tasks: &mut JoinSet<T>,
        work: impl Future<Output = T> + Send + 'static,
    ) {
        // tokio compiles its machinery for tasks once for each type of future, so all futures get the same type.
        let work: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(work);
        tasks.spawn_on(work, &self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn thread() -> Option<String> {
        std::thread::current().name().map(str::to_owned)
    }

    #[test]
    fn tasks_spawned_from_another_runtime_run_on_the_reserved_thread() {
        let reserved = ReservedThread::start("reserved").unwrap();
        let spawner = reserved.spawner();
        let caller = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let found = caller.block_on(spawner.run(async {
            // Tasks that it starts stay on the thread as well.
            let mut inner = JoinSet::new();
            inner.spawn(async { thread() });
            (thread(), inner.join_next().await.unwrap().unwrap())
        }));
        let name = Some("reserved".to_owned());
        assert_eq!(found, Some((name.clone(), name)));
        reserved.shutdown(Duration::from_secs(10));
        assert_eq!(caller.block_on(spawner.run(async {})), None);
    }
}
