//! The effective configuration in the format of the file: with defaults, secrets masked. Each section shows itself.

use serde_json::{Map, Value, json};

use super::{
    Config,
    codec::{Codec, DURATION},
    mask, parse,
    sections::{
        admin::ADMIN,
        intentions,
        kubernetes::KUBERNETES,
        listeners, mesh, mtls,
        process::{RELOAD, SHUTDOWN},
        routes,
        services::{self, SERVICE},
        store, telemetry,
        traffic::OVERLOAD,
    },
    show::without_nulls,
    yaml,
};
use crate::sections::resilience::AUTO;
use outrigger_directory::DirectoryParams;

/// Returns the effective configuration as JSON in the format of the file, with masked secrets.
///
/// Programs read `panic_threshold` as a number, so `auto` is shown as the share that circuit breakers keep in use.
pub fn effective_json(bundle: &Config) -> Value {
    let mut document = masked_document(bundle);
    let to_number = |section: &mut Value| {
        if let Some(threshold) = section.get_mut("panic_threshold").filter(|threshold| **threshold == AUTO) {
            *threshold = AUTO_AS_NUMBER.into();
        }
    };
    document.get_mut("defaults").into_iter().for_each(to_number);
    let services = document.get_mut("services").and_then(Value::as_object_mut);
    services.into_iter().flat_map(|services| services.values_mut()).for_each(to_number);
    document
}

const AUTO_AS_NUMBER: u8 = 50;

fn masked_document(bundle: &Config) -> Value {
    let mut document = document(bundle);
    for pointer in &bundle.masked {
        mask::value_at(&mut document, pointer);
    }
    mask::mask_secret_headers(&mut document);
    // These are also masked if they are written in the file itself.
    mask::value(&mut document, "/admin/token");
    mask::value(&mut document, "/mesh/gossip_key");
    mask::value(&mut document, "/store/encryption_key");
    mask::value(&mut document, "/store/older_encryption_keys");
    mask::value(&mut document, "/store/etcd/password");
    mask::values(&mut document, "/telemetry/tracing/export/headers");
    document
}

/// Returns the effective configuration as YAML. If no secrets are masked, it is a valid configuration with the same
/// meaning.
pub fn effective_yaml(bundle: &Config) -> String {
    let document = masked_document(bundle);
    // In the order of the documentation, because serde_json sorts by name.
    let keys = parse::ROOT.known.iter().filter_map(|key| document.get(key).map(|value| (*key, value)));
    keys.filter_map(|(key, value)| yaml::write(&json!({ key: value }))).collect()
}

/// Returns the configuration in the format of the file, with secrets. For comparison only, never for output.
pub(super) fn document(bundle: &Config) -> Value {
    let Config {
        workers,
        identity,
        mesh,
        store,
        kubernetes,
        listeners,
        directory,
        admin,
        telemetry,
        reload,
        overload,
        shutdown,
        masked: _,
    } = bundle;
    // Passthrough services follow from the listeners.
    let DirectoryParams {
        local,
        intentions: rules,
        trust_domain: _,
        jwt,
        ext_authz,
        routes,
        clusters,
        in_file: _,
        by_name,
        passthrough: _,
        tcp_subsets: _,
        presumed_tcp: _,
        // Canaries are not a key of the file.
        canaries: _,
        versions: _,
        replaces: _,
        related_services: _,
    } = directory;
    let services: Map<String, Value> =
        clusters.iter().map(|cluster| (cluster.name.to_string(), services::show(cluster))).collect();
    let calls = clusters.iter().map(|cluster| (&*cluster.name, &cluster.calls)).collect();
    without_nulls(json!({
        "version": 1,
        "service": SERVICE.show(local),
        "listeners": listeners::show(listeners),
        // The settings for the application come from `defaults`.
        "defaults": {
            "connect_timeout": DURATION.show(&local.connect_timeout),
            "idle_timeout": DURATION.show(&local.idle_timeout),
        },
        "routes": routes.iter().map(|route| routes::show(route, &calls)).collect::<Value>(),
        "services": services,
        "mtls": mtls::show(&listeners.mtls, identity.as_ref()),
        "admin": ADMIN.show(admin),
        "telemetry": telemetry::show(telemetry),
        "reload": RELOAD.show(reload),
        "overload": OVERLOAD.show(overload),
        "shutdown": SHUTDOWN.show(shutdown),
        "workers": workers,
        "mesh": mesh.as_ref().map(|mesh| mesh::show(mesh, by_name.as_deref())),
        "store": store.as_ref().map(store::show),
        "kubernetes": kubernetes.as_ref().map(|params| KUBERNETES.show(params)),
        "intentions": intentions::show(rules, jwt.as_ref(), ext_authz.as_ref()),
    }))
}
