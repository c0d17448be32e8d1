//! The resources of the added containers. They leave a pod in its class of service, and inside its own budget.

use crate::node::Node;

/// For a `pod` without a sidecar. `added` is the content of sidecar.yaml.
pub(crate) fn for_pod(pod: &Node, containers: &[&Node], added: &Node) -> Node {
    let has_budget = KINDS.iter().any(|kind| !pod["spec"]["resources"][kind].entries().is_empty());
    let amounts: Vec<_> = containers
        .iter()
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
        fixed(&added["guaranteed"])
    } else {
        burstable(containers, added)
    }
}

/// Parses an annotation such as `requests.cpu=50m,limits.memory=256Mi`.
pub(crate) fn parse(annotation: &Node) -> Option<Node> {
    let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let mut chosen = Node::NULL;
    for item in annotation.as_str().replace(' ', "").split(',') {
        let (key, amount) = item.split_once('=')?;
        let (kind, name) = key.split_once('.')?;
        let number =
            ["m", "k", "M", "G", "Ki", "Mi", "Gi", ""].iter().find_map(|unit| amount.strip_suffix(unit))?;
        if !(KINDS.contains(&kind) && NAMES.contains(&name) && number.splitn(2, '.').all(is_digits)) {
            return None;
        }
        *chosen.entry(kind).entry(name) = Node::text(amount);
    }
    Some(chosen)
}

/// Sets the `chosen` amounts. The other amount of a pair follows if both were equal, or if the request would exceed the limit.
pub(crate) fn overlay(resources: &mut Node, chosen: &Node) {
    for name in NAMES {
        let was_fixed = !resources["limits"][name].is_null()
            && resources["limits"][name].as_str() == resources["requests"][name].as_str();
        for (kind, other) in [("requests", "limits"), ("limits", "requests")] {
            let amount = &chosen[kind][name];
            if amount.is_null() {
                continue;
            }
            *resources.entry(kind).entry(name) = amount.clone();
            let [request, limit] = KINDS.map(|kind| quantity(&resources[kind][name]));
            if chosen[other][name].is_null() && (was_fixed || (limit.is_some() && request > limit)) {
                *resources.entry(other).entry(name) = amount.clone();
            }
        }
    }
}

/// Whether [`for_pod`] has chosen `resources`, as opposed to the user. The limits of a `Burstable` pod may be from either.
pub(crate) fn is_default(resources: &Node, added: &Node) -> bool {
    let amounts = |all: &Node| KINDS.map(|kind| NAMES.map(|name| all[kind][name].as_str().to_owned()));
    [&Node::NULL, &added["resources"], &fixed(&added["guaranteed"])]
        .into_iter()
        .any(|default| amounts(default) == amounts(resources))
}

/// A quota on a limit rejects a pod unless each of its containers has that limit.
fn burstable(containers: &[&Node], added: &Node) -> Node {
    let mut resources = added["resources"].clone();
    for name in NAMES {
        let limits = || containers.iter().map(|container| quantity(&container["resources"]["limits"][name]));
        if limits().all(|limit| limit > Some(0.0)) {
            let is_large = limits().any(|limit| limit >= quantity(&added["large"][name]));
            *resources.entry("limits").entry(name) =
                added[if is_large { "large" } else { "guaranteed" }][name].clone();
        }
    }
    resources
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
