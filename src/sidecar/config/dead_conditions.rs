//! Warns about conditions of routes and rules that no request can meet, or that every request meets, because of how they
//! are spelled or because the sidecar changes what they are about.

use regex_syntax::hir::{Hir, HirKind, literal::Extractor};

use super::{
    codes,
    report::{Report, warning},
    span::Span,
    tree::{Content, Node},
};
use outrigger_identity::jwt::JwtParams;
use outrigger_policy::{
    authz::{Action, RuleParams, RuleSource},
    route::{HeaderMatch, PathPattern, Pattern, ValueMatch},
};

/// Warns if `list` is empty, which does not mean "none" here; `effect` says what it does mean.
pub(super) fn warn_on_empty_list(list: Option<&Node>, key: &str, effect: &str, report: &mut Report) {
    if let Some(Node { content: Content::List(items), span }) = list
        && items.is_empty()
    {
        warning(codes::EMPTY_LIST, *span, format!("`{key}` is empty, which restricts nothing"))
            .label(effect)
            .help(format!("add an item, or remove `{key}` if that is intended"))
            .add_to(report);
    }
}

/// Warns about a path that no request has when it is compared.
pub(super) fn warn_on_path(path: &PathPattern, span: Span, report: &mut Report) {
    let is_dots = |segment: &str| matches!(&*segment.to_ascii_lowercase().replace("%2e", "."), "." | "..");
    let problem = match path {
        PathPattern::Any => None,
        PathPattern::Exact(text) | PathPattern::Prefix(text) => text.split('/').any(is_dots).then_some((
            "`.` and `..` are resolved before a path is compared",
            "write the path without them",
        )),
        PathPattern::Regex(regex) => path_regex_problem(regex),
    };
    warn(problem, span, report);
}

/// Warns about a condition on a header or a query parameter that means something else than it seems to.
pub(super) fn warn_on_value(value: &ValueMatch, span: Span, report: &mut Report) {
    let problem = match value {
        ValueMatch::Exact(text) | ValueMatch::Prefix(text) if text.contains(is_line_break) => {
            Some(LINE_BREAK)
        }
        ValueMatch::Exact(text) if text.ends_with([' ', '\t']) => Some(OUTER_SPACE),
        ValueMatch::Exact(text) | ValueMatch::Prefix(text) if text.starts_with([' ', '\t']) => {
            Some(OUTER_SPACE)
        }
        ValueMatch::Prefix(text) if text.is_empty() => {
            Some(("every value starts with an empty text", "write `present: true` if that is intended"))
        }
        ValueMatch::Regex(regex) => {
            parse(regex).and_then(|hir| needs(&hir, &is_line_break)).map(|_| LINE_BREAK)
        }
        ValueMatch::Exact(_) | ValueMatch::Prefix(_) | ValueMatch::Present(_) => None,
    };
    warn(problem, span, report);
}

/// Warns about a condition on a header that sidecars remove or add.
pub(super) fn warn_on_header(header: &HeaderMatch, span: Span, report: &mut Report) {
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

/// Warns about an exception that leaves a rule next to no caller.
pub(super) fn warn_on_exceptions(rule: &RuleParams, span: Span, report: &mut Report) {
    if rule.except.sources.contains(&RuleSource::Any) {
        warning(codes::NEVER_MATCHES, span, "`*` in `except.sources` leaves out every service")
            .label(match rule.action {
                Action::Allow => "this rule allows none of them",
                Action::Deny => {
                    "this rule denies only anonymous callers, and other namespaces or trust domains"
                }
            })
            .help("name the services, or write `*.NAMESPACE`")
            .add_to(report);
    }
}

/// The cause and the remedy.
type Problem = (&'static str, &'static str);

fn warn(problem: Option<Problem>, span: Span, report: &mut Report) {
    if let Some((cause, remedy)) = problem {
        warning(codes::MISSPELLED_CONDITION, span, "this condition does not match what it seems to")
            .label(cause)
            .help(remedy)
            .add_to(report);
    }
}

fn path_regex_problem(regex: &Pattern) -> Option<Problem> {
    let hir = parse(regex)?;
    let is_escaped = |character: char| !character.is_ascii_graphic() || "\"<>`?#".contains(character);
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
