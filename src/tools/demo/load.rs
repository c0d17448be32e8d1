//! Sends a steady stream of requests, or waves of them, over a few persistent connections. `tally` counts the results.

use std::{net::SocketAddr, time::Duration};

use http::{Request, header};
use tokio::{
    sync::{mpsc, watch},
    time::{MissedTickBehavior, interval_at},
};

use super::{
    Scenario,
    application::LONG_JOB_PATH,
    client::{ClientError, DemoConnection, FullResponse},
    fleet::{CARTS, Fleet},
    sidecar::SERVICE,
    tally::{LoadFailure, Sample},
};
use outrigger_rt::{Tasks, clock};

/// Connections to each sidecar, each with one request at a time.
const CONNECTIONS: u32 = 4;

/// Requests per second through the whole chain. Each passes six listeners, which is slow without optimisation.
pub(super) const EDGE_RATE: u32 = if cfg!(debug_assertions) { 30 } else { 100 };

/// Further requests per second at the sidecar of each cart, in the scenarios that measure shares.
const CART_RATE: u32 = 120;

/// The scenario `queue` has waves: a long job, and shortly after it a burst of short ones from each cart.
const WAVE_PERIOD: Duration = Duration::from_millis(1500);
const BURST_DELAY: Duration = Duration::from_millis(200);
const BURST_JOBS: usize = 6;

/// Timeout of a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Length of the queue of results. When it is full, the load waits.
const QUEUE_CAPACITY: usize = 4096;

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
        let edge = Target { cart: None, address: fleet.edge.ports.outbound, path: "/" };
        let carts = fleet.carts().enumerate();
        let carts: Vec<_> = carts
            .map(|(cart, ports)| Target { cart: Some(cart), address: ports.outbound, path: "/charges" })
            .collect();
        let senders: Vec<_> = match fleet.settings.scenario {
            Scenario::Failures => steady(edge, EDGE_RATE).collect(),
            Scenario::Store | Scenario::Canary => steady(edge, EDGE_RATE)
                .chain(carts.iter().flat_map(|cart| steady(*cart, CART_RATE)))
                .collect(),
            Scenario::Queue => {
                let long = (Target { path: LONG_JOB_PATH, ..carts[0] }, WAVE_PERIOD, Duration::ZERO);
                let bursts = carts.iter().flat_map(|cart| [(*cart, WAVE_PERIOD, BURST_DELAY); BURST_JOBS]);
                bursts.chain([long]).collect()
            }
        };
        for (target, period, delay) in senders {
            tasks.spawn("load", send(target, period, delay, report.clone(), stop_rx.clone()));
        }
        (Self { tasks, stop_tx }, samples)
    }

    /// Stops the load and waits for the pending responses.
    pub(super) async fn stop(self) {
        drop(self.stop_tx);
        self.tasks.join_all(REQUEST_TIMEOUT).await;
    }
}

/// Where the requests of one connection go.
#[derive(Clone, Copy, Debug)]
struct Target {
    /// `None` for the edge.
    cart: Option<usize>,
    /// The outbound listener of its sidecar.
    address: SocketAddr,
    path: &'static str,
}

/// The connections for `rate` requests per second, each with its period and the delay of its first request.
fn steady(target: Target, rate: u32) -> impl Iterator<Item = (Target, Duration, Duration)> {
    let period = Duration::from_secs(1) * CONNECTIONS / rate;
    // Connections start at different times, for a steady load without bursts.
    (0..CONNECTIONS).map(move |index| (target, period, period * index / CONNECTIONS))
}

async fn send(
    Target { cart, address, path }: Target,
    period: Duration,
    delay: Duration,
    report: mpsc::Sender<Sample>,
    mut stop_rx: watch::Receiver<()>,
) {
    let mut connection = DemoConnection::new(address);
    let host = if cart.is_some() { SERVICE } else { "shop" };
    let mut ticks = interval_at(clock::instant(clock::now()) + delay, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            // The channel carries no values; dropping its sender is the signal.
            _ = stop_rx.changed() => return,
            _ = ticks.tick() => {}
        }
        let started = clock::now();
        let response = connection.send(Request::get(path).header(header::HOST, host), REQUEST_TIMEOUT).await;
        let latency = clock::now().since(started);
        let caller = response.as_ref().ok().and_then(|response| response.caller.as_deref());
        // A request without a cart has failed, and failures are not counted by cart.
        let sender = CARTS.iter().position(|cart| Some(*cart) == caller).or(cart).unwrap_or_default();
        let was_behind = response.as_ref().is_ok_and(|response| response.was_behind);
        let sample = Sample { sender, started, latency, was_behind, outcome: classify(response) };
        // The figures are about the jobs that a long one may hold up.
        if path == LONG_JOB_PATH && sample.outcome.is_ok() {
            continue;
        }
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
