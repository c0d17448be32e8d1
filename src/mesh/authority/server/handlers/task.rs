//! Handles the request of a task: has its platform's token checked, and takes its service from the entry that admits it.

use bytes::Bytes;
use http::Request;
use hyper::body::Incoming;

use super::{
    CaRejection, CaServerState,
    join::check_clock,
    json, log_signed, parse_node,
    pod::{denied, take_place},
    read_request, renewal,
};
use crate::{
    joining::{Explanation, TaskRequest},
    review::{TaskIdentity, TaskRefusal},
    server::orders::PodOrder,
};
use outrigger_identity::ca::{Bearer, CertificateSpec, MachineId, PodCandidate};

pub(super) async fn handle(shared: &CaServerState, request: Request<Incoming>) -> Result<Bytes, CaRejection> {
    let TaskRequest { token, csr, node, service, machine, time } = read_request(request).await?;
    if !shared.is_replicated {
        let hint =
            "set `mtls.ca.authority.replicated: true` on a server of the store, or join with an invitation";
        return Err(denied("only a replicated certificate authority admits tasks".to_owned(), hint));
    }
    let reviewer = shared.orders.task_reviewer().ok_or_else(|| CaRejection::unavailable("it is starting"))?;
    check_clock(time)?;
    let machine =
        renewal::verify(Some(&machine), &csr)?.ok_or_else(|| denied("it has no key".to_owned(), ""))?;
    let node = parse_node(&unique_name(parse_node(&node)?.as_str(), machine))?;
    let _place = take_place(shared)?;
    let TaskIdentity { service, entry, tags } =
        reviewer.review(&token, service.as_deref()).await.map_err(|refusal| match refusal {
            TaskRefusal::Rejected(Explanation { error, hint }) => denied(error, &hint),
            TaskRefusal::Unavailable(reason) => CaRejection::unavailable(reason),
        })?;
    if shared.trust.held().record().ban_of(None, Some(machine)).is_some() {
        return Err(denied(
            "this task was removed from the mesh".to_owned(),
            "start a new one, with empty files",
        ));
    }
    let identity = shared.authority.trust_domain().service(&service);
    let identity =
        identity.map_err(|error| denied(format!("its entry has no valid service: {error}"), ""))?;
    let spec = CertificateSpec { identity, node: Some(node), ttl: Some(shared.leaf_ttl) };
    let candidate = PodCandidate { request: csr, spec, bearer: Bearer::Task { machine, entry } };
    let (signed, mut welcome) = shared.orders.admit_pod(PodOrder { candidate, is_server: false }).await?;
    if let Some(welcome) = &mut welcome {
        welcome.settings.tags = tags;
    }
    log_signed(&signed);
    json(&welcome)
}

/// Ends `wanted` with the start of the machine's ID. Servers admit tasks without asking each other, so no list of the names in
/// use could make it unique.
fn unique_name(wanted: &str, machine: MachineId) -> String {
    let suffix: String = format!("-{machine}").chars().take(1 + DIGITS).collect();
    let stem = wanted.strip_suffix(&suffix).unwrap_or(wanted).replace(':', "-");
    stem.chars().take(MAX_NAME - suffix.len()).chain(suffix.chars()).collect()
}

/// Among ten thousand tasks that ask for one name, two are equal with a probability of 2 in 10 million.
const DIGITS: usize = 12;
/// That of `mesh.node`.
const MAX_NAME: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_that_of_its_machine_whatever_it_asks_for() {
        let [one, other] = ["ab", "cd"].map(|byte| byte.repeat(16).parse::<MachineId>().unwrap());
        let name = unique_name("web", one);
        assert_eq!([&name, &unique_name(&name, one)], ["web-abababababab"; 2]);
        assert_eq!(unique_name(&name, other), "web-abababababab-cdcdcdcdcdcd");
        let long = unique_name(&"x".repeat(200), one);
        assert_eq!((long.len(), unique_name(&long, one)), (64, long));
    }
}
