//! Reads canaries: the percentage of requests to a service that goes to another service. The other fields of a canary
//! are only used by the control loop that advances it.

use std::sync::Arc;

use super::{RecordKind, compose::ensure_map, record::Candidate};
use crate::{
    config::{
        codes, form,
        report::{Report, error},
        tree::{Content, Entry, Kind, Node},
    },
    directory::CanaryShare,
};

/// Key with the service of the new version.
pub(super) const TO: &str = "to";
const PERCENT: &str = "percent";

/// Checks everything that does not depend on the file.
pub(super) fn check(service: &str, node: &Node, report: &mut Report) {
    match target_service(node) {
        Some(to) if to == service => {
            let message = format!("`{service}` cannot be a new version of itself");
            error(codes::RECORD, node.span, message).add_to(report);
        }
        Some(_) => {}
        None => error(codes::RECORD, node.span, "the canary has no target service")
            .help("create canaries with `outrigger canary start`")
            .add_to(report),
    }
    if percent(node).is_none() {
        error(codes::RECORD, node.span, "`percent` must be a number from 0 to 100").add_to(report);
    }
}

fn target_service(node: &Node) -> Option<&str> {
    let to = node.get(TO)?.scalar()?.text.as_str();
    form::is_name(to, "").then_some(to)
}

fn percent(node: &Node) -> Option<u8> {
    match node.get(PERCENT)?.scalar()?.kind {
        Kind::Unsigned(number) => u8::try_from(number).ok().filter(|percent| *percent <= 100),
        Kind::Null | Kind::Bool(_) | Kind::Number(_) | Kind::Text => None,
    }
}

impl Candidate {
    /// Returns the percentage and target if this is a canary.
    pub(super) fn canary(&self) -> Option<CanaryShare> {
        let node = (self.kind == RecordKind::Canary).then(|| self.node())?;
        let (service, to) = (Arc::clone(&self.name), Arc::from(target_service(node)?));
        Some(CanaryShare { service, to, percent: percent(node)? })
    }

    /// Adds the service of the new version to `services`, unless it is already there.
    pub(super) fn declare_target_service(&self, root: &mut Vec<Entry>) {
        let Some(CanaryShare { to, .. }) = self.canary() else { return };
        let Some(services) = ensure_map(root, "services") else { return };
        if !services.iter().any(|service| service.key == *to) {
            let (key_span, value) =
                (self.span(), Node { span: self.span(), content: Content::Map(Vec::new()) });
            services.push(Entry { key: to.to_string(), key_span, value });
        }
    }
}
