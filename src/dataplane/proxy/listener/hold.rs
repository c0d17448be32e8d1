//! Lets a client believe that it is connected only when its destination has accepted, so that clients which fail over by
//! themselves still do. With `preserve_source` the SYN waits for that (net/syn_gate.rs); the SETTINGS of HTTP/2 always do.
//! An HTTP/2 connection ends when a request finds that its destination has gone.

use std::{
    io,
    net::{SocketAddr, TcpListener},
    pin::pin,
    rc::Rc,
    thread,
    time::Duration,
};

use http::Response;
use tokio::{net::TcpStream, runtime::Builder, sync::mpsc, task::JoinSet};

use super::intercept;
use crate::{
    context::{
        Downstream, Worker, egress,
        intercepted::{CalledPort, Intercepted},
        sweeper,
    },
    message::headers::FLAG_HEADER,
    request::{
        respond::response_body::ResponseBody,
        route::{by_name::until_built, called_port},
    },
    stream::passthrough::{self, DEFAULT_HTTP_PORT, PassthroughPlan},
};
use outrigger_net::{DialError, HeldSyn, SynGate, capture::report::STRANGERS};
use outrigger_rt::{DrainWatch, Phase, clock};
use outrigger_snapshot::MeshSnapshot;
use outrigger_types::{Direction, Flag};

/// Most SYNs that a worker connects for, and that wait for it. Further ones are let through at once.
pub(super) const MAX_HELD: usize = 1024;
/// How long HTTP/2 waits for an address that may only stand in for the name of a service.
const STAND_IN_TIMEOUT: Duration = Duration::from_millis(250);
/// How long an error waits for the test of its destination. A closed port is known after a few round trips.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Between the tests of one connection that no request waits for. Healthy clients cancel requests, too.
const TEST_PAUSE: Duration = Duration::from_secs(10);
/// With more services than this, one of them is assumed to have any port: learning a port can take a handshake.
const MAX_COMPARED_SERVICES: usize = 16;

/// Starts the thread that passes the SYNs for `listeners` to the workers. It ends when the drain begins. A busy worker would
/// let the kernel's queue overflow, and each lost SYN costs its client a second.
///
/// # Errors
/// If the thread cannot be created.
#[expect(clippy::disallowed_methods, reason = "not a worker; joined by DataPlane")]
pub(super) fn start(
    listeners: Vec<TcpListener>,
    workers: Vec<mpsc::Sender<HeldSyn>>,
    mut drain: DrainWatch,
) -> io::Result<thread::JoinHandle<()>> {
    let runtime = Builder::new_current_thread().enable_io().build()?;
    let gate = {
        let _entered = runtime.enter();
        SynGate::new(listeners)
    };
    thread::Builder::new().name("syn-gate".to_owned()).spawn(move || {
        let ended: io::Result<()> = runtime.block_on(async {
            let mut gate = gate?;
            loop {
                let syn = tokio::select! {
                    syn = gate.next() => syn?,
                    () = drain.reached(Phase::Draining) => return Ok(()),
                };
                if syn.destination().port() != DEFAULT_HTTP_PORT
                    && !STRANGERS.contains(&syn.destination().ip())
                {
                    drop(workers[worker_of(syn.client(), workers.len())].try_send(syn));
                }
            }
        });
        if let Err(error) = ended {
            tracing::warn!(%error, "cannot hold new connections until their destination accepts");
        }
    })
}

/// Returns the worker that prepares the connection of `client`, and so has to serve it.
pub(super) fn worker_of(client: SocketAddr, workers: usize) -> usize {
    // Linux gives clients the even ports.
    usize::from(client.port() / 2) % workers
}

/// Decides about the SYNs of one worker. Dropping the future lets them through.
pub(super) async fn run(worker: Rc<Worker>, mut syns: mpsc::Receiver<HeldSyn>) {
    let mut deciding = JoinSet::new();
    loop {
        tokio::select! {
            Some(syn) = syns.recv() => {
                if deciding.len() < MAX_HELD {
                    deciding.spawn_local(Box::pin(decide(Rc::clone(&worker), syn)));
                }
            }
            Some(_) = deciding.join_next() => {}
            else => return,
        }
    }
}

/// Lets the SYN through by dropping it, unless its destination fails.
async fn decide(worker: Rc<Worker>, syn: HeldSyn) {
    let (client, destination) = (syn.client(), syn.destination());
    sweeper::on_client(&worker);
    if worker.clients.is_held(Direction::Outbound) || worker.snapshot.peek().awaits_kubernetes() {
        return;
    }
    if !intercept::wait_for_sidecars(&worker, destination).await {
        return syn.fail(io::ErrorKind::TimedOut);
    }
    let mut intercepted = Intercepted::new(destination, client, CalledPort::Unknown);
    intercepted.choose_source(&worker.limits.peek());
    let Some(plan) = plan(&worker.snapshot.load(), intercepted) else { return };
    if !egress::may_probe(&worker, destination, client.ip()).await {
        return;
    }
    let Err(error) = passthrough::prepare(&worker, &plan).await else { return };
    passthrough::record_unreached(&worker, &plan, &error);
    syn.fail(match error {
        DialError::Refused(error) => error.kind(),
        DialError::TimedOut(_) => io::ErrorKind::TimedOut,
    });
}

/// Whether to serve the HTTP connection `client`. False if it is HTTP/2 and its destination has failed: a gRPC client takes the
/// sidecar's SETTINGS for a sign that the server works. Consumes no data. Cancel-safe.
pub(super) async fn may_serve(worker: &Worker, client: &TcpStream, intercepted: &Intercepted) -> bool {
    !starts_with_preface(client) || may_be_there(worker, intercepted).await
}

/// Waits for the response to a request on a redirected HTTP/2 connection. If none comes from the original destination, and a new
/// connection would be reset, this one ends: a client that balances by itself keeps calling an address while it is connected.
///
/// # Errors
/// The code to reset the stream with. A request that has reached no server is refused, so that the client sends it to another
/// address (RFC 9113 §8.7).
pub(super) async fn end_if_gone(
    downstream: &Rc<Downstream>,
    serving: impl Future<Output = Response<ResponseBody>>,
) -> Result<Response<ResponseBody>, h2::Reason> {
    let mut doubt = Doubt(Some(downstream));
    let response = serving.await;
    let flag = response.headers().get(FLAG_HEADER);
    let is_among = |flags: &[Flag]| flag.is_some_and(|flag| flags.iter().any(|known| flag == known.as_str()));
    let mut has_gone = false;
    if is_among(&[Flag::UpstreamConnect, Flag::NoHealthyEndpoint, Flag::CircuitOpen]) {
        let testing = Box::pin(tokio::time::timeout(REFUSAL_TIMEOUT, test(downstream)));
        let Ok(result) = testing.await else { return Ok(response) };
        has_gone = result;
    } else if is_among(&[Flag::UpstreamReset, Flag::UpstreamTimeout, Flag::Deadline]) {
        return Ok(response);
    }
    doubt.0 = None;
    if has_gone { Err(h2::Reason::REFUSED_STREAM) } else { Ok(response) }
}

/// Starts a [`test`] when it is dropped. The clients of a machine that has vanished give up before the sidecar does.
struct Doubt<'a>(Option<&'a Rc<Downstream>>);

impl Drop for Doubt<'_> {
    #[expect(clippy::disallowed_methods, reason = "one for each connection at a time, with a timeout")]
    fn drop(&mut self) {
        let Some(downstream) = self.0.cloned() else { return };
        let now = clock::now();
        if let Some(called) = downstream.intercepted.as_ref().filter(|called| now >= called.next_test.get()) {
            called.next_test.set(now.after(TEST_PAUSE));
            tokio::task::spawn_local(async move { test(&downstream).await });
        }
    }
}

/// Ends the connection after its requests if their original destination has gone, and returns whether it has.
async fn test(downstream: &Downstream) -> bool {
    let Some(called) = downstream.intercepted.as_ref().filter(|called| called.is_called()) else {
        return false;
    };
    let has_gone = !may_be_there(&downstream.worker, called).await;
    if has_gone {
        downstream.state.request_graceful();
    }
    has_gone
}

/// False if the original destination has failed, and does not just stand in for a service. Cancel-safe.
async fn may_be_there(worker: &Worker, intercepted: &Intercepted) -> bool {
    let (snapshot, destination) = (worker.snapshot.load(), intercepted.destination);
    // A connection to a Service outlives its ClusterIP.
    if destination.port() == DEFAULT_HTTP_PORT || intercepted.service_port.is_some() {
        return true;
    }
    let mut same = Intercepted::new(destination, intercepted.client, CalledPort::Unknown);
    same.source = intercepted.source;
    let Some(plan) = plan(&snapshot, same) else { return true };
    if !egress::may_probe(worker, destination, intercepted.client.ip()).await {
        return true;
    }
    let mut preparing = pin!(passthrough::prepare(worker, &plan));
    let early = tokio::time::timeout(STAND_IN_TIMEOUT, &mut preparing).await.ok();
    let is_refused = match &early {
        Some(Ok(())) => return true,
        Some(Err(DialError::Refused(error))) => error.kind() == io::ErrorKind::ConnectionRefused,
        Some(Err(DialError::TimedOut(_))) | None => false,
    };
    if intercepted.is_routed() && may_stand_in(worker, &snapshot, destination, is_refused).await {
        return true;
    }
    let prepared = match early {
        Some(prepared) => prepared,
        None => preparing.await,
    };
    prepared.inspect_err(|error| passthrough::record_unreached(worker, &plan, error)).is_ok()
}

fn starts_with_preface(client: &TcpStream) -> bool {
    let mut start = [0; 4];
    let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
    // The first line has been peeked at before, so it is there.
    client.poll_peek(&mut cx, &mut tokio::io::ReadBuf::new(&mut start)).is_ready() && start == *b"PRI "
}

/// Whether `destination` may just be what the name of a service resolves to. Its requests would then be routed elsewhere, and
/// nothing has to listen there.
async fn may_stand_in(
    worker: &Worker,
    snapshot: &MeshSnapshot,
    destination: SocketAddr,
    is_refused: bool,
) -> bool {
    let Some(known) = snapshot.passthrough.as_ref().map(|passthrough| &passthrough.sidecars) else {
        return true;
    };
    if !known.at(destination.ip()).is_empty() || known.vacancies.contains_key(&destination.ip()) {
        return false;
    }
    // The ports of services that nobody has called yet are not known.
    if (snapshot.names.is_some() && !is_refused)
        || snapshot.clusters.len() + snapshot.uncalled_routes().count() > MAX_COMPARED_SERVICES
    {
        return true;
    }
    // Shared routes bring their services when they are built.
    let uncalled = |snapshot: &MeshSnapshot| snapshot.uncalled_routes().next();
    let Ok(built) = until_built(worker, uncalled).await else { return true };
    for service in &built.clusters {
        if called_port::may_have_port(worker, known, service, destination.port()).await {
            return true;
        }
    }
    false
}

/// Returns the way to the original destination; `None` if the sidecar itself decides where the connection goes.
fn plan(snapshot: &MeshSnapshot, intercepted: Intercepted) -> Option<PassthroughPlan> {
    let destination = intercepted.destination;
    let is_service = destination.ip().is_loopback()
        || snapshot.service_at(destination).is_some()
        || snapshot.is_unassigned(destination)
        || snapshot.kubernetes.as_ref().is_some_and(|services| services.alias_at(destination.ip()).is_some());
    let passthrough = snapshot.passthrough.as_ref().filter(|all| all.outbound.allowed && !is_service)?;
    Some(PassthroughPlan::outbound(intercepted, passthrough))
}
