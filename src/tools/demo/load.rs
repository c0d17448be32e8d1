//! Sends a steady stream of requests over a few persistent connections. `tally` counts the results.

use std::{net::SocketAddr, time::Duration};

use http::{Request, header};
use tokio::{
    sync::{mpsc, watch},
    time::{MissedTickBehavior, interval_at},
};

use super::{
    Scenario,
    client::{ClientError, DemoConnection, FullResponse},
    fleet::{CARTS, Fleet},
    sidecar::SERVICE,
    tally::{LoadFailure, Sample},
};
use outrigger_rt::{Tasks, clock, random};

/// Connections to each sidecar, each with one request at a time.
const CONNECTIONS: u32 = 4;

/// Requests per second through the whole chain. Each passes six listeners, which is slow without optimisation.
pub(super) const EDGE_RATE: u32 = if cfg!(debug_assertions) { 30 } else { 100 };

/// Further requests per second at the sidecar of each cart, in the scenarios that measure shares.
const CART_RATE: u32 = 120;

/// Jobs per second at the sidecar of each cart in the scenario `queue`: three single workers are busy for 70 % of their time.
const JOB_RATE: u32 = 11;

/// Connections for those, so many that a job seldom waits for one.
const JOB_CONNECTIONS: u32 = 16;

/// Timeout of a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Length of the queue of results. When it is full, the load waits.
const QUEUE_CAPACITY: usize = 4096;

/// How the requests of a connection follow each other.
#[derive(Clone, Copy, Debug)]
enum Pace {
    /// One in each period.
    Steady,
    /// As many, after gaps of up to two periods, so that requests meet by chance like those of real clients.
    Random,
}

/// The running load.
#[derive(Debug)]
pub(super) struct Load {
    tasks: Tasks,
    /// Dropping it stops the load.
    stop_tx: watch::Sender<()>,
}

impl Load {
    /// Starts to send. Each request yields a sample.
    pub(super) fn start(fleet: &Fleet<'_>) -> (Self, mpsc::Receiver<Sample>) {
        let (report, samples) = mpsc::channel(QUEUE_CAPACITY);
        let (stop_tx, stop_rx) = watch::channel(());
        let mut tasks = Tasks::default();
        let edge = ((None, fleet.edge.ports.outbound), EDGE_RATE);
        let carts =
            |rate| fleet.carts().enumerate().map(move |(cart, ports)| ((Some(cart), ports.outbound), rate));
        let (targets, connections, pace): (Vec<_>, _, _) = match fleet.settings.scenario {
            Scenario::Failures => (vec![edge], CONNECTIONS, Pace::Steady),
            Scenario::Store | Scenario::Canary => {
                ([edge].into_iter().chain(carts(CART_RATE)).collect(), CONNECTIONS, Pace::Steady)
            }
            Scenario::Queue => (carts(JOB_RATE).collect(), JOB_CONNECTIONS, Pace::Random),
        };
        for (target, rate) in targets {
            let period = Duration::from_secs(1) * connections / rate;
            for index in 0..connections {
                // Connections start at different times, for a steady load without bursts.
                let delay = period * index / connections;
                tasks.spawn("load", send(target, (period, pace), delay, report.clone(), stop_rx.clone()));
            }
        }
        (Self { tasks, stop_tx }, samples)
    }

    /// Stops the load and waits for the pending responses.
    pub(super) async fn stop(self) {
        drop(self.stop_tx);
        self.tasks.join_all(REQUEST_TIMEOUT).await;
    }
}

/// `target` is the outbound listener of `cart`, or of the edge.
async fn send(
    (cart, target): (Option<usize>, SocketAddr),
    (period, pace): (Duration, Pace),
    delay: Duration,
    report: mpsc::Sender<Sample>,
    mut stop_rx: watch::Receiver<()>,
) {
    let mut connection = DemoConnection::new(target);
    let (host, path) = if cart.is_some() { (SERVICE, "/charges") } else { ("shop", "/") };
    let mut ticks = interval_at(clock::instant(clock::now()) + delay, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut rng = random::seeded(clock::now().after(delay).as_nanos());
    loop {
        tokio::select! {
            // The channel carries no values; dropping its sender is the signal.
            _ = stop_rx.changed() => return,
            _ = ticks.tick() => {}
        }
        match pace {
            Pace::Steady => {}
            Pace::Random => ticks.reset_after(period.mul_f64(2.0 * rng.f64())),
        }
        let started = clock::now();
        let response = connection.send(Request::get(path).header(header::HOST, host), REQUEST_TIMEOUT).await;
        let latency = clock::now().since(started);
        let caller = response.as_ref().ok().and_then(|response| response.caller.as_deref());
        // A request without a cart has failed, and failures are not counted by cart.
        let sender = CARTS.iter().position(|cart| Some(*cart) == caller).or(cart).unwrap_or_default();
        let was_behind = response.as_ref().is_ok_and(|response| response.was_behind);
        let sample = Sample { sender, started, latency, was_behind, outcome: classify(response) };
        if report.send(sample).await.is_err() {
            return;
        }
    }
}

/// Returns the instance that responded, or why the request failed.
fn classify(response: Result<FullResponse, ClientError>) -> Result<String, LoadFailure> {
    let (reason, instance) = match response {
        Ok(FullResponse { status: 200, instance: Some(name), .. }) => return Ok(name),
        Ok(FullResponse { status: 200, .. }) => ("the response has no x-instance header".to_owned(), None),
        Ok(FullResponse { status, body, instance, .. }) => {
            (format!("status {status}: {}", String::from_utf8_lossy(&body).trim_end()), instance)
        }
        Err(error) => (error.to_string(), None),
    };
    Err(LoadFailure { reason, instance })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_200_from_an_instance_counts_as_success() {
        let response = |status, instance: Option<&str>| {
            classify(Ok(FullResponse {
                status,
                instance: instance.map(str::to_owned),
                caller: None,
                was_behind: false,
                body: b"why\n".to_vec(),
            }))
        };
        assert_eq!(response(200, Some("pay-1")), Ok("pay-1".to_owned()));
        assert!(response(200, None).is_err());
        let failure =
            LoadFailure { reason: "status 503: why".to_owned(), instance: Some("pay-1".to_owned()) };
        assert_eq!(response(503, Some("pay-1")), Err(failure));
        assert!(classify(Err(outrigger_client::http1::HttpError::TooLong(3).into())).is_err());
    }
}
