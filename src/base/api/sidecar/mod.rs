//! What a sidecar reports about itself and the members of its mesh.

mod certificates;
mod conditions;
mod config;
mod connections;
mod drain;
mod health;
mod index;
mod keyring;
mod members;
mod operators;
mod problem;
mod services;
mod status;

pub use self::{
    certificates::{Certificates, IdentityStatus, Renewal, RenewalProblem},
    conditions::{Answers, Condition, ConditionKey, ConditionName},
    config::{ConfigHash, ConfigStatus, EffectiveConfig, LogChange, LogLevel, ReloadAttempt, ReloadReport},
    connections::ConnectionCounts,
    drain::DrainReport,
    health::{HealthCheck, HealthReport},
    index::{Index, IndexEntry},
    keyring::{GossipKeyItem, GossipKeyList, KeyringChange, KeyringFailure, KeyringReport},
    members::{
        MemberCounts, MemberList, MeshMember, RemovalReport, RemovalRequest, ScrapeTarget, ScrapeTargets,
    },
    operators::{NewOperator, OperatorChange, OperatorFailure, OperatorItem, OperatorList, OperatorReport},
    problem::ProblemDocument,
    services::{
        EndpointCounts, EndpointGroup, RequestCounts, Service, ServiceCalls, ServiceEndpoint, ServiceList,
    },
    status::{
        CaptureStatus, CapturedPort, KeyspaceUsage, ListenerAddresses, RunningStatus, Status, StoreSummary,
        TokenIssuer, WaitingState, WaitingStatus,
    },
};
pub use crate::findings::{ConfigFinding, ConfigFindings, RejectionFindings, RelatedPosition};
