//! The observations about requests and connections. "Recent" means the last 10 to 20 seconds.

use serde::{Deserialize, Serialize};

use super::{Error, Time};
use outrigger_api::sidecar::RequestCounts;

observed! {
    struct Application {
        address: String,
        port: Option<u16>,
        /// Why it refuses connections.
        refusal: Option<String>,
        has_never_worked: bool,
        failed_check: Option<Error>,
        is_pod_unready: bool,
        /// Whether it has just answered a request, and holds others.
        holds_and_answers: bool,
        trouble: Option<(Trouble, Time)>,
        traffic: Traffic,
    }

    /// The calls of one service.
    struct Call {
        service: String,
        way: Way,
        /// The address of [`Way::Address`], or the port of [`Way::Connections`].
        place: Option<String>,
        source: Source,
        failed_lookup: Option<Error>,
        endpoint_count: usize,
        /// Their number by version, if they have several. Those without the tag have the empty one.
        versions: Vec<(String, usize)>,
        /// Whether it has `wait_for_instance`, and so is meant to have no instance at times.
        may_be_off: bool,
        /// Those with a problem or only copies, and the others unless the source is [`Source::Members`].
        endpoints: Vec<Endpoint>,
        /// Members of the service that are no endpoints, and those that have left.
        unused_members: Vec<String>,
        left_members: Vec<String>,
        /// The port of its health check, if that has one of its own.
        check_port: Option<u16>,
        /// Its `panic_threshold`, while that brings excluded endpoints back.
        panic_threshold: Option<u8>,
        /// A route without `failover` whose requests fail here, while another side of its split could take them.
        split_route: Option<String>,
        traffic: Traffic,
    }

    struct Endpoint {
        address: String,
        node: Option<String>,
        version: Option<String>,
        /// Whether it is meant to get no requests at present.
        is_standby: bool,
        /// Whether its recent requests were all mirrored ones. It then has neither `outage` nor `trouble`.
        gets_only_copies: bool,
        outage: Option<(Outage, Error)>,
        trouble: Option<(Trouble, Time)>,
    }

    /// Recent requests, or connections.
    struct Traffic {
        requests: RequestCounts,
        /// Whether recent requests are few, and `requests` has a longer series of which none was served.
        is_series: bool,
        is_tcp: bool,
        attempts: u64,
        failed_attempts: u64,
        /// Not part of `attempts`. Without those whose clients have left early.
        cancelled_attempts: u64,
        broken_off: u64,
        /// The current and the usual median in milliseconds, while they are far apart.
        slowness: Option<(u64, u64)>,
        queue: Option<Queue>,
    }

    /// Requests or connections that wait at this sidecar for a slot or a first instance.
    #[derive(Copy)]
    struct Queue {
        waiting: u32,
        /// Recent waits that are over, and the requests that were served after one.
        ended: u32,
        served: u32,
        /// The mean wait of all recent requests, and the mean work of those that had to wait.
        wait_millis: u64,
        work_millis: u64,
        /// For how long new requests have kept joining it.
        seconds: u64,
    }

    /// Requests or connections that went wrong in the same way.
    struct Failures {
        is_inbound: bool,
        is_tcp: bool,
        /// The caller of inbound ones. Otherwise the called service, or the host if there is none.
        peer: String,
        route: String,
        /// The code of the access log, or `direct_response`, `not_found` or [`FAULT_DELAY`].
        reason: String,
        /// Whether the called sidecar gave that reason.
        is_remote: bool,
        /// Of the last one: its status, the rule or limit that decided, and its duration.
        status: u16,
        rule: String,
        millis: u64,
        /// How many in the last 20 seconds, and how many since `first`.
        count: u32,
        total: u32,
        first: Time,
        last: Time,
        /// When the service last served a request before the first of them.
        served_before: Time,
    }

    struct DeniedCaller {
        caller: String,
        barrier: Barrier,
        ports: Vec<u16>,
        /// The recent denied requests; 0 if connections were denied.
        requests: u32,
        /// Whether other requests of this caller are allowed.
        is_partial: bool,
        /// Whether the rules name ports, so that advice must not open all of them.
        is_by_port: bool,
    }

    /// The list of allowed hosts.
    struct Hosts {
        /// The policy that has it; `None` for the file.
        policy: Option<String>,
        /// `None` if it is long.
        allowed: Option<Vec<String>>,
        is_captured: bool,
        /// Whether the firewall redirects only the connections within the mesh.
        is_pending: bool,
        is_enforced: bool,
        /// Hosts that were called lately, as items of the list.
        unlisted: Vec<String>,
        unresolved: Vec<String>,
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Way {
    /// Balanced between endpoints.
    #[default]
    Service,
    /// Requests that pass through to one address.
    Address,
    /// Forwarded as bytes, to one port.
    Connections,
}

/// Where the endpoints of a service come from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Source {
    #[default]
    Members,
    /// The members of a service with another name.
    OtherMembers,
    /// A Service of Kubernetes with so many pods.
    Pods(usize),
    DeletedService,
    Dns,
    List,
}

/// Why an endpoint is out of use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outage {
    Unhealthy,
    Ejected,
    Unreachable,
    BreakerOpen,
}

/// What the latest attempts at an endpoint have met.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Trouble {
    /// It has not responded for `seconds`.
    Silent { stuck: u32, given_up: u32, seconds: u64 },
    /// These responses have not continued for about `seconds`.
    Stalled {
        stuck: u32,
        /// Further requests since its last complete response, which the service usually answers promptly.
        #[serde(default)]
        unfinished: u32,
        seconds: u64,
    },
    /// It has finished none of its last requests, although the service usually answers them promptly. Their clients may have
    /// left, and it may still send heads or continue old streams.
    Unfinished { requests: u32, seconds: u64 },
    /// Its last attempts failed, the very last with `status`, or 0 without a response.
    Failing { attempts: u32, status: u16 },
    /// Its last responses took about `millis`.
    Slow { responses: u32, millis: u64, others_micros: u64 },
}

/// What keeps a caller out. Rules of the file have no name here, because any member may read this.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Barrier {
    /// No rule allows it. A new one belongs in the store, in a ConfigMap, or in the file.
    #[default]
    NoSharedRule,
    NoPodRule,
    NoFileRule,
    SharedRule {
        name: String,
        default_denies: bool,
    },
    FileRule,
    Passthrough,
    /// Checks that only requests can pass.
    RequestChecks,
    ExternalAuthorization,
    /// The rules have changed since.
    Lifted,
}

/// The reason of the requests that a route has delayed. They count when the delay begins, and need not fail.
pub(crate) const FAULT_DELAY: &str = "fault_delay";

impl Trouble {
    /// One or two requests may just have been hard ones.
    pub(crate) const MIN_REQUESTS: u32 = 3;

    /// The number of requests that show it.
    pub(crate) fn requests(self) -> u32 {
        match self {
            Self::Silent { stuck, given_up, .. } => stuck.saturating_add(given_up),
            Self::Stalled { stuck, unfinished, .. } => stuck.saturating_add(unfinished),
            Self::Unfinished { requests, .. } => requests,
            Self::Failing { attempts, .. } => attempts,
            Self::Slow { responses, .. } => responses,
        }
    }

    pub(crate) fn is_confirmed(self) -> bool {
        self.requests() >= Self::MIN_REQUESTS
    }
}

impl Endpoint {
    pub(crate) fn name(&self) -> &str {
        self.node.as_ref().unwrap_or(&self.address)
    }
}

/// The number of requests that were not served.
pub(crate) fn harmed(requests: &RequestCounts) -> u64 {
    let RequestCounts { failed, denied, limited, cancelled, stuck, .. } = *requests;
    [failed, denied, limited, cancelled, stuck].into_iter().map(u64::from).sum()
}
