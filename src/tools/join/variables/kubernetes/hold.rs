//! The `postStart` hook of a sidecar that asks its node for the rules. After a reboot, a kubelet skips the startup probe if it had
//! created a container of the application and not started it (kubernetes#137710). But it starts nothing while a hook runs (ADR 0100).

use std::{net::SocketAddr, time::Duration};

use http::{Request, header::HOST};
use tokio::time::{sleep, timeout};

use super::Pod;
use crate::contact::until_signal;
use outrigger_client::http1::{BodyLimit, Limits, send_once};
use outrigger_console::failure::Failure;
use outrigger_net::dial;
use outrigger_types::{EndpointAddress, kubernetes::METRICS_PORT};

impl Pod {
    /// Waits until the sidecar is ready, if it has run before. In a new pod, the startup probe holds, and also tells why.
    pub(in crate::variables) fn hold(&self) -> Result<(), Failure> {
        if !self.file().exists() {
            return Ok(());
        }
        let address = self.own_address(METRICS_PORT)?.ip();
        let waiting = async {
            while !is_ready((address, METRICS_PORT).into()).await {
                sleep(PAUSE).await;
            }
        };
        until_signal(None, async { timeout(MAX_HOLD, waiting).await.map_err(Failure::failed) })
    }
}

/// Asks as the startup probe does.
async fn is_ready(address: SocketAddr) -> bool {
    let Ok(stream) = dial(&EndpointAddress::Tcp(address), LIMITS.timeout).await else { return false };
    let Ok(request) = Request::get("/readyz").header(HOST, address.to_string()).body(Default::default())
    else {
        return false;
    };
    send_once(stream, request, LIMITS).await.is_ok_and(|response| response.status().is_success())
}

/// Meanwhile, the kubelet neither reports why the pod waits, nor deletes it.
const MAX_HOLD: Duration = Duration::from_secs(5 * 60);
const PAUSE: Duration = Duration::from_millis(250);
const LIMITS: Limits = Limits { timeout: Duration::from_secs(3), body: BodyLimit::Start(0) };
