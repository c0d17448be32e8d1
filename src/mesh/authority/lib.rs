//! The built-in certificate authority on the network: the server that signs certificates and admits new members, and its
//! clients. Also the client of a SPIFFE agent. `identity::ca` has the keys and the records of the authority.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

mod agent;
pub mod joining;
mod pinned;
mod protocol;
mod review;
mod schedule;
mod server;
mod server_list;
mod source;
mod token_bucket;

pub use agent::{AgentError, Identities, Updates};
pub use outrigger_identity::ca::{Phase as MeshPhase, Published as Bundle};
pub use review::{
    PodAdmission, PodIdentity, ReviewError, TaskIdentity, TaskRefusal, TaskReviewer, TokenReviewer,
};
pub use schedule::{backoff, fetch_interval, is_due, renew_at, validity_period};
pub use server::{CaService, Decision, NotAdmitted, Orders, PodOrder, ServiceError, ServiceParams};
pub use server_list::ServerList;
pub use source::{
    CaClientError, CertificateRequest, CertificateSource, CheckIn, Credential, IssuedCertificate, SourceError,
};

/// Formats an error with its cause.
fn with_cause(error: &dyn std::error::Error) -> String {
    let cause = error.source().map(|cause| format!(": {cause}")).unwrap_or_default();
    format!("{error}{cause}")
}
