//! `intentions.jwt`: accepted issuers of end-user tokens, their keys, and the claims that are forwarded to the
//! application.

use std::{collections::HashMap, path::PathBuf, sync::Arc, time::Duration};

use http::{HeaderName, Uri, header};
use serde_json::{Value, json};

use super::http_edits;
use crate::{
    codec::{Codec, DURATION, DurationRange, FLAG, Plain, Size, at_least, text},
    codes, defaults,
    fields::{AllowMissing, Fields, each, list, named_entries},
    form,
    keys::keys,
    report::{Report, error, fault},
    shape::Shape,
    show::{json_mapping, put},
    span::Span,
    tree::Node,
    value,
};
use outrigger_identity::{
    external::{ExternalTlsParams, Roots},
    jwt::{IssuerParams, JwtParams, KeySource, UrlError, UrlSource},
};

/// Shorter intervals would overload the issuer.
const MIN_REFRESH: Duration = Duration::from_secs(1);
/// Maximum tolerated clock difference.
const MAX_LEEWAY: Duration = Duration::from_secs(3600);
const MAX_TOKEN: u32 = 1024 * 1024;
/// Issuers are labels of metrics, so their length is limited.
const MAX_ISSUER_LEN: usize = 256;

/// Reads the issuers; `None` if the list itself is invalid.
pub(crate) fn read(node: &Node, report: &mut Report) -> Option<JwtParams> {
    let mut seen: HashMap<Arc<str>, Span> = HashMap::new();
    let mut issuers = Vec::new();
    let items = list(node, "issuers", report)?;
    if items.is_empty() {
        return error(codes::OPEN_TOKENS, node.span, "`jwt` has no issuer")
            .label("no token would be verified")
            .help("add an issuer, or remove `jwt`")
            .fail(report);
    }

    for item in items {
        let Some((params, span)) = issuer(item, report) else { continue };
        if let Some(first) = seen.insert(Arc::clone(&params.issuer), span) {
            error(codes::DUPLICATE_NAME, span, "duplicate issuer").repeated(first).add_to(report);
        }
        issuers.push(params);
    }

    // One issuer that requires a token does so for all, so one has to say it.
    if let Some(first) = items.first()
        && issuers.len() == items.len()
        && items.iter().all(|item| item.get("required").is_none())
    {
        fault(codes::OPEN_TOKENS, first.span, "`jwt` does not say whether a request needs a token")
            .of_mapping()
            .label("needs `required`")
            .help("add `required: true`; with `required: false`, requests without a token are served")
            .add_to(report);
    }
    Some(JwtParams { issuers })
}

keys! {
    static JWT: IssuerParams = "jwt", "issuer: https://idp.example, audiences: [web], required: true, jwks_file: jwks.json" {
        "issuer" => issuer: text(name); needs "https://idp.example"; aliases ["iss"],
        "audiences" => audiences: AUDIENCES; aliases ["aud", "audience"],
        "jwks_file"; aliases ["jwks", "local_jwks"],
        "jwks_url"; aliases ["remote_jwks", "jwks_uri"],
        "secret_file"; aliases ["secret"],
        "jwks_refresh"; aliases ["cache_duration"],
        "ca_file",
        "required" => required: FLAG,
        "leeway" => leeway: DurationRange(Duration::ZERO..=MAX_LEEWAY); aliases ["clock_skew"],
        "max_token_size" => max_token: Size(1..=MAX_TOKEN),
        "forward_claims" => forward_claims: CLAIMS; aliases ["claim_to_headers"],
        "forward_token" => forward_token: FLAG; aliases ["forward", "forward_original_token"],
    }
    rest { source: _ }
}

fn issuer(node: &Node, report: &mut Report) -> Option<(IssuerParams, Span)> {
    let fields = Fields::open(node, JWT.section, report)?;
    let mut params = IssuerParams {
        issuer: "".into(),
        audiences: Vec::new(),
        source: KeySource::File(PathBuf::new()),
        required: false,
        leeway: defaults::JWT_LEEWAY,
        max_token: defaults::JWT_MAX_TOKEN,
        forward_claims: Vec::new(),
        forward_token: true,
    };
    let is_complete = JWT.fill(&mut params, &fields, report);
    if fields.get("audiences").is_none() {
        fault(codes::OPEN_TOKENS, node.span, "the issuer does not say which audiences its tokens must have")
            .of_mapping()
            .label("tokens for every other application would be accepted")
            .help(AUDIENCES_HELP)
            .add_to(report);
    }
    params.source = source(&fields, report)?;
    is_complete.map(|()| (params, fields.span_of("issuer")))
}

/// Formats the issuers as in the file.
pub(crate) fn show(JwtParams { issuers }: &JwtParams) -> Value {
    let show = |issuer: &IssuerParams| {
        let mut fields = JWT.to_map(issuer);
        match &issuer.source {
            KeySource::File(path) => put(&mut fields, "jwks_file", path.to_string_lossy()),
            KeySource::Secret(path) => put(&mut fields, "secret_file", path.to_string_lossy()),
            KeySource::Url(url) => {
                put(&mut fields, "jwks_url", url.to_string());
                put(&mut fields, "jwks_refresh", DURATION.show(&url.refresh));
                if let Some(ExternalTlsParams { roots: Roots::File(path), .. }) = &url.tls {
                    put(&mut fields, "ca_file", path.to_string_lossy());
                }
            }
        }
        Value::Object(fields)
    };
    issuers.iter().map(show).collect()
}

/// The list is empty for `any`.
const AUDIENCES: Plain<Vec<Box<str>>> = Plain {
    read: audiences,
    show: |audiences| if audiences.is_empty() { ANY_AUDIENCE.into() } else { json!(audiences) },
};
const ANY_AUDIENCE: &str = "any";
const AUDIENCES_HELP: &str =
    "write `audiences: [NAME]` with the `aud` of the tokens for this service, or `audiences: any`";

fn audiences(node: &Node, report: &mut Report) -> Option<Vec<Box<str>>> {
    report.accepts(node, || [Shape::Word(ANY_AUDIENCE)]);
    if node.is(ANY_AUDIENCE) {
        return Some(Vec::new());
    }

    // Templates write an empty list for a value that is not set.
    if list(node, "audiences", report)?.is_empty() {
        return error(codes::OPEN_TOKENS, node.span, "`audiences` is empty")
            .label("tokens for every other application would be accepted")
            .help(AUDIENCES_HELP)
            .fail(report);
    }
    each(node, "audiences", report, |node, report| value::text(node, report).map(Box::from))
}

fn name(node: &Node, report: &mut Report) -> Option<Arc<str>> {
    let name = value::text(node, report)?;
    if (1..=MAX_ISSUER_LEN).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Some(name.into());
    }
    error(codes::MALFORMED, node.span, "invalid issuer")
        .label("expected the `iss` claim of its tokens, 1 to 256 visible characters")
        .fail(report)
}

fn source(fields: &Fields<'_>, report: &mut Report) -> Option<KeySource> {
    let (key, node) = fields.one_of(&["jwks_file", "jwks_url", "secret_file"], AllowMissing::No, report)?;
    if key != "jwks_url" {
        for url_key in ["jwks_refresh", "ca_file"] {
            fields.reject_key(url_key, &format!("with `{key}`"), "only for `jwks_url`", report);
        }
        let path = form::file_path(node, report)?;
        return Some(if key == "jwks_file" { KeySource::File(path) } else { KeySource::Secret(path) });
    }
    let refresh = fields.value("jwks_refresh", &at_least(MIN_REFRESH), defaults::JWKS_REFRESH, report);
    let ca = fields.optional("ca_file", report, form::file_path);
    let url = url(node, ca.map_or(Roots::System, Roots::File), report)?;
    if url.tls.is_none() {
        fields.reject_key("ca_file", "without TLS", "only for `https`", report);
    }
    Some(KeySource::Url(Arc::new(UrlSource { refresh, ..url })))
}

/// Reads a URL from which keys come.
pub(crate) fn url(node: &Node, roots: Roots, report: &mut Report) -> Option<UrlSource> {
    let scalar = value::text_scalar(node, "a URL", "https://idp.example/keys", report)?;
    let has_host = scalar.text.parse::<Uri>().is_ok_and(|uri| uri.host().is_some_and(form::is_host));
    let parsed = if has_host { UrlSource::parse(&scalar.text, roots) } else { Err(UrlError::Malformed) };
    let malformed =
        |error: UrlError| form::malformed(node, scalar, "a valid URL for a key set").label(error.to_string());
    match parsed {
        Ok(url) => Some(url),
        Err(error @ UrlError::Malformed) => malformed(error).fail(report),
        Err(error @ UrlError::WithoutTls) => malformed(error)
            .help("without TLS, an attacker on the network could replace the keys and forge tokens")
            .fail(report),
    }
}

/// Claims with their headers.
const CLAIMS: Plain<Vec<(Box<str>, HeaderName)>> = Plain {
    read: forward_claims,
    show: |claims| json_mapping(claims.iter().map(|(claim, header)| (claim, header.as_str()))),
};

fn forward_claims(node: &Node, report: &mut Report) -> Option<Vec<(Box<str>, HeaderName)>> {
    let mut claims: Vec<(Box<str>, HeaderName)> = Vec::new();
    for entry in named_entries(node, "claims to names of headers", report)? {
        let Some(header) = form::header_name(&entry.value, report) else { continue };
        let span = entry.value.span;
        if claims.iter().any(|(_, other)| *other == header) {
            let message = format!("duplicate header `{header}`");
            error(codes::DUPLICATE_KEY, span, message).label("already used for another claim").add_to(report);
            continue;
        }
        if check_claim_header(&header, span, report).is_some() {
            claims.push((entry.key.as_str().into(), header));
        }
    }
    Some(claims)
}

/// Checks the header for a claim. The header is removed from every request, so requests must not need it, and sidecars
/// must not set it.
fn check_claim_header(name: &HeaderName, span: Span, report: &mut Report) -> Option<()> {
    http_edits::check_editable(name, span, report)?;
    let needed = [header::AUTHORIZATION, header::COOKIE, header::CONTENT_TYPE, header::EXPECT];
    let is_reserved = name.as_str().starts_with("x-outrigger-") || name.as_str() == "x-forwarded-client-cert";
    if needed.contains(name) || is_reserved {
        let message = format!("the header `{name}` cannot carry a claim");
        return error(codes::FORBIDDEN_HEADER, span, message)
            .label("reserved for another purpose")
            .fail(report);
    }
    Some(())
}
