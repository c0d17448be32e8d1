//! Points the probes and HTTP hooks of a pod to the sidecar, and back to the application.

use std::ops::RangeInclusive;

use crate::{node::Node, ports::METRICS as METRICS_PORT};
use outrigger_probes::{HOOK_TIMEOUT_SECONDS, PATH_PREFIX, Probe, Protocol};

/// Returns what the sidecar has to run in their place. The kubelet reaches the `skipped` ports itself.
pub(crate) fn redirect(spec: &mut Node, skipped: &[RangeInclusive<u16>]) -> Vec<Probe> {
    let mut probes = Vec::new();
    each_handler(spec, |name, container, path| {
        let Some((key, probe)) = describe(name, container, path) else { return };
        if probe.port == METRICS_PORT || skipped.iter().any(|range| range.contains(&probe.port)) {
            return;
        }
        let Some(handler) = handler(container, path) else { return };
        let path = Node::text(format!("{PATH_PREFIX}{}", probe.name));
        handler.replace(key, "httpGet", Node::map([("path", path), ("port", Node::number(METRICS_PORT))]));
        probes.push(probe);
    });
    probes
}

/// Undoes [`redirect`], except that named ports stay numbers. Handlers that were changed since are kept.
pub(crate) fn restore(spec: &mut Node, probes: &[Probe]) {
    each_handler(spec, |_, container, path| {
        let Some(handler) = handler(container, path) else { return };
        // By the path, since the container may have been renamed.
        let name = handler["httpGet"]["path"].as_str().strip_prefix(PATH_PREFIX);
        let name = name.filter(|_| handler["httpGet"]["port"].as_number() == Some(METRICS_PORT));
        let Some(probe) = probes.iter().find(|probe| Some(&*probe.name) == name) else { return };
        let (key, target) = match probe.protocol {
            Protocol::Http | Protocol::Https => ("httpGet", "path"),
            Protocol::Tcp => ("tcpSocket", ""),
            Protocol::Grpc => ("grpc", "service"),
        };
        let mut action = Node::map([("port", Node::number(probe.port))]);
        if !probe.target.is_empty() {
            *action.entry(target) = Node::text(&probe.target);
        }
        if probe.protocol == Protocol::Https {
            *action.entry("scheme") = Node::text("HTTPS");
        }
        for (name, value) in &probe.headers {
            action.entry("httpHeaders").list().push(Node::pair(name, value));
        }
        handler.replace("httpGet", key, action);
    });
}

/// Visits the name, the container and the path of each handler that there could be, in the order of the admission policy.
fn each_handler(spec: &mut Node, mut visit: impl FnMut(String, &mut Node, &[&str])) {
    for path in HANDLERS {
        for list in ["initContainers", "containers"] {
            for container in spec.items_mut(list) {
                visit(format!("{}/{}", container["name"].as_str(), path[path.len() - 1]), container, path);
            }
        }
    }
}

fn handler<'a>(container: &'a mut Node, path: &[&str]) -> Option<&'a mut Node> {
    path.iter().try_fold(container, |node, key| node.find_mut(key))
}

/// The key of the handler's action, and the probe for it. `None` unless it connects to a port of the pod.
fn describe(name: String, container: &Node, path: &[&str]) -> Option<(&'static str, Probe)> {
    let (handler, is_hook) = (path.iter().fold(container, |node, key| &node[key]), path[0] == "lifecycle");
    let key = ["httpGet", "tcpSocket", "grpc"].into_iter().find(|key| !handler[key].is_null())?;
    let action = &handler[key];
    // The kubelet reaches a `host` from the node, past the firewall of this pod.
    if !action["host"].as_str().is_empty() || (is_hook && key != "httpGet") {
        return None;
    }
    let (protocol, target) = match (key, action["scheme"].as_str()) {
        ("httpGet", "" | "HTTP") => (Protocol::Http, action["path"].as_str()),
        ("httpGet", "HTTPS") => (Protocol::Https, action["path"].as_str()),
        ("tcpSocket", _) => (Protocol::Tcp, ""),
        ("grpc", _) => (Protocol::Grpc, action["service"].as_str()),
        _ => return None,
    };
    // The defaults are those of the API server.
    let target = if key == "httpGet" && target.is_empty() { "/" } else { target }.to_owned();
    let timeout = handler["timeoutSeconds"].as_number().unwrap_or(0).max(1);
    let timeout_seconds = if is_hook { HOOK_TIMEOUT_SECONDS } else { timeout };
    let port_name = Some(action["port"].as_str()).filter(|name| !name.is_empty())?;
    let port =
        action["port"].as_number().or(container["ports"].named(port_name)["containerPort"].as_number())?;
    let header = |header: &Node| (header["name"].as_str().to_owned(), header["value"].as_str().to_owned());
    let headers = action["httpHeaders"].items().iter().map(header).collect();
    Some((key, Probe { name, protocol, port, target, headers, timeout_seconds }))
}

const HANDLERS: [&[&str]; 5] = [
    &["startupProbe"],
    &["readinessProbe"],
    &["livenessProbe"],
    &["lifecycle", "postStart"],
    &["lifecycle", "preStop"],
];
