//! Finds conditions of routes and rules that no request can meet, or that every request meets, because of how they are spelled or
//! because the sidecar changes what they are about. What is certain is a [`fault`]; what depends on the caller is a warning.
//! `dead_rules` judges rules as a whole.

use http::Method;
use regex_syntax::hir::{Hir, HirKind, literal::Extractor};

use super::{
    codes,
    report::{Report, fault, warning},
    span::Span,
    tree::{Content, Node},
};
use outrigger_identity::jwt::JwtParams;
use outrigger_policy::{
    authz::{Action, Permission, RuleParams},
    route::{HeaderMatch, PathPattern, Pattern, RouteMatch, ValueMatch, WildcardMeaning},
};

/// How conditions are compared with a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    /// Literally: in routes, and wherever a match lets a request pass.
    Strict,
    /// With wildcards and other spellings: wherever a match denies a request.
    Broad,
}

impl From<Action> for Comparison {
    fn from(action: Action) -> Self {
        match action {
            Action::Allow => Self::Strict,
            Action::Deny => Self::Broad,
        }
    }
}

/// Checks the `match` of a route, which was read from `node`.
pub(super) fn check_route(matcher: &RouteMatch, node: &Node, report: &mut Report) {
    for key in ["hosts", "methods", "headers", "query"] {
        if let Some(Node { content: Content::List(items), span }) = node.get(key)
            && items.is_empty()
        {
            fault(codes::DEAD_CONDITION, *span, format!("`{key}` is empty, which restricts nothing"))
                .label("every request meets this condition")
                .help(format!("add an item, or remove `{key}` if that is intended"))
                .add_to(report);
        }
    }

    check_path(&matcher.path, node, Comparison::Strict, report);
    check_methods(&matcher.methods, node, report);
    check_headers(&matcher.headers, node, Comparison::Strict, report);
    for (parameter, item) in with_nodes(&matcher.query, node.get("query")) {
        add_problem(value_problem(&parameter.value, Comparison::Strict), value_span(item), report);
    }
}

/// Checks the permissions that were read from `list`.
pub(super) fn check_permissions(
    permissions: &[Permission],
    list: Option<&Node>,
    comparison: Comparison,
    report: &mut Report,
) {
    for (permission, node) in with_nodes(permissions, list) {
        check_path(&permission.path, node, comparison, report);
        check_methods(&permission.methods, node, report);
        check_headers(&permission.headers, node, comparison, report);
    }
}

/// Warns about conditions of `rule` that only work in a rule that denies: one that allows sees the request as the
/// application gets it, and compares it literally.
pub(super) fn warn_on_rule(rule: &RuleParams, jwt: Option<&JwtParams>, span: Span, report: &mut Report) {
    let removes_token = jwt.is_some_and(|jwt| jwt.issuers.iter().any(|issuer| !issuer.forward_token));
    let conditions = rule
        .all_permissions()
        .flat_map(|(one, action)| one.headers.iter().map(move |header| (header, action)));
    for (HeaderMatch { name, value }, action) in conditions {
        let text = match value {
            ValueMatch::Exact(text) | ValueMatch::Prefix(text) => Some(text.as_str()),
            ValueMatch::Regex(_) | ValueMatch::Present(_) => None,
        };
        let is_bearer = text.is_none_or(|text| text.to_ascii_lowercase().starts_with("bearer"));
        let label = match name.as_str() {
            _ if action == Action::Deny && *value != ValueMatch::Present(false) => continue,
            "authorization" if removes_token && is_bearer => {
                "`forward_token: false` removes it first; use `claims`, or `required` of the issuer"
            }
            "upgrade" if text.is_some_and(|text| text != text.to_ascii_lowercase()) => {
                "write its value in lower case"
            }
            "x-outrigger-source" | "x-outrigger-priority" => continue,
            name if name == "expect" || name.starts_with("x-outrigger-") => "the sidecar removes it first",
            _ => continue,
        };
        warning(
            codes::NEVER_MATCHES,
            span,
            format!("the condition on `{name}` does not see what the client has sent"),
        )
        .label(label)
        .add_to(report);
    }
}

/// Pairs `items` with the nodes that they were read from. If one was invalid, the pairs are unknown, and there are none.
pub(super) fn with_nodes<'a, T>(
    items: &'a [T],
    list: Option<&'a Node>,
) -> impl Iterator<Item = (&'a T, &'a Node)> {
    let nodes = list.map_or(&[][..], Node::items);
    let nodes = if nodes.len() == items.len() { nodes } else { &[] };
    items.iter().zip(nodes)
}

fn check_path(path: &PathPattern, owner: &Node, comparison: Comparison, report: &mut Report) {
    let Some(node) = ["path", "path_prefix", "path_regex"].into_iter().find_map(|key| owner.get(key)) else {
        return;
    };

    if comparison == Comparison::Strict
        && let Some(meaning) = WildcardMeaning::of(path)
    {
        let help = if node.secret() {
            "use `path_prefix` or `path_regex`".to_owned()
        } else {
            format!("write `{meaning}`")
        };
        fault(codes::PATH_WILDCARD, node.span, "only the paths of a rule that denies can have wildcards")
            .label("this would match only these very characters")
            .help(help)
            .add_to(report);
    }

    let is_dots = |segment: &str| matches!(&*segment.to_ascii_lowercase().replace("%2e", "."), "." | "..");
    let problem = match (path, comparison) {
        (PathPattern::Any, _) => None,
        (PathPattern::Exact(text) | PathPattern::Prefix(text), _) => {
            text.split('/').any(is_dots).then_some(DOT_SEGMENTS)
        }
        (PathPattern::Regex(regex), Comparison::Strict) => path_regex_problem(regex, "\"<>`?#"),
        (PathPattern::Regex(regex), Comparison::Broad) if regex.written().ends_with("/*") => {
            Some(GLOB_IN_REGEX)
        }
        // Such a rule also sees the path with its ASCII characters decoded.
        (PathPattern::Regex(regex), Comparison::Broad) => {
            path_regex_problem(&regex.without_line_breaks(), "?#")
        }
    };
    add_problem(problem, node.span, report);
}

fn check_methods(methods: &[Method], owner: &Node, report: &mut Report) {
    for (method, node) in with_nodes(methods, owner.get("methods")) {
        add_problem(["*", "ALL", "ANY"].contains(&method.as_str()).then_some(ALL_METHODS), node.span, report);
    }
}

fn check_headers(headers: &[HeaderMatch], owner: &Node, comparison: Comparison, report: &mut Report) {
    for (header, node) in with_nodes(headers, owner.get("headers")) {
        let name = header.name.as_str();
        let is_absence = header.value == ValueMatch::Present(false);
        let has_star =
            matches!(&header.value, ValueMatch::Exact(text) | ValueMatch::Prefix(text) if text.contains('*'));
        let needs_it = |other: &HeaderMatch| other.name == header.name && other.value != header.value;

        let problem = if has_star && ["host", "x-forwarded-host", "origin"].contains(&name) {
            Some(STAR_IN_HOST)
        } else if is_absence && headers.iter().any(needs_it) {
            Some(ABSENT_AND_PRESENT)
        } else if is_absence && comparison == Comparison::Broad && ADDED_HEADERS.contains(&name) {
            Some(NEVER_ABSENT)
        } else {
            value_problem(&header.value, comparison)
        };

        if problem.is_some() {
            add_problem(problem, value_span(node), report);
        } else {
            warn_on_changed_header(header, node.span, report);
        }
    }
}

/// Warns about a condition on a header that sidecars remove or add.
fn warn_on_changed_header(header: &HeaderMatch, span: Span, report: &mut Report) {
    let name = header.name.as_str();
    let message = if HOP_BY_HOP_HEADERS.contains(&name) {
        format!("`{name}` is a hop-by-hop header, which sidecars remove")
    } else if header.value == ValueMatch::Present(false) && ADDED_HEADERS.contains(&name) {
        format!("sidecars add `{name}` to requests that lack it")
    } else {
        return;
    };
    warning(codes::NEVER_MATCHES, span, message)
        .label("does not see what the client has sent")
        .add_to(report);
}

/// The position of the value in a condition on a header or a query parameter.
fn value_span(condition: &Node) -> Span {
    ["exact", "prefix", "regex", "present"]
        .into_iter()
        .find_map(|key| condition.get(key))
        .unwrap_or(condition)
        .span
}

/// The cause and the remedy.
type Problem = (&'static str, &'static str);

fn add_problem(problem: Option<Problem>, span: Span, report: &mut Report) {
    if let Some((cause, remedy)) = problem {
        fault(codes::DEAD_CONDITION, span, "this condition does not match what it seems to")
            .label(cause)
            .help(remedy)
            .add_to(report);
    }
}

fn value_problem(value: &ValueMatch, comparison: Comparison) -> Option<Problem> {
    match value {
        ValueMatch::Prefix(text) if text.is_empty() => Some(EMPTY_PREFIX),
        // A broad comparison ignores the white space around a text, and the line breaks in an expression.
        ValueMatch::Exact(text) | ValueMatch::Prefix(text) if comparison == Comparison::Broad => {
            text.trim().contains(is_line_break).then_some(LINE_BREAK)
        }
        ValueMatch::Exact(text) | ValueMatch::Prefix(text) if text.contains(is_line_break) => {
            Some(LINE_BREAK)
        }
        ValueMatch::Exact(text) if text.ends_with([' ', '\t']) => Some(OUTER_SPACE),
        ValueMatch::Exact(text) | ValueMatch::Prefix(text) if text.starts_with([' ', '\t']) => {
            Some(OUTER_SPACE)
        }
        ValueMatch::Regex(regex) => {
            let hir = match comparison {
                Comparison::Strict => parse(regex)?,
                Comparison::Broad => parse(&regex.without_line_breaks())?,
            };
            if hir.properties().minimum_len().is_none() {
                return Some(MATCHES_NOTHING);
            }
            needs(&hir, &is_line_break).map(|_| LINE_BREAK)
        }
        ValueMatch::Exact(_) | ValueMatch::Prefix(_) | ValueMatch::Present(_) => None,
    }
}

/// `escaped` are the visible characters of ASCII that no compared path has.
fn path_regex_problem(regex: &Pattern, escaped: &str) -> Option<Problem> {
    let hir = parse(regex)?;
    let is_escaped = |character: char| !character.is_ascii_graphic() || escaped.contains(character);
    match needs(&hir, &is_escaped) {
        Some('\r' | '\n') => return Some(LINE_BREAK),
        Some('?' | '#') => {
            return Some(("the path ends before `?` and `#`", "match the path without the query"));
        }
        Some(' ') => {
            return Some((
                "a path has no spaces; `>` joins lines with one",
                "write `%20`, or write the pattern on one line",
            ));
        }
        Some(_) => {
            return Some((
                "this has a character that is percent-encoded in a path",
                "write `%C3%A9` for `é`",
            ));
        }
        None => {}
    }
    let starts = Extractor::new().extract(&hir);
    let is_rooted = |start: &[u8]| matches!(start, [] | [b'/' | b'*', ..]);
    let is_dead = starts.literals().is_some_and(|all| !all.iter().any(|start| is_rooted(start.as_bytes())));
    is_dead.then_some((
        "the pattern must match the whole path, which starts with `/`",
        "start it with `/` or `.*`",
    ))
}

fn parse(regex: &Pattern) -> Option<Hir> {
    regex_syntax::parse(regex.written()).ok()
}

/// Returns a character that `is_absent` from all values, but without which the expression, or one of its alternatives,
/// cannot match.
fn needs(hir: &Hir, is_absent: &dyn Fn(char) -> bool) -> Option<char> {
    match hir.kind() {
        HirKind::Literal(literal) => String::from_utf8_lossy(&literal.0).chars().find(|one| is_absent(*one)),
        HirKind::Concat(all) | HirKind::Alternation(all) => all.iter().find_map(|one| needs(one, is_absent)),
        HirKind::Capture(group) => needs(&group.sub, is_absent),
        HirKind::Repetition(repeated) if repeated.min > 0 => needs(&repeated.sub, is_absent),
        HirKind::Repetition(_) | HirKind::Empty | HirKind::Class(_) | HirKind::Look(_) => None,
    }
}

fn is_line_break(character: char) -> bool {
    matches!(character, '\r' | '\n')
}

const LINE_BREAK: Problem = (
    "the text has a line break, which no request has",
    "write `>-` instead of `>` or `|`, or quote it on one line",
);
const OUTER_SPACE: Problem = ("the values of a request have no spaces at their ends", "remove the space");
const EMPTY_PREFIX: Problem =
    ("every value starts with an empty text", "write `present: true` if that is intended");
const DOT_SEGMENTS: Problem =
    ("`.` and `..` are resolved before a path is compared", "write the path without them");
const GLOB_IN_REGEX: Problem =
    ("in a regular expression, `/*` matches only slashes", "write `(/.*)?` for the paths below it");
const MATCHES_NOTHING: Problem = ("no text matches this expression", "remove its empty class");
const ALL_METHODS: Problem = ("no request has this method", "remove `methods` to match all of them");
const STAR_IN_HOST: Problem =
    ("no host has a `*`", r"write `regex: '.*\.example\.com'` for the hosts of a domain");
const ABSENT_AND_PRESENT: Problem = (
    "another condition needs this header, and all of them must match",
    "give each condition its own permission or route",
);
const NEVER_ABSENT: Problem =
    ("sidecars add this header to requests that lack it", "deny by another header, or by the caller");

/// Headers of one connection, which each sidecar removes.
const HOP_BY_HOP_HEADERS: [&str; 7] = [
    "connection",
    "http2-settings",
    "keep-alive",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "transfer-encoding",
];
/// Headers that a sidecar adds, always or with some settings.
const ADDED_HEADERS: [&str; 9] = [
    "b3",
    "traceparent",
    "x-b3-sampled",
    "x-b3-spanid",
    "x-b3-traceid",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-request-id",
];
