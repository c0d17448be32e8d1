//! Warnings about valid settings that are probably mistakes.

use super::{
    codes,
    report::{Finding, Report, warning},
    sections::routes::Routes,
    span::Span,
    tree::{Content, Kind, Node},
};
use outrigger_policy::route::shadowed;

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

/// Warns about routes that no request can reach.
pub(super) fn shadowed_routes(routes: &Routes, report: &mut Report) {
    for (route, winner_index) in shadowed(routes.params.iter().map(|route| &route.matcher)) {
        let (Some(span), Some(winner_span), Some(winner)) =
            (routes.spans.get(route), routes.spans.get(winner_index), routes.params.get(winner_index))
        else {
            continue;
        };
        shadowed_route(*span, &winner.name, *winner_span).add_to(report);
    }
}

/// Returns the finding for the route at `span`, whose requests are all matched by `winner` at `winner_span`.
pub(super) fn shadowed_route(span: Span, winner: &str, winner_span: Span) -> Finding {
    warning(codes::SHADOWED, span, "route can never match")
        .label(format!("route `{winner}` matches all of its requests"))
        .related(winner_span, "this route has the same precedence and comes first")
        .help("delete one of the two routes, or make this match narrower")
}
