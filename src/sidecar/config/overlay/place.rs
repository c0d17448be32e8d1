//! Where a setting is written, in the file or in a record.

use super::{Base, Record};
use crate::{redact, tree::Node};

/// Where a setting is written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// For people, such as `/etc/outrigger/outrigger.yaml:12`.
    pub text: String,
    /// Whether some of it comes from `${env:…}` or `${file:…}`, and must not be shown.
    pub is_substituted: bool,
}

impl Base {
    /// The place of the value at `path`, which has keys and positions in lists; `None` if the file does not have it.
    pub fn place(&self, path: &[&str]) -> Option<Place> {
        let node = descend(self.root(), path)?;
        let (name, line) = self.parsed.sources.line_of(node.span);
        Some(Place { text: format!("{name}:{line}"), is_substituted: !redact::substituted(node).is_empty() })
    }
}

impl Record {
    /// Whether it has a value at `path`; see [`Base::place`].
    pub fn has(&self, path: &[&str]) -> bool {
        self.temporary_node().is_some_and(|node| descend(&node, path).is_some())
    }
}

fn descend<'a>(root: &'a Node, path: &[&str]) -> Option<&'a Node> {
    path.iter().try_fold(root, |node, part| {
        node.get(part).or_else(|| node.one_or_more().get(part.parse::<usize>().ok()?))
    })
}
