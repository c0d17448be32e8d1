//! Follows the certificate files for TLS with parties outside of the mesh: clients of an edge listener, services, issuers
//! of tokens, the collector and etcd. Has new ones used, and reports their validity and their problems.

use std::{
    collections::{BTreeMap, HashMap},
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use super::settled::{READ_INTERVAL, Settled};
use outrigger_config::Config;
use outrigger_directory::Publisher;
use outrigger_identity::{
    ChainRole, TlsVersion, Validity,
    bounded_file::{self, Readers},
    ca::Stamp,
    edge::EdgeTls,
    external::{ClientFiles, ExternalTlsParams, Roots},
    jwt::KeySource,
    sha256,
};
use outrigger_process::state::{CertificateFiles, Process, ProcessState, Running};
use outrigger_rt::Phase;
use outrigger_snapshot::{CheckTls, UpstreamTlsParams};
use outrigger_store::Backend;
use outrigger_telemetry::metrics::CertificateMetrics;
use outrigger_types::error_chain;

/// Starts the task. `edge` is the TLS of the outbound listener.
pub fn follow(edge: Option<Arc<EdgeTls>>, publisher: Publisher, process: &mut Process) {
    let follower = Follower {
        state: Arc::clone(&process.state),
        metrics: CertificateMetrics::of_files(&process.registry),
        edge,
        sets: BTreeMap::new(),
        reported_kinds: Vec::new(),
    };
    process.spawn_until(Phase::Stopped, "certificate files", follower.run(publisher));
}

/// The TLS of each client of a server outside of the mesh, with its key in the configuration.
pub fn clients(config: &Config) -> Vec<(String, ExternalTlsParams)> {
    let params =
        |roots, client| ExternalTlsParams { server_name: None, roots, client, min_version: TlsVersion::V12 };
    let mut found = Vec::new();
    for service in &config.directory.clusters {
        if let UpstreamTlsParams::External(params) = &service.tls {
            // If each endpoint has its own name, the first stands for all.
            let server_name = params
                .server_name
                .clone()
                .or_else(|| Some(Arc::clone(&service.source.names().first()?.host)));
            found.push((
                format!("services.{}.tls", service.name),
                ExternalTlsParams { server_name, ..params.clone() },
            ));
        }
    }
    let of_services =
        config.directory.clusters.iter().map(|one| (format!("services.{}", one.name), &one.health_check));
    for (owner, check) in of_services.chain([("service".to_owned(), &config.directory.local.health_check)]) {
        if let Some(CheckTls::Verified(params)) = check.as_ref().and_then(|check| check.tls.as_ref()) {
            found.push((format!("{owner}.health_check.tls"), (**params).clone()));
        }
    }
    for issuer in config.directory.jwt.iter().flat_map(|jwt| &jwt.issuers) {
        if let KeySource::Url(url) = &issuer.source {
            found.extend(url.tls.clone().map(|tls| ("intentions.jwt".to_owned(), tls)));
        }
    }
    let collector = config.telemetry.spans.as_ref().map(|spans| &spans.collector);
    if let Some(collector) = collector.filter(|collector| collector.endpoint.is_secure) {
        let roots = collector.ca_file.clone().map_or(Roots::System, Roots::File);
        found.push(("telemetry.tracing.export".to_owned(), params(roots, None)));
    }
    if let Some(Backend::Etcd(etcd)) = config.store.as_ref().map(|store| &store.backend)
        && let Some(tls) = &etcd.tls
    {
        let client = tls.client.clone().map(|own| ClientFiles { certificate: own.cert, key: own.key });
        found.push(("store.etcd.tls".to_owned(), params(Roots::File(tls.ca.clone()), client)));
    }
    found
}

struct Follower {
    state: Arc<ProcessState>,
    metrics: CertificateMetrics,
    edge: Option<Arc<EdgeTls>>,
    /// By their paths, so that files that many services share are checked once.
    sets: BTreeMap<Vec<PathBuf>, FileSet>,
    /// The kinds that have a series in the metrics.
    reported_kinds: Vec<&'static str>,
}

/// Files that are used together.
struct FileSet {
    user: User,
    readings: Settled<Digests>,
    /// Those that were last usable.
    in_use: Option<Digests>,
    report: CertificateFiles,
}

enum User {
    /// Listeners, at least one.
    Edge(Vec<Arc<EdgeTls>>),
    /// Services get their TLS from the directory. The others read the files for each new connection.
    Client(ExternalTlsParams),
}

/// Of each file; `None` if it cannot be read.
type Digests = Vec<Option<[u8; 32]>>;

impl Follower {
    async fn run(mut self, publisher: Publisher) {
        loop {
            self.reconcile();
            if !self.sets.is_empty() {
                let mut sets = std::mem::take(&mut self.sets);
                // A file on an unreachable file server must not block the control runtime.
                let checking = outrigger_rt::spawn_blocking(move || (check(&mut sets), sets));
                let Ok((has_changed, sets)) = checking.await else { return };
                self.sets = sets;
                if has_changed {
                    publisher.reread_certificates().await;
                }
            }
            self.report();
            tokio::time::sleep(READ_INTERVAL).await;
        }
    }

    /// Makes the sets those of the running configuration.
    fn reconcile(&mut self) {
        let Running { bundle: config, http, .. } = self.state.running();
        let outbound = self.edge.clone().map(|edge| ("listeners.outbound.tls".to_owned(), edge));
        let others =
            http.into_iter().filter_map(|(name, _, tls)| Some((format!("listeners.http.{name}.tls"), tls?)));
        let mut edges: BTreeMap<Vec<PathBuf>, (String, Vec<_>)> = BTreeMap::new();
        for (key, edge) in outbound.into_iter().chain(others) {
            let paths =
                edge.params().certificates.iter().flat_map(|files| [files.cert.clone(), files.key.clone()]);
            edges.entry(paths.collect()).or_insert((key, Vec::new())).1.push(edge);
        }
        let edge = edges.into_iter().map(|(paths, (key, edges))| (paths, key, User::Edge(edges)));
        let clients = clients(&config).into_iter().map(|(key, params)| {
            let paths = params.files().into_iter().map(Path::to_owned).collect();
            (paths, key, User::Client(params))
        });
        let mut before = std::mem::take(&mut self.sets);
        for (paths, key, user) in edge.chain(clients).filter(|(paths, ..)| !paths.is_empty()) {
            self.sets.entry(paths).or_insert_with_key(|paths| match before.remove(paths) {
                Some(known) => FileSet { user, report: CertificateFiles { key, ..known.report }, ..known },
                None => {
                    let report = CertificateFiles { key, validities: Vec::new(), problem: None };
                    FileSet { user, readings: Settled::new(), in_use: None, report }
                }
            });
        }
    }

    fn report(&mut self) {
        let reports: Arc<[_]> = self.sets.values().map(|set| set.report.clone()).collect();
        let all = || reports.iter().flat_map(|report| &report.validities);
        for (kind, is_root) in [("external", false), ("external_ca", true)] {
            let of_kind = all().filter(|one| (one.role == ChainRole::Root) == is_root);
            // The most urgent, not the first to end: a certificate for an hour would hide all others.
            if let Some(Validity { not_before, not_after, .. }) = of_kind.min_by_key(|one| one.warn_from) {
                self.metrics.set_validity(kind, *not_before, *not_after);
                if !self.reported_kinds.contains(&kind) {
                    self.reported_kinds.push(kind);
                }
            } else if self.reported_kinds.contains(&kind) {
                // A series cannot be removed, and its last value would raise an alert one day.
                let never = Stamp::from_unix(u64::MAX).system_time();
                self.metrics.set_validity(kind, SystemTime::UNIX_EPOCH, never);
            }
        }
        self.state.update(|running| running.certificate_files = reports);
    }
}

/// Reads all files, and returns whether a set has become usable with new contents. Blocks.
fn check(sets: &mut BTreeMap<Vec<PathBuf>, FileSet>) -> bool {
    let mut digests = HashMap::new();
    let mut has_changed = false;
    for (paths, set) in sets {
        let read =
            |path: &Path| bounded_file::read(path, Readers::Anybody).ok().map(|content| sha256(&content));
        let reading = paths.iter().map(|path| *digests.entry(path).or_insert_with(|| read(path))).collect();
        has_changed |= set.update(reading);
    }
    has_changed
}

impl FileSet {
    /// Returns whether the files are new and usable. Unusable ones are tried again each time, since a change of their
    /// permissions may mend them. Blocks.
    fn update(&mut self, reading: Digests) -> bool {
        let is_settled = self.readings.confirms(&reading);
        if self.in_use.as_ref() == Some(&reading) {
            self.report.problem = None;
            return false;
        }
        if !is_settled {
            return false;
        }
        let loaded = match &self.user {
            // They have the same certificates.
            User::Edge(edges) => edges
                .iter()
                .try_fold(Vec::new(), |_, edge| edge.reload_if_changed().map(|_| edge.validities()))
                .map_err(|error| error_chain(&error)),
            User::Client(params) => params.validities().map_err(|error| error_chain(&error)),
        };
        let key = &self.report.key;
        match loaded {
            Ok(validities) => {
                if self.in_use.replace(reading).is_some() {
                    tracing::info!(key, "new certificate files applied");
                }
                (self.report.validities, self.report.problem) = (validities, None);
                true
            }
            Err(problem) => {
                if self.report.problem.as_ref() != Some(&problem) {
                    tracing::error!(key, problem, "invalid certificate files");
                    self.report.problem = Some(problem);
                }
                false
            }
        }
    }
}
