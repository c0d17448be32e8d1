//! Adds the sidecar to one pod, or replaces the one that it has. deploy/helm/outrigger/templates/injection.yaml must
//! give the same pod.

use crate::{
    handlers,
    neighbours::Neighbours,
    node::Node,
    ports::{self, Capture},
    problems::{self, MTLS, PRESERVE_SOURCE, RESOURCES, SETTINGS, SKIPPED_PORTS},
    resources,
};
use outrigger_probes::{Probe, VARIABLE as PROBES};

pub(crate) struct Params<'a> {
    pub(crate) image: &'a str,
    pub(crate) pull_policy: &'a str,
    pub(crate) join: String,
    pub(crate) capture: Capture,
    /// YAML for all sidecars, which the annotation of a pod is merged over.
    pub(crate) settings: &'a str,
    /// The content of sidecar.yaml.
    pub(crate) added: Node,
    pub(crate) neighbours: Neighbours,
}

/// Returns a warning for each problem. A pod that cannot be injected stays as it is, but loses an earlier sidecar: on the
/// network of the node, for example, that would redirect all connections of the node.
pub(crate) fn inject(pod: &mut Node, params: &Params<'_>) -> Vec<String> {
    let is_server = pod["spec"]["containers"].items().iter().any(|container| role(container) == "server");
    if is_server || pod["metadata"]["labels"]["outrigger.dev/inject"].as_str() == "disabled" {
        return Vec::new();
    }
    let skipped = |problems: Vec<String>| -> Vec<String> {
        problems.iter().map(|problem| format!("is skipped: {problem}")).collect()
    };
    let problems = problems::of_structure(pod);
    if !problems.is_empty() {
        return skipped(problems);
    }
    let Ok(old) = take_sidecar(pod.entry("spec"), params) else {
        return skipped(vec![format!(
            "the {PROBES} of its sidecar is invalid: inject the original manifest"
        )]);
    };
    let mut problems = problems::of_any_pod(pod, &params.added);
    if params.capture != Capture::Off {
        problems.extend(problems::of_capture(pod));
    }
    if !old.is_null() && (params.capture != Capture::Off || !problems.is_empty()) {
        remove_proxy(pod.entry("spec"), &old, params);
    }
    if !problems.is_empty() {
        if !old.is_null() {
            pod.entry("metadata").entry("labels").remove(SIDECAR_LABEL);
            unmark_volume(pod.entry("metadata").entry("annotations"));
        }
        return skipped(problems);
    }
    add_sidecar(pod, &old, params);
    let problems = problems::of_annotations(&pod["metadata"]["annotations"]);
    problems.iter().map(|problem| format!("may not start: {problem}")).collect()
}

/// `old` has the containers of an earlier injection.
fn add_sidecar(pod: &mut Node, old: &Node, params: &Params<'_>) {
    let annotations = pod["metadata"]["annotations"].clone();
    let mesh_port =
        Node::pair("OUTRIGGER_MESH_PORT", &ports::mesh_port(problems::containers(pod)).to_string());
    let resources = resources::for_pod(pod, &problems::containers(pod).collect::<Vec<_>>(), &params.added);
    let chosen = resources::parse(&annotations[RESOURCES]).unwrap_or(Node::NULL);
    let mut sidecar = container("sidecar", params);
    let variables = sidecar.entry("env").list();
    variables.push(Node::pair("OUTRIGGER_JOIN", &params.join));
    variables.push(mesh_port.clone());
    if !annotations[MTLS].is_null() {
        variables.push(Node::pair(MTLS_VARIABLE, annotations[MTLS].as_str()));
    }
    let settings =
        [params.settings, annotations[SETTINGS].as_str()].into_iter().filter(|text| !text.is_empty());
    let settings = settings.collect::<Vec<_>>().join("\n---\n");
    if !settings.is_empty() {
        // The kubelet expands `$(NAME)`, and turns `$$` into `$`.
        variables.push(Node::pair(SETTINGS_VARIABLE, &settings.replace('$', "$$")));
    }
    let mut added = Vec::new();
    if params.capture != Capture::Off {
        let skipped = ports::ranges(&annotations[SKIPPED_PORTS[0].0]).unwrap_or_default();
        let probes = handlers::redirect(pod.entry("spec"), &skipped);
        if !probes.is_empty() {
            // The kubelet would expand `$(NAME)` and `$$`.
            let list = serde_json::to_string(&probes).unwrap_or_default().replace('$', "\\u0024");
            variables.push(Node::pair(PROBES, &list));
        }
        let mut rules = rules(&annotations, mesh_port, params);
        if annotations[PRESERVE_SOURCE].as_str() == "true" {
            preserve_source(&mut rules, &mut sidecar, params);
        }
        if params.capture == Capture::NodeAgent {
            sidecar.entry("args").list().push(ask_node(&rules));
        } else {
            added.push(rules);
        }
        *sidecar.entry("lifecycle").entry("postStart") = params.added["hold"].clone();
    } else {
        variables.push(params.added["withoutCapture"].clone());
        each_container(pod.entry("spec"), |container| {
            if !container["env"].named(PROXY.0).is_null() {
                return;
            }
            container.entry("env").list().push(Node::pair(PROXY.0, PROXY.1));
            if [NO_PROXY.0, "NO_PROXY"].iter().all(|name| container["env"].named(name).is_null()) {
                container.entry("env").list().push(Node::pair(NO_PROXY.0, NO_PROXY.1));
            }
        });
    }
    added.push(sidecar);
    for new in &mut added {
        let earlier = old.named(new["name"].as_str());
        let is_default = resources::is_default(&earlier["resources"], &params.added);
        *new.entry("resources") = if is_default { &resources } else { &earlier["resources"] }.clone();
        resources::overlay(new.entry("resources"), &chosen);
        keep_additions(new, earlier);
    }
    mark_volume(pod.entry("metadata").entry("annotations"));
    *pod.entry("metadata").entry("labels").entry(SIDECAR_LABEL) = Node::text("true");
    let spec = pod.entry("spec");
    outlast_drain(spec);
    if params.capture != Capture::Off {
        add_gate(spec, params);
    }
    spec.entry("initContainers").list().splice(..0, added);
    spec.entry("volumes").list().splice(..0, params.added["volumes"].items().iter().cloned());
}

/// sidecar.yaml says what the gate is for.
fn add_gate(spec: &mut Node, params: &Params<'_>) {
    // At the front, so that the order is the same with the chart's policy, which runs after the token's mount was appended.
    each_container(spec, |container| {
        container.entry("volumeMounts").list().insert(0, params.added["gate"].clone());
    });
}

fn remove_gate(spec: &mut Node, params: &Params<'_>) {
    let gate = &params.added["gate"];
    let is_gate =
        |mount: &Node| ["name", "mountPath"].iter().all(|key| mount[key].as_str() == gate[key].as_str());

    each_container(spec, |container| {
        if !container["volumeMounts"].items().iter().any(is_gate) {
            return;
        }
        let mounts = container.entry("volumeMounts").list();
        mounts.retain(|mount| !is_gate(mount));
        if mounts.is_empty() {
            container.remove("volumeMounts");
        }
    });
}

fn role(container: &Node) -> &str {
    container["env"].named("OUTRIGGER_KUBERNETES")["value"].as_str()
}

/// Removes the containers and volumes of an earlier injection, and returns the list of those containers, or null.
fn take_sidecar(spec: &mut Node, params: &Params<'_>) -> Result<Node, serde_json::Error> {
    let added = &params.added;
    let sidecar = spec["initContainers"].named(added["sidecar"]["name"].as_str());
    if role(sidecar) != "pod" {
        return Ok(Node::NULL);
    }
    let probes: Vec<Probe> = match sidecar["env"].named(PROBES)["value"].as_str() {
        "" => Vec::new(),
        list => serde_json::from_str(list)?,
    };
    let is_ours = |one: &mut Node| ["rules", "sidecar"].iter().any(|key| added[key]["name"] == one["name"]);
    let mut old: Vec<_> = spec.entry("initContainers").list().extract_if(.., is_ours).collect();
    // These would otherwise count as additions of the user.
    for container in old.iter_mut().filter(|one| one["command"] == added["preserveSource"]) {
        container.remove("command");
        container.entry("env").list().retain(|variable| variable["name"].as_str() != CAPTURE_VARIABLE);
    }
    spec.entry("volumes").list().retain(|volume| added["volumes"].named(volume["name"].as_str()).is_null());
    remove_gate(spec, params);
    handlers::restore(spec, &probes);
    Ok(Node::List(old))
}

/// Removes the variables that an injection without capture has added, if `old` is from one.
fn remove_proxy(spec: &mut Node, old: &Node, params: &Params<'_>) {
    let arguments = old.named(params.added["sidecar"]["name"].as_str())["args"].items();
    let asks_node = arguments.iter().any(|argument| argument.as_str().starts_with(ASK_NODE));
    if !asks_node && old.named(params.added["rules"]["name"].as_str()).is_null() {
        each_container(spec, |container| {
            let variables = container.entry("env").list();
            variables.retain(|variable| {
                ![PROXY, NO_PROXY].contains(&(variable["name"].as_str(), variable["value"].as_str()))
            });
            if variables.is_empty() {
                container.remove("env");
            }
        });
    }
}

fn each_container(spec: &mut Node, change: impl Fn(&mut Node)) {
    for list in ["initContainers", "containers"] {
        spec.items_mut(list).iter_mut().for_each(&change);
    }
}

fn container(key: &str, params: &Params<'_>) -> Node {
    let mut container = Node::map([
        ("name", Node::NULL),
        ("image", Node::text(params.image)),
        ("imagePullPolicy", Node::text(params.pull_policy)),
    ]);
    for (key, value) in params.added[key].entries() {
        *container.entry(key.as_str()) = value.clone();
    }
    container
}

fn rules(annotations: &Node, mesh_port: Node, params: &Params<'_>) -> Node {
    let mut rules = container("rules", params);
    rules.entry("env").list().push(mesh_port);
    for (key, option) in SKIPPED_PORTS.into_iter().filter(|(key, _)| !annotations[key].is_null()) {
        let ports = annotations[key].as_str().replace(' ', "");
        rules.entry("args").list().push(Node::text(format!("{option}={ports}")));
    }
    rules
}

/// The option with which the sidecar gets from its node what the container `rules` would do.
fn ask_node(rules: &Node) -> Node {
    let options = rules["args"].items().iter().map(Node::as_str).filter(|word| word.starts_with("--"));
    Node::text(format!("{ASK_NODE}{}", options.collect::<Vec<_>>().join(" ")))
}

/// The Dockerfile says why the sidecar needs another command and group.
fn preserve_source(rules: &mut Node, sidecar: &mut Node, params: &Params<'_>) {
    rules.entry("args").list().push(Node::text("--preserve-source"));
    sidecar.entry("env").list().push(Node::pair(CAPTURE_VARIABLE, "true"));
    *sidecar.entry("command") = params.added["preserveSource"].clone();
    let context = sidecar.entry("securityContext");
    context.entry("capabilities").entry("add").list().push(Node::text("NET_RAW"));
    *context.entry("runAsGroup") = Node::number(1338_u16);
}

/// The cluster autoscaler keeps the node of a pod that has an `emptyDir` without this mark.
fn mark_volume(annotations: &mut Node) {
    let mut volumes = other_evictable_volumes(annotations);
    volumes.push(STATE_VOLUME);
    *annotations.entry(EVICTABLE) = Node::text(volumes.join(","));
}

fn unmark_volume(annotations: &mut Node) {
    match &*other_evictable_volumes(annotations).join(",") {
        "" => annotations.remove(EVICTABLE),
        others => *annotations.entry(EVICTABLE) = Node::text(others),
    }
}

fn other_evictable_volumes(annotations: &Node) -> Vec<&str> {
    annotations[EVICTABLE].as_str().split(',').filter(|name| !["", STATE_VOLUME].contains(name)).collect()
}

/// Keeps what the user has given the `old` container: further fields, variables and mounts.
fn keep_additions(new: &mut Node, old: &Node) {
    for (key, value) in old.entries() {
        match key.as_str() {
            key if new[key].is_null() => *new.entry(key) = value.clone(),
            key @ ("env" | "volumeMounts") => {
                let is_addition = |name| {
                    ![MTLS_VARIABLE, SETTINGS_VARIABLE, PROBES, WITHOUT_CAPTURE_VARIABLE].contains(&name)
                        && new[key].named(name).is_null()
                };
                let additions = value.items().iter().filter(|item| is_addition(item["name"].as_str()));
                let additions: Vec<Node> = additions.cloned().collect();
                new.entry(key).list().extend(additions);
            }
            _ => {}
        }
    }
}

/// The kubelet runs all `preStop` hooks at once. A container without one would get SIGTERM before callers have turned away.
fn outlast_drain(spec: &mut Node) {
    // Half of the pod's time stays for the application.
    let seconds =
        spec["terminationGracePeriodSeconds"].as_number().map_or(PAUSE, |all: u64| PAUSE.min(all / 2));
    for container in spec.items_mut("containers") {
        if seconds > 0 && container["lifecycle"]["preStop"].is_null() {
            *container.entry("lifecycle").entry("preStop") =
                Node::map([("sleep", Node::map([("seconds", Node::number(seconds))]))]);
        }
    }
}

/// The default of `shutdown.grace`, the longest wait of a drain for its callers, in seconds.
const PAUSE: u64 = 5;
pub(crate) const SIDECAR_LABEL: &str = "outrigger.dev/sidecar";
const EVICTABLE: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes";
const STATE_VOLUME: &str = "outrigger-state";
/// An option, because a sidecar of an earlier release would ignore a variable, and run uncaptured.
const ASK_NODE: &str = "--ask-node=";
const CAPTURE_VARIABLE: &str = "OUTRIGGER_CAPTURE";
const WITHOUT_CAPTURE_VARIABLE: &str = "OUTRIGGER_WITHOUT_CAPTURE";
const MTLS_VARIABLE: &str = "OUTRIGGER_MTLS";
const SETTINGS_VARIABLE: &str = "OUTRIGGER_SETTINGS";
/// The variable that leads to the outbound listener without capture.
const PROXY: (&str, &str) = ("http_proxy", "http://127.0.0.1:15001");
/// What the sidecar would not forward: the pod itself, and metadata services.
const NO_PROXY: (&str, &str) = ("no_proxy", "localhost,127.0.0.1,::1,169.254.169.254");
