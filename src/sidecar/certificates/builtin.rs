//! Certificates of the built-in certificate authority: obtains the first one with a join token or from disk, renews it
//! in time, and updates the trusted roots as soon as they change. If the authority is unavailable, the current
//! certificate stays in use.

mod fetch;

use std::{
    collections::VecDeque,
    error::Error,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, SystemTime},
};

use super::{
    CertificateReporter, MaintenanceRequest, NoCertificate, Renewed, Requests, hosted::Hosted,
    settled::Settled,
};
use outrigger_authority::{
    Bundle, CaService, CertificateRequest, CertificateSource, Credential, IssuedCertificate, MeshPhase,
    ServiceError, ServiceParams, SourceError, backoff, fetch_interval, is_due,
    joining::{LOOKUP_TIMEOUT, resolve},
    renew_at,
};
use outrigger_identity::{
    Builtin, CertificateDir, IdentityParams, Material, MaterialError, MeshTls, NewTrust, PemFiles, PodVolume,
    ca::{Authority, CaError, JoinToken, NodeName, TokenId, Version},
};
use outrigger_process::state::Process;
use outrigger_rt::{DrainWatch, Phase, clock, random};
use outrigger_telemetry::metrics::CaCopyMetrics;
use outrigger_types::{EndpointAddress, Live, Mono, TrustDomain, error_chain};

/// Interval of the checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Most announced servers that one attempt tries: false ones must not keep it from the configured ones for long.
const MAX_ANNOUNCED: usize = 3;
/// For names of servers while gossip knows others: broken DNS must not delay a revocation.
const SPARE_LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval at which a sidecar without a mesh fetches the trust bundle, because it gets no notification.
const STANDALONE_FETCH_INTERVAL: Duration = Duration::from_secs(4);
/// The most that `leaf_ttl` can be. A server that is asked for it grants its own `leaf_ttl`.
const LONGEST_TTL: Duration = Duration::from_secs(365 * 24 * 3600);
/// File with the host name.
const HOST_NAME_FILE: &str = "/proc/sys/kernel/hostname";

/// Starts the authority's service if this sidecar holds the authority.
pub(super) async fn host(config: &Builtin, process: &mut Process) -> Result<Option<Hosted>, NoCertificate> {
    let Some(place) = &config.authority else { return Ok(None) };
    let params = ServiceParams { location: place.clone(), leaf_ttl: config.leaf_ttl };
    let (service, orders) = match CaService::start(params, &process.registry).await {
        Ok(service) => service,
        Err(error @ ServiceError::Authority(CaError::Superseded { .. })) => {
            // The certificate on disk stays valid until it expires, so the mesh does not lose this sidecar.
            tracing::error!(
                error = error_chain(&error),
                "this sidecar no longer holds the certificate authority: name the one that does in `mtls.ca.servers`, \
                 and remove `mtls.ca.authority`"
            );
            CaCopyMetrics::resolve(&process.registry).set_superseded();
            return Ok(None);
        }
        Err(error) => {
            let message = format!("the certificate authority cannot be started: {}", error_chain(&error));
            return Err(NoCertificate(message));
        }
    };
    let hosted =
        Hosted { authority: service.authority(), location: place.clone(), bound: service.address(), orders };
    process.tasks.spawn("authority", service.run(process.drain.watch()));
    Ok(Some(hosted))
}

/// Obtains certificates.
pub(super) struct CertificateFetcher {
    params: IdentityParams,
    config: Builtin,
    /// The authority on this machine.
    local: Option<Arc<Authority>>,
    /// Servers of the authority that gossip knows.
    announced: Vec<SocketAddr>,
    dir: CertificateDir,
    reporter: CertificateReporter,
    rng: fastrand::Rng,
    /// A join token that the authority rejected.
    rejected_token: Option<TokenId>,
    /// Longest interval between two fetches of the trust bundle.
    max_fetch_interval: Duration,
}

impl CertificateFetcher {
    /// In a mesh, the holder of the authority announces changes of the trust bundle.
    pub(super) fn new(
        params: IdentityParams,
        config: Builtin,
        local: Option<Arc<Authority>>,
        reporter: CertificateReporter,
        is_in_mesh: bool,
    ) -> Self {
        let max_fetch_interval = if is_in_mesh { Duration::MAX } else { STANDALONE_FETCH_INTERVAL };
        let dir = CertificateDir::new(&config.dir);
        let rng = random::seeded(u64::MAX - 4);
        Self {
            params,
            config,
            local,
            announced: Vec::new(),
            dir,
            reporter,
            rng,
            rejected_token: None,
            max_fetch_interval,
        }
    }

    /// Starts with the certificate on disk, or else waits for one, without a time limit.
    pub(super) async fn start(mut self, waiting: &Live<String>) -> Result<CertificateRenewal, NoCertificate> {
        // The operator provides these roots, so an error here does not go away by waiting.
        let others = self.read_federated_roots().await.map_err(NoCertificate)?;
        let with_others = |files: PemFiles| PemFiles { federated: others.clone(), ..files };
        let (mut failures, mut next_attempt) = (0, Mono::ZERO);
        // A new certificate that is not valid yet. Asking for more would only use up the token.
        let mut early: Option<PemFiles> = None;
        loop {
            let known = if early.is_some() { Ok(early.clone()) } else { self.load_stored().await };
            let known =
                known.map(|files| files.map(with_others).map(|files| (self.read_material(&files), files)));
            let unusable = |problem: String| format!(" (cannot use the certificate on disk: {problem})");
            let (clock_problem, unusable) = match known {
                Ok(Some((Ok(material), files))) => return self.into_renewal(files, material),
                Ok(Some((Err(error @ MaterialError::NotYetValid(_)), _))) => {
                    (Some(error.to_string()), String::new())
                }
                Ok(Some((Err(error), _))) => (None, unusable(error.to_string())),
                Ok(None) => (None, String::new()),
                Err(problem) => (None, unusable(problem)),
            };
            // Also if the stored one is not valid yet: the wrong clock may have been that of its issuer.
            let mut obstacle = String::new();
            if clock_problem.is_none() || (early.is_none() && clock::now() >= next_attempt) {
                early = None;
                let obtained = self.obtain(None).await.map(|issued| with_others(issued.files));
                match obtained.map(|files| (self.read_material(&files), files)) {
                    Ok((Ok(material), files)) => {
                        self.persist(&files).await;
                        return self.into_renewal(files, material);
                    }
                    Ok((Err(MaterialError::NotYetValid(_)), files)) => {
                        self.persist(&files).await;
                        early = Some(files);
                        continue;
                    }
                    Ok((Err(error), _)) => obstacle = error.to_string(),
                    Err(problem) => obstacle = problem,
                }
                failures += 1;
                next_attempt = clock::now().after(backoff(failures, self.rng.f64()));
            }
            match clock_problem {
                Some(why) => self.reporter.wait_for_clock(&why, waiting).await,
                None => self.reporter.back_off(obstacle + &unusable, waiting, failures, self.rng.f64()).await,
            }
        }
    }

    fn into_renewal(
        mut self,
        current: PemFiles,
        material: Material,
    ) -> Result<CertificateRenewal, NoCertificate> {
        let renew_at = renew_at(&material.leaf.info, self.rng.f64());
        let mesh =
            MeshTls::new(material, self.params.version).map_err(|error| NoCertificate(error.to_string()))?;
        self.reporter.record_validity(&mesh);
        Ok(CertificateRenewal {
            fetcher: self,
            mesh: Arc::new(mesh),
            current,
            renew_at,
            federated_readings: Settled::new(),
            is_root_old: false,
            next_fetch: Mono::ZERO,
            is_fetch_deferred: false,
            may_lack_revocations: false,
            backlog: VecDeque::new(),
            problems: Default::default(),
            authority_version: None,
            failures: 0,
            next_retry: Mono::ZERO,
        })
    }

    fn parse_material(&self, files: &PemFiles) -> Result<Material, String> {
        self.read_material(files).map_err(|error| error.to_string())
    }

    fn read_material(&self, files: &PemFiles) -> Result<Material, MaterialError> {
        Material::read(files, &self.params.domain, &self.params.own, clock::wall())
    }

    /// Reads the certificate on disk.
    async fn load_stored(&self) -> Result<Option<PemFiles>, String> {
        let dir = self.dir.clone();
        read_blocking(move || dir.read()).await
    }

    /// Reads the roots of other trust domains.
    async fn read_federated_roots(&self) -> Result<Vec<(TrustDomain, Vec<u8>)>, String> {
        if self.params.federated.is_empty() {
            return Ok(Vec::new());
        }
        let params = self.params.clone();
        read_blocking(move || params.read_federated_roots()).await
    }

    /// Writes the certificate to disk for the next start. A full disk does not stop the sidecar.
    async fn persist(&self, files: &PemFiles) {
        let (dir, files) = (self.dir.clone(), files.clone());
        let written = outrigger_rt::spawn_blocking(move || dir.write(&files)).await;
        if let Ok(Err(error)) = written {
            tracing::error!(
                error = error_chain(&error),
                "cannot write the certificate to disk; it is used until the next start"
            );
        }
    }

    /// Requests a certificate, authenticated by the current one or else by a token.
    async fn obtain(&mut self, material: Option<&Arc<Material>>) -> Result<IssuedCertificate, String> {
        let request = CertificateRequest {
            domain: self.params.domain.clone(),
            own: self.params.own.clone(),
            node: self.config.node.clone().or_else(host_name),
            ttl: if self.config.takes_servers_ttl { LONGEST_TTL } else { self.config.leaf_ttl },
        };
        let source = self.source().await?;
        if self.local.is_some() {
            return source
                .certificate(Credential::Nothing, &request)
                .await
                .map_err(|error| error.to_string());
        }
        let mut refusal = None;
        if let Some(material) = material {
            match source.certificate(Credential::Member(material), &request).await {
                Ok(issued) => return Ok(issued),
                // The authority may have forgotten this sidecar, or have a root that is unknown here.
                Err(error) if error.is_refused() => refusal = Some(error.to_string()),
                Err(error) => return Err(error.to_string()),
            }
        }
        if let Some(volume) = self.config.pod_volume.clone().map(PodVolume) {
            let (token, pins) =
                read_blocking(move || volume.token().and_then(|token| Ok((token, volume.pins()?)))).await?;
            let credential = Credential::Pod { token: &token, pins: &pins.unwrap_or_default() };
            return source.certificate(credential, &request).await.map_err(|error| error.to_string());
        }
        let token = match self.token().await {
            Ok(token) if self.rejected_token != Some(token.id()) => token,
            Ok(_) => {
                return Err(refusal
                    .unwrap_or_else(|| "the join token was rejected; replace it with a new one".to_owned()));
            }
            Err(error) => return Err(refusal.unwrap_or(error)),
        };
        match source.certificate(Credential::Token(&token), &request).await {
            Ok(issued) => Ok(issued),
            Err(error) => {
                self.rejected_token = error.is_refused().then(|| token.id());
                Err(error.to_string())
            }
        }
    }

    /// Where to ask now: the servers that gossip knows to be alive, in random order, then the configured ones.
    async fn source(&mut self) -> Result<CertificateSource, String> {
        if let Some(authority) = &self.local {
            return Ok(CertificateSource::Local(Arc::clone(authority)));
        }
        let mut addresses = self.announced.clone();
        self.rng.shuffle(&mut addresses);
        addresses.truncate(MAX_ANNOUNCED);
        let timeout = if addresses.is_empty() { LOOKUP_TIMEOUT } else { SPARE_LOOKUP_TIMEOUT };
        let mut problem = None;
        for server in &self.config.servers {
            let mut found =
                resolve(server, timeout).await.map_err(|error| problem = Some(error)).unwrap_or_default();
            found.retain(|address| !addresses.contains(address));
            addresses.extend(found);
        }
        match problem {
            Some(problem) if addresses.is_empty() => Err(problem),
            _ => Ok(CertificateSource::Remote(addresses.into_iter().map(EndpointAddress::Tcp).collect())),
        }
    }

    async fn token(&self) -> Result<JoinToken, String> {
        let config = self.config.clone();
        let token = read_blocking(move || config.token()).await?;
        token.ok_or_else(|| {
            "no join token; run the line of `outrigger invite` on this machine, or set `token_file`"
                .to_owned()
        })
    }
}

/// Reads files on the blocking pool.
async fn read_blocking<T: Send + 'static, E: Error + Send + 'static>(
    files: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, String> {
    let result = outrigger_rt::spawn_blocking(files).await.map_err(|error| error.to_string())?;
    result.map_err(|error| error_chain(&error))
}

/// The host name, if it is a valid node name.
fn host_name() -> Option<NodeName> {
    std::fs::read_to_string(HOST_NAME_FILE).ok()?.trim().parse().ok()
}

/// What is kept current. Each fails and recovers by itself; the first that has a problem is reported.
#[derive(Clone, Copy)]
enum Duty {
    Renewal,
    Trust,
    FederatedRoots,
}

/// A certificate in use, and when to renew it.
pub(super) struct CertificateRenewal {
    fetcher: CertificateFetcher,
    pub(super) mesh: Arc<MeshTls>,
    current: PemFiles,
    renew_at: SystemTime,
    federated_readings: Settled<Vec<(TrustDomain, Vec<u8>)>>,
    /// Whether the authority signs with another root by now.
    is_root_old: bool,
    next_fetch: Mono,
    /// Whether a server has put off the last fetch. Without a quorum it does so, and still renews certificates in time.
    is_fetch_deferred: bool,
    /// Whether a server has announced or withheld a trust bundle since the last one arrived.
    may_lack_revocations: bool,
    /// Requests that have arrived during a fetch.
    backlog: VecDeque<MaintenanceRequest>,
    /// Why the last attempt of each [`Duty`] has failed.
    problems: [Option<String>; 3],
    /// Last known version of the authority on this machine.
    authority_version: Option<Version>,
    failures: u32,
    next_retry: Mono,
}

impl CertificateRenewal {
    /// Renews the certificate until shutdown.
    pub(super) async fn run(mut self, mut drain: DrainWatch, mut requests: Requests) {
        loop {
            let request = tokio::select! {
                biased;
                () = drain.reached(Phase::Stopped) => return,
                Some(request) = async { self.backlog.pop_front() } => Some(request),
                // The channel closes at shutdown only.
                Some(request) = requests.recv() => Some(request),
                () = clock::next_tick(CHECK_INTERVAL) => None,
            };
            self.fetcher.reporter.warn_if_expiring(&self.mesh, clock::wall());
            self.may_lack_revocations |= matches!(request, Some(MaintenanceRequest::UpdateTrust));
            let mut is_asked = request.is_some();
            if let Some(MaintenanceRequest::Servers(servers)) = &request {
                let has_lost_all = servers.is_empty() && !self.fetcher.announced.is_empty();
                self.fetcher.announced.clone_from(servers);
                // A failed fetch starts the countdown in the status.
                (is_asked, self.next_retry) = (has_lost_all || self.has_failed(Duty::Trust), Mono::ZERO);
            }
            if is_asked || clock::now() >= self.next_fetch || self.authority_changed().await {
                self.update_trust(&mut requests).await;
            }
            self.update_federated_roots().await;
            if let Some(MaintenanceRequest::Renew(reply)) = request {
                // The caller may have gone.
                let _ = reply.send(self.renew().await);
                continue;
            }
            let not_before = self.mesh.material().leaf.info.not_before;
            // A renewal that an operator has asked for is repeated too, or its failure would be reported for hours.
            let is_due = self.is_root_old
                || self.has_failed(Duty::Renewal)
                || is_due(not_before, self.renew_at, clock::wall());
            if is_due && clock::now() >= self.next_retry {
                // Errors are logged and retried.
                let _ = self.renew().await;
            }
        }
    }

    /// Whether the authority on this machine has changed since the last check.
    async fn authority_changed(&mut self) -> bool {
        let Some(authority) = &self.fetcher.local else { return false };
        let authority = Arc::clone(authority);
        let version = outrigger_rt::spawn_blocking(move || authority.version().ok()).await.ok().flatten();
        let has_changed = version.is_some() && version != self.authority_version;
        self.authority_version = version.or(self.authority_version);
        has_changed
    }

    /// Updates the roots of other trust domains if they have changed.
    async fn update_federated_roots(&mut self) {
        let result = match self.fetcher.read_federated_roots().await {
            Ok(others) if others == self.current.federated => Ok(()),
            Ok(others) if !self.federated_readings.confirms(&others) => return,
            Ok(others) => self.apply(PemFiles { federated: others, ..self.current.clone() }).await,
            Err(problem) => Err(problem),
        };
        self.record(Duty::FederatedRoots, result.err());
    }

    /// Fetches the trust bundle and applies it.
    async fn update_trust(&mut self, requests: &mut Requests) {
        let material = self.mesh.material();
        let result = match self.fetch_bundle(&material, requests).await {
            Ok(bundle) => {
                let interval = fetch_interval(bundle.phase, &material.leaf.info);
                self.next_fetch = clock::now().after(interval.min(self.fetcher.max_fetch_interval));
                self.apply_bundle(bundle).await.map_err(|problem| format!("invalid trust bundle: {problem}"))
            }
            Err(problem) => Err(problem),
        };
        if result.is_err() {
            // Sidecars that have failed together must not return together.
            let share = 0.5 + self.fetcher.rng.f64() / 2.0;
            let interval = fetch_interval(MeshPhase::Trust, &material.leaf.info).mul_f64(share);
            self.next_fetch = clock::now().after(interval.min(self.fetcher.max_fetch_interval));
        } else if self.has_failed(Duty::Trust) {
            // The authority is back, so a renewal need not wait for the end of its back-off.
            self.next_retry = Mono::ZERO;
        }
        self.record(Duty::Trust, result.err());
    }

    async fn fetch_bundle(
        &mut self,
        material: &Arc<Material>,
        requests: &mut Requests,
    ) -> Result<Bundle, String> {
        self.is_fetch_deferred = false;
        let source = self.fetcher.source().await?;
        let fetched = self.fetch_from(&source, material, requests).await;
        self.is_fetch_deferred = fetched.as_ref().is_err_and(SourceError::is_deferred);
        let is_revoked = fetched.as_ref().is_err_and(SourceError::is_revoked);
        if is_revoked || fetched.is_ok() {
            self.fetcher
                .reporter
                .revocation
                .record_refusal(is_revoked.then(|| material.leaf.info.serial.clone()));
        }
        fetched.map_err(|error| error.to_string())
    }

    async fn apply_bundle(&mut self, bundle: Bundle) -> Result<(), String> {
        let (roots, crls) = (bundle.bundle.into_bytes(), bundle.crl.into_bytes());
        if roots != self.current.roots {
            // Fetch again immediately, which confirms the new roots to the authority.
            self.next_fetch = clock::now();
        }
        let mut result = Ok(());
        if roots != self.current.roots || crls != self.current.crls {
            result = self.apply_trust(PemFiles { roots, crls, ..self.current.clone() }).await;
            if result.is_ok() {
                tracing::info!(phase = bundle.phase.as_str(), "trust bundle updated");
            }
        }
        if let Ok(signing) = bundle.signing.parse() {
            self.is_root_old = !self.mesh.material().is_signed_by(&signing, clock::wall());
        }
        result
    }

    /// Like [`Self::apply`], but also takes lists that revoke our own certificate.
    async fn apply_trust(&mut self, files: PemFiles) -> Result<(), String> {
        let IdentityParams { domain, own, .. } = &self.fetcher.params;
        if !matches!(Material::read(&files, domain, own, clock::wall()), Err(MaterialError::NoLongerValid(_)))
        {
            return self.apply(files).await;
        }
        self.mesh.replace_trust(NewTrust::read(&files, domain).map_err(|error| error.to_string())?);
        self.current = files;
        Ok(())
    }

    async fn renew(&mut self) -> Result<Renewed, String> {
        let material = self.mesh.material();
        let renewed = match self.fetcher.obtain(Some(&material)).await {
            Ok(IssuedCertificate { files: PemFiles { chain, key, roots, crls, .. }, is_stale }) => {
                let with_own_trust = PemFiles { chain, key, ..self.current.clone() };
                // Old lists would let revoked certificates in again.
                let keeps_trust = is_stale && self.fetcher.parse_material(&with_own_trust).is_ok();
                self.apply(if keeps_trust {
                    with_own_trust
                } else {
                    PemFiles { roots, crls, ..with_own_trust }
                })
                .await
            }
            Err(problem) => Err(problem),
        };
        if let Err(problem) = renewed {
            self.fetcher.reporter.metrics.record_renewal(false);
            self.failures = self.failures.saturating_add(1);
            self.next_retry = clock::now().after(backoff(self.failures, self.fetcher.rng.f64()));
            // Fetches tell when the authority is back.
            self.next_fetch = clock::now();
            self.record(Duty::Renewal, Some(problem.clone()));
            return Err(problem);
        }
        let facts = self.mesh.material().leaf.info.clone();
        self.renew_at = renew_at(&facts, self.fetcher.rng.f64());
        self.is_root_old = false;
        // Fetch immediately, which confirms the new certificate to the authority.
        self.next_fetch = clock::now();
        self.failures = 0;
        self.fetcher.reporter.record_renewal(&self.mesh);
        // The certificate has come with the trust bundle.
        self.problems[Duty::Trust as usize] = None;
        self.record(Duty::Renewal, None);
        tracing::info!(serial = %facts.serial, "certificate renewed");
        Ok(Renewed::of(&self.mesh, true))
    }

    /// Applies `files` and writes them to disk.
    async fn apply(&mut self, files: PemFiles) -> Result<(), String> {
        let material = self.fetcher.parse_material(&files)?;
        self.fetcher.persist(&files).await;
        self.mesh.replace(material);
        self.fetcher.reporter.record_validity(&self.mesh);
        self.current = files;
        Ok(())
    }

    fn has_failed(&self, duty: Duty) -> bool {
        self.problems[duty as usize].is_some()
    }

    /// Records the outcome of an attempt, and logs a new problem once. The current certificate stays in use.
    fn record(&mut self, duty: Duty, problem: Option<String>) {
        if problem.is_some() && !self.problems.contains(&problem) {
            tracing::warn!(problem, "certificate or trust update failed; keeping the current ones");
        }
        self.problems[duty as usize] = problem;
        let reported = &self.fetcher.reporter.problem;
        let lacks_authority = self.has_failed(Duty::Trust) && !self.is_fetch_deferred;
        reported.set_blocks_renewal(self.has_failed(Duty::Renewal) || lacks_authority);
        match self.problems.iter().flatten().next() {
            Some(first) => _ = reported.record(first, clock::wall()),
            None => reported.clear(),
        }
    }
}
