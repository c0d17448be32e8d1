//! Other objects of a file that stop working when a pod gets a sidecar. They cause only advice, because the cluster may have
//! objects that mend them.

use std::collections::BTreeSet;

use crate::{
    node::Node,
    ports::{self, Capture},
    problems::{SKIPPED_PORTS, containers},
    stream::Document,
    write,
};
use outrigger_types::kubernetes::INBOUND_PORT;

#[derive(Default)]
pub(crate) struct Neighbours {
    policies: Vec<Node>,
    services: Vec<Node>,
    /// The name, namespace and port of each Service that the API server calls.
    called: Vec<Node>,
    bytes: usize,
}

impl Neighbours {
    pub(crate) fn among(documents: &[Document<'_>]) -> Self {
        let mut found = Self::default();
        for document in documents {
            let may_matter =
                ["NetworkPolicy", "Service", "Webhook"].iter().any(|word| document.text.contains(word));
            if may_matter && !document.is_too_large() {
                found.add(&document.root().unwrap_or(Node::NULL));
            }
        }
        found
    }

    /// For a `pod` that has its sidecar. Each text continues a sentence that begins with the workload.
    pub(crate) fn advice(&self, namespace: &Node, pod: &Node, capture: Capture) -> Vec<String> {
        let mut advice: Vec<_> = ["Ingress", "Egress"]
            .iter()
            .filter_map(|direction| self.isolation(namespace, pod, direction))
            .collect();
        if capture != Capture::Off {
            let key = SKIPPED_PORTS[0].0;
            let skipped = ports::ranges(&pod["metadata"]["annotations"][key]).unwrap_or_default();
            let called = self.called_ports(namespace, pod).into_iter();
            advice.extend(called.filter(|port| !skipped.iter().any(|range| range.contains(port))).map(|port| {
                format!(
                    "will reject the API server, which calls port {port} without a sidecar: give its pods the annotation \
                     `{key}: \"{port}\"`"
                )
            }));
        }
        advice
    }

    fn add(&mut self, object: &Node) {
        let spec = &object["spec"];
        let (list, parts) = match object["kind"].as_str() {
            "NetworkPolicy" if object["apiVersion"].as_str() == "networking.k8s.io/v1" => {
                (&mut self.policies, vec![object])
            }
            "Service" => (&mut self.services, vec![object]),
            "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration" => {
                let hooks = object["webhooks"].items().iter();
                (&mut self.called, hooks.map(|hook| &hook["clientConfig"]["service"]).collect())
            }
            "CustomResourceDefinition" => {
                (&mut self.called, vec![&spec["conversion"]["webhook"]["clientConfig"]["service"]])
            }
            "APIService" => (&mut self.called, vec![&spec["service"]]),
            _ => return object["items"].items().iter().for_each(|item| self.add(item)),
        };
        for part in parts.into_iter().filter(|part| !part.entries().is_empty()) {
            self.bytes += write::yaml(part).len();
            if self.bytes <= MAX_BYTES {
                list.push(part.clone());
            }
        }
    }

    /// Policies add up: a port is open if any policy of the pod opens it.
    fn isolation(&self, namespace: &Node, pod: &Node, direction: &str) -> Option<String> {
        let key = direction.to_ascii_lowercase();
        let isolates = |policy: &&Node| {
            let spec = &policy["spec"];
            let has_direction = match spec["policyTypes"].items() {
                [] => direction == "Ingress" || !spec["egress"].items().is_empty(),
                types => types.iter().any(|one| one.as_str() == direction),
            };
            has_direction
                && may_be_in(policy, namespace)
                && selects(&spec["podSelector"], &pod["metadata"]["labels"])
        };
        let policies: Vec<_> = self.policies.iter().filter(isolates).collect();
        let name = policies.first()?["metadata"]["name"].as_str();
        let rules = || policies.iter().flat_map(|policy| policy["spec"][&key].items());
        let gossip = if direction == "Ingress" { ports::mesh_port(containers(pod)) } else { ports::USUAL };
        let port = [INBOUND_PORT, gossip].into_iter().find(|port| !rules().any(|rule| opens(rule, *port)))?;
        Some(format!(
            "may be cut off from the mesh: NetworkPolicy `{name:.253}` allows no {key} on port {port}: list its pods in \
             `networkPolicies` of Outrigger's chart"
        ))
    }

    fn called_ports(&self, namespace: &Node, pod: &Node) -> BTreeSet<u16> {
        let leads_here = |service: &&Node| {
            let selector = &service["spec"]["selector"];
            may_be_in(service, namespace)
                && !selector.entries().is_empty()
                && has_all(&pod["metadata"]["labels"], selector)
        };
        let mut found = BTreeSet::new();
        for service in self.services.iter().filter(leads_here) {
            let name = service["metadata"]["name"].as_str();
            let calls = self
                .called
                .iter()
                .filter(|call| call["name"].as_str() == name && may_be_in(service, &call["namespace"]));
            found.extend(
                calls.filter_map(|call| target_port(service, call["port"].as_number().unwrap_or(443), pod)),
            );
        }
        found
    }
}

fn target_port(service: &Node, port: u16, pod: &Node) -> Option<u16> {
    let target = &service["spec"]["ports"]
        .items()
        .iter()
        .find(|one| one["port"].as_number() == Some(port))?["targetPort"];
    if target.is_null() {
        return Some(port);
    }
    let by_name = |container: &Node| container["ports"].named(target.as_str())["containerPort"].as_number();
    target.as_number().or_else(|| containers(pod).find_map(by_name))
}

/// An object without a namespace can be applied to any.
fn may_be_in(object: &Node, namespace: &Node) -> bool {
    let (own, other) = (object["metadata"]["namespace"].as_str(), namespace.as_str());
    own.is_empty() || other.is_empty() || own == other
}

fn selects(selector: &Node, labels: &Node) -> bool {
    let holds = |expression: &Node| {
        let label = &labels[expression["key"].as_str()];
        let is_listed = !label.is_null()
            && expression["values"].items().iter().any(|value| value.as_str() == label.as_str());
        match expression["operator"].as_str() {
            "In" => is_listed,
            "NotIn" => !is_listed,
            "Exists" => !label.is_null(),
            _ => label.is_null(),
        }
    };
    has_all(labels, &selector["matchLabels"]) && selector["matchExpressions"].items().iter().all(holds)
}

fn has_all(labels: &Node, wanted: &Node) -> bool {
    wanted.entries().iter().all(|(key, value)| labels[key.as_str()].as_str() == value.as_str())
}

/// Whether `rule` opens the TCP `port` to anybody.
fn opens(rule: &Node, port: u16) -> bool {
    let covers = |entry: &Node| {
        let is_inside = |first| (first..=entry["endPort"].as_number().unwrap_or(first)).contains(&port);
        matches!(entry["protocol"].as_str(), "" | "TCP")
            && (entry["port"].is_null() || entry["port"].as_number::<u16>().is_some_and(is_inside))
    };
    rule["ports"].items().is_empty() || rule["ports"].items().iter().any(covers)
}

/// Enough for hundreds of Services. Each pod is compared with all that is kept.
const MAX_BYTES: usize = 256 << 10;
