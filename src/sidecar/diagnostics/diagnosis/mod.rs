//! The diagnosis, as a pure function of [`observations`]. `detect` turns them into findings, `explains` says what follows from
//! what, and `words` writes the English, which nothing reads. The status of one sidecar and that of the mesh share all steps.

pub(crate) mod catalogue;
pub(crate) mod connections;
pub(crate) mod detect;
mod explains;
mod finding;
mod graph;
pub(crate) mod mesh;
pub(crate) mod observations;
#[cfg(test)]
mod tests;
mod versions;
pub(crate) mod words;

use std::collections::BTreeMap;

use self::{
    catalogue::{Concern, Kind, Severity},
    finding::{Fact, Finding},
    graph::Graph,
    observations::{Observations, Time},
};
use outrigger_api::sidecar::{Answers, Condition, ConditionKey};
use outrigger_identity::Expiring;

/// A condition of one sidecar.
pub(crate) struct Held {
    pub(crate) kind: Kind,
    /// Its own, regardless of what follows from it.
    pub(crate) severity: Severity,
    pub(crate) concerns: &'static [Concern],
    pub(crate) since: Time,
    pub(crate) document: Condition,
}

/// The conditions of one sidecar: the most severe first, and causes before their effects.
pub(crate) fn conditions(seen: &Observations) -> Vec<Held> {
    let graph = Graph::new(detect::at_sidecar(seen));
    let mut shown: Vec<_> = graph.findings.iter().map(|finding| (finding.severity, None)).collect();
    for root in graph.roots() {
        let reached = graph.reach(&[root]);
        for (effect, _) in &reached {
            shown[*effect].1.get_or_insert(root);
        }
        shown[root] = (graph.severity(&reached), None);
    }
    let mut groups = BTreeMap::<_, Vec<usize>>::new();
    for (index, finding) in
        graph.findings.iter().enumerate().filter(|(index, _)| shown[*index].0 < Severity::Hidden)
    {
        groups.entry((finding.kind, &finding.subject)).or_default().push(index);
    }
    let mut all = Vec::new();
    for ((kind, _), mut indexes) in groups {
        indexes.sort_by_key(|index| shown[*index]);
        let (severity, cause) = shown[indexes[0]];
        let group: Vec<_> = indexes.iter().map(|index| &graph.findings[*index]).collect();
        let first = group[0];
        let since = group.iter().filter_map(|finding| finding.since).min().unwrap_or(seen.at);
        let (text, remedy) = words::describe(&group, words::View::Sidecar);
        let ConditionKey { name, subject } = key(first);
        let document = Condition {
            name,
            severity: severity.min(Severity::Note).as_str().to_owned(),
            concerns: first.concerns.iter().map(ToString::to_string).collect(),
            subject,
            text,
            remedy,
            since: words::time(since),
            follows_from: cause.map(|cause| key(&graph.findings[cause])),
        };
        let held = Held { kind, severity: first.severity, concerns: first.concerns, since, document };
        all.push(((severity, cause.is_some()), held));
    }
    all.sort_by_key(|(rank, _)| *rank);
    limit(all.into_iter().map(|(_, held)| held).collect())
}

/// The first end of each kind of thing that has a condition because it expires. `conditions` has only the first few.
pub(crate) fn first_ends(seen: &Observations) -> [Option<Time>; Expiring::ALL.len()] {
    let findings = detect::expiring(seen);
    let ends = findings.iter().filter_map(|finding| match finding.fact {
        Fact::Expiry(thing) => Some((thing.kind(), thing.ends)),
        Fact::EndsAt(end) => Some((Expiring::Identity, end)),
        _ => None,
    });
    Expiring::ALL.map(|kind| ends.clone().filter(|(other, _)| *other == kind).map(|(_, end)| end).min())
}

fn key(Finding { kind, subject, .. }: &Finding<'_>) -> ConditionKey {
    ConditionKey {
        name: kind.entry().name.to_owned(),
        subject: (!subject.is_empty()).then(|| subject.clone()),
    }
}

/// Keeps one condition from filling the screen.
fn limit(mut all: Vec<Held>) -> Vec<Held> {
    const MAX_OF_KIND: usize = 20;
    let mut totals = [0; Kind::ALL.len()];
    all.iter().for_each(|held| totals[held.kind as usize] += 1);
    let mut counts = [0; Kind::ALL.len()];
    all.retain_mut(|Held { kind, document, .. }| {
        let count = &mut counts[*kind as usize];
        *count += 1;
        if *count > MAX_OF_KIND {
            document.subject = Some("others".to_owned());
            document.text = format!("and {} more", totals[*kind as usize] - MAX_OF_KIND);
        }
        *count <= MAX_OF_KIND + 1
    });
    all
}

/// Answers each `Concern` with `yes`, `partly` or `no`. `shared` is null without a store.
pub(crate) fn answers(seen: &Observations, conditions: &[Held]) -> Answers {
    let answer = |concern: Concern| {
        let relevant = conditions.iter().filter(|held| held.concerns.contains(&concern));
        // An application that is still starting is no problem, but cannot be called.
        let severities = relevant.map(|held| match held.severity {
            Severity::Passing => held.kind.entry().severity,
            severity => severity,
        });
        match severities.min() {
            Some(Severity::Error) => "no".to_owned(),
            Some(Severity::Warning) => "partly".to_owned(),
            _ => "yes".to_owned(),
        }
    };
    Answers {
        inbound: answer(Concern::Inbound),
        outbound: answer(Concern::Outbound),
        shared: seen.store.as_ref().map(|_| answer(Concern::Shared)),
    }
}
