//! The parts of an access rule: sources, ports, permissions and exceptions. `ext_authz` has exceptions, too.

use std::sync::Arc;

use serde_json::{Map, Value};

use super::route_match::{self, HEADERS, METHODS, put_path_pattern};
use crate::{
    codec::{Codec, FLAG, PORT, Plain, text},
    codes,
    fields::{Fields, each, list},
    form,
    keys::keys,
    report::{Report, error},
    show::{json_list, put},
    tree::Node,
    value,
};
use outrigger_policy::authz::{Exceptions, Permission, RuleSource};
use outrigger_types::NamespacePattern;

/// Source that matches callers without an identity.
pub(crate) const ANONYMOUS: &str = "anonymous";

pub(super) const SOURCE: Plain<RuleSource> = text(source);

pub(super) const PORTS: Plain<Vec<u16>> = Plain {
    read: |node, report| non_empty_list(node, "ports", report, PORT.read),
    show: |ports| json_list(ports.iter().map(PORT.show)),
};

keys! {
    static EXCEPTIONS: Exceptions = "except", "sources: [prometheus]" {
        "sources" => sources: Plain::<Vec<RuleSource>> {
            read: |node, report| non_empty_list(node, "sources", report, source),
            show: |sources| json_list(sources.iter().map(SOURCE.show)),
        }; aliases ["source", "not_principals", "not_namespaces"],
        "permissions" => permissions: Plain::<Vec<Permission>> {
            read: |node, report| non_empty_list(node, "permissions", report, permission),
            show: |all| if all.is_empty() { Value::Null } else { show_permissions(all) },
        }; aliases ["permission", "paths", "not_paths"],
    }
}

/// `except` of a rule, and of `ext_authz`.
pub(super) const EXCEPT: Plain<Exceptions> = Plain {
    read: |node, report| {
        let except = EXCEPTIONS.read(node, &Exceptions::default(), report)?;
        if node.entries().is_empty() {
            return error(codes::MISSING_KEY, node.span, "`except` excludes nothing")
                .label("needs `sources` or `permissions`")
                .fail(report);
        }
        Some(except)
    },
    show: |except| EXCEPTIONS.show(except),
};

/// Reads a source: a service, a name prefix with `*` and perhaps a namespace, a SPIFFE ID, or `anonymous`.
pub(crate) fn source(node: &Node, report: &mut Report) -> Option<RuleSource> {
    let scalar = value::text_scalar(node, "a source", "web", report)?;
    let text = scalar.text.as_str();
    if let Some(pattern) = NamespacePattern::parse(text) {
        return Some(RuleSource::InNamespace(pattern));
    }
    let prefix = text.strip_suffix('*');
    let is_service = |name: &str| form::is_name(name, "") && name != "." && name != "..";
    match prefix {
        _ if text == ANONYMOUS => return Some(RuleSource::Anonymous),
        Some("") => return Some(RuleSource::Any),
        Some(prefix) if form::is_name(prefix, "") => return Some(RuleSource::ServicePrefix(prefix.into())),
        None if is_service(text) => return Some(RuleSource::Service(text.into())),
        _ => {}
    }
    let finding = form::malformed(node, scalar, "a source");
    if text.contains("://") && !text.ends_with('*') {
        return match text.parse() {
            Ok(id) => Some(RuleSource::Id(id)),
            Err(error) => finding.label(error.to_string()).fail(report),
        };
    }
    finding
        .label("neither a service nor an identity")
        .help("for example `web`, `batch-*`, `*`, `*.NAMESPACE`, `anonymous`, or `spiffe://mesh.example/service/web`")
        .fail(report)
}

/// Reads a list with at least one item: an empty list would look like a restriction, but would have no effect.
pub(super) fn non_empty_list<'n, T>(
    node: &'n Node,
    what: &str,
    report: &mut Report,
    read: impl FnMut(&'n Node, &mut Report) -> Option<T>,
) -> Option<Vec<T>> {
    if list(node, what, report)?.is_empty() {
        return error(codes::MISSING_KEY, node.span, format!("the list of {what} is empty"))
            .label("needs at least one")
            .help("remove the key if it does not matter")
            .fail(report);
    }
    each(node, what, report, read)
}

pub(super) fn permissions(node: &Node, report: &mut Report) -> Option<Arc<[Permission]>> {
    non_empty_list(node, "permissions", report, permission).map(Into::into)
}

keys! {
    static PERMISSION = "permission", "methods: [GET], path_prefix: /api" {
        "methods"; aliases ["method"],
        "path",
        "path_prefix"; aliases ["prefix", "paths"],
        "path_regex"; aliases ["regex"],
        "exact",
        "headers"; aliases ["header"],
    }
}

fn permission(node: &Node, report: &mut Report) -> Option<Permission> {
    let fields = Fields::open(node, &PERMISSION, report)?;
    let methods = fields
        .optional("methods", report, |node, report| non_empty_list(node, "methods", report, form::method));
    let headers = fields.optional("headers", report, |node, report| {
        non_empty_list(node, "conditions", report, route_match::header)
    });
    let permission = Permission {
        methods: methods.unwrap_or_default(),
        path: route_match::path_pattern(&fields, report).unwrap_or_default(),
        headers: headers.unwrap_or_default(),
        exact: fields.value("exact", &FLAG, false, report),
    };
    if node.entries().is_empty() {
        return error(codes::CHOICE, node.span, "the permission has no condition")
            .label("it would match every request")
            .help("remove `permissions` to match every request")
            .fail(report);
    }
    Some(permission)
}

pub(super) fn show_permissions(permissions: &[Permission]) -> Value {
    let show = |Permission { methods, path, headers, exact }: &Permission| {
        let mut fields = Map::new();
        put(&mut fields, "methods", METHODS.show(methods));
        put_path_pattern(&mut fields, path);
        put(&mut fields, "exact", exact.then_some(true));
        put(&mut fields, "headers", HEADERS.show(headers));
        Value::Object(fields)
    };
    permissions.iter().map(show).collect()
}
