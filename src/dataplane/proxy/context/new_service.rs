//! Holds a call to the ClusterIP of a Service that has not reached this sidecar yet. It would leave in plaintext, and a pod of
//! the mesh would reject it.
//!
//! Some Services never arrive: those beyond the share of their namespace, and all while the servers are down. A test connection
//! tells them from those that do not exist. The call itself must not be that test, because its connection would succeed as soon as
//! the Service is created. For such a Service, kube-proxy chooses the pod, and the sidecar there says which one it is.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use tokio::time::{sleep, sleep_until};

use super::{Worker, first_call};
use crate::upstream::sidecar_tunnel;
use outrigger_net as net;
use outrigger_rt::clock;
use outrigger_snapshot::{Behind, Unassigned, UnassignedCalls};
use outrigger_types::{EndpointAddress, SpiffeId};

/// Waits until a Service has `address`, if that is a ClusterIP, and returns where to connect: to `address`, or to a pod with a
/// sidecar if the Service does not arrive. `None` if nothing is at `address`. Cancel-safe.
pub(crate) async fn wait_for(worker: &Worker, address: SocketAddr) -> Option<SocketAddr> {
    let unassigned = || {
        let snapshot = worker.snapshot.peek();
        let services = snapshot.kubernetes.as_ref().filter(|all| all.is_unassigned(address))?;
        Some(Arc::clone(services.unassigned()))
    };
    let Some(calls) = unassigned() else { return Some(address) };
    let connect = async || net::dial(&EndpointAddress::Tcp(address), CREATION_TIMEOUT).await.ok();
    let ask = async |stream| {
        let any = worker.mesh_tls.as_ref()?.mesh.any_member().ok()?;
        let answer = sidecar_tunnel::locate(stream, &any, ANSWER_TIMEOUT).await?;
        first_call::wait_for_checks(worker, answer.1.ip()).await;
        own_address(answer, |ip, service| worker.snapshot.peek().has_sidecar(ip, service))
    };
    Box::pin(wait_while(&calls, address, || unassigned().is_some(), connect, ask)).await
}

/// The address that a sidecar has named, if a sidecar of its own service is there. Otherwise the owner of a Service could send
/// its callers to any address, such as their own admin port.
fn own_address(
    (id, pod): (SpiffeId, SocketAddr),
    has_sidecar: impl Fn(IpAddr, &str) -> bool,
) -> Option<SocketAddr> {
    has_sidecar(pod.ip(), id.service()?).then_some(pod)
}

async fn wait_while<S>(
    all: &Unassigned,
    address: SocketAddr,
    is_unassigned: impl Fn() -> bool,
    connect: impl AsyncFn() -> Option<S>,
    ask: impl AsyncFn(S) -> Option<SocketAddr>,
) -> Option<SocketAddr> {
    let arrival = async {
        while is_unassigned() {
            sleep(POLL_INTERVAL).await;
        }
    };
    let probe = async {
        let started = clock::now();
        let UnassignedCalls { first, mut accepted, .. } = all.call(address, started);
        if accepted.is_none() {
            sleep_until(clock::instant(first.after(PROBE_DELAY))).await;
            accepted = connect().await.map(|_| all.accept(address, clock::now()));
        }
        sleep_until(clock::instant(accepted.unwrap_or(started).after(ARRIVAL_TIME))).await;
        accepted?;
        choose_pod(all, address, &connect, &ask).await
    };
    tokio::select! {
        biased;
        () = arrival => Some(address),
        found = probe => found,
    }
}

/// Returns a pod with a sidecar that `address` leads to, else `address`; `None` if it no longer accepts connections.
async fn choose_pod<S>(
    all: &Unassigned,
    address: SocketAddr,
    connect: &impl AsyncFn() -> Option<S>,
    ask: &impl AsyncFn(S) -> Option<SocketAddr>,
) -> Option<SocketAddr> {
    let started = clock::now();
    let pause = |since| {
        let now = clock::now();
        let until = now.after(now.since(since).clamp(MIN_PAUSE, MAX_PAUSE));
        all.record(address, Behind::Application { since, until });
    };
    let (attempts, since) = match all.call(address, started).behind {
        Some(Behind::Application { until, .. }) if started < until => return Some(address),
        Some(Behind::Application { since, .. }) => {
            // Now already, because this call may be cancelled before a silent application has had its time.
            pause(since);
            (1, since)
        }
        Some(Behind::Sidecar) => (MAX_ATTEMPTS, started),
        None => (1, started),
    };
    for _ in 0..attempts {
        if let Some(pod) = ask(connect().await?).await {
            all.record(address, Behind::Sidecar);
            return Some(pod);
        }
    }
    pause(since);
    Some(address)
}

/// A change of the cluster is in force within this time.
const ARRIVAL_TIME: Duration = Duration::from_secs(2);
/// Most Services have arrived by then, so that their pods see no test connection.
const PROBE_DELAY: Duration = Duration::from_secs(1);
/// How long a call waits for its Service to be created. A connection that is passed through has the same time.
pub(crate) const CREATION_TIMEOUT: Duration = Duration::from_secs(10);
/// An application that waits for more bytes delays a call by this time.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// Where a sidecar has answered before, only some pods may lack one.
const MAX_ATTEMPTS: u32 = 8;
/// The pauses between questions to an application double, because each is an error in its log.
const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::time::timeout;

    use super::*;

    const SOON: Duration = Duration::from_millis(300);
    const NEVER: Duration = Duration::from_secs(3600);

    fn address(last: u8) -> SocketAddr {
        ([10, 96, 0, last], 80).into()
    }

    /// Calls a Service that never arrives. `ask` is the pod that kube-proxy chooses, if that has a sidecar.
    async fn call_pods(all: &Unassigned, ask: impl Fn() -> Option<SocketAddr>) -> Option<SocketAddr> {
        wait_while(all, address(5), || true, async || Some(()), async |()| ask()).await
    }

    /// The result of a call and its duration. The Service is `created` and `arrives` after these times.
    async fn call(all: &Unassigned, created: Duration, arrives: Duration) -> (bool, Duration) {
        let started = clock::now();
        let is_unassigned = || clock::now().since(started) < arrives;
        let connect = async || {
            timeout(CREATION_TIMEOUT, sleep_until(clock::instant(started.after(created)))).await.ok()
        };
        let ask = async |()| {
            assert_eq!(arrives, NEVER, "an application gets a ClientHello");
            None
        };
        let result = wait_while(all, address(5), is_unassigned, connect, ask).await;
        (result == Some(address(5)), clock::now().since(started))
    }

    #[test]
    fn a_pod_can_only_name_an_address_of_its_own_service() {
        let known = [(address(100).ip(), "api.prod"), (address(101).ip(), "db.bank")];
        let named = |pod| {
            let id = "spiffe://mesh.local/service/api.prod".parse().unwrap();
            own_address((id, pod), |ip, service| known.contains(&(ip, service)))
        };
        let answers = [address(100), address(101), address(102), ([127, 0, 0, 1], 15000).into()];
        assert_eq!(answers.map(named), [Some(address(100)), None, None, None]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_never_leaves_before_its_service_could_arrive() {
        for created in [0, 1, 2, 5, 10].map(Duration::from_secs) {
            assert_eq!(call(&Unassigned::default(), created, created + SOON).await, (true, created + SOON));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn calls_to_nothing_fail_and_the_next_one_still_waits() {
        let all = Unassigned::default();
        assert_eq!(call(&all, NEVER, NEVER).await, (false, PROBE_DELAY + CREATION_TIMEOUT));
        assert_eq!(call(&all, NEVER, NEVER).await, (false, CREATION_TIMEOUT));
        assert_eq!(call(&all, Duration::ZERO, SOON).await, (true, SOON));
    }

    #[tokio::test(start_paused = true)]
    async fn each_call_to_an_address_that_the_node_rejects_waits_for_a_service_on_its_way() {
        let all = Unassigned::default();
        let late = PROBE_DELAY + SOON;
        for arrives in [late, NEVER, late] {
            let started = clock::now();
            let is_unassigned = || clock::now().since(started) < arrives;
            let found = wait_while(&all, address(5), is_unassigned, async || None, async |()| None).await;
            let expected = if arrives == NEVER { (None, ARRIVAL_TIME) } else { (Some(address(5)), late) };
            assert_eq!((found, clock::now().since(started)), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_first_calls_wait_for_a_service_that_exists_and_never_arrives() {
        let all = Unassigned::default();
        for expected in [PROBE_DELAY + ARRIVAL_TIME, Duration::ZERO] {
            assert_eq!(call(&all, Duration::ZERO, NEVER).await, (true, expected));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn so_it_is_for_a_client_that_gives_up_early() {
        let (all, mut failed) = (Unassigned::default(), 0);
        while timeout(SOON, call(&all, Duration::ZERO, NEVER)).await.is_err() {
            failed += 1;
            assert!(SOON * failed <= PROBE_DELAY + ARRIVAL_TIME, "{failed}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_call_goes_to_a_pod_with_a_sidecar_although_some_pods_have_none() {
        let (all, turn) = (Unassigned::default(), Cell::new(0));
        let ask = || {
            Some(turn.replace(turn.get() + 1)).filter(|turn| turn % 3 == 0).map(|turn| address(100 + turn))
        };
        for expected in [100, 103, 106] {
            assert_eq!(call_pods(&all, ask).await, Some(address(expected)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_question_that_is_cancelled_also_starts_a_pause() {
        let all = Unassigned::default();
        assert_eq!(call_pods(&all, || None).await, Some(address(5)));
        sleep(MIN_PAUSE).await;
        let silent = async |()| std::future::pending().await;
        let call = || timeout(SOON, wait_while(&all, address(5), || true, async || Some(()), silent));
        assert!(call().await.is_err());
        assert_eq!(call().await, Ok(Some(address(5))));
    }

    #[tokio::test(start_paused = true)]
    async fn an_application_is_asked_ever_less_often_but_a_later_sidecar_is_found() {
        let (all, asked) = (Unassigned::default(), Cell::new(0));
        let application = || {
            asked.set(asked.get() + 1);
            None
        };
        for _ in 0..200 {
            assert_eq!(call_pods(&all, application).await, Some(address(5)));
            sleep(SOON).await;
        }
        assert!((5..=8).contains(&asked.get()), "{asked:?}");
        sleep(MAX_PAUSE).await;
        assert_eq!(call_pods(&all, || Some(address(100))).await, Some(address(100)));
    }
}
