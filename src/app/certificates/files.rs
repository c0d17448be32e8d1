//! Certificates in files that are written by others: reads them at the start, checks them regularly, and applies new
//! ones. Invalid files are logged, and the current certificates stay in use.

use std::{sync::Arc, time::Duration};

use super::{MaintenanceRequest, NoCertificate, Renewed, Requests, Shown};
use crate::{
    identity::{
        FileError, IdentityFiles, IdentityParams, Material, MaterialError, MeshTls, NewTrust, PemFiles,
    },
    rt::{DrainWatch, Phase, clock},
    types::error_chain,
};

/// Interval at which the files are checked.
const LOOK: Duration = Duration::from_secs(1);

/// Reads the certificates and creates the TLS configuration of the mesh.
///
/// # Errors
/// If a file cannot be read or is invalid.
pub(in crate::app) fn load(
    params: &IdentityParams,
    places: &IdentityFiles,
) -> Result<(Arc<MeshTls>, PemFiles), NoCertificate> {
    let files = read(params, places).map_err(|error| NoCertificate(error_chain(&error)))?;
    let material = Material::read(&files, &params.domain, &params.own, clock::wall())
        .map_err(|error| NoCertificate(describe_error(places, &error)))?;
    let mesh = MeshTls::new(material, params.version).map_err(|error| NoCertificate(error.to_string()))?;
    Ok((Arc::new(mesh), files))
}

/// Reads all files. Blocks.
fn read(params: &IdentityParams, places: &IdentityFiles) -> Result<PemFiles, FileError> {
    Ok(PemFiles { others: params.read_others()?, ..places.read()? })
}

/// Describes an error with the file that it is in.
fn describe_error(places: &IdentityFiles, error: &MaterialError) -> String {
    match error.part() {
        Some(part) => format!("{}: {error}", places.path(part).display()),
        None => error.to_string(),
    }
}

/// The task that watches the files.
pub(super) struct Follower {
    params: IdentityParams,
    places: IdentityFiles,
    pub(super) mesh: Arc<MeshTls>,
    /// Files in use.
    used: PemFiles,
    /// Files of the last check, valid or not.
    seen: Option<PemFiles>,
    shown: Shown,
}

impl Follower {
    /// Reads the files.
    ///
    /// # Errors
    /// If one cannot be read or is invalid.
    pub(super) fn first(
        params: IdentityParams,
        places: IdentityFiles,
        shown: Shown,
    ) -> Result<Self, NoCertificate> {
        let (mesh, used) = load(&params, &places)?;
        shown.show(&mesh);
        let until = humantime::format_rfc3339_seconds(mesh.material().leaf.facts.not_after);
        tracing::info!(%until, file = %places.cert.display(), "certificate loaded from a file; the sidecar does not renew it");
        Ok(Self { params, places, mesh, used, seen: None, shown })
    }

    /// Runs until shutdown.
    pub(super) async fn run(mut self, mut drain: DrainWatch, mut requests: Requests) {
        loop {
            let asked = tokio::select! {
                () = drain.reached(Phase::Stopped) => return,
                // The channel closes at shutdown only.
                Some(asked) = requests.recv() => Some(asked),
                () = tokio::time::sleep(LOOK) => None,
            };
            self.shown.worry(&self.mesh, clock::wall());
            let (params, places) = (self.params.clone(), self.places.clone());
            // A file on an unreachable file server must not block the control runtime.
            let Ok(read) = tokio::task::spawn_blocking(move || read(&params, &places)).await else {
                continue;
            };
            let read = read.map_err(|error| error_chain(&error));
            match asked {
                // The caller may have gone.
                Some(MaintenanceRequest::Renew(answer)) => drop(answer.send(self.take_now(read))),
                Some(MaintenanceRequest::Look) | None => match read {
                    Ok(files) => self.apply_if_stable(files),
                    Err(problem) => self.complain(&problem),
                },
            }
        }
    }

    /// Applies the files immediately, because an operator who requests a renewal has finished writing them.
    fn take_now(&mut self, read: Result<PemFiles, String>) -> Result<Renewed, String> {
        let taken = read
            .and_then(|files| if files == self.used { Ok(false) } else { self.take(files).map(|()| true) });
        let renewed = taken.map(|changed| Renewed::of(&self.mesh, changed));
        renewed.inspect_err(|problem| self.complain(problem))
    }

    /// Applies the files once two checks in a row read the same, because they are written one after the other.
    fn apply_if_stable(&mut self, files: PemFiles) {
        if files == self.used {
            self.seen = None;
            self.shown.problem.clear();
            return;
        }
        if self.seen.as_ref() != Some(&files) {
            self.seen = Some(files);
            return;
        }
        if let Err(problem) = self.take(files) {
            self.complain(&problem);
        }
    }

    fn take(&mut self, files: PemFiles) -> Result<(), String> {
        let material = Material::read(&files, &self.params.domain, &self.params.own, clock::wall());
        let material = material.map_err(|error| {
            if matches!(error, MaterialError::Gone(_)) {
                self.believe(&files);
            }
            describe_error(&self.places, &error)
        })?;
        self.shown.apply(material, &self.mesh);
        self.used = files;
        self.seen = None;
        Ok(())
    }

    /// Applies new roots and revocation lists although our own certificate has expired or is revoked by them, so that
    /// other revoked certificates are rejected.
    fn believe(&mut self, files: &PemFiles) {
        let same = files.roots == self.used.roots
            && files.lists == self.used.lists
            && files.others == self.used.others;
        let Ok(trust) = NewTrust::read(files, &self.params.domain) else { return };
        if !same && self.mesh.replace_trust(trust) {
            self.used.roots.clone_from(&files.roots);
            self.used.lists.clone_from(&files.lists);
            self.used.others.clone_from(&files.others);
            tracing::warn!("new roots or revocation lists applied; keeping the current certificate");
        }
    }

    /// Logs a new problem once. The current certificates stay in use.
    fn complain(&self, problem: &str) {
        if self.shown.problem.note(problem, clock::wall()) {
            self.shown.metrics.renewed(false);
            tracing::error!(problem, "invalid certificate files; keeping the current certificates");
        }
    }
}
