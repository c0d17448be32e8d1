//! Findings about well-formed settings that are probably mistakes.

use std::mem::discriminant;

use super::{
    Config, codes,
    report::{Finding, Report, Severity, error, warning},
    sections::routes::Routes,
    span::Span,
    tree::{Content, Kind, Node},
};
use outrigger_identity::IdentitySource;
use outrigger_membership::core::{
    announced_tags::{MAX_TAG_BYTES, announced_tags},
    fact::MAX_TAGS,
};
use outrigger_policy::route::{Action, PathPattern, RouteParams, shadowed};
use outrigger_types::{ALT_ADDRESS, FEATURES, TRUST_TAG};

/// Warns about unquoted scalars that YAML 1.1 parsers read differently.
pub(super) fn yaml_words(node: &Node, report: &mut Report) {
    match &node.content {
        Content::Scalar(scalar) => {
            let ambiguous = scalar.kind == Kind::Text && is_ambiguous(&scalar.text);
            if scalar.plain && (ambiguous || is_octal(&scalar.text)) {
                warn(&scalar.text, node.span, report);
            }
        }
        Content::List(items) => {
            for item in items {
                yaml_words(item, report);
            }
        }
        Content::Map(entries) => {
            for entry in entries {
                if is_ambiguous(&entry.key) && entry.key_span.end - entry.key_span.start == entry.key.len() {
                    warn(&entry.key, entry.key_span, report);
                }
                yaml_words(&entry.value, report);
            }
        }
    }
}

fn warn(text: &str, span: Span, report: &mut Report) {
    warning(codes::YAML_WORD, span, format!("other YAML parsers read `{text}` as a boolean or a number"))
        .label("unquoted")
        .help(format!("quote it: \"{text}\""))
        .add_to(report);
}

fn is_ambiguous(text: &str) -> bool {
    ["y", "n", "yes", "no", "on", "off"].iter().any(|word| text.eq_ignore_ascii_case(word))
        || is_sexagesimal(text)
}

/// `22:22` is 1342 in YAML 1.1.
fn is_sexagesimal(text: &str) -> bool {
    let mut parts = text.split(':');
    let digits = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    let small = |part: &str| digits(part) && part.parse::<u32>().is_ok_and(|n| n < 60);
    text.contains(':') && parts.next().is_some_and(digits) && parts.all(small)
}

/// `012` is 10 in YAML 1.1.
fn is_octal(text: &str) -> bool {
    text.len() > 1 && text.starts_with('0') && text.bytes().all(|b| b.is_ascii_digit())
}

/// Rejects tags of the service, at `tags`, that the other members would not learn. Subsets and canaries would take the instance
/// for another version.
pub(super) fn unannounced_tags(bundle: &Config, tags: &Node, report: &mut Report) {
    let Some(mesh) = &bundle.mesh else { return };
    let holds_authority = bundle.identity.as_ref().is_some_and(
        |identity| matches!(&identity.source, IdentitySource::Builtin(builtin) if builtin.authority.is_some()),
    );
    let own = [
        (TRUST_TAG, holds_authority),
        (ALT_ADDRESS, bundle.listeners.transparent && mesh.advertise_endpoint.is_none()),
        (FEATURES, bundle.store.is_some()),
    ];
    let own: Vec<(&str, &str)> =
        own.iter().filter(|(_, is_used)| *is_used).map(|(name, _)| (*name, "")).collect();
    let wanted = &bundle.directory.local.tags;
    let announced = announced_tags(wanted, &own);
    let missing = wanted.iter().filter(|(name, value)| announced.get(name) != Some(value));
    let missing: Vec<&str> = missing.map(|(name, _)| name).collect();
    if !missing.is_empty() {
        let message = format!("these tags cannot be announced in the mesh: {}", missing.join(", "));
        let count = MAX_TAGS - own.len();
        error(codes::OUT_OF_RANGE, tags.span, message)
            .label("no subset could select this instance by them")
            .help(format!(
                "keep at most {count} tags, with {MAX_TAG_BYTES} bytes of names and values together"
            ))
            .add_to(report);
    }
}

/// Reports the routes of a file that no request can reach. It is an error if such a route was to keep requests from a service.
pub(super) fn shadowed_routes(routes: &Routes, report: &mut Report) {
    let route_at = |index: usize| Some((routes.params.get(index)?, *routes.spans.get(index)?));
    for (route, winner) in shadowed(routes.params.iter().map(|route| &route.matcher)) {
        let (Some(route), Some(winner)) = (route_at(route), route_at(winner)) else { continue };

        let mut finding = shadowed_route(route, winner);
        if turns_away(route.0) && !turns_away(winner.0) {
            finding.code = codes::HIDDEN_REJECTION;
            finding.severity = Severity::Error;
        }
        finding.add_to(report);
    }
}

/// Whether `route` rejects or redirects its requests.
fn turns_away(route: &RouteParams) -> bool {
    match &route.action {
        Action::Forward { .. } => false,
        Action::Redirect(_) => true,
        Action::Direct(response) => !response.status.is_success(),
    }
}

/// Returns the finding for `route`, whose requests are all matched by `winner`.
pub(super) fn shadowed_route(
    (route, span): (&RouteParams, Span),
    (winner, winner_span): (&RouteParams, Span),
) -> Finding {
    let name = &winner.name;
    let finding = warning(codes::SHADOWED, span, "route can never match")
        .label(format!("route `{name}` matches all of its requests"));
    if discriminant(&route.matcher.path) == discriminant(&winner.matcher.path) {
        return finding
            .related(winner_span, "this route has the same precedence and comes first")
            .help(REORDER_HELP);
    }
    let finding = finding
        .related(winner_span, "the path of this route has precedence, whatever the other conditions are");
    finding.help(match (&route.matcher.path, &winner.matcher.path) {
        (PathPattern::Any, PathPattern::Prefix(_)) => {
            format!("add `path_prefix: /` to this route, or remove it from route `{name}`")
        }
        (PathPattern::Any | PathPattern::Prefix(_), _) => {
            format!("use `path_prefix` in route `{name}`, or `path_regex` in this route and move it before that one")
        }
        (PathPattern::Exact(_) | PathPattern::Regex(_), _) => "use `path` in this route, or delete it".to_owned(),
    })
}

/// The remedy if the order of two routes decides.
pub(super) const REORDER_HELP: &str =
    "move this route before the other one if it is narrower; else delete one of the two, or add a condition";
