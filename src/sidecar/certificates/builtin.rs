//! Obtains certificates of the built-in certificate authority: chooses the server and the credential. `builtin/start.rs`
//! gets the first one, and `builtin/renewal.rs` the later ones.

mod machine;
mod renewal;
mod start;

use std::{error::Error, net::SocketAddr, sync::Arc, time::Duration};

use super::{
    CertificateReporter, NoCertificate, hosted::Hosted, server_list::stored_list, signer::LACKS_ROOT,
};
use outrigger_authority::{
    CaService, CertificateRequest, CertificateSource, Credential, IssuedCertificate, ServerList,
    ServiceError, ServiceParams, SourceError,
    joining::{LOOKUP_TIMEOUT, resolve},
};
use outrigger_identity::{
    Builtin, CertificateDir, CertificateInfo, CertificateStatus, IdentityParams, MachineKey, Material,
    MaterialError, MeshTls, PemFiles, PodVolume,
    ca::{Authority, CaError, Fingerprint, JoinToken, NodeName, Terms, TokenId},
    certificate_pem, parse_certificates,
};
use outrigger_membership as membership;
use outrigger_process::state::Process;
use outrigger_rt::{clock, random};
use outrigger_telemetry::metrics::CaCopyMetrics;
use outrigger_trust::{Roots, Trust};
use outrigger_types::{EndpointAddress, TrustDomain, error_chain};

/// Time limit of an exchange of the record of trust.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);
/// Keeps the wait between two attempts below four seconds.
const MAX_URGENT_FAILURES: u32 = 3;
/// Most announced servers that one attempt tries: false ones must not keep it from the configured ones for long.
const MAX_ANNOUNCED: usize = 3;
/// For names of servers while gossip knows others: broken DNS must not delay a revocation.
const SPARE_LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval at which a sidecar without a mesh checks in, because it gets no notification.
const STANDALONE_INTERVAL: Duration = Duration::from_secs(4);
/// The most that `leaf_ttl` can be. A server that is asked for it grants its own `leaf_ttl`.
const LONGEST_TTL: Duration = Duration::from_secs(365 * 24 * 3600);
/// File with the host name.
const HOST_NAME_FILE: &str = "/proc/sys/kernel/hostname";

/// Starts the authority's service if this sidecar holds the authority.
async fn host(
    config: &Builtin,
    machine: Option<&MachineKey>,
    trust: &Trust,
    process: &mut Process,
) -> Result<Option<Hosted>, NoCertificate> {
    let Some(place) = &config.authority else { return Ok(None) };
    let terms = Terms {
        renew_after_expiry: config.renew_after_expiry,
        machine: machine.map(MachineKey::id),
        removed: Vec::new(),
    };
    let params =
        ServiceParams { location: place.clone(), leaf_ttl: config.leaf_ttl, terms, trust: trust.clone() };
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
        Err(ServiceError::Authority(CaError::Removed(_))) => {
            tracing::error!(
                "this server was removed from the mesh; its certificate authority does not start"
            );
            return Ok(None);
        }
        Err(error) => {
            let message = format!("the certificate authority cannot be started: {}", error_chain(&error));
            return Err(NoCertificate(message));
        }
    };
    let hosted = Hosted {
        authority: service.authority(),
        location: place.clone(),
        bound: service.address(),
        orders,
        trust: trust.clone(),
    };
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
    /// Longest interval between two check-ins.
    max_check_in_interval: Duration,
    machine: Option<MachineKey>,
    /// `mesh.node`, if the certificate is to have that name.
    member_name: Option<NodeName>,
    pub(super) trust: Trust,
    /// The services that may run servers, as long as the record does not say so.
    pub(super) server_list: Option<ServerList>,
    /// Servers that have last answered; they are asked first.
    responsive: Vec<SocketAddr>,
    /// The members that it has remembered at its start, and its own gossip port.
    contacts: Vec<SocketAddr>,
    gossip_port: Option<SocketAddr>,
}

impl CertificateFetcher {
    /// Reads the files of the last run, and starts the authority if this sidecar holds it.
    pub(super) async fn open(
        params: IdentityParams,
        config: Builtin,
        mesh: Option<membership::Params>,
        reporter: CertificateReporter,
        process: &mut Process,
    ) -> Result<(Self, Option<Hosted>), NoCertificate> {
        let gossip_port = mesh.as_ref().map(|mesh| mesh.bind);
        let member_name =
            mesh.as_ref().filter(|_| config.node.is_none()).and_then(|mesh| mesh.node.parse().ok());
        let (own, operators) = (config.clone(), process.state.operators.clone());
        let reading = outrigger_rt::spawn_blocking(move || {
            let contacts = mesh.as_ref().map(membership::stored_contacts).unwrap_or_default();
            let trust = Trust::open(Some(&own.dir), Roots::Recorded);
            trust.inform(operators);
            (machine::key(&own), trust, stored_list(&own.dir), contacts)
        });
        let (machine, trust, server_list, contacts) =
            reading.await.map_err(|error| NoCertificate(error.to_string()))?;
        let hosted = host(&config, machine.as_ref(), &trust, process).await?;
        let fetcher = Self {
            dir: CertificateDir::new(&config.dir),
            params,
            config,
            local: hosted.as_ref().map(|hosted| Arc::clone(&hosted.authority)),
            announced: Vec::new(),
            reporter,
            rng: random::seeded(u64::MAX - 4),
            rejected_token: None,
            // In a mesh, the members pass the record on.
            max_check_in_interval: if gossip_port.is_some() { Duration::MAX } else { STANDALONE_INTERVAL },
            machine,
            member_name,
            trust,
            server_list,
            responsive: Vec::new(),
            contacts,
            gossip_port,
        };
        Ok((fetcher, hosted))
    }

    /// Returns `files` with the roots that the record trusts, and without those that it has dropped.
    fn with_recorded_roots(&self, files: PemFiles) -> PemFiles {
        let held = self.trust.held();
        let given = parse_certificates(&files.roots).unwrap_or_default();
        // Otherwise the operator has given this sidecar another authority.
        if !given.iter().any(|root| held.record().roots.contains_key(&Fingerprint::of(root))) {
            return files;
        }
        let roots: String = held.roots_with(given).iter().map(|root| certificate_pem(root)).collect();
        PemFiles { roots: roots.into_bytes(), ..files }
    }

    /// The number of `failures` by which to back off. A machine that is out of service asks often, unless it is banned.
    fn counted_failures(&self, failures: u32, mesh: Option<&MeshTls>) -> u32 {
        let is_out = mesh.is_some_and(|mesh| mesh.verify_own(clock::wall()) == CertificateStatus::Untrusted);
        if is_out && !self.is_banned() { failures.min(MAX_URGENT_FAILURES) } else { failures }
    }

    fn is_banned(&self) -> bool {
        self.trust.held().record().ban_of(None, self.machine.as_ref().map(MachineKey::id)).is_some()
    }

    fn read_material(&self, files: &PemFiles) -> Result<Material, MaterialError> {
        Material::read(files, &self.params.domain, &self.params.own, clock::wall())
    }

    /// Reads the certificate on disk.
    async fn load_stored(&self) -> Result<Option<PemFiles>, String> {
        let dir = self.dir.clone();
        read_blocking(move || dir.read()).await
    }

    /// Takes the key of the machine that `material` names, which `outrigger join` may have written since the start.
    async fn follow_machine(&mut self, material: &Material) {
        let named = material.leaf.info.machine;
        if named.is_some() && named != self.machine.as_ref().map(MachineKey::id) && self.local.is_none() {
            let directory = self.config.dir.clone();
            let stored = read_blocking(move || MachineKey::read(&directory)).await.ok().flatten();
            self.machine = stored.filter(|key| Some(key.id()) == named).or(self.machine.take());
        }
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
        let chain = parse_certificates(&files.chain).unwrap_or_default();
        if chain
            .first()
            .and_then(|own| CertificateInfo::read(own).ok())
            .is_some_and(|own| own.is_only_for_memory())
        {
            return;
        }
        let (dir, files) = (self.dir.clone(), files.clone());
        let link = dir.link();
        let write = move || dir.write(&files).map_err(|error| std::io::Error::other(error_chain(&error)));
        let written =
            outrigger_rt::spawn_blocking(move || outrigger_rt::unsaved::save_with(&link, write)).await;
        if let Ok(Err(error)) = written {
            tracing::error!(%error, "cannot write the certificate to disk; retrying");
        }
    }

    /// Requests a certificate, authenticated by that of `mesh` and the key of the machine, or else by a token.
    async fn obtain(&mut self, mesh: Option<&MeshTls>) -> Result<IssuedCertificate, String> {
        // In a mesh, a sidecar that has joined goes by the name in its certificate.
        let certified = mesh
            .filter(|_| self.gossip_port.is_some())
            .and_then(|mesh| mesh.material().leaf.info.node.clone());
        let request = CertificateRequest {
            domain: self.params.domain.clone(),
            own: self.params.own.clone(),
            node: self
                .member_name
                .clone()
                .or(certified)
                .or_else(|| self.config.node.clone())
                .or_else(host_name),
            is_member: self.member_name.is_some(),
            ttl: if self.config.takes_servers_ttl { LONGEST_TTL } else { self.config.leaf_ttl },
            machine: self.machine.clone(),
        };
        if let Some(authority) = self.signing_authority().await {
            let issued = CertificateSource::Local(authority).certificate(Credential::Nothing, &request).await;
            return issued.map_err(|error| error.to_string());
        }
        let mut refusal = None;
        if let Some(mesh) = mesh {
            match self.renew(mesh, &request).await {
                Ok(issued) => return Ok(issued),
                Err(Failure::Refused(reason)) => refusal = Some(reason),
                Err(Failure::Other(problem)) if self.local.is_none() => return Err(problem),
                Err(Failure::Other(_)) => {}
            }
        }
        if self.local.is_some() {
            return Err(if self.is_banned() { BANNED } else { LACKS_ROOT }.to_owned());
        }
        let issued = self.join(request, refusal).await?;
        let trust = self.trust.clone();
        let roots = parse_certificates(&issued.files.roots).unwrap_or_default();
        let roots: Vec<Fingerprint> = roots.iter().map(|root| Fingerprint::of(root)).collect();
        // Fails only at shutdown.
        let _ = outrigger_rt::spawn_blocking(move || trust.forget_unless_about(&roots)).await;
        Ok(issued)
    }

    /// The authority on this machine, unless the other members would reject what it signs.
    async fn signing_authority(&self) -> Option<Arc<Authority>> {
        let authority = Arc::clone(self.local.as_ref().filter(|_| !self.is_banned())?);
        let held = self.trust.held();
        let checking = outrigger_rt::spawn_blocking(move || {
            let dropped = held.record().roots.keys().any(|root| held.record().has_dropped(*root));
            let signing =
                dropped.then(|| authority.decisions(clock::wall()).ok()).flatten().and_then(|decisions| {
                    decisions.roots.into_iter().find(|(generation, ..)| *generation == decisions.signing)
                });
            signing.is_none_or(|(_, root, _)| !held.record().has_dropped(root)).then_some(authority)
        });
        checking.await.ok().flatten()
    }

    /// Asks a server to renew the certificate of `mesh`.
    async fn renew(
        &mut self,
        mesh: &MeshTls,
        request: &CertificateRequest,
    ) -> Result<IssuedCertificate, Failure> {
        let mut refusal = "the certificate is no longer valid".to_owned();
        if mesh.verify_own(clock::wall()) != CertificateStatus::Untrusted && !self.is_banned() {
            let source = self.remote().await.map_err(Failure::Other)?;
            match source.certificate(Credential::Member(&mesh.material()), request).await {
                Ok(issued) => return Ok(issued),
                // The authority may have forgotten this sidecar, or have a root that is unknown here.
                Err(error) if error.is_refused() => refusal = error.to_string(),
                Err(error) => return Err(Failure::Other(error.to_string())),
            }
        }
        if self.machine.is_none() {
            return Err(Failure::Refused(refusal));
        }
        self.find_servers().await;
        if self.is_banned() {
            return Err(Failure::Refused(BANNED.to_owned()));
        }
        let source = self.remote().await.map_err(Failure::Other)?;
        let result = source.certificate(Credential::Machine(&mesh.material()), request).await;
        let is_disposable = mesh.material().leaf.info.disposable.is_some();
        self.reporter
            .problem
            .note_refusal(!is_disposable && result.as_ref().is_err_and(SourceError::is_refused));
        result.map_err(|error| {
            if error.is_refused() && is_disposable {
                let cause = if mesh.material().leaf.info.is_only_for_memory() { DISOWNED } else { ENDED };
                Failure::Refused(format!("{error}; {cause}; empty its directories, and join again"))
            } else if error.is_refused() {
                Failure::Refused(format!(
                    "{error}; its certificate may have expired longer ago than `mtls.ca.renew_after_expiry` of the servers. If that \
                     lasts, run the line of `outrigger invite` here, or set `token_file`"
                ))
            } else {
                Failure::Other(error.to_string())
            }
        })
    }

    /// Asks for a first certificate with a token. `refusal` is why the last one was not renewed.
    async fn join(
        &mut self,
        request: CertificateRequest,
        refusal: Option<String>,
    ) -> Result<IssuedCertificate, String> {
        if let Some(volume) = self.config.pod_volume.clone().map(PodVolume) {
            let (token, pins) =
                read_blocking(move || volume.token().and_then(|token| Ok((token, volume.pins()?)))).await?;
            let credential = Credential::Pod { token: &token, pins: &pins.unwrap_or_default() };
            return self
                .remote()
                .await?
                .certificate(credential, &request)
                .await
                .map_err(|error| error.to_string());
        }
        let token = match self.token().await {
            Ok(token) if self.rejected_token != Some(token.id()) => token,
            Ok(_) => {
                return Err(refusal
                    .unwrap_or_else(|| "the join token was rejected; replace it with a new one".to_owned()));
            }
            Err(error) => return Err(refusal.unwrap_or(error)),
        };
        // A token makes a new machine: the old one may be banned.
        let key = MachineKey::random().map_err(|error| error.to_string())?;
        let request = CertificateRequest { machine: Some(key.clone()), ..request };
        let issued =
            self.remote().await?.certificate(Credential::Token(&token), &request).await.map_err(|error| {
                self.rejected_token = error.is_refused().then(|| token.id());
                error.to_string()
            })?;
        self.machine = Some(key.clone());
        let directory = self.config.dir.clone();
        if let Err(error) = read_blocking(move || key.write(&directory)).await {
            tracing::error!(error, "cannot write machine.key; retrying");
        }
        Ok(issued)
    }

    /// Exchanges the record with all that may know of new roots and servers, and notes which servers answer.
    async fn find_servers(&mut self) {
        let servers = self.addresses().await.unwrap_or_default();
        let held = self.trust.held();
        let mut all = servers.clone();
        all.extend(held.record().current_servers().iter().filter_map(|server| server.gossip));
        all.extend(&self.contacts);
        all.sort_unstable();
        all.dedup();
        let has_server = |answered: &[SocketAddr]| answered.iter().any(|address| servers.contains(address));
        self.responsive = self.trust.exchange_with_all(&all, EXCHANGE_TIMEOUT, has_server).await;
        self.responsive.retain(|address| servers.contains(address));
    }

    /// Where to check in.
    async fn source(&mut self) -> Result<CertificateSource, String> {
        match &self.local {
            Some(authority) => Ok(CertificateSource::Local(Arc::clone(authority))),
            None => self.remote().await,
        }
    }

    async fn remote(&mut self) -> Result<CertificateSource, String> {
        let addresses = self.addresses().await?;
        Ok(CertificateSource::Remote(addresses.into_iter().map(EndpointAddress::Tcp).collect()))
    }

    /// The servers to ask, in order: those that have just answered, those that gossip knows to be alive, those in the
    /// record, and the configured ones.
    async fn addresses(&mut self) -> Result<Vec<SocketAddr>, String> {
        let mut announced = self.announced.clone();
        self.rng.shuffle(&mut announced);
        announced.truncate(MAX_ANNOUNCED);
        let timeout = if announced.is_empty() { LOOKUP_TIMEOUT } else { SPARE_LOOKUP_TIMEOUT };
        let mut addresses = std::mem::take(&mut self.responsive);
        addresses.extend(announced);
        addresses.extend(
            self.trust.held().record().current_servers().iter().filter_map(|server| server.authority),
        );
        let mut problem = None;
        for server in &self.config.servers {
            addresses.extend(
                resolve(server, timeout).await.map_err(|error| problem = Some(error)).unwrap_or_default(),
            );
        }
        let mut seen = std::collections::HashSet::new();
        addresses.retain(|address| seen.insert(*address));
        match problem {
            Some(problem) if addresses.is_empty() => Err(problem),
            _ => Ok(addresses),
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

/// Why a certificate was not renewed.
enum Failure {
    /// A token may still help.
    Refused(String),
    Other(String),
}

const ENDED: &str = "this was a disposable member, which ends five minutes after its sidecar has stopped, or when another takes its name";
const DISOWNED: &str =
    "another machine has taken the name of this disposable member, or it was away for days";
const BANNED: &str = "this machine was removed from the mesh or replaced, or its certificate was revoked; only a new \
    invitation brings it back";
