//! Checks whether the application accepts connections, without disturbing a healthy one: the kernel shows whether a
//! process listens. Only if none does, or if the last request failed to connect, a test connection is made.

use std::{error::Error, time::Duration};

use crate::{
    net::{self, Owners},
    snapshot::{Endpoint, InboundApp},
    types::EndpointAddress,
};

/// Timeout of the test connection.
const LIMIT: Duration = Duration::from_secs(1);

/// Returns why the application refuses connections; `None` if nothing indicates that. `kernel` knows who listens, if it
/// can be asked.
pub(super) async fn refusal_reason(kernel: Option<&Owners>, inbound: &InboundApp) -> Option<String> {
    let endpoint = inbound.cluster.endpoints.first()?;
    if !is_doubtful(kernel, endpoint) {
        return None;
    }
    let refused = net::dial(&endpoint.address, LIMIT).await.err()?;
    let cause = refused.source().map(ToString::to_string);
    Some(cause.unwrap_or_else(|| refused.to_string()))
}

fn is_doubtful(kernel: Option<&Owners>, endpoint: &Endpoint) -> bool {
    let listens = match &endpoint.address {
        EndpointAddress::Tcp(address) if address.ip().is_loopback() || net::is_own(address.ip()) => {
            kernel.and_then(|kernel| kernel.is_listened_at(*address))
        }
        EndpointAddress::Tcp(_) => None,
        EndpointAddress::Unix(path) => Some(path.exists()),
    };
    listens == Some(false) || !endpoint.live.is_reachable()
}
