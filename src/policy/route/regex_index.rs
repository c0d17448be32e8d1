//! Routes with a regular expression for the path, indexed by the text that all matching paths begin with. A lookup tries
//! only those whose text begins the requested path, so it costs the same with ten such routes and with ten thousand.

use regex::Regex;
use regex_syntax::hir::{Look, literal::Extractor};
use rustc_hash::FxHashMap;

use super::key_lengths::key_lengths;

#[derive(Debug, Default)]
pub(super) struct RegexIndex {
    /// Positions in the order of precedence, and routes.
    by_prefix: FxHashMap<Box<str>, Vec<(usize, usize)>>,
    /// Distinct key lengths of `by_prefix`.
    lengths: Vec<usize>,
    len: usize,
}

impl RegexIndex {
    /// Adds a route, whose precedence is below that of all others.
    pub(super) fn push(&mut self, regex: &Regex, route: usize) {
        self.by_prefix.entry(literal_prefix(regex.as_str()).into()).or_default().push((self.len, route));
        self.len += 1;
    }

    /// Must be called after the last [`Self::push`].
    pub(super) fn finish(&mut self) {
        self.lengths = key_lengths(&self.by_prefix);
    }

    /// Returns the first route for which `matches` returns true, in order of precedence.
    pub(super) fn find(&self, path: &str, matches: impl Fn(usize) -> bool) -> Option<&usize> {
        let buckets = self.lengths.iter().filter_map(|length| self.by_prefix.get(path.get(..*length)?));
        let mut best: Option<&(usize, usize)> = None;
        for routes in buckets {
            let better =
                routes.iter().take_while(|(position, _)| best.is_none_or(|(best, _)| position < best));
            best = better.into_iter().find(|(_, route)| matches(*route)).or(best);
        }
        best.map(|(_, route)| route)
    }
}

/// Returns the text that each path begins with that `regex` matches.
fn literal_prefix(regex: &str) -> String {
    if let Some(prefix) = simple_literal_prefix(regex) {
        return prefix.to_owned();
    }
    let Ok(parsed) = regex_syntax::parse(regex) else { return String::new() };
    // Without an anchor, the text may stand anywhere.
    if !parsed.properties().look_set_prefix().contains(Look::Start) {
        return String::new();
    }
    let literals = Extractor::new().extract(&parsed);
    let common = literals.longest_common_prefix().unwrap_or_default();
    let valid = common.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    valid.to_owned()
}

/// Like [`literal_prefix`], but only for a sequence without groups, and without parsing it: the table is compiled whenever an
/// endpoint changes.
fn simple_literal_prefix(regex: &str) -> Option<&str> {
    let sequence = regex.strip_prefix("^(?:")?.strip_suffix(")$")?;
    if sequence.contains(['(', ')', '|']) {
        return None;
    }
    let Some(end) = sequence.find(['\\', '.', '+', '*', '?', '[', ']', '{', '}', '^', '$']) else {
        return Some(sequence);
    };
    // The last character may be optional.
    let is_optional = sequence[end..].starts_with(['*', '?', '{']);
    let last = sequence[..end].chars().next_back().filter(|_| is_optional).map_or(0, char::len_utf8);
    Some(&sequence[..end - last])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_literal_prefix_of_a_regex_is_a_prefix_of_every_match() {
        for (regex, expected) in [
            ("^(?:/items/[0-9]+)$", "/items/"),
            ("^/v1/(a|b)/x$", "/v1/"),
            ("^(?:/shop|/shelf)$", "/sh"),
            ("^(?:/shops?/.*)$", "/shop"),
            ("^(?:/a\\.b)$", "/a"),
            ("^(?:/a{0,2}b)$", "/"),
            ("^(?:/caf\u{e9}*)$", "/caf"),
            ("^(?:/a|b)$", ""),
            ("/items/[0-9]+", ""),
            ("^(?i)/Items$", "/"),
            ("^/caf\u{e9}s?$", "/caf\u{e9}"),
            ("^/ab*$", "/a"),
            ("^/ab?c$", "/a"),
            ("^(?:^/a|/b)$", "/"),
            ("(?m)^/a$", ""),
        ] {
            assert!(expected.starts_with(&literal_prefix(regex)), "{regex}: {}", literal_prefix(regex));
            assert!(
                literal_prefix(regex).len() + 1 >= expected.len(),
                "{regex}: literal prefix {} is too short",
                literal_prefix(regex)
            );
        }
    }

    #[test]
    fn the_first_matching_regex_by_precedence_wins_regardless_of_its_prefix() {
        let patterns = ["^/a/b/.*$", "^.*/c$", "^/a/.*$", "^/a/b/c$", "^/x/.*$"];
        let regexes = patterns.map(|pattern| Regex::new(pattern).unwrap());
        let mut index = RegexIndex::default();
        regexes.iter().enumerate().for_each(|(route, regex)| index.push(regex, route));
        index.finish();
        for path in ["/a/b/c", "/a/c", "/a/d", "/x/c", "/x/d", "/c", "/", "", "/\u{e9}"] {
            let expected = regexes.iter().position(|regex| regex.is_match(path));
            let found = index.find(path, |route| regexes[route].is_match(path));
            assert_eq!(found.copied(), expected, "{path}");
        }
        // The second route has no start, so it is always tried.
        let tried = std::cell::Cell::new(0);
        index.find("/y", |_| {
            tried.set(tried.get() + 1);
            false
        });
        assert_eq!(tried.get(), 1);
    }
}
