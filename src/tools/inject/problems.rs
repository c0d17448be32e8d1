//! Why a pod cannot be injected, each with its remedy. The admission policy of the chart has the same checks.

use crate::{node::Node, ports, resources};
use outrigger_types::kubernetes::SIDECAR_USER;

/// Annotations with ports that bypass the sidecar, and their options of `outrigger iptables`.
pub(crate) const SKIPPED_PORTS: [(&str, &str); 2] =
    [("outrigger.dev/skip-inbound", "--skip-inbound"), ("outrigger.dev/skip-outbound", "--skip-outbound")];
pub(crate) const MTLS: &str = "outrigger.dev/mtls";
pub(crate) const PRESERVE_SOURCE: &str = "outrigger.dev/preserve-source";
pub(crate) const RESOURCES: &str = "outrigger.dev/resources";
pub(crate) const SETTINGS: &str = "outrigger.dev/settings";

/// Whether the lists and maps that injection extends have their types. It would replace anything else.
pub(crate) fn of_structure(pod: &Node) -> Vec<String> {
    let (metadata, spec) = (&pod["metadata"], &pod["spec"]);
    let mut maps = vec![
        ("metadata", metadata),
        ("labels", &metadata["labels"]),
        ("annotations", &metadata["annotations"]),
    ];
    let mut lists = ["containers", "initContainers", "volumes"].map(|key| (key, &spec[key])).to_vec();
    for container in containers(pod) {
        maps.extend([("container", container), ("lifecycle", &container["lifecycle"])]);
        lists.push(("env", &container["env"]));
    }
    let maps = maps.into_iter().filter(|(_, node)| !node.is_null() && !matches!(node, Node::Map(_)));
    let lists = lists.into_iter().filter(|(_, node)| !node.is_null() && !matches!(node, Node::List(_)));
    let maps = maps.map(|(key, _)| format!("`{key}` is no map: correct its indentation"));
    maps.chain(lists.map(|(key, _)| format!("`{key}` is no list: begin each item with `- `"))).collect()
}

/// For a pod without a sidecar. `added` has the containers and volumes that it would get.
pub(crate) fn of_any_pod(pod: &Node, added: &Node) -> Vec<String> {
    let (spec, mut problems) = (&pod["spec"], Vec::new());
    if spec["hostNetwork"].is_true() {
        problems.push(format!("the pod uses the network of its node: remove `hostNetwork`, or {OPT_OUT}"));
    }
    if [&spec["os"]["name"], &spec["nodeSelector"]["kubernetes.io/os"]]
        .iter()
        .any(|os| os.as_str() == "windows")
    {
        problems.push(format!("the sidecar does not run on Windows: {OPT_OUT}"));
    }
    let mesh_port = ports::mesh_port(containers(pod));
    for container in containers(pod) {
        let name = container["name"].as_str();
        if ["rules", "sidecar"].iter().any(|key| added[key]["name"].as_str() == name) {
            problems.push(format!("the sidecar needs the name of container `{name}`: rename the container"));
        }
        if let Some(port) = ports::clash(container, mesh_port) {
            problems
                .push(format!("container `{name}` has a port of the sidecar, {port}: choose another port"));
        }
    }
    for name in added["volumes"].items().iter().map(|volume| volume["name"].as_str()) {
        if !spec["volumes"].named(name).is_null() {
            problems.push(format!("the sidecar needs the name of volume `{name}`: rename the volume"));
        }
    }
    problems
}

/// Mistakes in our own annotations. Such a pod gets its sidecar all the same: a typing error must not take it out of the
/// mesh, and so open it to all callers.
pub(crate) fn of_annotations(annotations: &Node) -> Vec<String> {
    let mut problems = Vec::new();
    for (key, _) in SKIPPED_PORTS {
        if !annotations[key].is_null() && ports::ranges(&annotations[key]).is_none() {
            problems.push(format!(
                "the annotation `{key}` is invalid: write ports and ranges, such as \"5432,9000-9010\""
            ));
        }
    }
    if matches!(annotations[SETTINGS], Node::Map(_) | Node::List(_)) {
        problems.push(format!("the annotation `{SETTINGS}` is no text: begin its value with `|`"));
    }
    for (key, one, other) in [(MTLS, "strict", "permissive"), (PRESERVE_SOURCE, "true", "false")] {
        if !annotations[key].is_null() && ![one, other].contains(&annotations[key].as_str()) {
            problems.push(format!("the annotation `{key}` is invalid: write `{one}` or `{other}`"));
        }
    }
    if !annotations[RESOURCES].is_null() && resources::parse(&annotations[RESOURCES]).is_none() {
        problems.push(format!(
            "the annotation `{RESOURCES}` is invalid: write amounts, such as \"requests.cpu=50m,limits.memory=256Mi\""
        ));
    }
    problems
}

/// The firewall recognises the sidecar by its user.
pub(crate) fn of_capture(pod: &Node) -> Vec<String> {
    let user = |owner: &Node| owner["securityContext"]["runAsUser"].as_number::<u32>();
    let clashing =
        containers(pod).filter(|container| user(container).or(user(&pod["spec"])) == Some(SIDECAR_USER));
    let problem = |container: &Node| {
        let name = container["name"].as_str();
        format!(
            "container `{name}` runs as user {SIDECAR_USER}, whose connections bypass the sidecar: choose another `runAsUser`"
        )
    };
    clashing.map(problem).collect()
}

pub(crate) fn containers(pod: &Node) -> impl Iterator<Item = &Node> {
    pod["spec"]["initContainers"].items().iter().chain(pod["spec"]["containers"].items())
}

const OPT_OUT: &str = "give the pod the label `outrigger.dev/inject: disabled`";
