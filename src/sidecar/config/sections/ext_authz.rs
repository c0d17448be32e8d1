//! `intentions.ext_authz`: external authorization service, and the headers that are exchanged with it.

use std::sync::Arc;

use http::{HeaderName, header};

use super::{
    health_check::STATUSES,
    http_edits,
    load_balancer::SUBSET,
    rule_parts::EXCEPT,
    services::{ServiceRef, Services, check_subset},
};
use crate::{
    codec::{Codec, FLAG, List, Plain, WAIT, text},
    codes,
    dead_conditions::{self, Comparison},
    defaults, form,
    keys::keys,
    report::{Report, error},
    span::Span,
    tree::Node,
};
use outrigger_policy::authz::Exceptions;
use outrigger_snapshot::{ExtAuthzParams, Protocol, StatusRange};
use outrigger_types::Tags;

keys! {
    static EXT_AUTHZ: ExtAuthzParams = "ext_authz", "service: authz, path: /check" {
        "service" => service: text(form::service_name); needs "authz"; aliases ["cluster"],
        "subset" => subset: SUBSET,
        "path" => path: PATH; aliases ["path_prefix"],
        "timeout" => timeout: WAIT,
        "expected_statuses" => expected: STATUSES,
        "fail_open" => fail_open: FLAG; aliases ["failure_mode_allow"],
        "request_headers" => request_headers: HEADERS; aliases ["allowed_headers"],
        "upstream_headers" => upstream_headers: HEADERS;
            aliases ["allowed_upstream_headers", "auth_response_headers"],
        "client_headers" => client_headers: HEADERS; aliases ["allowed_client_headers"],
        "except" => except: EXCEPT; aliases ["exclude", "unless", "skip"],
    }
}

const HEADERS: List<HeaderName> = List("names of headers", text(header_name));

/// A path without the slash at its end: with it, the URL would have a double slash.
const PATH: Plain<Box<str>> = Plain {
    read: |node, report| form::path(node, report).map(|path| path.trim_end_matches('/').into()),
    show: |path| if path.is_empty() { "/" } else { path }.into(),
};

/// Returns the params and the position of the service name.
pub(crate) fn read(node: &Node, report: &mut Report) -> Option<(ExtAuthzParams, Span)> {
    let default = ExtAuthzParams {
        service: "".into(),
        subset: Tags::default(),
        path: "".into(),
        timeout: defaults::EXT_AUTHZ_TIMEOUT,
        expected: vec![StatusRange { first: 200, last: 200 }],
        fail_open: false,
        except: Exceptions::default(),
        request_headers: vec![header::AUTHORIZATION],
        upstream_headers: Vec::new(),
        client_headers: vec![
            header::CONTENT_TYPE,
            header::LOCATION,
            header::SET_COOKIE,
            header::WWW_AUTHENTICATE,
        ],
    };
    let params = EXT_AUTHZ.read(node, &default, report)?;
    let excepted = node.at("except.permissions");
    dead_conditions::check_permissions(&params.except.permissions, excepted, Comparison::Strict, report);
    Some((params, node.get("service").unwrap_or(node).span))
}

/// Returns the reference to the authorization service.
pub(crate) fn service_ref(params: &ExtAuthzParams, span: Span) -> ServiceRef {
    ServiceRef { service: Arc::clone(&params.service), span, is_tcp: false }
}

fn header_name(node: &Node, report: &mut Report) -> Option<HeaderName> {
    let name = form::header_name(node, report)?;
    http_edits::check_editable(&name, node.span, report)?;
    if name.as_str().starts_with("x-outrigger-") || name.as_str() == "x-forwarded-client-cert" {
        let message = format!("the header `{name}` is set by sidecars only");
        return error(codes::FORBIDDEN_HEADER, node.span, message).label("not forwarded").fail(report);
    }
    Some(name)
}

/// Reports an authorization service that is not defined, or that does not use HTTP.
pub(crate) fn check(
    ExtAuthzParams { service, subset, .. }: &ExtAuthzParams,
    span: Span,
    services: &Services,
    report: &mut Report,
) {
    if !subset.is_empty() {
        check_subset(&services.valid, service, subset, span, report);
    }
    let message = "the authorization service does not exist";
    if services.protocol_of(service, span, message, report) == Some(Protocol::Tcp) {
        error(codes::NOT_TCP, span, format!("`{service}` is a TCP service"))
            .label("cannot be used for authorization")
            .add_to(report);
    }
}
