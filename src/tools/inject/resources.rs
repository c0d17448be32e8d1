//! The resources of the added containers. They leave a pod in its class of service, and inside its own budget.

use crate::{node::Node, problems::containers};

/// For a `pod` without a sidecar. `usual` is what a container gets in a `Burstable` pod, and `limits` what it is held to
/// in a `Guaranteed` one.
pub(crate) fn for_pod(pod: &Node, usual: &Node, limits: &Node) -> Node {
    let has_budget = KINDS.iter().any(|kind| !pod["spec"]["resources"][kind].entries().is_empty());
    let amounts: Vec<_> = containers(pod)
        .flat_map(|container| {
            NAMES.map(|name| KINDS.map(|kind| quantity(&container["resources"][kind][name])))
        })
        .collect();
    // A missing request is the limit. The tolerance is for `0.1` and `100m`.
    let is_fixed = |[request, limit]: &[Option<f64>; 2]| {
        limit.is_some_and(|limit| {
            limit > 0.0 && request.is_none_or(|request| (request / limit - 1.0).abs() < 1e-13)
        })
    };
    if has_budget || amounts.iter().flatten().flatten().all(|amount| *amount <= 0.0) {
        Node::map([])
    } else if amounts.iter().all(is_fixed) {
        fixed(limits)
    } else {
        usual.clone()
    }
}

/// Whether [`for_pod`] could have chosen `resources`, as opposed to the user.
pub(crate) fn is_default(resources: &Node, usual: &Node, limits: &Node) -> bool {
    let amounts = |all: &Node| KINDS.map(|kind| NAMES.map(|name| all[kind][name].as_str().to_owned()));
    [&Node::NULL, usual, &fixed(limits)].into_iter().any(|default| amounts(default) == amounts(resources))
}

fn fixed(limits: &Node) -> Node {
    Node::map(KINDS.map(|kind| (kind, limits.clone())))
}

/// Reads a quantity of Kubernetes, such as `0.5`, `1e3`, `250m` or `1Gi`.
fn quantity(node: &Node) -> Option<f64> {
    let text = node.as_str().trim();
    let scaled = |suffixes: &[&str], base: f64, first: i32| {
        let mut powers = suffixes.iter().zip(first..);
        powers.find_map(|(suffix, power)| {
            Some(text.strip_suffix(suffix)?.parse::<f64>().ok()? * base.powi(power))
        })
    };
    scaled(&["n", "u", "m", "", "k", "M", "G", "T", "P", "E"], 1000.0, -3)
        .or_else(|| scaled(&["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"], 1024.0, 1))
}

const KINDS: [&str; 2] = ["requests", "limits"];
/// Only these count for the class.
const NAMES: [&str; 2] = ["cpu", "memory"];
