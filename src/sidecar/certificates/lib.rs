//! The sidecar's own certificates: their sources, metrics and renewal. The sources are `files` (written by others),
//! `agent` (SPIFFE) and `builtin` (the built-in certificate authority).
//! `hosted` runs that authority in this sidecar, with a `copy` in the store or as a `replica`. `outside` follows the
//! files for TLS with parties outside of the mesh.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

mod admin_handlers;
mod agent;
mod announcement;
mod builtin;
mod clocks;
mod copy;
mod deadlines;
mod delivery;
pub mod files;
mod hosted;
pub mod identity;
mod machines;
mod operators;
pub mod outside;
mod removal;
mod replica;
mod revocation;
mod server_list;
mod settled;
mod signer;
mod store_servers;
mod succession;
mod tasks;
mod welcome;

use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use tokio::sync::{mpsc, oneshot};

use crate::{
    identity::{Identity, LastProblem},
    revocation::OwnRevocation,
};
use outrigger_authority::backoff;
use outrigger_identity::{CertificateInfo, IdentityParams, IdentitySource, Material, MeshTls};
use outrigger_membership as membership;
use outrigger_process::state::Process;
use outrigger_rt::Phase;
use outrigger_telemetry::metrics::CertificateMetrics;
use outrigger_types::{Live, short_duration};

/// Share of a certificate's lifetime that is left when a missing renewal is logged. This one applies if the sidecar
/// renews the certificate itself.
const EXPIRY_WARN_SHARE: f64 = 0.2;
/// The same, if others write the certificate into a file. Automatic renewals have happened before; people need more
/// time.
const FILE_EXPIRY_WARN_SHARE: f64 = 0.3;
/// Interval of these log lines.
const EXPIRY_WARN_INTERVAL: Duration = Duration::from_secs(600);
/// Shortest delay between two attempts to get the first certificate.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Most pending renewal requests.
const MAX_PENDING_REQUESTS: usize = 4;

pub use self::{
    admin_handlers::CertificateHandlers,
    announcement::{Announcement, follow_trust},
    delivery::deliver_record,
    hosted::Hosted,
    operators::answer_about_operators,
    removal::{RemovalError, Remover},
    server_list::ServerListFollower,
    signer::Signer,
};
pub use outrigger_authority::{PodIdentity, ReviewError, TokenReviewer};
pub use outrigger_types::TRUST_TAG;

/// Why the sidecar could not obtain its first certificate.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NoCertificate(String);

/// The certificate in use after a renewal request.
#[derive(Clone, Debug)]
pub struct Renewed {
    /// Serial number of the current certificate.
    pub serial: String,
    /// When it expires.
    pub not_after: SystemTime,
    /// Whether the certificate was replaced.
    pub changed: bool,
}

impl Renewed {
    fn of(mesh: &MeshTls, changed: bool) -> Self {
        let material = mesh.material();
        Self { serial: material.leaf.info.serial.clone(), not_after: material.leaf.valid_until, changed }
    }
}

/// A request to the task that maintains the certificates.
enum MaintenanceRequest {
    /// Renew the certificates and report the result.
    Renew(oneshot::Sender<Result<Renewed, String>>),
    /// Check in with the authority.
    UpdateTrust,
    /// Gossip knows these servers of the authority now.
    Servers(Vec<SocketAddr>),
}

type Requests = mpsc::Receiver<MaintenanceRequest>;

/// Requests renewals; cheap to clone. Empty without mTLS.
#[derive(Clone, Default)]
pub struct RenewHandle(Option<mpsc::Sender<MaintenanceRequest>>);

impl RenewHandle {
    /// Renews the certificates, or reads their files, now.
    ///
    /// # Errors
    /// Why the current certificate stays in use.
    pub async fn renew(&self) -> Result<Renewed, String> {
        let Some(sender) = &self.0 else { return Err("mTLS is disabled".to_owned()) };
        let (reply, outcome) = oneshot::channel();
        sender
            .try_send(MaintenanceRequest::Renew(reply))
            .map_err(|_| "too many pending renewals".to_owned())?;
        outcome.await.unwrap_or_else(|_| Err("the sidecar is shutting down".to_owned()))
    }

    async fn send(&self, request: MaintenanceRequest) {
        if let Some(sender) = &self.0 {
            // Fails only at shutdown.
            let _ = sender.send(request).await;
        }
    }
}

/// The certificates of a sidecar, once it has them; empty without mTLS.
#[derive(Default)]
pub struct Started {
    /// The certificates; `None` without mTLS.
    pub identity: Option<Identity>,
    /// Asks for new certificates.
    pub renewal: RenewHandle,
    /// The certificate authority, if this sidecar holds it.
    pub authority: Option<Hosted>,
}

/// Whether [`start`] may have to wait. Blocks.
pub fn may_wait(params: &IdentityParams) -> bool {
    match &params.source {
        IdentitySource::Files(paths) => files::too_early(params, paths).is_some(),
        IdentitySource::Builtin(_) | IdentitySource::Agent(_) => true,
    }
}

/// Obtains the first certificates, without a time limit, and starts the task that maintains them. `waiting` describes
/// the current obstacle. Cancel-safe: dropping the future leaves only tasks of `process`.
///
/// # Errors
/// Errors that do not go away by waiting: invalid files, or an authority that cannot be opened.
pub async fn start(
    params: &IdentityParams,
    gossip: Option<&membership::Params>,
    waiting: &Live<String>,
    process: &mut Process,
) -> Result<Started, NoCertificate> {
    let (sender, requests) = mpsc::channel(MAX_PENDING_REQUESTS);
    let (problem, revocation) = (LastProblem::default(), OwnRevocation::default());
    let mut reporter = CertificateReporter {
        metrics: CertificateMetrics::resolve(&process.registry),
        problem: problem.clone(),
        revocation: revocation.clone(),
        last_expiry_warning: None,
        file: None,
    };
    let (params, drain) = (params.clone(), process.drain.watch());
    let mut authority = None;
    let mut trust = None;
    let mut server_list = None;
    let is_builtin = matches!(params.source, IdentitySource::Builtin(_));
    let mesh = match params.source.clone() {
        IdentitySource::Files(paths) => {
            reporter.file = Some(paths.cert.clone());
            while let Some(why) = files::too_early(&params, &paths) {
                reporter.wait_for_clock(&why, waiting).await;
            }
            let watcher = files::FileWatcher::start(params, paths, reporter)?;
            let mesh = Arc::clone(&watcher.mesh);
            if let Some(gossip) = gossip {
                trust = Some(
                    files::follow_bans(&mesh, gossip.data_dir.clone(), process.state.operators.clone())
                        .await?,
                );
            }
            process.tasks.spawn("certificates", watcher.run(drain, requests));
            mesh
        }
        IdentitySource::Agent(address) => {
            let watcher = agent::AgentWatcher::start(params, address, reporter, waiting).await?;
            let mesh = Arc::clone(&watcher.mesh);
            process.tasks.spawn("certificates", watcher.run(drain, requests));
            mesh
        }
        IdentitySource::Builtin(builtin_params) => {
            let (fetcher, hosted) =
                builtin::CertificateFetcher::open(params, builtin_params, gossip.cloned(), reporter, process)
                    .await?;
            authority = hosted;
            trust = Some(fetcher.trust.clone());
            server_list.clone_from(&fetcher.server_list);
            let renewer = fetcher.start(waiting).await?;
            let mesh = Arc::clone(&renewer.mesh);
            if let Some(trust) = trust.clone() {
                process.spawn_until(Phase::Stopped, "clocks", clocks::compare(trust, problem.clone()));
            }
            process.tasks.spawn("certificates", renewer.run(drain, requests));
            mesh
        }
    };
    tracing::info!(identity = %mesh.own(), "certificates loaded");
    let identity = Identity { mesh, problem, trust, server_list, is_builtin, revocation };
    Ok(Started { identity: Some(identity), renewal: RenewHandle(Some(sender)), authority })
}

/// Reports the state of the certificates in metrics, status and log.
struct CertificateReporter {
    metrics: CertificateMetrics,
    problem: LastProblem,
    revocation: OwnRevocation,
    last_expiry_warning: Option<SystemTime>,
    /// Path of the certificate, if others renew it.
    file: Option<PathBuf>,
}

impl CertificateReporter {
    /// Reports why there is no first certificate after so many attempts, and waits before the next one. `jitter` is a
    /// random number from 0 to 1.
    async fn back_off(&self, why: String, waiting: &Live<String>, failures: u32, jitter: f64) {
        self.report_obstacle(&why, waiting);
        // With full jitter the delay may be zero; the minimum prevents a busy loop.
        tokio::time::sleep(backoff(failures, jitter).max(MIN_RETRY_DELAY)).await;
    }

    /// Reports a certificate that is not valid yet, and waits briefly: the clock may be corrected at any moment.
    async fn wait_for_clock(&self, why: &str, waiting: &Live<String>) {
        self.report_obstacle(why, waiting);
        tokio::time::sleep(settled::READ_INTERVAL).await;
    }

    fn report_obstacle(&self, why: &str, waiting: &Live<String>) {
        let message = format!("waiting for a certificate: {why}");
        if **waiting.load() != message {
            tracing::warn!(why, "cannot get the first certificate; retrying");
        }
        drop(waiting.swap(Arc::new(message)));
        self.metrics.record_renewal(false);
    }

    fn record_validity(&self, mesh: &MeshTls) {
        let material = mesh.material();
        let CertificateInfo { not_before, not_after, .. } = material.leaf.info;
        // The lifetime stays that of the leaf, since alerts take from it how long a replacement may take.
        let lost = not_after.duration_since(material.leaf.valid_until).unwrap_or_default();
        let from = not_before.checked_sub(lost).unwrap_or(not_before);
        self.metrics.set_validity("leaf", from, material.leaf.valid_until);
        if let Some((from, until)) = material.roots_validity() {
            self.metrics.set_validity("ca", from, until);
        }
    }

    /// Puts new certificates to use.
    fn apply(&mut self, material: Material, mesh: &MeshTls) {
        let serial = material.leaf.info.serial.clone();
        let trust_changed = mesh.replace(material);
        self.record_renewal(mesh);
        tracing::info!(serial, trust_changed, "new certificates applied");
    }

    /// Records a successful renewal.
    fn record_renewal(&mut self, mesh: &MeshTls) {
        self.last_expiry_warning = None;
        self.problem.clear();
        self.metrics.record_renewal(true);
        self.record_validity(mesh);
    }

    /// Logs a certificate that is about to expire and was not renewed.
    fn warn_if_expiring(&mut self, mesh: &MeshTls, now: SystemTime) {
        let material = mesh.material();
        let (_, lifetime) = outrigger_authority::validity_period(&material.leaf.info);
        let not_after = material.leaf.valid_until;
        let left = not_after.duration_since(now).unwrap_or_default();
        let recently =
            |last: SystemTime| now.duration_since(last).is_ok_and(|since| since < EXPIRY_WARN_INTERVAL);
        let share = if self.file.is_some() { FILE_EXPIRY_WARN_SHARE } else { EXPIRY_WARN_SHARE };
        if left > lifetime.mul_f64(share) || self.last_expiry_warning.is_some_and(recently) {
            return;
        }
        self.last_expiry_warning = Some(now);
        let left = short_duration(left);
        if now > not_after {
            tracing::error!("the certificate has expired; other members reject this sidecar");
        } else if let Some(file) = &self.file {
            tracing::warn!(
                left,
                file = %file.display(),
                "the certificate is about to expire: put a new one into its file (`outrigger ca issue`), or let sidecars renew \
                 theirs (`mtls.ca.mode: builtin`)"
            );
        } else {
            tracing::warn!(left, "the certificate is about to expire and was not renewed");
        }
    }
}
