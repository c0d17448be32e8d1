//! Sends a steady stream of requests over a few persistent connections. `tally` counts the results.

use std::{net::SocketAddr, time::Duration};

use tokio::{
    sync::{mpsc, watch},
    time::{MissedTickBehavior, interval_at},
};

use super::{
    client::{ClientError, DemoConnection, WholeResponse},
    tally::{LoadFailure, Sample},
};
use crate::rt::{Tasks, clock};

/// Number of connections, each with one request at a time. They are distributed evenly over the sidecars.
pub(super) const CONNECTIONS: u32 = 8;

/// Requests per second of all connections together.
pub(super) const RATE: u32 = 300;

/// Timeout of a request.
const LIMIT: Duration = Duration::from_secs(10);

/// Length of the queue of results. When it is full, the load waits.
const SAMPLES: usize = 4096;

/// The running load.
#[derive(Debug)]
pub(super) struct Load {
    tasks: Tasks,
    /// Dropping it stops the load.
    go: watch::Sender<()>,
}

impl Load {
    /// Starts to send to `targets`, the same rate to each. Each request yields a sample.
    pub(super) fn start(targets: &[SocketAddr]) -> (Self, mpsc::Receiver<Sample>) {
        let (report, samples) = mpsc::channel(SAMPLES);
        let (go, going) = watch::channel(());
        let mut tasks = Tasks::default();
        let period = Duration::from_secs(1) * CONNECTIONS / RATE;
        let senders = targets.iter().copied().enumerate().cycle();
        for (index, sender) in (0..CONNECTIONS).zip(senders) {
            // Connections start at different times, for a steady load without bursts.
            let delay = period * index / CONNECTIONS;
            tasks.spawn("load", send(sender, period, delay, report.clone(), going.clone()));
        }
        (Self { tasks, go }, samples)
    }

    /// Stops the load and waits for the pending responses.
    pub(super) async fn stop(self) {
        drop(self.go);
        self.tasks.finish(LIMIT).await;
    }
}

async fn send(
    (sender, target): (usize, SocketAddr),
    period: Duration,
    delay: Duration,
    report: mpsc::Sender<Sample>,
    mut going: watch::Receiver<()>,
) {
    let mut connection = DemoConnection::new(target);
    let mut ticks = interval_at(clock::instant(clock::now()) + delay, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            // The channel carries no values; dropping its sender is the signal.
            _ = going.changed() => return,
            _ = ticks.tick() => {}
        }
        let began = clock::now();
        let answer = connection.get("/", LIMIT).await;
        let latency = clock::now().since(began);
        let sample = Sample { sender, began, latency, outcome: classify(answer) };
        if report.send(sample).await.is_err() {
            return;
        }
    }
}

/// Returns the instance that responded, or why the request failed.
fn classify(answer: Result<WholeResponse, ClientError>) -> Result<String, LoadFailure> {
    let (why, instance) = match answer {
        Ok(WholeResponse { status: 200, instance: Some(name), .. }) => return Ok(name),
        Ok(WholeResponse { status: 200, .. }) => ("the response has no x-instance header".to_owned(), None),
        Ok(WholeResponse { status, body, instance }) => {
            (format!("status {status}: {}", String::from_utf8_lossy(&body).trim_end()), instance)
        }
        Err(error) => (error.to_string(), None),
    };
    Err(LoadFailure { why, instance })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_200_from_an_instance_is_no_failure() {
        let answer = |status, instance: Option<&str>| {
            classify(Ok(WholeResponse {
                status,
                instance: instance.map(str::to_owned),
                body: b"why\n".to_vec(),
            }))
        };
        assert_eq!(answer(200, Some("api-1")), Ok("api-1".to_owned()));
        assert!(answer(200, None).is_err());
        let failure = LoadFailure { why: "status 503: why".to_owned(), instance: Some("api-1".to_owned()) };
        assert_eq!(answer(503, Some("api-1")), Err(failure));
        assert!(classify(Err(ClientError::Closed(3))).is_err());
    }
}
