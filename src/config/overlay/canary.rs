//! Reads canaries: the percentage of requests to a service that goes to another service. The other fields of a canary
//! are only used by the control loop that advances it.

use crate::{
    codes, form,
    report::{Report, error},
    tree::{Kind, Node},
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

pub(super) fn target_service(node: &Node) -> Option<&str> {
    let to = node.get(TO)?.scalar()?.text.as_str();
    form::is_name(to, "").then_some(to)
}

pub(super) fn percent(node: &Node) -> Option<u8> {
    match node.get(PERCENT)?.scalar()?.kind {
        Kind::Unsigned(number) => u8::try_from(number).ok().filter(|percent| *percent <= 100),
        Kind::Null | Kind::Bool(_) | Kind::Number(_) | Kind::Text => None,
    }
}
