//! Creates the [`Config`] from the text: parses the tree, applies substitutions, reads all sections and checks them
//! against each other. Reading continues after errors, so that all of them are reported at once.

use std::{borrow::Cow, net::SocketAddr, sync::Arc};

use super::{
    Config, Environment, Findings, Text, codes, dead_rules,
    defaults::{self, Inherited},
    environment,
    fields::Fields,
    keys::keys,
    lint, lookalikes, no_effect, patterns,
    report::{Report, error},
    role::Role,
    sections::{
        admin, dns, ext_authz, intentions, jwt, kubernetes,
        listeners::{self, BindAddress, entry_points, exposure},
        mesh, mtls, process, routes,
        services::{self, Discovery},
        store, telemetry, traffic,
    },
    settings::{self, Sources},
    source,
    span::Span,
    tree::Node,
    yaml,
};
use outrigger_directory::{DirectoryParams, InFile, LocalServiceParams};
use outrigger_identity::jwt::JwtParams;
use outrigger_snapshot::{ExtAuthzParams, Protocol, listeners::ListenersParams};
use outrigger_types::{EncodingError, EndpointAddress, decode_text};

/// Like [`parse`], for raw bytes, and with the variable `OUTRIGGER_SETTINGS` merged over them.
///
/// # Errors
/// All findings, sorted by position, if there are errors.
pub fn load(text: &Text, environment: &dyn Environment) -> Result<(Config, Findings), Findings> {
    let parsed = read(text.name(), &decode(text)?, settings::text_in(environment), environment)?;
    Ok((parsed.bundle, parsed.findings))
}

/// Returns the keys in `text` that are accepted but have no effect. They are no findings, because nothing is wrong with
/// a file that has them, and it must still pass `check --strict`.
pub fn obsolete_keys(text: &Text) -> Vec<&'static str> {
    let root = decode(text).ok().and_then(|content| Some(tree(text.name(), &content).ok()?.1));
    let is_set = |key: &&str| root.as_ref().and_then(|root| root.at(key)).is_some();
    ["listeners.http1_codec"].into_iter().filter(is_set).collect()
}

/// Decodes the content as text.
pub(super) fn decode(text: &Text) -> Result<Cow<'_, str>, Findings> {
    match decode_text(text.bytes()) {
        Ok(content) => Ok(content),
        Err(decode_error) => {
            let mut report = Report::default();
            let valid = match decode_error {
                EncodingError::NotUtf8 { valid_up_to } => valid_up_to,
                EncodingError::InvalidUtf16 => 0,
            };
            // Cut before the invalid byte: the rest cannot be shown, and the error is at the end.
            let readable = text.bytes().get(..valid).unwrap_or_default();
            let readable = String::from_utf8_lossy(readable);
            let span = Span::new(readable.len(), readable.len());
            error(codes::UNREADABLE, span, "the file is not UTF-8 text")
                .label("invalid UTF-8 from here")
                .help("save the file with UTF-8 encoding")
                .add_to(&mut report);
            Err(Findings::new(text.name(), &readable, None, report))
        }
    }
}

/// Parses a configuration. Findings refer to the file as `file`; `environment` provides the values for `${env:…}` and
/// `${file:…}`. On success, the findings are warnings.
///
/// # Errors
/// All findings, sorted by position, if there are errors.
pub fn parse(file: &str, text: &str, environment: &dyn Environment) -> Result<(Config, Findings), Findings> {
    let parsed = read(file, text, None, environment)?;
    Ok((parsed.bundle, parsed.findings))
}

/// Result of parsing a file.
#[derive(Clone, Debug)]
pub(super) struct ParsedFile {
    /// Tree with all substitutions.
    pub(super) root: Node,
    pub(super) sources: Sources,
    pub(super) bundle: Config,
    pub(super) findings: Findings,
}

impl ParsedFile {
    /// Checks that this file can replace `previous` in a running sidecar. The inbound listener and the certificate stay until
    /// a restart, so a file that has lost the keys for them, perhaps because it was cut short, must not be applied.
    pub(super) fn check_successor_of(&self, previous: &Self) -> Result<(), Findings> {
        let has_inbound = previous.bundle.listeners.inbound.is_some();
        let has_identity = previous.bundle.identity.is_some();
        let mut report = Report::default();
        for (key, is_in_use) in [("service.address", has_inbound), ("mtls", has_inbound || has_identity)] {
            if is_in_use && self.root.at(key).is_none() {
                error(codes::MISSING_KEY, self.root.span, format!("`{key}` is missing"))
                    .label("the running sidecar uses it")
                    .help("add it again, or restart the sidecar with this file")
                    .of_mapping()
                    .add_to(&mut report);
            }
        }
        if report.failed() { Err(self.sources.findings(&self.root, report)) } else { Ok(()) }
    }
}

/// Like [`parse`], but merges `settings` over the text, and keeps the tree.
pub(super) fn read(
    file: &str,
    text: &str,
    settings: Option<String>,
    environment: &dyn Environment,
) -> Result<ParsedFile, Findings> {
    let (text, mut root, mut report) = tree(file, text)?;
    let sources = Sources::merge((file, text), &mut root, settings)?;
    lint::yaml_words(&root, &mut report);
    lookalikes::warn(&root, &mut report);
    let masked = environment::substitute(&mut root, environment, &mut report);
    let bundle = match patterns::check_file_budget(&root, &mut report) {
        Some(()) => bundle(&root, masked, environment, &mut report),
        None => None,
    };
    if let Some((bundle, tags)) =
        bundle.as_ref().zip(root.get("service").and_then(|service| service.get("tags")))
    {
        lint::unannounced_tags(bundle, tags, &mut report);
    }
    if let (Some(bundle), false) = (&bundle, report.failed()) {
        entry_points::check_file(&root, bundle, &mut report);
        exposure::check(&root, bundle, &mut report);
        dead_rules::check_file(&root, bundle, &mut report);
    }
    let failed = report.has_errors();
    if let (Some(bundle), false) = (&bundle, failed) {
        no_effect::warn(&root, bundle, &mut report);
    }
    let findings = sources.findings(&root, report);
    match bundle {
        Some(bundle) if !failed => Ok(ParsedFile { root, sources, bundle, findings }),
        _ => Err(findings),
    }
}

/// Reads the YAML. Returns the text that positions refer to, its tree, and the findings so far.
pub(super) fn tree<'t>(file: &str, text: &'t str) -> Result<(&'t str, Node, Report), Findings> {
    // A byte order mark is not part of the text; columns count from after it.
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut report = Report::default();
    if text.len() > source::MAX_BYTES {
        let message = format!("the file is larger than {} MiB", source::MAX_BYTES / 1024 / 1024);
        error(codes::UNREADABLE, Span::default(), message).add_to(&mut report);
        return Err(Findings::new(file, "", None, report));
    }
    let Some(root) = yaml::read(text, &mut report) else {
        return Err(Findings::new(file, text, None, report));
    };
    Ok((text, root, report))
}

keys! {
    static ROOT = "the configuration", "version: 1" {
        "version",
        "service"; aliases ["app"],
        "workers"; aliases ["threads", "concurrency"],
        "listeners",
        "defaults",
        "routes"; aliases ["virtual_hosts"],
        "services"; aliases ["clusters", "upstreams", "backends"],
        "mtls"; aliases ["tls"],
        "intentions"; aliases ["rbac", "authorization"],
        "mesh"; aliases ["gossip", "membership", "serf"],
        "store",
        "kubernetes",
        "admin",
        "telemetry"; aliases ["logging"],
        "reload",
        "overload",
        "shutdown",
    }
    later ["rate_limits"];
}

/// Creates the configuration from the tree of a file.
pub(super) fn bundle(
    root: &Node,
    masked: Vec<String>,
    environment: &dyn Environment,
    report: &mut Report,
) -> Option<Config> {
    bundle_of((root, false), masked, environment, report)
}

/// Like [`bundle`], also for a tree that has shared records.
pub(super) fn bundle_of(
    (root, has_records): (&Node, bool),
    masked: Vec<String>,
    environment: &dyn Environment,
    report: &mut Report,
) -> Option<Config> {
    let fields = Fields::open(root, &ROOT, report)?;
    fields.optional("version", report, process::version);
    let role = Role::of(root);
    let mtls = mtls::read(&fields, role, environment, report);
    let workers = fields.value("workers", &process::WORKERS, None, report);
    let inherited: Inherited = process::inherited(&fields, &mtls, report);
    let local = services::local(&fields, role, &inherited, report);
    let (mut bound, mut forwards) = (Vec::new(), Vec::new());
    let mut listeners = listeners::read(&fields, role, &mut bound, &mut forwards, report);
    listeners.mtls = mtls.listener.clone();
    let admin = admin::read(&fields, &mut bound, report);
    let mesh = mesh::read(&fields, listeners.inbound.is_some(), environment, &mut bound, report);
    let store = store::read(&fields, mesh.as_ref(), &mut bound, report);
    store::check(&fields, mesh.as_ref(), store.as_ref(), &mtls, report);
    let kubernetes = kubernetes::read(&fields, &mtls, report);
    // This also applies if the section has errors, to avoid follow-up errors.
    let discovery = fields.get("mesh").map_or(Discovery::None, |_| Discovery::Mesh);
    let mut services = services::read(&fields, &inherited, discovery, report);
    let (intentions, jwt, ext_authz) = request_checks(&fields, report);
    let routes = routes::read(&fields, &inherited, report);
    let rules = intentions::read(&fields, role, intentions.as_ref(), &mtls, jwt.as_ref(), report);
    let telemetry = telemetry::read(&fields, environment, report);
    let reload = fields.value("reload", &process::RELOAD, defaults::RELOAD, report);
    let overload = fields.value("overload", &traffic::OVERLOAD, defaults::OVERLOAD, report);
    let shutdown = fields.value("shutdown", &process::SHUTDOWN, defaults::SHUTDOWN, report);

    traffic::check(&fields, report);
    let presumed_tcp = listeners::presumed_tcp(&forwards, routes.service_refs(), &services);
    if discovery == Discovery::Mesh {
        routes.check_spelling(&services.names, report);
        let authz_refs = ext_authz.iter().map(|(params, span)| ext_authz::service_ref(params, *span));
        let references = routes.service_refs().chain(forwards.iter().cloned()).chain(authz_refs);
        services.discover(references, &inherited, report);
    }
    listeners::check_clashes(&bound, report);
    routes.check_references(&services.names, report);
    // The mistake would be that of the listener, so no shared route is rejected for it.
    listeners::check_forwards(&forwards, routes.service_refs().filter(|_| !has_records), &services, report);
    if let Some((params, span)) = &ext_authz {
        ext_authz::check(params, *span, &services, report);
    }
    routes.check_against(&services.valid, report);
    listeners::check_subsets(&fields, &services, report);
    lint::shadowed_routes(&routes, report);
    check_application(local.as_ref(), &listeners, &fields, &bound, report);
    services.valid.iter().for_each(|service| check_endpoints(service, &bound, report));
    let by_name = mesh::by_name(&fields, &inherited, &routes, report);
    dns::check(&fields, &listeners, mesh.as_ref(), by_name.is_some(), report);
    let config = Config {
        workers,
        identity: mtls.identity(&local.as_ref()?.0.name),
        mesh,
        kubernetes,
        directory: DirectoryParams {
            local: local?.0,
            intentions: rules,
            trust_domain: mtls.domain.clone(),
            jwt,
            ext_authz: ext_authz.map(|(params, _)| params),
            in_file: InFile { routes: routes.params.len(), services: services.valid.len() },
            routes: into_arcs(routes.params),
            tcp_subsets: listeners::tcp_subsets(&listeners),
            presumed_tcp,
            clusters: into_arcs(services.valid.into_iter().map(|service| service.params)),
            by_name,
            passthrough: listeners::passthrough(&listeners),
            canaries: Vec::new(),
            versions: [].into(),
            replaces: store.as_ref().map(|_| Vec::new()),
            related_services: Vec::new(),
        },
        store,
        listeners,
        admin,
        telemetry,
        reload,
        overload,
        shutdown,
        masked,
    };
    dead_rules::check(root, &config, report);
    Some(config)
}

/// Opens `intentions`, and reads its `jwt` and its `ext_authz`.
fn request_checks<'n>(
    root: &Fields<'n>,
    report: &mut Report,
) -> (Option<Fields<'n>>, Option<JwtParams>, Option<(ExtAuthzParams, Span)>) {
    let section = intentions::INTENTIONS.section;
    let intentions = root.get("intentions").and_then(|node| Fields::open(node, section, report));
    let jwt = intentions.as_ref().and_then(|fields| fields.optional("jwt", report, jwt::read));
    let ext_authz =
        intentions.as_ref().and_then(|fields| fields.optional("ext_authz", report, ext_authz::read));
    (intentions, jwt, ext_authz)
}

/// Puts each item into an `Arc`. Not by `collect`, which would keep the much larger buffer of the items.
fn into_arcs<T>(items: impl IntoIterator<Item = T>) -> Vec<Arc<T>> {
    let mut all = Vec::new();
    all.extend(items.into_iter().map(Arc::new));
    all
}

fn check_application(
    local: Option<&(LocalServiceParams, Span)>,
    listeners: &ListenersParams,
    root: &Fields<'_>,
    bound: &[BindAddress],
    report: &mut Report,
) {
    let Some((local, span)) = local else { return };
    check_needs_http(local, root, report);
    if let Some(address) = &local.address
        && uses_address(local, listeners)
    {
        check_loop(address, *span, bound, report);
    }
}

/// Whether the sidecar connects to `service.address`. Otherwise that is a placeholder, as `join` and pods write it.
fn uses_address(local: &LocalServiceParams, listeners: &ListenersParams) -> bool {
    local.health_check.is_some() || (listeners.inbound.is_some() && !local.all_ports)
}

impl Config {
    /// Returns the name of a listener that would get the calls for the application. No valid file has one, but
    /// [`Config::with_restart_keys_of`] may keep an inbound listener that the file disables.
    pub fn listener_at_application(&self) -> Option<&str> {
        let local = &self.directory.local;
        let Some(EndpointAddress::Tcp(address)) = local.address else { return None };
        if !uses_address(local, &self.listeners) {
            return None;
        }
        let tcp = self.listeners.tcp.iter().map(|listener| (&*listener.name, listener.address));
        let http = self.listeners.http.iter().map(|listener| (&*listener.name, listener.address));
        tcp.chain(http).find(|(_, listener)| reaches(address, *listener)).map(|(name, _)| name)
    }
}

fn check_endpoints(service: &services::Service, bound: &[BindAddress], report: &mut Report) {
    // These would route their own requests to themselves again.
    let outbound: Vec<BindAddress> = bound
        .iter()
        .filter(|bound| matches!(bound.name, "listeners.outbound" | "listeners.http"))
        .copied()
        .collect();
    for (endpoint, span) in service.params.source.addresses().iter().zip(&service.endpoints) {
        check_loop(&endpoint.address, *span, &outbound, report);
    }
}

/// Reports keys that need requests if the application uses TCP: a byte stream has no token and no request to authorize.
fn check_needs_http(local: &LocalServiceParams, root: &Fields<'_>, report: &mut Report) {
    if local.protocol != Protocol::Tcp {
        return;
    }
    let protocol = root.get("service").and_then(|service| service.get("protocol"));
    for key in ["jwt", "ext_authz"] {
        let Some(entry) = root.get("intentions").and_then(|rules| rules.entry(key)) else { continue };
        let message = format!("`intentions.{key}` needs requests, but the application uses TCP");
        let mut finding = error(codes::NEEDS_HTTP, entry.key_span, message)
            .label("cannot be enforced")
            .help("remove this key, or set `service.protocol` if the application uses HTTP");
        if let Some(protocol) = protocol {
            finding = finding.related(protocol.span, "its connections are forwarded as a byte stream");
        }
        finding.add_to(report);
    }
}

fn check_loop(address: &EndpointAddress, span: Span, bound: &[BindAddress], report: &mut Report) {
    let EndpointAddress::Tcp(address) = address else { return };
    let Some(listener) = bound.iter().find(|bound| reaches(*address, bound.address)) else { return };
    error(codes::LOOP, span, format!("requests would loop back to `{}`", listener.name))
        .label(format!("`{}` is {}", listener.name, listener.address))
        .help("set the address of the application or of the other service")
        .add_to(report);
}

/// Returns whether a connection to `address` always ends at a listener on `listener` on this machine.
fn reaches(address: SocketAddr, listener: SocketAddr) -> bool {
    listener.port() != 0
        && address.port() == listener.port()
        && (address.ip() == listener.ip() || (listener.ip().is_unspecified() && address.ip().is_loopback()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ProcessEnvironment;

    /// Parses a file with a TCP listener at `service.address`, and these further keys.
    fn with_listener_at_application(service: &str, listeners: &str) -> Option<Config> {
        let text = format!(
            "version: 1\nmtls: {{ mode: disabled }}\nservices: {{ db: {{ endpoints: [127.0.0.1:5432] }} }}\n\
             service: {{ name: web, address: 127.0.0.1:8080, {service} }}\n\
             listeners: {{ tcp: [{{ name: db, address: 127.0.0.1:8080, service: db }}], {listeners} }}"
        );
        parse("test", &text, &ProcessEnvironment).ok().map(|(config, _)| config)
    }

    #[test]
    fn only_an_address_that_the_sidecar_calls_can_be_a_loop() {
        let is_valid = |service, listeners| with_listener_at_application(service, listeners).is_some();
        assert!(is_valid("", "inbound: { enabled: false }"));
        assert!(is_valid("all_ports: true", "transparent: true, inbound: { address: 127.0.0.1:15006 }"));
        assert!(!is_valid("", "inbound: { address: 127.0.0.1:15006 }"));
        assert!(!is_valid("health_check: { path: / }", "inbound: { enabled: false }"));
    }
}
