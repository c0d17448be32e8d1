//! Decides whether one route matches every request of another. In doubt it does not. Hosts and precedence are left to
//! `shadow`.

use http::{Method, header};

use super::{
    PathPattern, Pattern, RouteMatch, ValueMatch,
    conditions::value_matches,
    prefix::{prefix_key, strip_path_prefix},
};

/// Whether `wide` matches every request that `narrow` matches, apart from their hosts.
pub(super) fn covers(wide: &RouteMatch, narrow: &RouteMatch) -> bool {
    let covers_methods = wide.methods.is_empty()
        || (!narrow.methods.is_empty() && narrow.methods.iter().all(|method| wide.methods.contains(method)));
    let covers_headers = wide.headers.iter().all(|wanted| {
        let mut given = narrow.headers.iter().filter(|given| given.name == wanted.name);
        // An exact host is normalised before it is compared, so its text says nothing about the value.
        let is_host = wanted.name == header::HOST;
        given.any(
            |given| if is_host { given.value == wanted.value } else { implies(&given.value, &wanted.value) },
        )
    });
    let covers_query = wide.query.iter().all(|wanted| {
        narrow.query.iter().any(|given| given.name == wanted.name && implies(&given.value, &wanted.value))
    });
    let covers_listeners = narrow.listener_names().all(|listener| wide.is_on(listener));
    covers_listeners && covers_methods && covers_headers && covers_query && covers_path(&wide.path, narrow)
}

/// Returns a text with which all paths of `path` start; it may be empty.
pub(super) fn start(path: &PathPattern) -> &str {
    match path {
        PathPattern::Any => "",
        PathPattern::Exact(path) => path,
        PathPattern::Prefix(prefix) => prefix_key(prefix),
        PathPattern::Regex(regex) => {
            let text = unanchored(regex);
            if text.contains('|') {
                return "";
            }
            let (plain, rest) = text.split_at(text.bytes().take_while(|byte| is_plain(*byte)).count());
            let is_last_optional = rest.starts_with(['?', '*', '{', '+']);
            &plain[..plain.len().saturating_sub(usize::from(is_last_optional))]
        }
    }
}

/// Returns the only text that `regex` matches, if it is written as one.
pub(super) fn literal(regex: &Pattern) -> Option<&str> {
    let text = unanchored(regex);
    text.bytes().all(is_plain).then_some(text)
}

/// Returns `/api` for `/api.*` and `/api(/.*)?`.
pub(super) fn stem(regex: &Pattern) -> Option<&str> {
    let text = unanchored(regex);
    let stem = text.strip_suffix(ANY_TEXT).or_else(|| text.strip_suffix(ANY_SEGMENTS))?;
    stem.bytes().all(is_plain).then_some(stem)
}

fn covers_path(wide: &PathPattern, narrow: &RouteMatch) -> bool {
    match (wide, &narrow.path) {
        (PathPattern::Any, _) => true,
        (PathPattern::Prefix(wide), PathPattern::Prefix(narrow)) => prefix_key(wide) == prefix_key(narrow),
        (PathPattern::Prefix(wide), _) => prefix_key(wide).is_empty(),
        (PathPattern::Exact(wide), PathPattern::Regex(regex)) => literal(regex) == Some(wide),
        (PathPattern::Regex(regex), _) if *wide != narrow.path => regex_covers(regex, narrow),
        (PathPattern::Exact(_) | PathPattern::Regex(_), path) => wide == path,
    }
}

fn regex_covers(regex: &Pattern, narrow: &RouteMatch) -> bool {
    let Some(stem) = stem(regex) else { return false };
    // Only `OPTIONS *` has a path without a slash.
    let has_slash = !narrow.methods.is_empty() && !narrow.methods.contains(&Method::OPTIONS);
    let start = match start(&narrow.path) {
        "" if has_slash => "/",
        start => start,
    };
    if unanchored(regex).ends_with(ANY_TEXT) {
        return start.starts_with(stem);
    }
    // `/api` as a prefix ends with its segment; the start of a regex need not.
    let is_prefix = matches!(narrow.path, PathPattern::Prefix(_));
    !stem.ends_with('/') && strip_path_prefix(start, stem).is_some_and(|rest| is_prefix || !rest.is_empty())
}

/// Whether every value that meets `given` meets `wanted`.
fn implies(given: &ValueMatch, wanted: &ValueMatch) -> bool {
    match (given, wanted) {
        (ValueMatch::Exact(text), _) => value_matches(wanted, text.as_bytes()),
        (ValueMatch::Prefix(given), ValueMatch::Prefix(wanted)) => given.starts_with(wanted),
        (ValueMatch::Prefix(_) | ValueMatch::Regex(_), ValueMatch::Present(true)) => true,
        (ValueMatch::Prefix(_) | ValueMatch::Regex(_) | ValueMatch::Present(_), _) => given == wanted,
    }
}

/// Returns the text of `regex` without the anchors that its author may have written.
fn unanchored(regex: &Pattern) -> &str {
    let text = regex.written();
    let text = text.strip_prefix('^').unwrap_or(text);
    text.strip_suffix('$').unwrap_or(text)
}

/// Whether the byte stands for itself in a regex.
fn is_plain(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'/' | b'-' | b'_')
}

/// Matches every rest of a path, since paths are text without line breaks.
const ANY_TEXT: &str = ".*";
const ANY_SEGMENTS: &str = "(/.*)?";
