//! Serves a connection of a member to another port than the application's: as bytes, unless it carries HTTP (ADR 0094).

use std::{pin::pin, rc::Rc};

use tokio::{sync::Notify, time::timeout};

use super::{PassthroughPlan, Record, dial, relay_until};
use crate::{
    context::{
        Worker, caller_address::CallerAddress, intercepted::Intercepted, security::Caller,
        sweeper::ConnectionPermission,
    },
    stream::tcp::{
        Opening, RelayError, Start, report,
        screen::{Forbidden, Screen},
    },
    upstream::{
        prepared::{self, Key},
        sidecar_tunnel::{ForwardResult, ForwardedConnection},
    },
};
use outrigger_net::{DialError, Stream};
use outrigger_policy::authz::Port;
use outrigger_rt::clock;
use outrigger_snapshot::listeners::ListenersParams;
use outrigger_telemetry::metrics::{PassthroughResult, TcpResult};
use outrigger_types::Direction;

/// Forwards a connection of `caller` to a port of this machine if the rules allow it, and sends the result to the
/// caller's sidecar. If it carries HTTP, it is returned with its destination, and with what was read from it.
pub(crate) async fn serve_forwarded(
    worker: &Rc<Worker>,
    limits: &ListenersParams,
    mut client: Stream,
    plan: PassthroughPlan,
    caller: &Rc<Caller>,
    forwarded: ForwardedConnection,
) -> Option<(Stream, Intercepted, Vec<u8>)> {
    let generation = worker.policy_changes.generation.get();
    let mut record = Record::new(worker, &plan, Some(caller));
    let (id, port) = (Some(&caller.id), Port::Program(record.address.port()));
    let is_allowed = || worker.authz.may_open(&worker.snapshot.load().inbound.authz, id, port);
    // The caller's sidecar does not look at what it sends to such a port, so only the first bytes can tell.
    let is_http_only = worker.snapshot.peek().inbound.allows_only_http(id, port);
    let (mut upstream, result) = match is_http_only {
        true => (None, ForwardResult::Accepted),
        false if is_allowed() => connect(&mut record, limits, &client).await,
        false => (None, record.refuse()),
    };
    forwarded.reply(&mut client, result).await.ok().filter(|()| result == ForwardResult::Accepted)?;
    let abort = Rc::<Notify>::default();
    worker
        .sweeper
        .watch_opaque(&abort, ConnectionPermission::new(Some(Rc::clone(caller)), forwarded.peer.ip()));
    let is_still_allowed = || is_http_only || is_allowed();
    let mut denied = pin!(worker.policy_changes.wait_until_denied(generation, is_still_allowed, &abort));
    // A client that waits for a greeting must not hang for long if it can get none.
    let patience = if is_http_only { limits.header_timeout } else { limits.tcp_idle_timeout };
    let read = tokio::select! {
        read = timeout(patience, Opening::read(&mut client, upstream.as_mut(), limits)) => {
            match read.unwrap_or(Err(RelayError::Idle)) {
                Ok(opening) => Ok(opening),
                Err(RelayError::Idle) => Err(TcpResult::Idle),
                Err(RelayError::Client(_)) => Err(TcpResult::DownstreamReset),
                Err(RelayError::Endpoint(_)) => Err(TcpResult::UpstreamReset),
            }
        }
        () = worker.wait_to_close_unused(Direction::Inbound) => Err(TcpResult::Closed),
        () = &mut denied => Err(TcpResult::Denied),
    };
    let mut screen = Screen::new(Forbidden::Identities);
    let result = match (read, upstream) {
        (Ok(opening), upstream) if opening.start() == Start::Request => {
            record.result = None;
            // Once the SETTINGS of a server have been read, its connection is of no use.
            let called =
                to_program(&record, limits, &client, upstream.filter(|_| opening.server.is_empty()))?;
            return Some((client, called, opening.client));
        }
        (Ok(opening), None) if opening.client.is_empty() => TcpResult::Closed,
        (Ok(_) | Err(TcpResult::Idle), None) => {
            // For the log and the metrics of the rules.
            is_allowed();
            record.refuse();
            TcpResult::Denied
        }
        (Ok(mut opening), Some(upstream)) => {
            record.sample();
            if opening.pass(&mut screen, Some(caller)) {
                record.up.prepend(&opening.client);
                record.down.prepend(&opening.server);
                relay_until(limits, (client, upstream), Some(screen), &mut record, denied).await;
                return None;
            }
            record.reason = report(screen.forbidden());
            TcpResult::Http
        }
        (Err(result @ (TcpResult::Idle | TcpResult::Closed)), _) | (Err(result), None) => result,
        (Err(result), Some(upstream)) => {
            drop(upstream.reset_on_close());
            result
        }
    };
    record.result = Some(result);
    if !matches!(result, TcpResult::Idle | TcpResult::Closed) {
        // If the reset fails, the connection is already gone.
        drop(client.reset_on_close());
    }
    None
}

/// Returns the connection to the program, and what the caller's sidecar is told.
async fn connect(
    record: &mut Record<'_>,
    limits: &ListenersParams,
    client: &Stream,
) -> (Option<Stream>, ForwardResult) {
    let address = client.tcp().and_then(|socket| CallerAddress::of(limits, socket));
    match dial(record.worker, record.plan, record.address, address).await {
        Ok(upstream) => {
            record.on_connected();
            record.show();
            (Some(upstream), ForwardResult::Accepted)
        }
        Err(error) => {
            let error = error.into_dial();
            record.on_connect_error(&error);
            let is_timeout = matches!(error, DialError::TimedOut(_));
            (None, if is_timeout { ForwardResult::TimedOut } else { ForwardResult::Refused })
        }
    }
}

/// Returns the destination for the requests of `client`. The first of them takes `upstream`, so the program sees no extra connection.
fn to_program(
    record: &Record<'_>,
    limits: &ListenersParams,
    client: &Stream,
    upstream: Option<Stream>,
) -> Option<Intercepted> {
    let (socket, destination) = (client.tcp()?, record.address);
    let peer = socket.peer_addr().ok()?;
    let called = CallerAddress::of(limits, socket).map(|caller| caller.called);
    let route =
        record.worker.snapshot.peek().passthrough.as_ref()?.route_to_program(destination, peer, called);
    if let Some(upstream) = upstream {
        prepared::keep(Key::Direct { client: peer, destination }, upstream);
    }
    Some(Intercepted::to_program(destination, peer, route))
}

impl Record<'_> {
    /// Notes the connection for the preview of rules, once it is known to carry no requests.
    fn sample(&self) {
        let (id, port) = (self.caller.map(|caller| &caller.id), Port::Program(self.address.port()));
        self.worker.authz.samples.count_connection(id, port, clock::now());
    }

    fn refuse(&mut self) -> ForwardResult {
        self.sample();
        self.result = Some(TcpResult::Denied);
        self.plan.metrics.record_result(PassthroughResult::Forbidden);
        ForwardResult::Denied
    }
}
