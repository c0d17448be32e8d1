//! What a path means to somebody who writes it with the wildcards of other programs.
//!
//! Programs disagree on whether `*` crosses a slash. This is the broadest of their readings, because rules that deny are
//! compared by it. It always includes the literal path. Nothing that allows may use it.

use super::PathPattern;

/// A path with wildcards, in a form without any.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WildcardMeaning {
    /// The value of `path_prefix`.
    Prefix(String),
    /// The value of `path_regex`.
    Regex(String),
}

impl WildcardMeaning {
    /// Returns `None` unless `pattern` is a path or a prefix with `*`, `{name}`, or a segment `:name`.
    pub fn of(pattern: &PathPattern) -> Option<Self> {
        let (path, is_prefix) = match pattern {
            PathPattern::Exact(path) => (path.as_str(), false),
            PathPattern::Prefix(prefix) => (prefix.trim_end_matches('/'), true),
            PathPattern::Any | PathPattern::Regex(_) => return None,
        };

        let mut regex = String::new();
        let mut wildcards = Vec::new();
        let mut rest = path;
        while let Some(letter) = rest.chars().next() {
            if let Some((meaning, after)) = leading_wildcard(rest) {
                wildcards.push((meaning, path.len() - rest.len()));
                regex.push_str(meaning);
                rest = after;
            } else {
                regex_syntax::escape_into(letter.encode_utf8(&mut [0; 4]), &mut regex);
                rest = &rest[letter.len_utf8()..];
            }
        }

        match wildcards[..] {
            [] => None,
            [(ANY_SEGMENTS, start)] if regex.ends_with(ANY_SEGMENTS) => {
                Some(Self::Prefix(path[..start.max(1)].to_owned()))
            }
            _ if is_prefix => Some(Self::Regex(regex + ANY_SEGMENTS)),
            _ => Some(Self::Regex(regex)),
        }
    }
}

impl std::fmt::Display for WildcardMeaning {
    /// As a key and a value in YAML.
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Prefix(prefix) => write!(formatter, "path_prefix: {prefix}"),
            Self::Regex(regex) => write!(formatter, "path_regex: '{}'", regex.replace('\'', "''")),
        }
    }
}

/// Returns the regular expression for the wildcard at the start of `text`, and the text after it.
fn leading_wildcard(text: &str) -> Option<(&'static str, &str)> {
    let is_in_name = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '_' | '-');

    // `/a/*` also means `/a`, and `/a/**/b` also means `/a/b`.
    if let Some(after) = text.strip_prefix('/').and_then(strip_stars) {
        let is_several = text.starts_with("/**") && after.starts_with('/');
        if after.is_empty() || is_several {
            return Some((ANY_SEGMENTS, after));
        }
    }
    if let Some(after) = strip_stars(text) {
        return Some((ANY_TEXT, after));
    }

    if let Some(name) = text.strip_prefix("/:")
        && name.starts_with(|letter: char| letter.is_ascii_alphabetic())
    {
        return Some((SLASH_AND_SEGMENT, name.trim_start_matches(is_in_name)));
    }

    // `{path...}`, `{*path}` and `{path:.+}` may stand for several segments.
    let (name, after) = text.strip_prefix('{')?.split_once('}')?;
    let meaning = if name.chars().all(is_in_name) { SEGMENT } else { ANY_TEXT };
    Some((meaning, after.trim_start_matches('}')))
}

/// Returns the text after `*`, `**`, or the `.*` of a regular expression.
fn strip_stars(text: &str) -> Option<&str> {
    let stars = text.strip_prefix('.').unwrap_or(text);
    stars.starts_with('*').then(|| stars.trim_start_matches('*'))
}

const ANY_TEXT: &str = ".*";
const ANY_SEGMENTS: &str = "(/.*)?";
const SEGMENT: &str = "[^/]+";
const SLASH_AND_SEGMENT: &str = "/[^/]+";

#[cfg(test)]
mod tests {
    use super::*;

    fn meaning(pattern: &PathPattern) -> Option<String> {
        WildcardMeaning::of(pattern).map(|meaning| meaning.to_string())
    }

    #[test]
    fn the_wildcards_of_other_programs_have_their_broadest_meaning() {
        for (path, expected) in [
            ("/admin/*", "path_prefix: /admin"),
            ("/admin/**", "path_prefix: /admin"),
            ("/admin/.*", "path_prefix: /admin"),
            ("/*", "path_prefix: /"),
            ("/admin*", "path_regex: '/admin.*'"),
            ("/*.php", r"path_regex: '/.*\.php'"),
            ("/a/*/b", "path_regex: '/a/.*/b'"),
            ("/a/**/b", "path_regex: '/a(/.*)?/b'"),
            ("/users/{id}/keys/*", "path_regex: '/users/[^/]+/keys(/.*)?'"),
            ("/users/:id/keys", "path_regex: '/users/[^/]+/keys'"),
            ("/files/{path...}", "path_regex: '/files/.*'"),
        ] {
            assert_eq!(meaning(&PathPattern::Exact(path.to_owned())).as_deref(), Some(expected), "{path}");
        }
    }

    #[test]
    fn a_prefix_with_a_wildcard_includes_the_paths_below_it() {
        let prefix = PathPattern::Prefix("/users/{id}/".to_owned());
        assert_eq!(meaning(&prefix).unwrap(), "path_regex: '/users/[^/]+(/.*)?'");
    }

    #[test]
    fn an_ordinary_path_has_no_wildcard() {
        for path in ["/", "/a.b/c", "/v1/jobs:cancel", "/:8080", "/{", "/é"] {
            assert_eq!(meaning(&PathPattern::Exact(path.to_owned())), None, "{path}");
        }
    }
}
