//! Connects to a port of this machine that is not the application's.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use outrigger_net::{self as net, DialError, Stream};
use outrigger_types::EndpointAddress;

/// `caller` has the address that the program is to see, and the address of this machine that was called from there.
///
/// # Errors
/// As [`net::dial`].
pub(crate) async fn dial(
    destination: SocketAddr,
    caller: Option<(IpAddr, IpAddr)>,
    limit: Duration,
) -> Result<Stream, DialError> {
    let Some((address, called)) = caller else {
        return net::dial_own_address(destination, None, limit).await;
    };
    let arrival = net::Arrival::of(address, called.to_canonical());
    let (server, ttl) = (EndpointAddress::Tcp(destination), arrival.map(|arrival| arrival.ttl));
    let dialed = match Box::pin(net::dial_as_caller(&server, address, destination.ip(), ttl, limit)).await {
        Some(dialed) => dialed,
        None => net::dial_own_address(destination, ttl, limit).await,
    };
    if let Some(arrival) = arrival {
        arrival.record(!matches!(dialed, Err(DialError::TimedOut(_))));
    }
    dialed
}
