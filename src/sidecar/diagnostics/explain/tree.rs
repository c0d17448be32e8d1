//! Puts the answers of sidecars together. Instances that agree are shown once.

use std::collections::BTreeSet;

use crate::{
    diagnosis::words::first_of,
    explain::answer::{Answer, End, Outcome, Step},
    members::{Answers, Node},
};
use outrigger_api::{
    explain::{Explanation, ExplanationStep},
    mesh::Unanswered,
};
use outrigger_types::counted;

/// An explanation so far.
#[derive(Default)]
pub(crate) struct Tree {
    steps: Vec<ExplanationStep>,
    ends: BTreeSet<End>,
    unanswered: Vec<Unanswered>,
}

impl Tree {
    /// Adds the answers to one question, below a step with `topic` for each group that agrees.
    pub(crate) fn add(&mut self, topic: &str, answers: &Answers<Answer>) {
        let (given, missing) = (&answers.given, answers.unanswered());
        if let Some(first) = missing.first().filter(|_| given.is_empty()) {
            self.end(Outcome::Unknown, format!("unknown: no sidecar of {} answered", first.service));
        }
        self.unanswered.extend(missing);
        self.ends.extend(given.iter().flat_map(|(_, answer)| answer.ends.iter().cloned()));
        let groups = grouped(given, |(node, answer)| {
            (&node.service, answer.steps.iter().map(|step| (&step.topic, &step.text)).collect::<Vec<_>>())
        });
        let kinds: BTreeSet<_> = given.iter().map(|(_, answer)| &answer.ends).collect();
        for ((service, steps), group) in &groups {
            let node = names(group.iter().map(|(node, _)| node));
            let only = if groups.len() > 1 { "; other instances differ" } else { "" };
            let (topic, text, is_problem) =
                (topic.to_owned(), format!("{service} ({node}){only}"), kinds.len() > 1);
            self.steps.push(ExplanationStep { depth: 0, node, topic, text, source: None, is_problem });
            for index in 0..steps.len() {
                let alike: Vec<_> = group.iter().map(|(node, answer)| (node, &answer.steps[index])).collect();
                self.add_step(&alike);
            }
        }
    }

    pub(crate) fn end(&mut self, outcome: Outcome, text: String) {
        self.ends.insert(End { outcome, text });
    }

    pub(crate) fn finish(mut self) -> Explanation {
        let has = |outcome| self.ends.iter().any(|end| end.outcome == outcome);
        let outcome = match self.ends.first().map(|end| end.outcome) {
            Some(Outcome::Rejected)
                if has(Outcome::Forwarded) || has(Outcome::Answered) || has(Outcome::Unknown) =>
            {
                "partly"
            }
            Some(Outcome::Rejected) => "rejected",
            Some(Outcome::Unknown) | None => "unknown",
            Some(Outcome::Forwarded) => "forwarded",
            Some(Outcome::Answered) => "answered",
        };
        let mut verdict = self.ends.iter().map(|end| &*end.text).collect::<Vec<_>>().join("; or ");
        self.unanswered.sort_by(|one, other| one.node.cmp(&other.node));
        self.unanswered.dedup();
        if !self.unanswered.is_empty() {
            verdict =
                format!("{verdict} (without an answer from {})", counted(self.unanswered.len(), "sidecar"));
        }
        Explanation { verdict, outcome: outcome.to_owned(), steps: self.steps, unanswered: self.unanswered }
    }

    /// Adds a step that several sidecars have. If their states differ, each state gets a step below it.
    fn add_step(&mut self, alike: &[(&Node, &Step)]) {
        let Some((_, first)) = alike.first() else { return };
        let states = grouped(alike, |(_, step)| (step.state.as_deref(), step.is_problem));
        let depth = first.depth.min(MAX_DEPTH) + 1;
        let common = first.state.as_ref().filter(|_| states.len() == 1);
        self.steps.push(ExplanationStep {
            depth,
            node: names(alike.iter().map(|(node, _)| *node)),
            topic: first.topic.clone(),
            text: common.map_or_else(|| first.text.clone(), |state| format!("{}: {state}", first.text)),
            source: first.source.clone(),
            is_problem: alike.iter().all(|(_, step)| step.is_problem),
        });
        for ((state, is_problem), group) in states.iter().filter(|_| states.len() > 1) {
            let Some(state) = state else { continue };
            let node = names(group.iter().map(|(node, _)| *node));
            let (topic, text, is_problem) = ("at".to_owned(), format!("{node}: {state}"), *is_problem);
            self.steps.push(ExplanationStep {
                depth: depth + 1,
                node,
                topic,
                text,
                source: None,
                is_problem,
            });
        }
    }
}

/// The items with equal keys, in the order of their first appearance.
fn grouped<'a, T, K: PartialEq>(items: &'a [T], key_of: impl Fn(&'a T) -> K) -> Vec<(K, Vec<&'a T>)> {
    let mut groups: Vec<(K, Vec<&T>)> = Vec::new();
    for item in items {
        let key = key_of(item);
        match groups.iter_mut().find(|(known, _)| *known == key) {
            Some((_, group)) => group.push(item),
            None => groups.push((key, vec![item])),
        }
    }
    groups
}

fn names<'a>(nodes: impl Iterator<Item = &'a Node>) -> String {
    first_of(nodes.map(|node| &node.name), MAX_NAMES, ", ")
}

/// As many as fit into a line.
const MAX_NAMES: usize = 4;
/// Another member chooses the depth.
const MAX_DEPTH: u8 = 4;
