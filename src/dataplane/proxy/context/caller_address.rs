//! The address from which the application sees a caller come, with `listeners.preserve_source`.

use std::{cell::RefCell, net::IpAddr, sync::Arc};

use tokio::net::TcpStream;

use outrigger_net as net;
use outrigger_snapshot::{Cluster, OnBehalfOf, listeners::ListenersParams};

/// The addresses of one inbound connection.
pub(crate) struct CallerAddress {
    /// The address that it comes from.
    pub(crate) address: IpAddr,
    /// The address of this machine that it has called.
    pub(crate) called: IpAddr,
    /// The local application of the last request, and the same for this caller.
    application: RefCell<Option<(Arc<Cluster>, Arc<Cluster>)>>,
}

impl CallerAddress {
    /// Returns the addresses of `client`, if they are preserved. They come from its socket, and so a TCP handshake has proved
    /// them. What a PROXY header or a field of a request says is only a claim, even from a sidecar.
    pub(crate) fn of(limits: &ListenersParams, client: &TcpStream) -> Option<Self> {
        let socket = limits.preserve_source.then_some(client)?;
        let called = net::original_destination(socket).or_else(|| net::local_address(socket).ok())?.ip();
        Some(Self {
            address: socket.peer_addr().ok()?.ip().to_canonical(),
            called,
            application: RefCell::default(),
        })
    }

    /// Returns the local `application` with connections from this address.
    pub(crate) fn application(&self, application: &Arc<Cluster>) -> Arc<Cluster> {
        let mut known = self.application.borrow_mut();
        known.take_if(|(shared, _)| !Arc::ptr_eq(shared, application));
        let caller = OnBehalfOf::Caller { address: self.address, called: self.called };
        let own = || (Arc::clone(application), Arc::new(application.for_caller(caller)));
        Arc::clone(&known.get_or_insert_with(own).1)
    }
}
