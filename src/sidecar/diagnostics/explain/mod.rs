//! What would happen to a request that nobody sent, and who may call whom.
//!
//! `explanation` asks the sidecars of the caller, which answer in `outbound`, and then those behind its endpoints, which
//! answer in `inbound`. Both only describe: `proxy::dry_run` decides. `connection` has both answers for TCP.
//! `tree` puts the answers together.

pub(crate) mod access;
mod answer;
mod connection;
mod egress;
mod explanation;
mod inbound;
mod outbound;
mod request;
mod service;
mod settings;
mod traffic;
mod tree;

use std::net::SocketAddr;

pub(crate) use self::explanation::explain;
use crate::members::{Node, Sidecar};
use outrigger_process::state::Process;
use outrigger_types::{ADDRESS_TAGS, ALT_ADDRESS};

/// Starts the tasks that answer other members.
pub(crate) fn serve(sidecar: &Sidecar, process: &mut Process) {
    sidecar.serve::<outbound::Outbound>(process);
    sidecar.serve::<inbound::Inbound>(process);
    sidecar.serve::<access::Access>(process);
}

/// Leaves out the members that have failed to prove their service. The others prove it before they get a question, which may have
/// credentials.
fn proved_nodes(sidecar: &Sidecar) -> Vec<Node> {
    let (mut nodes, view) = (sidecar.nodes(), sidecar.parts.view());
    nodes.retain(|node| {
        node.member
            .as_ref()
            .is_none_or(|one| one.is_identified || view.is_unchecked(one) || !one.state.is_live())
    });
    nodes
}

/// The inbound listener of `node` as the mesh knows it, and then the same at the other addresses that it announces.
fn listeners(sidecar: &Sidecar, node: &Node) -> Vec<SocketAddr> {
    let view = sidecar.parts.view();
    let facts = node.member.as_ref().or_else(|| view.member(view.own?)).and_then(|one| one.facts.as_ref());
    let own = || sidecar.parts.state.running().inbound.filter(|_| node.member.is_none());
    let other =
        |tag: &str| Some(SocketAddr::new(facts?.tags.get(tag)?.parse().ok()?, facts?.endpoint?.port()));
    let others = ADDRESS_TAGS.into_iter().chain([ALT_ADDRESS]).filter_map(other);
    facts.and_then(|facts| facts.endpoint).or_else(own).into_iter().chain(others).collect()
}
