//! Single requests of all members: taps, the latest failed and slow ones, and the hops of one. Without the operator
//! token, only those of this sidecar.

mod own;
mod tree;
mod verdict;

use std::{collections::BTreeSet, ops::RangeInclusive, time::Duration};

pub(super) use self::own::Question;
use self::own::{Found, Page};
use crate::members::{Answers, Node, Sidecar, usual_deadline};
use outrigger_admin::{
    Problem,
    query::{Query, number, parse_flag, percent_decode},
};
use outrigger_api::mesh::{RequestList, RequestTree};
use outrigger_journal::Filter;
use outrigger_process::queries::live_members;
use outrigger_rt::{clock, random};
use outrigger_types::{Credential, Direction, operator::SignedRequest};

pub(crate) async fn tap(
    sidecar: &Sidecar,
    mut query: Query,
    token: Option<&Credential>,
) -> Result<RequestList, Problem> {
    let session = query.take_as("session", "the `session` of an earlier response", number)?;
    let session = session.unwrap_or_else(|| random::seeded(clock::now().as_nanos()).u64(..));
    let list = list(sidecar, query, token, |filter, limit| Question::Tap { session, filter, limit }).await?;
    Ok(RequestList { session: Some(session.to_string()), ..list })
}

pub(crate) async fn latest(
    sidecar: &Sidecar,
    query: Query,
    token: Option<&Credential>,
) -> Result<RequestList, Problem> {
    let mut list = list(sidecar, query, token, |filter, limit| Question::Latest {
        filter,
        limit: limit.min(MAX_LATEST),
    })
    .await?;
    list.skipped += list.items.drain(..list.items.len().saturating_sub(MAX_LATEST)).count() as u64;
    Ok(list)
}

/// Asks for `id`, and again for the other IDs that the answers reveal: an application may pass on only one of them.
pub(crate) async fn follow(
    sidecar: &Sidecar,
    id: String,
    token: Option<&Credential>,
) -> Result<RequestTree, Problem> {
    if id.len() > MAX_ID || !id.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(Problem::bad_request(format!("an ID has up to {MAX_ID} visible ASCII characters")));
    }
    let end = clock::now().after(FOLLOW_TIMEOUT);
    let mut result = RequestTree { id, local_only: is_local_only(sidecar, token), ..RequestTree::default() };
    let (mut ids, mut hops) = (BTreeSet::from([result.id.clone()]), Vec::new());
    let mut skipped = 0;
    for _ in 0..MAX_ROUNDS {
        let nodes = readable(sidecar, token, |node| result.unanswered.iter().all(|one| one.node != node));
        let question = Question::Ids(ids.iter().cloned().collect());
        let answers = sidecar.ask(nodes, &question, token, usual_deadline().min(end)).await;
        result.unanswered.extend(answers.unanswered());
        // Those of a member that has stopped answering stay.
        hops.retain(|found: &Found| answers.given.iter().all(|(node, _)| node.name != found.hop.node));
        let page = combine(sidecar, answers, own::MAX_HOPS);
        hops.extend(page.hops);
        skipped = page.skipped;
        let known = ids.len();
        for id in hops.iter().flat_map(|found| found.hop.trace_id.iter().chain([&found.hop.request_id])) {
            if ids.len() < own::MAX_IDS && id.len() <= MAX_ID {
                ids.insert(id.clone());
            }
        }
        if ids.len() == known || clock::now() >= end {
            break;
        }
    }
    skipped += hops.len().saturating_sub(MAX_TREE) as u64;
    hops.truncate(MAX_TREE);
    result.hops = tree::arrange(&hops);
    result.verdict = verdict::judge(&mut result.hops, &result.id);
    if skipped > 0 {
        result.verdict += &format!(" ({skipped} more hops with these IDs are left out)");
    }
    Ok(result)
}

/// Parses `503` or `5xx`.
pub fn parse_status(text: &str) -> Option<RangeInclusive<u16>> {
    let bound = |digits| u16::try_from(number(&text.to_ascii_lowercase().replace("xx", digits))?).ok();
    Some(bound("00")?..=bound("99")?).filter(|range| text.len() == 3 && (100..600).contains(range.start()))
}

async fn list(
    sidecar: &Sidecar,
    mut query: Query,
    token: Option<&Credential>,
    question: impl FnOnce(Filter, usize) -> Question,
) -> Result<RequestList, Problem> {
    let only = query.take("node");
    let filter = parse_filter(query)?;
    let nodes = readable(sidecar, token, |node| only.as_ref().is_none_or(|only| only == node));
    let others = live_members(&sidecar.parts.view()).count();
    let limit =
        if only.is_some() || token.is_none() { MAX_PAGE } else { (MAX_PAGE / (others + 1)).max(MIN_SHARE) };
    let answers = sidecar.ask(nodes, &question(filter, limit), token, usual_deadline()).await;
    let (unanswered, local_only) = (answers.unanswered(), is_local_only(sidecar, token));
    if answers.given.is_empty() && unanswered.is_empty() && !local_only {
        return Err(Problem::not_found("no member has this name; `outrigger members` lists them"));
    }
    let Page { hops, skipped } = combine(sidecar, answers, limit);
    let mut items: Vec<_> = hops.into_iter().map(|found| found.hop).collect();
    items.sort_by(|one, other| one.at.cmp(&other.at));
    Ok(RequestList { items, session: None, skipped, local_only, unanswered })
}

/// Whether a sidecar that has got `request` from an operator would put `question` to this one.
fn follows_from(question: &Question, request: &SignedRequest, sidecar: &Sidecar) -> bool {
    let has_filter = |filter: &Filter| {
        Query::parse(request.query()).is_ok_and(|mut query| {
            let (node, _) = (query.take("node"), query.take("session"));
            node.is_none_or(|node| node == sidecar.node())
                && parse_filter(query).is_ok_and(|one| one == *filter)
        })
    };
    request.is_login()
        || match question {
            Question::Tap { filter, .. } => request.path() == "/v1/mesh/tap" && has_filter(filter),
            Question::Latest { filter, .. } => request.path() == "/v1/mesh/requests" && has_filter(filter),
            // The others come from the answers of other members, and cannot be checked here.
            Question::Ids(ids) => {
                let named = request.path().strip_prefix("/v1/mesh/requests/").and_then(percent_decode);
                named.is_some_and(|id| ids.contains(&id))
            }
        }
}

fn parse_filter(mut query: Query) -> Result<Filter, Problem> {
    let direction = |text: &str| Direction::parse(text).map(|_| text.to_owned());
    let duration = |text: &str| humantime::parse_duration(text).ok();
    let filter = Filter {
        from: query.take("from"),
        to: query.take("to"),
        direction: query.take_as("direction", "`inbound` or `outbound`", direction)?,
        route: query.take("route"),
        method: query.take("method"),
        path: query.take("path"),
        status: query.take_as("status", "a status such as 503 or 5xx", parse_status)?,
        failed: query.take_as("failed", "true or false", parse_flag)?.unwrap_or(false),
        slower: query.take_as("slower", "a duration such as 200ms", duration)?.unwrap_or_default(),
    };
    query.finish().map(|()| filter)
}

/// The sidecars whose requests the client may see, selected by their names.
fn readable(sidecar: &Sidecar, token: Option<&Credential>, selects: impl Fn(&str) -> bool) -> Vec<Node> {
    let nodes = sidecar.nodes().into_iter();
    nodes.filter(|node| (token.is_some() || node.member.is_none()) && selects(&node.name)).collect()
}

fn is_local_only(sidecar: &Sidecar, token: Option<&Credential>) -> bool {
    token.is_none() && sidecar.parts.membership.is_some()
}

/// Joins up to `limit` hops of each member, which speaks only for itself.
fn combine(sidecar: &Sidecar, answers: Answers<Page>, limit: usize) -> Page {
    let (mut all, names) = (Page::default(), sidecar.node_names());
    for (node, page) in answers.given {
        all.skipped += page.skipped.min(u32::MAX.into());
        for mut found in page.hops.into_iter().take(limit) {
            let hop = &mut found.hop;
            hop.node.clone_from(&node.name);
            if hop.direction == Direction::Inbound.as_str() {
                hop.to.clone_from(&node.service);
            } else {
                hop.from.clone_from(&node.service);
                hop.attempts.iter_mut().for_each(|one| one.node = names.at(&one.endpoint).map(str::to_owned));
            }
            all.hops.push(found);
        }
    }
    all
}

/// Requests in one response of a tap, divided among the members.
const MAX_PAGE: usize = 1000;
const MIN_SHARE: usize = 5;
const MAX_LATEST: usize = 100;
/// Arranging compares each hop with each.
const MAX_TREE: usize = 300;
/// As for `x-request-id`.
const MAX_ID: usize = 128;
/// One for each application on the way that passes no ID on.
const MAX_ROUNDS: usize = 8;
const FOLLOW_TIMEOUT: Duration = Duration::from_millis(1850);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_is_a_code_or_a_class() {
        assert_eq!(["503", "5XX"].map(parse_status), [Some(503..=503), Some(500..=599)]);
        for wrong in ["", "5", "xx5", "50x", "6xx", "+50", "0503", "5é"] {
            assert_eq!(parse_status(wrong), None, "{wrong}");
        }
    }
}
