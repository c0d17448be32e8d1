//! What the data plane reads: one immutable [`MeshSnapshot`] per configuration and discovery state, replaced as a whole
//! through [`SnapshotCell`], and the live state of each endpoint, which outlives it.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

mod adaptive;
mod admission;
mod clients;
mod cluster;
mod cluster_live;
mod consecutive_failures;
mod copies;
mod egress;
mod endpoint;
mod instance;
mod kubernetes;
mod limit_shares;
mod limiter;
pub mod listeners;
mod mesh;
mod missing_services;
mod names;
mod neighbours;
mod params;
mod passthrough;
pub mod recent_callers;
pub mod recent_requests;
mod recovery;
mod route;
pub mod sampling;
mod selection;
mod sidecars;
mod slots;
mod startup_gate;
mod upstream_tls;
mod waiting;
mod waits;

pub use adaptive::{AdaptiveLimiter, AdaptiveLive, ConcurrencySlot};
pub use admission::Admission;
pub use clients::{Clients, OpenConnection, OpenStream, Remaining};
pub use cluster::{Cluster, LoadChanges, Selections, Version, VersionSplit, Versions};
pub use cluster_live::{ActiveRequest, ActiveRetry, ClusterLive, RequestResult};
pub use copies::{Copies, OpenCopy};
pub use endpoint::{Endpoint, EndpointId, EndpointLive, HealthResult, OnBehalfOf, ReportedHealth};
pub use kubernetes::{
    Behind, KubernetesService, KubernetesServices, Location, Pods, ServicePort, Unassigned, UnassignedCalls,
};
pub use limit_shares::ShareTable;
pub use limiter::{KeyStore, Limited, RateLimiter};
pub use mesh::{ExtAuthz, ExtAuthzParams, InboundApp, MeshSnapshot, SnapshotCell, Unrouted};
pub use missing_services::{LastCall, MissingServices};
pub use names::{MESH_DOMAIN, NamedService, ServiceNames, VirtualAddresses};
pub use neighbours::{AnnouncedPorts, Neighbours, Redirection};
pub use params::{
    CheckTls, ClusterParams, EndpointParams, EndpointSource, FailureProtection, HealthCheckKind,
    HealthCheckParams, Limits, NamedEndpoint, Protocol, StatusRange, SubsetFallback, UpstreamTlsParams,
};
pub use passthrough::{Passthrough, PassthroughParams, PassthroughSide};
pub use route::{Destination, Fault, Forward, Mirror, Route, RouteAction, Traffic};
pub use selection::{Group, Selection, SelectionId};
pub use sidecars::{
    AcceptedPorts, Proof, Sidecar, SidecarLive, Sidecars, UnannouncedCall, UnannouncedCalls, Uncalled,
    Vacancy,
};
pub use slots::{Mailbox, Place, Slot, Slots};
pub use startup_gate::StartupGate;
pub use upstream_tls::{Onward, TlsEpoch, UpstreamTls};
pub use waiting::{QueueReading, Waiting};
pub use waits::{WaitEnd, WaitReading, Waits};
