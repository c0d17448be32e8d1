//! An entry of the kind `tasks`: which token of a platform becomes which service. Only servers read it, when a task joins, so it
//! never goes through the tree of the file.

#[cfg(test)]
mod tests;

use std::{str, sync::Arc};

use super::{Record, RecordKind, RecordStatus, record::check_name};
use crate::{
    Findings, codes, environment,
    fields::{Fields, named_entries},
    form,
    keys::keys,
    report::{Report, error, warning},
    sections::{jwt, load_balancer},
    span::Span,
    tree::{Content, Kind, Node},
    value, yaml,
};
use outrigger_identity::{
    external::Roots,
    jwt::UrlSource,
    parse_certificates,
    tasks::{Condition, Expected, KeyPlace, TaskEntry, TaskIssuer, Unbounded},
};
use outrigger_types::{SERVER_SERVICE, Tags, TrustDomain};

impl Record {
    /// Returns what this entry admits; `None` unless it is a valid one for tasks.
    pub fn task_entry(&self) -> Option<TaskEntry> {
        (self.kind == RecordKind::Task).then(|| read(self).0)?
    }
}

/// Checks an entry for tasks.
pub(super) fn status(record: &Record) -> RecordStatus {
    match read(record) {
        (Some(_), warnings) => RecordStatus::Applied(warnings),
        (None, errors) => RecordStatus::Quarantined(errors),
    }
}

fn read(record: &Record) -> (Option<TaskEntry>, Findings) {
    let (text, mut report) = (str::from_utf8(&record.text).unwrap_or_default(), Report::default());
    let mut node = yaml::read(text, &mut report);
    let entry = node.as_mut().and_then(|node| {
        environment::reject_substitutions(node, &mut report);
        check_name(record, node, &mut report);
        entry(&record.name, node, &mut report)
    });
    if entry.is_none() && !report.failed() {
        error(codes::RECORD, Span::default(), "the entry is empty").add_to(&mut report);
    }
    (entry.filter(|_| !report.failed()), Findings::new(&record.key(), text, node.as_ref(), report))
}

keys! {
    static TASK = "tasks", "issuer: https://id.example, audience: outrigger, claims: { sub: web }, service: web" {
        "name",
        "issuer"; aliases ["iss", "bound_issuer", "oidc_discovery_url"],
        "audience"; aliases ["aud", "audiences", "bound_audiences"],
        "claims"; aliases ["bound_claims", "sub", "subject"],
        "service",
        "tags",
        "jwks_url"; aliases ["jwks_uri"],
        "ca"; aliases ["ca_file", "ca_pem"],
    }
}

keys! {
    static PATTERN = "claims", "pattern: \"web-*\"" {
        "pattern"; aliases ["glob", "prefix", "regex"],
    }
}

fn entry(name: &Arc<str>, node: &Node, report: &mut Report) -> Option<TaskEntry> {
    let fields = Fields::open(node, &TASK, report)?;
    let roots = fields.or("ca", Roots::System, report, roots);
    let issuer = fields.required("issuer", "https://id.example", report, |node, report| {
        Some((value::text(node, report)?, issuer_url(node, roots.clone(), report)?))
    });
    let direct = fields.optional("jwks_url", report, |node, report| jwt::url(node, roots, report));
    let audience = fields.required("audience", "outrigger", report, word);
    let claims = fields.required("claims", "{ sub: web }", report, claims);
    let service = fields.required("service", "web", report, service);
    let tags = fields.or("tags", Tags::default(), report, tags);
    let ((issuer, url), claims) = issuer.zip(claims)?;
    if let Err(unbounded) = Unbounded::check(&url.host, &url.target, &claims) {
        report_unbounded(&unbounded, fields.span_of("claims"), report);
    }
    let target = format!("{}/.well-known/openid-configuration", url.target.trim_end_matches('/')).into();
    let keys = direct.map_or(KeyPlace::Discovery(UrlSource { target, ..url }), KeyPlace::Direct);
    let issuer = TaskIssuer { name: issuer.into(), keys };
    Some(TaskEntry { name: Arc::clone(name), issuer, audience: audience?, claims, service: service?, tags })
}

fn issuer_url(node: &Node, roots: Roots, report: &mut Report) -> Option<UrlSource> {
    let url = jwt::url(node, roots, report)?;
    if url.target.contains('?') || url.target.contains("/.well-known/") {
        return error(codes::MALFORMED, node.span, "this is not the URL of an issuer")
            .help("write the `iss` claim of its tokens")
            .fail(report);
    }
    Some(url)
}

fn roots(node: &Node, report: &mut Report) -> Option<Roots> {
    let text = value::text(node, report)?;
    match parse_certificates(text.as_bytes()) {
        Ok(_) => Some(Roots::Given(text.into())),
        Err(_) => error(codes::MALFORMED, node.span, "`ca` has no valid certificate")
            .help("write the certificates themselves in PEM, indented below `ca: |`")
            .fail(report),
    }
}

fn service(node: &Node, report: &mut Report) -> Option<Arc<str>> {
    let name = form::service_name(node, report)?;
    if TrustDomain::default().service(&name).is_err() {
        return form::bad_name(node.span, "service", "").fail(report);
    }
    if &*name == SERVER_SERVICE {
        return error(codes::RECORD, node.span, "a task cannot become a server")
            .help("invite servers with `outrigger invite --server`")
            .fail(report);
    }
    Some(name)
}

fn tags(node: &Node, report: &mut Report) -> Option<Tags> {
    if let Some(own) = node.entries().iter().find(|tag| tag.key.starts_with("outrigger.")) {
        return error(codes::RECORD, own.key_span, "tags that begin with `outrigger.` are reserved")
            .fail(report);
    }
    load_balancer::tags(node, report)
}

/// `None` if any is invalid, so that the rest is not reported as too wide.
fn claims(node: &Node, report: &mut Report) -> Option<Vec<Condition>> {
    let mut conditions = Vec::new();
    for entry in named_entries(node, "claims to values", report)? {
        let values = entry.value.one_or_more();
        if values.is_empty() {
            error(codes::MISSING_KEY, entry.value.span, "the list is empty, so no token would match")
                .add_to(report);
        }
        let any_of: Vec<_> = values.iter().map(|value| expected(value, report)).collect();
        let any_of: Option<Vec<_>> = any_of.into_iter().collect();
        conditions.push(any_of.map(|any_of| Condition { claim: entry.key.as_str().into(), any_of }));
    }
    conditions.into_iter().collect()
}

fn expected(node: &Node, report: &mut Report) -> Option<Expected> {
    if matches!(node.content, Content::Map(_)) {
        if node.get("pattern").is_none() && node.get("regex").is_none() {
            return error(codes::WRONG_TYPE, node.span, "expected a value, a list, or `{ pattern: … }`")
                .help("name a claim inside an object with dots, such as `kubernetes.io.namespace`")
                .fail(report);
        }
        let fields = Fields::open(node, &PATTERN, report)?;
        return fields.required("pattern", "\"web-*\"", report, word).map(Expected::Pattern);
    }
    let text = word(node, report)?;
    if text.contains('*') {
        warning(codes::RECORD, node.span, "this `*` matches only a `*`")
            .help("for any characters, write `{ pattern: … }`")
            .add_to(report);
    }
    Some(Expected::Exact(text))
}

/// A text, or a number or boolean as it is written: issuers differ in which they send for an ID.
fn word(node: &Node, report: &mut Report) -> Option<Box<str>> {
    match node.scalar() {
        Some(scalar) if scalar.kind == Kind::Null || scalar.text.is_empty() => {
            error(codes::MALFORMED, node.span, "the value is empty").fail(report)
        }
        Some(scalar) => Some(scalar.text.as_str().into()),
        None => value::text(node, report).map(Into::into),
    }
}

fn report_unbounded(Unbounded { remedies }: &Unbounded, span: Span, report: &mut Report) {
    let help = match &remedies[..] {
        [] => "add a claim that only your tasks have, such as an exact `sub`; a pattern must begin with a name of yours"
            .to_owned(),
        claims => format!("add one of `{}`, with the whole name or ID of its owner before any `*`", claims.join("`, `")),
    };
    error(codes::RECORD, span, "this entry would admit anybody who can get a token from its issuer")
        .label("none of these claims names you")
        .help(help)
        .add_to(report);
}
