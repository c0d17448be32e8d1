//! Certificates in files that are written by others: reads them at the start, checks them regularly, and applies new
//! ones. Invalid files are logged, and the current certificates stay in use.

use std::{path::PathBuf, sync::Arc};

use super::{
    CertificateReporter, MaintenanceRequest, NoCertificate, Renewed, Requests,
    settled::{READ_INTERVAL, Settled},
};
use outrigger_identity::{
    FileError, IdentityFiles, IdentityParams, Material, MaterialError, MeshTls, NewTrust, PemFiles,
};
use outrigger_rt::{DrainWatch, Phase, clock};
use outrigger_trust::{Roots, Trust};
use outrigger_types::error_chain;

/// Reads the certificates and creates the TLS configuration of the mesh.
///
/// # Errors
/// If a file cannot be read or is invalid.
pub fn load(
    params: &IdentityParams,
    paths: &IdentityFiles,
) -> Result<(Arc<MeshTls>, PemFiles), NoCertificate> {
    let files = read(params, paths).map_err(|error| NoCertificate(error_chain(&error)))?;
    let material = Material::read(&files, &params.domain, &params.own, clock::wall())
        .map_err(|error| NoCertificate(describe_error(paths, &error)))?;
    let mesh = MeshTls::new(material, params.version).map_err(|error| NoCertificate(error.to_string()))?;
    Ok((Arc::new(mesh), files))
}

/// Opens the record of trust in `directory`: the certificates may be of the built-in authority, whose bans then apply.
pub(super) async fn follow_bans(
    mesh: &Arc<MeshTls>,
    directory: Option<PathBuf>,
    operators: outrigger_identity::operators::Operators,
) -> Result<Trust, NoCertificate> {
    let mesh = Arc::clone(mesh);
    let opening = outrigger_rt::spawn_blocking(move || {
        let trust = Trust::open(directory.as_deref(), Roots::Given);
        trust.attach(&mesh);
        trust.inform(operators);
        trust
    });
    opening.await.map_err(|error| NoCertificate(error.to_string()))
}

/// Says so if the files cannot be used because their time has not come. Blocks.
pub(super) fn too_early(params: &IdentityParams, paths: &IdentityFiles) -> Option<String> {
    let error =
        Material::read(&read(params, paths).ok()?, &params.domain, &params.own, clock::wall()).err()?;
    matches!(error, MaterialError::NotYetValid(_)).then(|| describe_error(paths, &error))
}

/// Reads all files. Blocks.
fn read(params: &IdentityParams, paths: &IdentityFiles) -> Result<PemFiles, FileError> {
    Ok(PemFiles { federated: params.read_federated_roots()?, ..paths.read()? })
}

/// Describes an error with the file that it is in.
fn describe_error(paths: &IdentityFiles, error: &MaterialError) -> String {
    match error.part() {
        Some(part) => format!("{}: {error}", paths.path(part).display()),
        None => error.to_string(),
    }
}

/// The task that watches the files.
pub(super) struct FileWatcher {
    params: IdentityParams,
    paths: IdentityFiles,
    pub(super) mesh: Arc<MeshTls>,
    /// Files in use.
    current: PemFiles,
    readings: Settled<PemFiles>,
    reporter: CertificateReporter,
}

impl FileWatcher {
    /// Reads the files.
    ///
    /// # Errors
    /// If one cannot be read or is invalid.
    pub(super) fn start(
        params: IdentityParams,
        paths: IdentityFiles,
        reporter: CertificateReporter,
    ) -> Result<Self, NoCertificate> {
        let (mesh, current) = load(&params, &paths)?;
        reporter.record_validity(&mesh);
        let until = humantime::format_rfc3339_seconds(mesh.material().leaf.valid_until);
        tracing::info!(%until, file = %paths.cert.display(), "certificate loaded from a file; the sidecar does not renew it");
        Ok(Self { params, paths, mesh, current, readings: Settled::new(), reporter })
    }

    /// Runs until shutdown.
    pub(super) async fn run(mut self, mut drain: DrainWatch, mut requests: Requests) {
        loop {
            let request = tokio::select! {
                () = drain.reached(Phase::Stopped) => return,
                // The channel closes at shutdown only.
                Some(request) = requests.recv() => Some(request),
                () = tokio::time::sleep(READ_INTERVAL) => None,
            };
            self.reporter.warn_if_expiring(&self.mesh, clock::wall());
            let (params, paths) = (self.params.clone(), self.paths.clone());
            // A file on an unreachable file server must not block the control runtime.
            let Ok(read) = outrigger_rt::spawn_blocking(move || read(&params, &paths)).await else {
                continue;
            };
            let read = read.map_err(|error| error_chain(&error));
            match request {
                // The caller may have gone.
                Some(MaintenanceRequest::Renew(reply)) => drop(reply.send(self.apply_now(read))),
                Some(MaintenanceRequest::UpdateTrust | MaintenanceRequest::Servers(_)) | None => match read {
                    Ok(files) => self.apply_if_stable(files),
                    Err(problem) => self.log_problem(&problem),
                },
            }
        }
    }

    /// Applies the files immediately, because an operator who requests a renewal has finished writing them.
    fn apply_now(&mut self, read: Result<PemFiles, String>) -> Result<Renewed, String> {
        let result =
            read.and_then(
                |files| if files == self.current { Ok(false) } else { self.apply(files).map(|()| true) },
            );
        let renewed = result.map(|changed| Renewed::of(&self.mesh, changed));
        renewed.inspect_err(|problem| self.log_problem(problem))
    }

    fn apply_if_stable(&mut self, files: PemFiles) {
        let is_settled = self.readings.confirms(&files);
        if files == self.current {
            self.reporter.problem.clear();
        } else if is_settled && let Err(problem) = self.apply(files) {
            self.log_problem(&problem);
        }
    }

    fn apply(&mut self, files: PemFiles) -> Result<(), String> {
        let material = Material::read(&files, &self.params.domain, &self.params.own, clock::wall());
        let material = material.map_err(|error| {
            if matches!(error, MaterialError::NoLongerValid(_)) {
                self.apply_trust_only(&files);
            }
            describe_error(&self.paths, &error)
        })?;
        self.reporter.apply(material, &self.mesh);
        self.current = files;
        Ok(())
    }

    /// Applies new roots and revocation lists although our own certificate has expired or is revoked by them, so that
    /// other revoked certificates are rejected.
    fn apply_trust_only(&mut self, files: &PemFiles) {
        let same = files.roots == self.current.roots
            && files.crls == self.current.crls
            && files.federated == self.current.federated;
        let Ok(trust) = NewTrust::read(files, &self.params.domain) else { return };
        if !same && self.mesh.replace_trust(trust) {
            self.current.roots.clone_from(&files.roots);
            self.current.crls.clone_from(&files.crls);
            self.current.federated.clone_from(&files.federated);
            tracing::warn!("new trusted roots or revocation lists applied; the certificate is unchanged");
        }
    }

    /// Logs a new problem once. The current certificates stay in use.
    fn log_problem(&self, problem: &str) {
        if self.reporter.problem.record(problem, clock::wall()) {
            self.reporter.metrics.record_renewal(false);
            tracing::error!(problem, "invalid certificate files; keeping the current certificates");
        }
    }
}
