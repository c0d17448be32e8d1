//! `headers` of a route, or of an item of its `split`: headers to set, add and remove.

use http::{HeaderName, HeaderValue, header};
use serde_json::Value;

use crate::{
    codec::{OptionalList, Plain, text},
    codes,
    fields::named_entries,
    form,
    keys::keys,
    report::{Report, error, warning},
    show::headers,
    span::Span,
    tree::Node,
};
use outrigger_policy::route::{HeaderEdits, RouteParams, TargetHeaders};

keys! {
    static HEADERS: RouteParams = "headers", "request: { remove: [x-debug] }" {
        "request" => request_headers: HEADER_EDITS,
        "response" => response_headers: HEADER_EDITS,
    }
    rest { .. }
}

keys! {
    static TARGET_HEADERS: TargetHeaders = "headers", "request: { set: { x-version: v2 } }" {
        "request" => request: HEADER_EDITS,
        "response" => response: HEADER_EDITS,
    }
}

keys! {
    static HEADER_EDITS: HeaderEdits = "header edits", "set: { x-env: prod }, remove: [x-debug]" {
        "set" => set: HEADER_VALUES; aliases ["replace"],
        "add" => add: HEADER_VALUES; aliases ["append"],
        "remove" => remove: OptionalList("header names", text(removed_header)); aliases ["delete", "del"],
    }
}

const HEADER_VALUES: Plain<Vec<(HeaderName, HeaderValue)>> = Plain {
    read: header_values,
    show: |values| if values.is_empty() { Value::Null } else { headers(values).into() },
};

fn removed_header(node: &Node, report: &mut Report) -> Option<HeaderName> {
    let name = form::header_name(node, report)?;
    check_editable(&name, node.span, report)?;
    Some(name)
}

/// Reads a mapping of header names to values.
pub(super) fn header_values(node: &Node, report: &mut Report) -> Option<Vec<(HeaderName, HeaderValue)>> {
    let mut fields: Vec<(HeaderName, HeaderValue)> = Vec::new();
    for entry in named_entries(node, "header names to values", report)? {
        let Some((name, value)) = form::header(entry, report) else { continue };
        if fields.iter().any(|(other, _)| *other == name) {
            error(codes::DUPLICATE_KEY, entry.key_span, format!("duplicate header `{name}`"))
                .label("header names are case-insensitive")
                .add_to(report);
        }
        warn_on_variable(&entry.value, report);
        if check_editable(&name, entry.key_span, report).is_some() {
            fields.push((name, value));
        }
    }
    Some(fields)
}

/// Warns about a value that is a variable of nginx or HAProxy, such as `$remote_addr` or `%[src]`.
fn warn_on_variable(value: &Node, report: &mut Report) {
    let Some(scalar) = value.scalar().filter(|scalar| !scalar.secret) else { return };
    let is_name =
        |name: &str| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
    if scalar.text.strip_prefix('$').is_some_and(is_name) || scalar.text.contains("%[") {
        warning(codes::WILDCARD, value.span, "header values have no variables")
            .label("sent as this text")
            .help("the sidecar sets `X-Forwarded-For`, `X-Forwarded-Host` and `X-Forwarded-Proto` by itself")
            .add_to(report);
    }
}

/// Reports headers that only the proxy may set.
pub(crate) fn check_editable(name: &HeaderName, span: Span, report: &mut Report) -> Option<()> {
    let finding = error(codes::FORBIDDEN_HEADER, span, format!("the header `{name}` cannot be edited"));
    if *name == header::HOST {
        return finding
            .label("selects the service")
            .help("use `host` of `rewrite` or `health_check`")
            .fail(report);
    }
    let per_connection = [
        header::CONNECTION,
        header::CONTENT_LENGTH,
        header::TE,
        header::TRAILER,
        header::TRANSFER_ENCODING,
        header::UPGRADE,
    ];
    if per_connection.contains(name) || matches!(name.as_str(), "keep-alive" | "proxy-connection") {
        return finding.label("defines the message framing or applies to one connection").fail(report);
    }
    Some(())
}
