//! Runs long synchronous work without blocking the rest of the runtime.

use tokio::{
    runtime::{Handle, RuntimeFlavor},
    task::JoinHandle,
};

/// Runs `work` on the thread of the calling task, while another thread takes over the rest of the runtime: timers,
/// sockets and other tasks continue. Only other branches of the same task (as in a `select!`) wait.
///
/// For work that grows with the configuration. The caller owns the work and runs one piece at a time. On a
/// single-threaded runtime, as in tests, `work` blocks all other tasks.
pub fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|handle| handle.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        Ok(_) | Err(_) => work(),
    }
}

/// Starts `work`, which may block, on the pool of the runtime. It cannot be cancelled, so the caller must wait for it
/// before it starts more of the same.
#[must_use = "whoever starts the work waits for it"]
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    // Boxed for the same reason as in `Spawner::spawn`.
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    tokio::task::spawn_blocking(work)
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, time::Duration};

    use super::*;

    #[test]
    fn other_tasks_keep_running_during_blocking_work() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let (sender, receiver) = mpsc::channel();
        let (begun, begins) = tokio::sync::oneshot::channel();
        runtime.spawn(async move {
            // The other task has to run before this work can end.
            let received = run_blocking(|| {
                let _ = begun.send(());
                receiver.recv_timeout(Duration::from_secs(30))
            });
            received.unwrap();
        });
        runtime
            .block_on(runtime.spawn(async move {
                begins.await.unwrap();
                sender.send(()).unwrap();
            }))
            .unwrap();
    }

    #[tokio::test]
    async fn blocking_work_runs_without_a_multi_threaded_runtime() {
        assert_eq!(run_blocking(|| 7), 7);
    }
}
