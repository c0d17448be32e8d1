//! Follows a request in two rounds of questions: to the sidecars of the caller, and to those that they would call.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use http::StatusCode;

use super::{
    answer::{Hop, Outcome},
    inbound::Inbound,
    listeners,
    outbound::Outbound,
    proved_nodes,
    request::Head,
    tree::Tree,
};
use crate::members::{Node, Sidecar};
use outrigger_admin::Problem;
use outrigger_api::explain::{ExplainRequest, Explanation};
use outrigger_rt::clock;
use outrigger_types::Credential;

/// Explains the request that `body` describes. `token` may be the operator's. Cancel-safe.
///
/// # Errors
/// 400 if the body is invalid, 404 if its caller is unknown.
pub(crate) async fn explain(
    sidecar: &Sidecar,
    body: &[u8],
    token: Option<&Credential>,
) -> Result<Explanation, Problem> {
    let invalid = |detail| Problem::new(StatusCode::BAD_REQUEST, detail);
    // The parser's message may quote a value.
    let mut request: ExplainRequest =
        serde_json::from_slice(body).map_err(|_| invalid(format!("expected a body like {EXAMPLE}")))?;
    let (from, started, nodes) = (request.from.take(), clock::now(), proved_nodes(sidecar));
    let question =
        Outbound { listener: request.listener.take(), head: Head::parse(request).map_err(invalid)? };
    let callers =
        sidecar.ask(callers(&nodes, from.as_deref())?, &question, token, started.after(ROUND)).await;
    let mut tree = Tree::default();
    let hops = distinct(callers.given.iter().flat_map(|(_, answer)| &answer.hops), &mut tree);
    tree.add("from", &callers);
    let mut questions = Vec::new();
    for Hop { service, request, addresses } in hops {
        let mut addresses = BTreeSet::from_iter(addresses);
        let is_called =
            |node: &&Node| listeners(sidecar, node).first().is_some_and(|at| addresses.remove(at));
        let mut called: Vec<_> = nodes.iter().filter(is_called).cloned().collect();
        let is_called_elsewhere =
            |node: &&Node| listeners(sidecar, node).iter().any(|at| addresses.remove(at));
        called
            .extend(nodes.iter().filter(|node| node.service == service).filter(is_called_elsewhere).cloned());
        match (addresses.is_empty(), &request.caller) {
            (true, _) => {}
            (false, None) => tree.end(Outcome::Forwarded, format!("forwarded to {service}")),
            (false, Some(_)) => tree.end(
                Outcome::Unknown,
                format!("unknown: a sidecar of {service} is no member, so it cannot be asked"),
            ),
        }
        questions.push(async move {
            sidecar.ask(called, &Inbound { request }, token, started.after(ROUND * 2)).await
        });
    }
    for answers in join_all(questions).await {
        tree.add("to", &answers);
    }
    Ok(tree.finish())
}

/// The sidecars of the service `from`, else the one with that name. Without it, this sidecar.
fn callers(nodes: &[Node], from: Option<&str>) -> Result<Vec<Node>, Problem> {
    let Some(from) = from else { return Ok(nodes.iter().take(1).cloned().collect()) };
    let is_service = nodes.iter().any(|node| node.service == from);
    let found: Vec<_> = nodes
        .iter()
        .filter(|node| if is_service { node.service == from } else { node.name == from })
        .cloned()
        .collect();
    if found.is_empty() {
        let detail = format!("no service or node is called `{from}`; `outrigger members` lists them");
        return Err(Problem::new(StatusCode::NOT_FOUND, detail));
    }
    Ok(found)
}

/// Joins the hops with the same request, so that each called sidecar is asked once, however many callers there are.
fn distinct<'a>(hops: impl Iterator<Item = &'a Hop>, tree: &mut Tree) -> Vec<Hop> {
    let mut joined: Vec<Hop> = Vec::new();
    for hop in hops {
        if let Some(same) =
            joined.iter_mut().find(|one| one.service == hop.service && one.request == hop.request)
        {
            same.addresses.extend(&hop.addresses);
        } else if joined.len() < MAX_HOPS {
            joined.push(hop.clone());
        } else {
            tree.end(Outcome::Unknown, format!("unknown: only {MAX_HOPS} of its ways were followed"));
        }
    }
    joined
}

/// Time for the first round. The second ends after twice that, which leaves time to respond within two seconds.
const ROUND: Duration = Duration::from_millis(850);
/// Limits the questions that the answer of one member can cause.
const MAX_HOPS: usize = 16;
const EXAMPLE: &str =
    r#"{"from": "cart", "method": "GET", "url": "http://pay/charges", "headers": [["x-a", "1"]]}"#;
