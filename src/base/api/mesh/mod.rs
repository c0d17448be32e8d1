//! What any sidecar reports about the whole mesh.

mod requests;
mod status;
mod traffic;

pub use self::{
    requests::{ConnectionHop, RequestAttempt, RequestHop, RequestList, RequestTree, TreeHop},
    status::{
        Cause, Consequence, Effect, InstanceStatus, MemberStatus, MeshStatus, ServiceStatus, Unanswered,
    },
    traffic::{ServiceQueue, Traffic, TrafficRow},
};
