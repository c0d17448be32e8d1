//! Names the host of an outbound connection that is forwarded as bytes, and applies the list of allowed hosts to it.

use std::{sync::Arc, time::Duration};

use tokio::net::TcpStream;

use super::{DEFAULT_HTTP_PORT, Record, is_http, wait_for_data, wait_readable};
use crate::{
    context::egress::{self, Claim},
    stream::{
        observed,
        server_name::{self, Opening},
    },
};
use outrigger_policy::egress::Egress;
use outrigger_snapshot::listeners::ListenersParams;
use outrigger_telemetry::metrics::{PassthroughResult, TcpResult};
use outrigger_types::Direction;

/// What happens to a connection before its destination is connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    /// Connect. The client has sent data, or its data does not matter.
    Connect,
    /// Connect, although the client has sent nothing. Call [`Record::judge`] when one side has.
    ConnectEarly,
    /// The client was silent, and has then sent HTTP.
    Http,
    /// Reset it.
    Denied,
}

/// The side that has sent the first bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Speaker {
    Client,
    /// The server, or nobody.
    Other,
}

impl<'a> Record<'a> {
    /// Decides as much as possible without a connection to the destination. Cancel-safe.
    pub(super) async fn admit(&mut self, limits: &ListenersParams, client: &TcpStream) -> Admission {
        let (worker, plan) = (self.worker, self.plan);
        if plan.side == Direction::Inbound {
            return Admission::Connect;
        }
        if !worker.snapshot.peek().may_pass(self.address) {
            self.read_name(client).await;
            self.deny("passthrough_off");
            return Admission::Denied;
        }
        let mut speaker = Speaker::Client;
        if plan.is_silent {
            let list = self.list().filter(|list| list.is_enforced() && !list.allows_address(self.address));
            let Some(list) = list else { return Admission::ConnectEarly };
            let is_client_first = matches!(self.address.port(), DEFAULT_HTTP_PORT | HTTPS_PORT);
            if !is_client_first
                && let Ok(address) = egress::decide(worker, &list, Claim::of(&self.host), self.address).await
            {
                self.set_address(address);
                return Admission::ConnectEarly;
            }
            let patience = if is_client_first { limits.header_timeout } else { NAME_TIMEOUT };
            if wait_for_data(worker, patience, wait_readable(client)).await.is_none() {
                speaker = Speaker::Other;
            } else if is_http(worker, plan, client, limits.header_timeout).await {
                return Admission::Http;
            }
        }
        match (self.judge(limits, client, speaker).await, speaker) {
            (false, _) => Admission::Denied,
            (true, Speaker::Client) => Admission::Connect,
            (true, Speaker::Other) => Admission::ConnectEarly,
        }
    }

    /// Reads the name that the client has sent, and returns whether the connection may go on. It may have another `address`
    /// afterwards. Cancel-safe.
    pub(super) async fn judge(
        &mut self,
        limits: &ListenersParams,
        client: &TcpStream,
        speaker: Speaker,
    ) -> bool {
        let Some(list) = self.list().filter(|list| !list.allows_address(self.address)) else {
            self.read_name(client).await;
            return true;
        };
        self.judged_by = Some(list.fingerprint());
        let opening = match speaker {
            Speaker::Client if list.is_enforced() => server_name::read(client, limits.header_timeout).await,
            Speaker::Client => server_name::read(client, AUDIT_TIMEOUT).await,
            Speaker::Other => Opening::Unnamed,
        };
        if let Opening::Named(name) = &opening {
            self.host.clone_from(name);
        }
        self.is_unreadable = opening == Opening::Unreadable;
        let reason = match egress::decide(self.worker, &list, self.claim(), self.address).await {
            Ok(address) => {
                if list.is_enforced() && speaker == Speaker::Client {
                    self.set_address(address);
                }
                return true;
            }
            Err(reason) => reason,
        };
        // Clients open spare connections and close them unused. Their address is nothing to add to the list.
        if opening != Opening::Closed {
            egress::report(self.worker, &list, self.claim(), self.address, reason);
        }
        self.rule = egress::RULE;
        self.is_audited = !list.is_enforced();
        if list.is_enforced() {
            self.deny(reason.as_str());
        }
        self.is_audited
    }

    /// Notes the server name, if the client has sent one by now.
    pub(super) async fn read_name(&mut self, client: &TcpStream) {
        if self.plan.side == Direction::Inbound || self.has_server_name || self.judged_by.is_some() {
            return;
        }
        let name = server_name::read_if_sent(client).await;
        if !name.is_empty() {
            (self.host, self.has_server_name) = (name, true);
        }
    }

    /// Completes when a change of the list denies the open connection. `generation` is the number of reviews before it was
    /// judged.
    pub(super) fn until_denied(&self, mut generation: u32) -> impl Future<Output = ()> + use<'a> {
        let (worker, address, client) = (self.worker, self.address, self.plan.intercepted.client.ip());
        let (is_outbound, host) =
            (self.plan.side == Direction::Outbound, (!self.is_unreadable).then(|| self.host.clone()));
        let mut judged_by = self.judged_by;
        async move {
            loop {
                worker.policy_changes.next_review(&mut generation).await;
                let (may_pass, list) = {
                    let snapshot = worker.snapshot.peek();
                    (snapshot.may_pass(address), snapshot.egress_to(address, client).cloned())
                };
                if is_outbound && !may_pass {
                    return;
                }
                let Some(list) = list.filter(|list| is_outbound && list.is_enforced()) else { continue };
                if judged_by.replace(list.fingerprint()) == Some(list.fingerprint()) {
                    continue;
                }
                let claim = match host.as_deref().map_or(Claim::Unreadable, Claim::of) {
                    // Its address may have left DNS long ago.
                    Claim::Name(name) if list.allows_name(name, address.port()) => continue,
                    claim => claim,
                };
                if let Err(reason) = Box::pin(egress::decide(worker, &list, claim, address)).await {
                    return egress::report(worker, &list, claim, address, reason);
                }
            }
        }
    }

    fn claim(&self) -> Claim<'_> {
        if self.is_unreadable { Claim::Unreadable } else { Claim::of(&self.host) }
    }

    fn list(&self) -> Option<Arc<Egress>> {
        self.worker.snapshot.peek().egress_to(self.address, self.plan.intercepted.client.ip()).cloned()
    }

    fn deny(&mut self, reason: &'static str) {
        (self.result, self.reason) = (Some(TcpResult::Denied), reason);
        // It has not reached the service of its address, whose rules have no part in this.
        self.peer = Some((observed::OUTSIDE, false));
        self.plan.metrics.record_result(PassthroughResult::Forbidden);
        tracing::debug!(destination = %self.address, host = self.host, reason, "redirected connection rejected");
    }
}

const HTTPS_PORT: u16 = 443;
/// How long a silent client may take to send a name, if its address alone is not allowed. A client that waits for a greeting is
/// reset after this time.
const NAME_TIMEOUT: Duration = Duration::from_secs(2);
/// Audit mode must not hold up a protocol that only starts like TLS.
const AUDIT_TIMEOUT: Duration = Duration::from_millis(250);
