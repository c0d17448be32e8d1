//! `store.etcd`: connection to an etcd cluster that stores the data instead of the sidecars.

use std::{sync::Arc, time::Duration};

use http::Uri;
use serde_json::{Value, json};

use super::mtls::PATH;
use crate::{
    codec::{Codec, DURATION, at_least},
    codes, defaults,
    diagnostic::shorten,
    fields::{Fields, each},
    form,
    keys::keys,
    report::{Report, error, warning},
    show::without_nulls,
    tree::Node,
    value,
};
use outrigger_store_core::params::{EtcdCertificate, EtcdLogin, EtcdParams, EtcdTls};
use outrigger_types::Secret;

/// Maximum length of the prefix, which is part of every key.
const MAX_PREFIX: usize = 256;
const MIN_TIMEOUT: Duration = Duration::from_millis(100);

keys! {
    static ETCD = "store.etcd", "endpoints: [\"http://10.0.0.1:2379\"]" {
        "endpoints"; aliases ["endpoint", "hosts", "servers"],
        "prefix"; aliases ["namespace"],
        "username"; aliases ["user"],
        "password"; aliases ["token"],
        "tls",
        "timeout"; aliases ["request_timeout", "dial_timeout"],
    }
}

/// Reads the section. `cluster` is the name of the mesh, used for the default prefix.
pub(super) fn read(node: &Node, cluster: &str, report: &mut Report) -> Option<EtcdParams> {
    let fields = Fields::open(node, &ETCD, report)?;
    let endpoints = endpoints(&fields, report);
    let login = login(&fields, report);
    let tls = tls(&fields, endpoints.as_deref(), report);
    Some(EtcdParams {
        prefix: fields.or("prefix", format!("outrigger/{cluster}/").into(), report, prefix),
        timeout: fields.value("timeout", &at_least(MIN_TIMEOUT), defaults::ETCD_TIMEOUT, report),
        // Last, so that all other keys are read.
        endpoints: endpoints?,
        login: login?,
        tls: tls?,
    })
}

/// Formats the section as in the file, with the password; the caller must mask it before output.
pub(super) fn show(EtcdParams { endpoints, prefix, login, tls, timeout }: &EtcdParams) -> Value {
    let endpoints: Vec<&str> = endpoints.iter().map(AsRef::as_ref).collect();
    let tls = tls.as_ref().map(|EtcdTls { ca, client: client_cert, server_name }| {
        without_nulls(json!({
            "ca": ca,
            "cert": client_cert.as_ref().map(|client_cert| &client_cert.cert),
            "key": client_cert.as_ref().map(|client_cert| &client_cert.key),
            "server_name": server_name.as_deref(),
        }))
    });
    without_nulls(json!({
        "endpoints": endpoints,
        "prefix": &**prefix,
        "timeout": DURATION.show(timeout),
        "username": login.as_ref().map(|login| &*login.user),
        "password": login.as_ref().map(|login| login.password.expose()),
        "tls": tls,
    }))
}

fn endpoints(fields: &Fields<'_>, report: &mut Report) -> Option<Vec<Arc<str>>> {
    let node = fields.require("endpoints", "endpoints: [\"http://10.0.0.1:2379\"]", report)?;
    let parsed = each(node, "addresses of etcd", report, endpoint)?;
    if node.items().is_empty() {
        return error(codes::MALFORMED, node.span, "`endpoints` is empty")
            .label("needs at least one member of the etcd cluster")
            .fail(report);
    }
    let is_tls = parsed.first()?.0;
    if parsed.iter().any(|one| one.0 != is_tls) {
        return error(codes::MALFORMED, node.span, "the endpoints mix `http` and `https`")
            .label("use the same scheme for all of them")
            .fail(report);
    }
    Some(parsed.into_iter().map(|(_, endpoint)| endpoint).collect())
}

/// Reads an endpoint; returns whether it uses TLS.
fn endpoint(node: &Node, report: &mut Report) -> Option<(bool, Arc<str>)> {
    let text = value::text(node, report)?;
    let uri = text.parse::<Uri>().ok();
    let endpoint = uri.as_ref().and_then(|uri| {
        let scheme = uri.scheme_str().filter(|scheme| matches!(*scheme, "https" | "http"))?;
        let is_bare = uri.path() == "/" && uri.query().is_none() && !text.ends_with('/');
        let has_plain_host = uri.authority().is_some_and(|authority| !authority.as_str().contains('@'));
        let port = uri.port_u16().filter(|port| *port != 0)?;
        let endpoint = format!("{scheme}://{}:{port}", uri.host().unwrap_or_default());
        (is_bare && has_plain_host).then(|| (scheme == "https", endpoint.into()))
    });
    endpoint.or_else(|| {
        let message = format!("`{}` is not the address of an etcd member", shorten(text));
        error(codes::MALFORMED, node.span, message)
            .label("expected http://HOST:PORT or https://HOST:PORT")
            .help("for example `http://10.0.0.1:2379`")
            .fail(report)
    })
}

fn prefix(node: &Node, report: &mut Report) -> Option<Arc<str>> {
    let text = value::text(node, report)?;
    let fits = (1..=MAX_PREFIX).contains(&text.len()) && !text.chars().any(char::is_control);
    if !fits {
        return error(codes::MALFORMED, node.span, "invalid prefix for the keys of the store")
            .label(format!("expected 1 to {MAX_PREFIX} bytes without control characters"))
            .fail(report);
    }
    Some(format!("{}/", text.trim_end_matches('/')).into())
}

/// Returns `None` if there was an error.
fn login(fields: &Fields<'_>, report: &mut Report) -> Option<Option<EtcdLogin>> {
    let (user, password) = (fields.get("username"), fields.get("password"));
    let name = user.and_then(|user| value::text(user, report));
    let password = match (user, password) {
        (None, None) => return Some(None),
        (Some(_), Some(password)) => password,
        (Some(given), None) | (None, Some(given)) => {
            return error(codes::MISSING_KEY, given.span, "`username` and `password` must be set together")
                .label("one of them is missing")
                .help("add `password: ${file:/etc/outrigger/etcd.password}`")
                .fail(report);
        }
    };
    let user = name?.trim_end_matches(['\r', '\n']).into();
    let Some(text) = value::secret(password, report).filter(|text| !text.trim().is_empty()) else {
        return error(codes::MALFORMED, password.span, "invalid password")
            .label("expected text")
            .help("use a file, such as `${file:/etc/outrigger/etcd.password}`")
            .fail(report);
    };
    let line = text.trim_end_matches(['\r', '\n']);
    // Unlike a token, a password may have spaces at its ends, so they stay.
    if password.secret() && line.trim() != line {
        warning(codes::LOOKALIKE, password.span, "the password begins or ends with a space")
            .label("it is sent to etcd as part of the password")
            .help("delete it from the file or the variable, unless the password has it")
            .add_to(report);
    }
    let password = Secret::new(line);
    Some(Some(EtcdLogin { user, password }))
}

keys! {
    static ETCD_TLS = "store.etcd.tls", "ca: /etc/outrigger/etcd-ca.pem" {
        "ca"; aliases ["cacert", "ca_file", "trusted_ca"],
        "cert"; aliases ["certificate", "cert_file"],
        "key"; aliases ["key_file"],
        "server_name"; aliases ["sni"],
    }
}

/// Returns `None` if there was an error.
fn tls(fields: &Fields<'_>, endpoints: Option<&[Arc<str>]>, report: &mut Report) -> Option<Option<EtcdTls>> {
    let is_tls = endpoints.map(|endpoints| endpoints.iter().any(|one| one.starts_with("https:")));
    let Some(node) = fields.get("tls") else {
        if is_tls == Some(true) {
            return error(codes::MISSING_KEY, fields.span_of("endpoints"), "`https` needs `tls`")
                .label("the trusted roots for etcd are missing")
                .help("add `tls: { ca: /etc/outrigger/etcd-ca.pem }`")
                .fail(report);
        }
        return Some(None);
    };
    if is_tls == Some(false) {
        error(codes::CHOICE, node.span, "`tls` has no effect on endpoints with `http`")
            .label("connections would not be encrypted")
            .help("use `https` for the endpoints")
            .add_to(report);
    }
    let fields = Fields::open(node, &ETCD_TLS, report)?;
    let ca = fields.required("ca", "ca: /etc/outrigger/etcd-ca.pem", report, PATH.read);
    let [cert, key] = ["cert", "key"].map(|key| fields.optional(key, report, PATH.read));
    let client_cert = match (fields.get("cert"), fields.get("key")) {
        (None, None) => None,
        (Some(_), Some(_)) => Some(EtcdCertificate { cert: cert?, key: key? }),
        (Some(given), None) | (None, Some(given)) => {
            return error(codes::MISSING_KEY, given.span, "`cert` and `key` must be set together")
                .label("one of them is missing")
                .fail(report);
        }
    };
    let server_name =
        fields.optional("server_name", report, |node, report| form::host(node, report).map(Arc::from));
    Some(Some(EtcdTls { ca: ca?, client: client_cert, server_name }))
}
