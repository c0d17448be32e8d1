//! Certificates of the built-in certificate authority: obtains the first one with a join token or from disk, renews it
//! in time, and updates the trusted roots as soon as they change. If the authority is unavailable, the current
//! certificate stays in use.

use std::{
    error::Error,
    sync::Arc,
    time::{Duration, SystemTime},
};

use super::{MaintenanceRequest, NoCertificate, Renewed, Requests, Shown};
use crate::{
    app::state::Process,
    identity::{
        Builtin, CertificateDir, IdentityParams, Material, MeshTls, PemFiles,
        ca::{CaError, JoinToken, NodeName, TokenId, Version},
    },
    peer::{
        CaService, CertificateSource, MeshPhase, Proof, ServiceError, ServiceParams, SourceError, Wanted,
        backoff, is_due, look_interval, renew_at,
    },
    rt::{DrainWatch, Phase, clock, random},
    telemetry::metrics::CopyMetrics,
    types::{EndpointAddress, Live, Mono, TrustDomain, error_chain},
};

/// Interval of the checks.
const TICK: Duration = Duration::from_secs(1);
/// Interval at which a sidecar without a mesh fetches the trust bundle, because it gets no notification.
const LOOK_ALONE: Duration = Duration::from_secs(4);
/// File with the host name.
const HOST_NAME: &str = "/proc/sys/kernel/hostname";

/// Returns where this sidecar requests certificates. Starts the authority's service if this sidecar holds the
/// authority.
pub(super) async fn source(how: &Builtin, process: &mut Process) -> Result<CertificateSource, NoCertificate> {
    let others = || {
        CertificateSource::Remote(how.servers.iter().map(|server| EndpointAddress::Tcp(*server)).collect())
    };
    let Some(place) = &how.authority else { return Ok(others()) };
    let params = ServiceParams { place: place.clone(), leaf_ttl: how.leaf_ttl };
    let service = match CaService::start(params, &process.registry).await {
        Ok(service) => service,
        Err(error @ ServiceError::Authority(CaError::Superseded { .. })) => {
            // The certificate on disk stays valid until it expires, so the mesh does not lose this sidecar.
            tracing::error!(
                error = error_chain(&error),
                "this sidecar no longer holds the certificate authority: name the one that does in `mtls.ca.servers`, \
                 and remove `mtls.ca.authority`"
            );
            CopyMetrics::resolve(&process.registry).superseded();
            return Ok(others());
        }
        Err(error) => {
            let why = format!("the certificate authority cannot be started: {}", error_chain(&error));
            return Err(NoCertificate(why));
        }
    };
    let authority = service.authority();
    process.tasks.spawn("authority", service.run(process.drain.watch()));
    Ok(CertificateSource::Local(authority))
}

/// Obtains certificates.
pub(super) struct Keeper {
    params: IdentityParams,
    how: Builtin,
    source: CertificateSource,
    kept: CertificateDir,
    shown: Shown,
    chance: fastrand::Rng,
    /// A join token that the authority rejected.
    refused: Option<TokenId>,
    /// Longest interval between two fetches of the trust bundle.
    longest_look: Duration,
}

impl Keeper {
    /// In a mesh, the holder of the authority announces changes of the trust bundle.
    pub(super) fn new(
        params: IdentityParams,
        how: Builtin,
        source: CertificateSource,
        shown: Shown,
        is_in_mesh: bool,
    ) -> Self {
        let longest_look = if is_in_mesh { Duration::MAX } else { LOOK_ALONE };
        let kept = CertificateDir::new(&how.dir);
        let chance = random::seeded(u64::MAX - 4);
        Self { params, how, source, kept, shown, chance, refused: None, longest_look }
    }

    /// Starts with the certificate on disk, or else waits for one, without a time limit.
    pub(super) async fn first(mut self, waiting: &Live<String>) -> Result<CertificateRenewal, NoCertificate> {
        let mut failures = 0;
        // The operator provides these roots, so an error here does not go away by waiting.
        let others = self.others().await.map_err(NoCertificate)?;
        let with_others = |files: PemFiles| PemFiles { others: others.clone(), ..files };
        loop {
            let kept = self.kept().await.and_then(|files| {
                files.map(with_others).map(|files| Ok((self.read(&files)?, files))).transpose()
            });
            let unusable = match kept {
                Ok(Some((material, files))) => return self.begin(files, material),
                Ok(None) => String::new(),
                Err(problem) => format!(" (cannot use the certificate on disk: {problem})"),
            };
            let obtained = self.obtain(None).await.map(with_others);
            match obtained.and_then(|files| Ok((self.read(&files)?, files))) {
                Ok((material, files)) => {
                    self.keep(&files).await;
                    return self.begin(files, material);
                }
                Err(error) => {
                    failures += 1;
                    let why = error + &unusable;
                    self.shown.wait_for_first(why, waiting, failures, self.chance.f64()).await;
                }
            }
        }
    }

    fn begin(mut self, used: PemFiles, material: Material) -> Result<CertificateRenewal, NoCertificate> {
        let renew_at = renew_at(&material.leaf.facts, self.chance.f64());
        let mesh =
            MeshTls::new(material, self.params.version).map_err(|error| NoCertificate(error.to_string()))?;
        self.shown.show(&mesh);
        Ok(CertificateRenewal {
            keeper: self,
            mesh: Arc::new(mesh),
            used,
            renew_at,
            is_root_old: false,
            next_look: Mono::ZERO,
            seen: None,
            failures: 0,
            next_try: Mono::ZERO,
        })
    }

    fn read(&self, files: &PemFiles) -> Result<Material, String> {
        let Self { params, .. } = self;
        Material::read(files, &params.domain, &params.own, clock::wall()).map_err(|error| error.to_string())
    }

    /// Reads the certificate on disk.
    async fn kept(&self) -> Result<Option<PemFiles>, String> {
        let kept = self.kept.clone();
        read(move || kept.read()).await
    }

    /// Reads the roots of other trust domains.
    async fn others(&self) -> Result<Vec<(TrustDomain, Vec<u8>)>, String> {
        if self.params.others.is_empty() {
            return Ok(Vec::new());
        }
        let params = self.params.clone();
        read(move || params.read_others()).await
    }

    /// Writes the certificate to disk for the next start. A full disk does not stop the sidecar.
    async fn keep(&self, files: &PemFiles) {
        let (kept, files) = (self.kept.clone(), files.clone());
        let written = tokio::task::spawn_blocking(move || kept.write(&files)).await;
        if let Ok(Err(error)) = written {
            tracing::error!(
                error = error_chain(&error),
                "cannot write the certificate to disk; it is used until the next start"
            );
        }
    }

    /// Requests a certificate, authenticated by the current one or else by a join token.
    async fn obtain(&mut self, material: Option<&Arc<Material>>) -> Result<PemFiles, String> {
        let wanted = Wanted {
            domain: self.params.domain.clone(),
            own: self.params.own.clone(),
            node: self.how.node.clone().or_else(host_name),
            ttl: self.how.leaf_ttl,
        };
        if matches!(self.source, CertificateSource::Local(_)) {
            return self.ask(Proof::Nothing, &wanted).await.map_err(|error| error.to_string());
        }
        let mut refusal = None;
        if let Some(material) = material {
            match self.ask(Proof::Member(material), &wanted).await {
                Ok(files) => return Ok(files),
                // The authority may have forgotten this sidecar, or have a root that is unknown here.
                Err(error) if error.is_refused() => refusal = Some(error.to_string()),
                Err(error) => return Err(error.to_string()),
            }
        }
        let token = match self.token().await {
            Ok(token) if self.refused != Some(token.id()) => token,
            Ok(_) => {
                return Err(refusal
                    .unwrap_or_else(|| "the join token was rejected; replace it with a new one".to_owned()));
            }
            Err(error) => return Err(refusal.unwrap_or(error)),
        };
        match self.ask(Proof::Token(&token), &wanted).await {
            Ok(files) => Ok(files),
            Err(error) => {
                self.refused = error.is_refused().then(|| token.id());
                Err(error.to_string())
            }
        }
    }

    async fn ask(&self, proof: Proof<'_>, wanted: &Wanted) -> Result<PemFiles, SourceError> {
        self.source.certificate(proof, wanted).await.map(|obtained| obtained.files)
    }

    async fn token(&self) -> Result<JoinToken, String> {
        let how = self.how.clone();
        let token = read(move || how.token()).await?;
        token.ok_or_else(|| "no join token; set `token_file`".to_owned())
    }
}

/// Reads files on the blocking pool.
async fn read<T: Send + 'static, E: Error + Send + 'static>(
    files: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, String> {
    let read = tokio::task::spawn_blocking(files).await.map_err(|error| error.to_string())?;
    read.map_err(|error| error_chain(&error))
}

/// The host name, if it is a valid node name.
fn host_name() -> Option<NodeName> {
    std::fs::read_to_string(HOST_NAME).ok()?.trim().parse().ok()
}

/// A certificate in use, and when to renew it.
pub(super) struct CertificateRenewal {
    keeper: Keeper,
    pub(super) mesh: Arc<MeshTls>,
    used: PemFiles,
    renew_at: SystemTime,
    /// Whether the authority signs with another root by now.
    is_root_old: bool,
    next_look: Mono,
    /// Last known version of the authority on this machine.
    seen: Option<Version>,
    failures: u32,
    next_try: Mono,
}

impl CertificateRenewal {
    /// Renews the certificate until shutdown.
    pub(super) async fn run(mut self, mut drain: DrainWatch, mut requests: Requests) {
        loop {
            let asked = tokio::select! {
                () = drain.reached(Phase::Stopped) => return,
                // The channel closes at shutdown only.
                Some(asked) = requests.recv() => Some(asked),
                () = tokio::time::sleep(TICK) => None,
            };
            self.keeper.shown.worry(&self.mesh, clock::wall());
            if asked.is_some() || clock::now() >= self.next_look || self.has_changed().await {
                self.update_trust().await;
            }
            self.look_at_others().await;
            if let Some(MaintenanceRequest::Renew(answer)) = asked {
                // The caller may have gone.
                let _ = answer.send(self.renew().await);
                continue;
            }
            let not_before = self.mesh.material().leaf.facts.not_before;
            let is_due = self.is_root_old || is_due(not_before, self.renew_at, clock::wall());
            if is_due && clock::now() >= self.next_try {
                // Errors are logged and retried.
                let _ = self.renew().await;
            }
        }
    }

    /// Whether the authority on this machine has changed since the last check.
    async fn has_changed(&mut self) -> bool {
        let CertificateSource::Local(authority) = &self.keeper.source else { return false };
        let authority = Arc::clone(authority);
        let version = tokio::task::spawn_blocking(move || authority.version().ok()).await.ok().flatten();
        let has_changed = version.is_some() && version != self.seen;
        self.seen = version.or(self.seen);
        has_changed
    }

    /// Updates the roots of other trust domains if they have changed.
    async fn look_at_others(&mut self) {
        let taken = match self.keeper.others().await {
            Ok(others) if others == self.used.others => return,
            Ok(others) => self.take(PemFiles { others, ..self.used.clone() }).await,
            Err(problem) => Err(problem),
        };
        if let Err(problem) = taken {
            self.complain(&problem);
        }
    }

    /// Fetches the trust bundle and applies it.
    async fn update_trust(&mut self) {
        let material = self.mesh.material();
        let facts = &material.leaf.facts;
        let bundle = match self.keeper.source.bundle(&material, &self.used.roots).await {
            Ok(bundle) => bundle,
            Err(error) => {
                self.next_look = clock::now().after(look_interval(MeshPhase::Trust, facts));
                self.complain(&error.to_string());
                return;
            }
        };
        let interval = look_interval(bundle.phase, facts).min(self.keeper.longest_look);
        self.next_look = clock::now().after(interval);
        let (roots, lists) = (bundle.bundle.into_bytes(), bundle.crl.into_bytes());
        if roots != self.used.roots || lists != self.used.lists {
            if roots != self.used.roots {
                // Fetch again immediately, which confirms the new roots to the authority.
                self.next_look = clock::now();
            }
            match self.take(PemFiles { roots, lists, ..self.used.clone() }).await {
                Ok(()) => tracing::info!(phase = ?bundle.phase, "trust bundle updated"),
                Err(problem) => self.complain(&format!("invalid trust bundle: {problem}")),
            }
        }
        if let Ok(signing) = bundle.signing.parse() {
            self.is_root_old = !self.mesh.material().is_signed_by(&signing, clock::wall());
        }
    }

    async fn renew(&mut self) -> Result<Renewed, String> {
        let material = self.mesh.material();
        let renewed = match self.keeper.obtain(Some(&material)).await {
            Ok(files) => self.take(PemFiles { others: self.used.others.clone(), ..files }).await,
            Err(problem) => Err(problem),
        };
        if let Err(problem) = renewed {
            self.keeper.shown.metrics.renewed(false);
            self.failures = self.failures.saturating_add(1);
            self.next_try = clock::now().after(backoff(self.failures, self.keeper.chance.f64()));
            self.complain(&problem);
            return Err(problem);
        }
        let facts = self.mesh.material().leaf.facts.clone();
        self.renew_at = renew_at(&facts, self.keeper.chance.f64());
        self.is_root_old = false;
        // Fetch immediately, which confirms the new certificate to the authority.
        self.next_look = clock::now();
        self.failures = 0;
        self.keeper.shown.renewed(&self.mesh);
        tracing::info!(serial = %facts.serial, "certificate renewed");
        Ok(Renewed::of(&self.mesh, true))
    }

    /// Applies `files` and writes them to disk.
    async fn take(&mut self, files: PemFiles) -> Result<(), String> {
        let material = self.keeper.read(&files)?;
        self.keeper.keep(&files).await;
        self.mesh.replace(material);
        self.keeper.shown.show(&self.mesh);
        self.used = files;
        Ok(())
    }

    /// Logs a new problem once. The current certificate stays in use.
    fn complain(&mut self, problem: &str) {
        if self.keeper.shown.problem.note(problem, clock::wall()) {
            tracing::warn!(problem, "certificate or trust update failed; keeping the current ones");
        }
    }
}
