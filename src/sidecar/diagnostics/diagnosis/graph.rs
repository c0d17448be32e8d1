//! Applies the rules of `explains` to findings, and finds those that follow from no other. Knows no single condition.

use std::collections::VecDeque;

use rustc_hash::{FxHashMap, FxHashSet};

use super::{
    catalogue::{Kind, Severity},
    explains::{RULES, Rule, Verdict},
    finding::Finding,
};

/// Findings, linked from cause to effect.
pub(super) struct Graph<'a> {
    pub(super) findings: Vec<Finding<'a>>,
    /// What follows from each vertex. The findings come first. The others join many causes with many effects, so that the links
    /// grow with their sum.
    effects: Vec<Vec<usize>>,
}

impl<'a> Graph<'a> {
    pub(super) fn new(mut findings: Vec<Finding<'a>>) -> Self {
        for Rule(cause, verdict, effect) in RULES.iter().filter(|rule| rule.1 != Verdict::Explains) {
            let places: FxHashSet<_> = findings.iter().flat_map(|finding| cause.places(finding)).collect();
            findings.retain_mut(|finding| {
                let is_met = effect.places(finding).iter().any(|place| places.contains(place));
                if is_met {
                    finding.severity = Severity::Passing;
                }
                !is_met || *verdict == Verdict::Excuses
            });
        }
        // Of findings that explain each other, the first becomes the cause.
        findings.sort_by_key(|finding| (!finding.follows_change, finding.kind, finding.severity));
        let mut effects = vec![Vec::new(); findings.len()];
        for Rule(cause, _, effect) in RULES.iter().filter(|rule| rule.1 == Verdict::Explains) {
            let mut junctions = FxHashMap::default();
            for (index, finding) in findings.iter().enumerate() {
                for place in cause.places(finding) {
                    let junction = *junctions.entry(place).or_insert_with(|| {
                        effects.push(Vec::new());
                        effects.len() - 1
                    });
                    effects[index].push(junction);
                }
            }
            for (index, finding) in findings.iter().enumerate() {
                for junction in effect.places(finding).iter().filter_map(|place| junctions.get(place)) {
                    effects[*junction].push(index);
                }
            }
        }
        Self { findings, effects }
    }

    /// The problems from which all others follow, and none from another.
    pub(super) fn roots(&self) -> Vec<usize> {
        let is_problem = |index: &usize| self.findings[*index].severity != Severity::Clue;
        let mut roots: Vec<_> = (0..self.findings.len()).filter(is_problem).collect();
        // The first pass drops what follows from an earlier problem, the second what follows from a later one.
        for _ in 0..2 {
            let mut is_reached = vec![false; self.effects.len()];
            roots.retain(|root| !self.walk(&[*root], &mut is_reached).is_empty());
            roots.reverse();
        }
        roots
    }

    /// `roots` and the findings that follow from them, each with the least number of calls before it, in that order.
    pub(super) fn reach(&self, roots: &[usize]) -> Vec<(usize, usize)> {
        self.walk(roots, &mut vec![false; self.effects.len()])
    }

    /// A cause is as severe as the worst that it explains.
    pub(super) fn severity(&self, reached: &[(usize, usize)]) -> Severity {
        reached.iter().map(|(index, _)| self.findings[*index].severity).min().unwrap_or(Severity::Clue)
    }

    fn walk(&self, roots: &[usize], is_reached: &mut [bool]) -> Vec<(usize, usize)> {
        let mut open: VecDeque<_> = roots.iter().map(|root| (*root, 0)).collect();
        let mut reached = Vec::new();
        while let Some((vertex, depth)) = open.pop_front() {
            if std::mem::replace(&mut is_reached[vertex], true) {
                continue;
            }
            let finding = self.findings.get(vertex);
            reached.extend(finding.map(|_| (vertex, depth)));
            for effect in &self.effects[vertex] {
                if finding.is_some_and(|finding| finding.kind == Kind::CallsAffected) {
                    open.push_back((*effect, depth + 1));
                } else {
                    open.push_front((*effect, depth));
                }
            }
        }
        reached
    }
}
