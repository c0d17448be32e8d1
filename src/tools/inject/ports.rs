//! The ports that the sidecar takes in a pod, and those that bypass it.

use std::ops::RangeInclusive;

use crate::node::Node;
use outrigger_types::kubernetes::{INBOUND_PORT, METRICS_PORT};

/// Who writes the firewall rules that redirect the connections of the pod.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Capture {
    InitContainer,
    NodeAgent,
    Off,
}

/// The port of gossip; the store has the next one. They move if one of `containers` declares either.
pub(crate) fn mesh_port<'a>(mut containers: impl Iterator<Item = &'a Node>) -> u16 {
    let is_usual = |port: &Node| number(port).is_some_and(|port| [USUAL, USUAL + 1].contains(&port));
    if containers.any(|container| container["ports"].items().iter().any(is_usual)) { MOVED } else { USUAL }
}

/// A port of `container` on which a sidecar with `mesh_port` listens.
pub(crate) fn clash(container: &Node, mesh_port: u16) -> Option<u16> {
    container["ports"].items().iter().find_map(|port| {
        let is_tcp = matches!(port["protocol"].as_str(), "" | "TCP");
        number(port)
            .filter(|port| [mesh_port, mesh_port + 1].contains(port) || (is_tcp && FIXED.contains(port)))
    })
}

/// Parses an annotation such as `5432,9000-9010`.
pub(crate) fn ranges(annotation: &Node) -> Option<Vec<RangeInclusive<u16>>> {
    let port = |text: &str| text.parse::<u16>().ok().filter(|port| *port > 0 && !text.starts_with('+'));
    let range = |text: &str| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some(port(first)?..=port(last)?).filter(|range| !range.is_empty())
    };
    annotation.as_str().replace(' ', "").split(',').map(range).collect()
}

fn number(port: &Node) -> Option<u16> {
    port["containerPort"].as_number()
}

pub(crate) const METRICS: u16 = METRICS_PORT;
/// Applications, other sidecars and the kubelet expect the listeners there.
const FIXED: [u16; 3] = [15001, INBOUND_PORT, METRICS];
/// It stays where it can, because network policies and firewalls name it.
pub(crate) const USUAL: u16 = 7946;
const MOVED: u16 = 15007;
