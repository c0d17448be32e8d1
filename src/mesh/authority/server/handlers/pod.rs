//! Handles the request of a pod: has its token reviewed, and takes its names from the review alone.

use std::{sync::PoisonError, time::Duration};

use bytes::Bytes;
use http::{Request, StatusCode};
use hyper::body::Incoming;
use tokio::sync::SemaphorePermit;

use super::{
    CaRejection, CaServerState, Source, join::check_clock, json, log_signed, parse_node, read_request,
};
use crate::{
    joining::PodRequest,
    review::{PodAdmission, PodIdentity, ReviewError},
    server::orders::PodOrder,
};
use outrigger_identity::ca::{Bearer, CertificateSpec, Fingerprint, PodCandidate};
use outrigger_rt::clock;
use outrigger_telemetry::metrics::CaResult;
use outrigger_types::kubernetes::{account_name, node_name};

pub(super) async fn handle(
    shared: &CaServerState,
    source: &Source,
    request: Request<Incoming>,
) -> Result<Bytes, CaRejection> {
    let PodRequest { token, csr, is_server, time } = read_request(request).await?;
    let admission = shared.orders.pod_admission();
    let admission = admission.ok_or_else(|| CaRejection::unavailable("it is starting, or admits no pods"))?;
    check_clock(time)?;
    let _place = take_place(shared)?;
    let now = clock::now();
    // The source first, so that one address cannot use up the reviews of all.
    if !source.take_review(now) || !shared.reviews.lock().unwrap_or_else(PoisonError::into_inner).take(now) {
        return Err(busy());
    }
    let pod = review(admission, &token).await?;
    check_role(admission, &pod, is_server)?;
    let identity = shared.authority.trust_domain().service(&account_name(&pod.account, &pod.namespace));
    let spec = CertificateSpec {
        identity: identity.map_err(|error| denied(format!("its account has no valid name: {error}"), ""))?,
        node: Some(parse_node(&node_name(&pod.pod, &pod.namespace))?),
        ttl: Some(shared.leaf_ttl),
    };
    let candidate =
        PodCandidate { request: csr, spec, bearer: Bearer::Pod(Fingerprint::of(token.as_bytes())) };
    let (signed, welcome) = shared.orders.admit_pod(PodOrder { candidate, is_server }).await?;
    log_signed(&signed);
    json(&welcome)
}

/// Counts a pod or a task until it has its answer.
pub(super) fn take_place(shared: &CaServerState) -> Result<SemaphorePermit<'_>, CaRejection> {
    shared.open_pods.try_acquire().map_err(|_| busy())
}

fn busy() -> CaRejection {
    CaRejection::new(StatusCode::TOO_MANY_REQUESTS, CaResult::Overflow, "too many pods or tasks are joining")
}

async fn review(admission: &PodAdmission, token: &str) -> Result<PodIdentity, CaRejection> {
    let reviewed = tokio::time::timeout(REVIEW_TIMEOUT, admission.reviewer.review(token)).await;
    match reviewed.unwrap_or_else(|_| Err(ReviewError::Unavailable("no response in time".to_owned()))) {
        Ok(pod) => Ok(pod),
        Err(ReviewError::Rejected(reason)) => Err(denied(
            format!("the token of the pod was rejected: {reason}"),
            "it must be a projected token with the audience `outrigger`, of a pod that exists in the cluster of the servers",
        )),
        Err(ReviewError::Unavailable(reason)) => {
            Err(CaRejection::unavailable(format!("the API server cannot review the token: {reason}")))
        }
    }
}

/// The identity of the servers is enough to become one, so no sidecar of an application gets it.
fn check_role(admission: &PodAdmission, pod: &PodIdentity, wants_server: bool) -> Result<(), CaRejection> {
    let PodAdmission { namespace, account, .. } = admission;
    match (pod.namespace == **namespace && pod.account == **account, wants_server) {
        (true, true) | (false, false) => Ok(()),
        (true, false) => Err(denied(
            format!("the ServiceAccount {namespace}/{account} is only for servers"),
            "give this pod another `serviceAccountName`",
        )),
        (false, true) => Err(denied(
            format!("the ServiceAccount {}/{} is not that of the servers", pod.namespace, pod.account),
            "the sidecar of an application has OUTRIGGER_KUBERNETES=pod",
        )),
    }
}

pub(super) fn denied(reason: String, hint: &str) -> CaRejection {
    CaRejection { hint: hint.to_owned(), ..CaRejection::new(StatusCode::FORBIDDEN, CaResult::Token, reason) }
}

/// With the wait for the store, this fits into the limit of a request.
const REVIEW_TIMEOUT: Duration = Duration::from_millis(2500);
