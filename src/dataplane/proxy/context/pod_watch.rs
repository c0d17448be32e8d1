//! Finds out when a pod without a sidecar has ended, after its Service no longer lists it. Such a pod cannot prove who it is,
//! and another one may get its address. Its port is closed in between, so the port is tested for as long as a client needs it.

use std::{
    cell::{Cell, RefCell},
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use rustc_hash::FxHashMap;
use tokio::task::JoinSet;

use outrigger_net as net;
use outrigger_types::EndpointAddress;

/// The pods that the connections of one worker may fall back to.
#[derive(Default)]
pub(crate) struct PodWatch {
    pods: RefCell<FxHashMap<Listing, Rc<WatchedPod>>>,
    /// At most one for each pod.
    tests: RefCell<JoinSet<()>>,
}

/// The port of a Service, and the address of a pod behind it.
type Listing = (Arc<str>, SocketAddr);

/// Watched for as long as a connection holds it.
#[derive(Default)]
pub(crate) struct WatchedPod {
    is_being_tested: Cell<bool>,
    is_gone: Cell<bool>,
}

impl WatchedPod {
    /// This is final: whoever accepts connections at its address later may be a stranger.
    pub(crate) fn is_gone(&self) -> bool {
        self.is_gone.get()
    }
}

impl PodWatch {
    /// Watches the pod that `service` now lists at `address`.
    pub(crate) fn add(&self, service: &Arc<str>, address: SocketAddr) -> Rc<WatchedPod> {
        let mut pods = self.pods.borrow_mut();
        let pod = pods.entry((Arc::clone(service), address)).or_default();
        if pod.is_gone() {
            *pod = Rc::default();
        }
        Rc::clone(pod)
    }

    /// Begins to test the pods for which `is_listed` is false. Must be called more often than a pod can be replaced.
    pub(crate) fn sweep(&self, is_listed: impl Fn(&str, SocketAddr) -> bool) {
        let (mut pods, mut tests) = (self.pods.borrow_mut(), self.tests.borrow_mut());
        while tests.try_join_next().is_some() {}
        pods.retain(|_, pod| Rc::strong_count(pod) > 1 && !pod.is_gone());
        for ((service, address), pod) in &*pods {
            if is_listed(service, *address) || pod.is_being_tested.replace(true) {
                continue;
            }
            let (pod, address) = (Rc::clone(pod), EndpointAddress::Tcp(*address));
            tests.spawn_local(async move {
                // Also if this machine lacks a descriptor: the pod might be replaced while it cannot be tested.
                pod.is_gone.set(net::dial(&address, TEST_TIMEOUT).await.is_err());
                pod.is_being_tested.set(false);
            });
        }
    }
}

/// Long enough to send a lost SYN again. A later SYN might already reach the next pod.
const TEST_TIMEOUT: Duration = Duration::from_millis(1500);

#[cfg(test)]
mod tests {
    use tokio::{net::TcpListener, task::LocalSet};

    use super::*;

    /// Returns the number of tests, when they have ended.
    async fn sweep(watch: &PodWatch, is_listed: bool) -> usize {
        watch.sweep(|_, _| is_listed);
        watch.tests.take().join_all().await.len()
    }

    #[tokio::test]
    async fn a_pod_that_is_not_listed_is_tested_until_it_ends_or_nobody_needs_it() {
        let steps = async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let (watch, address) = (PodWatch::default(), listener.local_addr().unwrap());
            let add = || watch.add(&"api.prod_80".into(), address);
            let [pod, _of_another_client] = [add(), add()];
            assert_eq!((sweep(&watch, true).await, sweep(&watch, false).await, pod.is_gone()), (0, 1, false));
            drop(listener);
            assert_eq!((sweep(&watch, false).await, pod.is_gone()), (1, true));
            let successor = add();
            assert_eq!((pod.is_gone(), successor.is_gone()), (true, false));
            drop(successor);
            assert_eq!(sweep(&watch, false).await, 0);
        };
        LocalSet::new().run_until(steps).await;
    }
}
