//! Named tasks of one part of the control plane.

use std::{future::Future, time::Duration};

use tokio::task::JoinSet;

use super::Spawner;

/// Tasks that are stopped and joined together. Dropping it aborts those that still run.
#[derive(Debug, Default)]
pub struct Tasks(JoinSet<&'static str>);

impl Tasks {
    /// Spawns `work` on the current runtime as the task `name`.
    pub fn spawn(&mut self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        self.spawn_at(&Spawner::here(), name, work);
    }

    /// Spawns `work` on the runtime of `place` as the task `name`.
    pub fn spawn_at(
        &mut self,
        place: &Spawner,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        place.spawn(&mut self.0, async move {
            work.await;
            name
        });
    }

    /// Waits for all tasks to end by themselves, at most `limit`, then aborts the rest. A panic of one task is logged
    /// and does not stop the others.
    pub async fn finish(mut self, limit: Duration) {
        let all = async {
            while let Some(ended) = self.0.join_next().await {
                match ended {
                    Ok(name) => tracing::debug!(task = name, "background task ended"),
                    Err(error) if error.is_panic() => tracing::error!(%error, "task panicked"),
                    Err(_) => {}
                }
            }
        };
        if tokio::time::timeout(limit, all).await.is_err() {
            tracing::warn!(tasks = self.0.len(), "tasks did not end in time; aborting them");
        }
    }
}
