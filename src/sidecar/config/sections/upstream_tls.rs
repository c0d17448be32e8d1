//! `tls` of a service: encryption of connections to its endpoints.

use serde_json::{Value, json};

use crate::{
    codec::{Codec, Plain, Words},
    codes,
    fields::Fields,
    form,
    keys::keys,
    report::{Report, error},
    show::without_nulls,
    tree::Node,
    value,
};
use outrigger_identity::{
    TlsVersion,
    external::{ClientFiles, ExternalTlsParams, Roots},
};
use outrigger_snapshot::{CheckTls, EndpointSource, UpstreamTlsParams};
use outrigger_types::EndpointAddress;

const TLS_VERSIONS: [(&str, TlsVersion); 2] = [("tls1.2", TlsVersion::V12), ("tls1.3", TlsVersion::V13)];

#[derive(Clone, Copy, PartialEq, Eq)]
enum UpstreamTlsMode {
    Mesh,
    Disabled,
    Simple,
    Mutual,
}

const MODES: [(&str, UpstreamTlsMode); 4] = [
    ("simple", UpstreamTlsMode::Simple),
    ("mutual", UpstreamTlsMode::Mutual),
    ("mesh", UpstreamTlsMode::Mesh),
    ("disabled", UpstreamTlsMode::Disabled),
];

/// Keys that only apply to external services.
const EXTERNAL_ONLY_KEYS: [&str; 5] = ["server_name", "ca_file", "cert_file", "key_file", "min_version"];

/// `tls` of a service; nothing is inherited if it is set.
pub(crate) const UPSTREAM: Plain<UpstreamTlsParams> = Plain { read, show };

/// `tls` of a health check: as that of a server outside the mesh, or `none`, or `unverified`.
pub(super) const CHECK_TLS: Plain<CheckTls> = Plain {
    read: |node, report| {
        if value::is_word(node, "none", report) {
            return Some(CheckTls::Disabled);
        }
        if value::is_word(node, "unverified", report) {
            return Some(CheckTls::Unverified);
        }
        match read(node, report)? {
            UpstreamTlsParams::External(params) => Some(CheckTls::Verified(Box::new(params))),
            UpstreamTlsParams::Disabled => Some(CheckTls::Disabled),
            UpstreamTlsParams::Mesh | UpstreamTlsParams::Workload(_) => {
                error(codes::CHOICE, node.span, "a health check has no mutual TLS of the mesh of its own")
                    .help("delete `tls`: the check then uses that of the service")
                    .fail(report)
            }
        }
    },
    show: |tls| match tls {
        CheckTls::Disabled => "none".into(),
        CheckTls::Unverified => "unverified".into(),
        CheckTls::Verified(params) => show(&UpstreamTlsParams::External((**params).clone())),
    },
};

keys! {
    static UPSTREAM_TLS = "tls", "mode: simple, server_name: api.example.com" {
        "mode",
        "identity"; aliases ["spiffe_id"],
        "server_name"; aliases ["sni"],
        "ca_file"; aliases ["ca", "ca_certificates"],
        "cert_file"; aliases ["certificate", "client_certificate"],
        "key_file"; aliases ["private_key"],
        "min_version",
    }
}

fn read(node: &Node, report: &mut Report) -> Option<UpstreamTlsParams> {
    let fields = Fields::open(node, &UPSTREAM_TLS, report)?;
    let mode = match fields.get("mode") {
        Some(node) => value::word(node, &MODES, &[], report)?,
        None if fields.get("identity").is_some() => UpstreamTlsMode::Mesh,
        None if fields.get("cert_file").is_some() || fields.get("key_file").is_some() => {
            UpstreamTlsMode::Mutual
        }
        None if EXTERNAL_ONLY_KEYS.iter().any(|key| fields.get(key).is_some()) => UpstreamTlsMode::Simple,
        None => {
            fields.require("mode", "mode: simple", report);
            return None;
        }
    };
    let identity = fields.optional("identity", report, |node, report| {
        form::parsed(
            node,
            "is not a valid SPIFFE ID",
            "for example `spiffe://other.mesh/service/pay`",
            report,
        )
    });
    if mode != UpstreamTlsMode::Mesh {
        fields.reject_key("identity", "in this mode", "only for `mesh`", report);
    }
    if matches!(mode, UpstreamTlsMode::Mesh | UpstreamTlsMode::Disabled) {
        for key in EXTERNAL_ONLY_KEYS {
            fields.reject_key(key, "in this mode", "only for `simple` and `mutual`", report);
        }
        return Some(match (mode, identity) {
            (UpstreamTlsMode::Mesh, Some(identity)) => UpstreamTlsParams::Workload(identity),
            (UpstreamTlsMode::Mesh, None) => UpstreamTlsParams::Mesh,
            _ => UpstreamTlsParams::Disabled,
        });
    }
    let server_name = fields.optional("server_name", report, form::host).map(Into::into);
    let ca = fields.optional("ca_file", report, form::file_path);
    let min_version = fields.value("min_version", &Words(&TLS_VERSIONS), TlsVersion::V12, report);
    let client = if mode == UpstreamTlsMode::Mutual {
        let certificate =
            fields.required("cert_file", "cert_file: /etc/ssl/client.pem", report, form::file_path);
        let key = fields.required("key_file", "key_file: /etc/ssl/client.key", report, form::file_path);
        Some(ClientFiles { certificate: certificate?, key: key? })
    } else {
        for given in ["cert_file", "key_file"].into_iter().filter_map(|key| fields.get(key)) {
            let message = "client certificates are only used with `mode: mutual`";
            error(codes::CHOICE, given.span, message).label("has no effect").add_to(report);
        }
        None
    };
    let roots = ca.map_or(Roots::System, Roots::File);
    Some(UpstreamTlsParams::External(ExternalTlsParams { server_name, roots, client, min_version }))
}

/// Sets the DNS name of a service as its expected server name, unless the file sets another one. With several names or
/// none, each listed endpoint proves its own name or address. Endpoints that have neither are an error.
pub(crate) fn with_default_server_name(
    source: &EndpointSource,
    tls: UpstreamTlsParams,
    service: &Fields<'_>,
    report: &mut Report,
) -> UpstreamTlsParams {
    let UpstreamTlsParams::External(mut params) = tls else { return tls };
    let mut hosts: Vec<&str> = source.names().iter().map(|named| named.host.trim_end_matches('.')).collect();
    if let EndpointSource::Dns { name, port: Some(_), .. } = source {
        hosts.push(name.trim_end_matches('.'));
    }
    hosts.dedup();
    if let (None, [host]) = (&params.server_name, &hosts[..]) {
        params.server_name = Some((*host).into());
    }

    let has_socket =
        source.addresses().iter().any(|endpoint| matches!(endpoint.address, EndpointAddress::Unix(_)));
    let is_from_records = matches!(source, EndpointSource::Dns { port: None, .. });
    if params.server_name.is_none() && (has_socket || is_from_records) {
        error(codes::MISSING_KEY, service.span_of("tls"), "`server_name` is missing in `tls`")
            .label("a Unix socket or an SRV record gives no name that a certificate could be checked for")
            .help("add `server_name`, with a name that the certificates of all endpoints have")
            .add_to(report);
    }
    UpstreamTlsParams::External(params)
}

fn show(tls: &UpstreamTlsParams) -> Value {
    let ExternalTlsParams { server_name, roots, client, min_version } = match tls {
        UpstreamTlsParams::Mesh => return json!({ "mode": "mesh" }),
        UpstreamTlsParams::Workload(id) => return json!({ "mode": "mesh", "identity": id.as_str() }),
        UpstreamTlsParams::Disabled => return json!({ "mode": "disabled" }),
        UpstreamTlsParams::External(params) => params,
    };
    let ca_file = match roots {
        Roots::File(path) => Some(path),
        _ => None,
    };
    without_nulls(json!({
        "mode": if client.is_some() { "mutual" } else { "simple" },
        "min_version": Words(&TLS_VERSIONS).show(min_version),
        "server_name": server_name.as_deref(),
        "ca_file": ca_file,
        "cert_file": client.as_ref().map(|files| &files.certificate),
        "key_file": client.as_ref().map(|files| &files.key),
    }))
}
