//! Finds the members that cannot use the store, and have missed a change that others apply.

use super::report::Report;
use crate::observe::members::Answer;
use outrigger_api::mesh::Cause;
use outrigger_types::kubernetes::is_of_cluster;

/// One cause for each service with such members.
pub(super) fn causes(reports: &[Answer<Report>]) -> Vec<Cause> {
    let lacks_store = |member: &&Answer<Report>| {
        member
            .body
            .conditions
            .iter()
            .any(|one| ["store-unreachable", "store-no-quorum"].contains(&&*one.name))
    };
    let mut causes = Vec::<Cause>::new();
    for member in reports.iter().filter(lacks_store) {
        let Some(ahead) = reports.iter().find(|other| is_ahead(other, member)) else { continue };
        match causes.iter_mut().find(|cause| cause.service == member.service) {
            Some(cause) => cause.nodes.push(member.node.clone()),
            None => causes.push(Cause {
                condition: "shared-outdated".to_owned(),
                severity: "warning".to_owned(),
                nodes: vec![member.node.clone()],
                service: member.service.clone(),
                text: format!(
                    "it has older shared rules and routes than {}, and may accept denied callers",
                    ahead.node
                ),
                remedy: "start a server that has the latest changes, or restore the network to it".to_owned(),
                ..Cause::default()
            }),
        }
    }
    causes
}

/// Revisions alone say nothing, because other keys of the store raise them too. Pods of different services have different entries.
fn is_ahead(other: &Answer<Report>, member: &Answer<Report>) -> bool {
    let Some((count, newest)) = other.body.entries else { return false };
    let revision = member.body.member.shared_revision;
    let has_removal = other.service == member.service
        && other.body.member.shared_revision > revision
        && member.body.entries.is_some_and(|(own, _)| count < own);
    let is_comparable = other.service == member.service || !is_of_cluster(&member.service);
    has_removal || (is_comparable && newest > revision)
}
