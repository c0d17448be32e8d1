//! A request that waits at this sidecar, for a slot or a first instance: it is counted, it has its deadline, and it ends when
//! its client leaves.

use std::{convert::Infallible, rc::Rc, time::Duration};

use super::record::RequestRecord;
use crate::{
    message::{deadline::Deadline, error::ProxyError},
    upstream::attempt::before_sending,
};
use outrigger_rt::clock;
use outrigger_snapshot::Cluster;
use outrigger_types::Mono;

/// A FIN behind a body that nobody reads wakes no task.
const FIN_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Runs `work`, which waits for the service `cluster`. If an HTTP/1 client closes its sending direction meanwhile, its
/// connection ends, which drops the request. That is checked once more at the end.
///
/// # Errors
/// If the time of the request is up.
pub(super) async fn wait<T>(
    cluster: &Cluster,
    deadline: &mut Deadline,
    record: &mut RequestRecord,
    work: impl Future<Output = T>,
) -> Result<T, ProxyError> {
    let (connection, began) = (Rc::clone(&record.downstream.state), clock::now());
    let watch = record.is_http1().then(|| connection.leave_at_fin());
    let _recorded = (Recorded(record, began), cluster.begin_wait(began));
    let checking = async {
        while watch.is_some() {
            tokio::time::sleep(FIN_CHECK_INTERVAL).await;
        }
        std::future::pending::<Infallible>().await
    };
    let done = tokio::select! {
        biased;
        done = before_sending(deadline, work) => done.map_err(ProxyError::into_queue_timeout)?,
        never = checking => match never {},
    };
    if watch.is_some() {
        // The connection looks for a FIN whenever its request is pending.
        tokio::task::yield_now().await;
    }
    deadline.record_progress();
    Ok(done)
}

/// Adds a wait to the record, also if the request is dropped.
struct Recorded<'a>(&'a mut RequestRecord, Mono);

impl Drop for Recorded<'_> {
    fn drop(&mut self) {
        self.0.add_wait(self.1, clock::now());
    }
}
