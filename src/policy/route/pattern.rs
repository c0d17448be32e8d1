//! A regular expression of the configuration.

use std::{ops::Deref, sync::Arc};

use regex::Regex;

/// A compiled expression. Clones share all of its memory, which is some kilobytes. Two are equal if their texts are.
#[derive(Clone, Debug)]
pub struct Pattern(pub Arc<Regex>);

impl From<Regex> for Pattern {
    fn from(regex: Regex) -> Self {
        Self(Arc::new(regex))
    }
}

impl Deref for Pattern {
    type Target = Regex;

    fn deref(&self) -> &Regex {
        &self.0
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}
