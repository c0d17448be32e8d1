//! Problems and calls, linked from cause to effect. Finds the problems that follow from no other. `diagnosis` knows
//! what follows from what.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use outrigger_api::mesh::{Cause, Consequence, Effect};

/// Conditions that come from the loss of other members. A cause names those that it explains, because no call shows them.
pub(super) const OF_PEERS: [&str; 4] =
    ["store-no-quorum", "store-unreachable", "store-few-voters", "rate-limit-cut-off"];

/// Conditions that all callers of a service report about it, whatever their own service is.
const OF_CALLEE: [&str; 2] = ["service-unknown", "service-down"];

#[derive(Default)]
pub(super) struct Graph<'a> {
    vertices: Vec<Vertex<'a>>,
    /// What follows from each vertex.
    effects: Vec<Vec<usize>>,
}

pub(super) enum Vertex<'a> {
    /// Shown as a cause, unless it follows from one.
    Problem(Cause),
    /// The calls of one sidecar: its service, and the called one.
    Call(&'a str, &'a str),
    /// Joins many causes with many effects, so that the links grow with their sum.
    Junction,
}

impl<'a> Graph<'a> {
    pub(super) fn add(&mut self, vertex: Vertex<'a>) -> usize {
        self.vertices.push(vertex);
        self.effects.push(Vec::new());
        self.vertices.len() - 1
    }

    pub(super) fn link(&mut self, cause: usize, effect: usize) {
        self.effects[cause].push(effect);
    }

    /// The causes in the order of the output. `describe` says what happens to the calls between two services.
    pub(super) fn causes(&self, describe: impl Fn(&str, &str) -> Option<String>) -> Vec<Cause> {
        // Members that report the same have one cause, unless it harms the callers of different services.
        let mut groups = BTreeMap::<_, Vec<(usize, &Cause)>>::new();
        for (root, problem) in self.roots() {
            let is_of_callee = OF_CALLEE.contains(&&*problem.condition);
            let service = Some(&problem.service).filter(|_| !self.effects[root].is_empty() && !is_of_callee);
            groups.entry((&problem.condition, &problem.text, service)).or_default().push((root, problem));
        }
        let cause = |group: Vec<(usize, &Cause)>| {
            let mut cause = group[0].1.clone();
            let nodes: BTreeSet<_> = group.iter().flat_map(|(_, problem)| &problem.nodes).collect();
            cause.nodes = nodes.into_iter().cloned().collect();
            cause.since = group.iter().filter_map(|(_, problem)| problem.since.clone()).min();
            let (mut calls, mut consequences) = (BTreeSet::new(), BTreeMap::new());
            for (vertex, depth) in self.reach(group.iter().map(|(root, _)| *root)) {
                match &self.vertices[vertex] {
                    Vertex::Problem(Cause { condition, severity, text, remedy, .. }) => {
                        // A cause is as severe as the worst that it hides.
                        if rank(severity) < rank(&cause.severity) {
                            cause.severity.clone_from(severity);
                        }
                        if OF_PEERS.contains(&&**condition) && *condition != cause.condition {
                            let (condition, text, remedy) = (condition.clone(), text.clone(), remedy.clone());
                            consequences.insert(
                                (condition.clone(), text.clone()),
                                Consequence { condition, text, remedy },
                            );
                        }
                    }
                    Vertex::Call(from, to) if calls.insert((from, to)) => {
                        let effect =
                            |text| Effect { from: (*from).to_owned(), to: (*to).to_owned(), text, depth };
                        cause.effects.extend(describe(from, to).map(effect));
                    }
                    Vertex::Call(..) | Vertex::Junction => {}
                }
            }
            cause.effects = as_tree(cause.effects);
            cause.consequences = consequences.into_values().collect();
            cause
        };
        let mut causes: Vec<_> = groups.into_values().map(cause).collect();
        causes.sort_by_cached_key(|cause| {
            let depth = cause.effects.iter().map(|effect| effect.depth).max();
            // A lost member is often behind other problems.
            let is_silent = cause.condition == "member-silent";
            (
                cause.severity == "note",
                std::cmp::Reverse(depth),
                rank(&cause.severity),
                !is_silent,
                cause.nodes.clone(),
            )
        });
        causes
    }

    /// Problems from which all others follow, and none from another. Of a cycle, one is chosen.
    fn roots(&self) -> Vec<(usize, &Cause)> {
        let problems = self.vertices.iter().enumerate().filter_map(|(at, vertex)| match vertex {
            Vertex::Problem(problem) => Some((at, problem)),
            Vertex::Call(..) | Vertex::Junction => None,
        });
        let mut roots: Vec<_> = problems.collect();
        // The first pass drops what follows from an earlier problem, the second what follows from a later one.
        for _ in 0..2 {
            let mut is_reached = vec![false; self.vertices.len()];
            roots.retain(|(root, _)| {
                let (is_new, mut open) = (!is_reached[*root], vec![*root]);
                while let Some(vertex) = open.pop() {
                    if !std::mem::replace(&mut is_reached[vertex], true) {
                        open.extend(&self.effects[vertex]);
                    }
                }
                is_new
            });
            roots.reverse();
        }
        roots
    }

    /// What follows from `roots`, each with the least number of calls before it, in that order.
    fn reach(&self, roots: impl Iterator<Item = usize>) -> Vec<(usize, usize)> {
        let mut open: VecDeque<_> = roots.map(|root| (root, 0)).collect();
        let (mut is_reached, mut reached) = (vec![false; self.vertices.len()], Vec::new());
        while let Some((vertex, depth)) = open.pop_front() {
            if std::mem::replace(&mut is_reached[vertex], true) {
                continue;
            }
            reached.push((vertex, depth));
            for effect in &self.effects[vertex] {
                match self.vertices[vertex] {
                    Vertex::Call(..) => open.push_back((*effect, depth + 1)),
                    Vertex::Problem(_) | Vertex::Junction => open.push_front((*effect, depth)),
                }
            }
        }
        reached
    }
}

/// Puts each effect below the call that it follows from. `effects` are in order of their depth.
fn as_tree(effects: Vec<Effect>) -> Vec<Effect> {
    let mut tree = Vec::<Effect>::new();
    for effect in effects {
        let parent = tree.iter().position(|one| one.depth + 1 == effect.depth && one.from == effect.to);
        let after_siblings =
            |at: usize| at + 1 + tree[at + 1..].iter().take_while(|one| one.depth == effect.depth).count();
        tree.insert(parent.map_or(tree.len(), after_siblings), effect);
    }
    tree
}

fn rank(severity: &str) -> u8 {
    match severity {
        "error" => 0,
        "note" => 2,
        _ => 1,
    }
}
