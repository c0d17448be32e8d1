//! Opens the files that a configuration refers to, like a start would, and reports errors. Creates nothing.

use std::{io, os::unix::fs::FileTypeExt as _, path::Path};

use rustix::fs::{Access, access};

use outrigger_certificates::{self as certificates};
use outrigger_config::Config;
use outrigger_identity::{
    IdentityParams, IdentitySource,
    edge::EdgeTls,
    external::{self, ExternalTls},
    jwt,
};
use outrigger_telemetry::AccessLogSink;
use outrigger_types::{EndpointAddress, error_chain};

/// Errors that would prevent a sidecar with this configuration from starting, or from verifying JWTs, each with the key
/// that names the file. Blocks.
pub fn problems(bundle: &Config) -> Vec<String> {
    let mut problems = Problems::default();
    if let Some(identity) = &bundle.identity {
        check_identity(identity, &mut problems);
    }
    if let Some(tls) = bundle.listeners.outbound.as_ref().and_then(|listener| listener.tls.as_ref()) {
        problems.check("listeners.outbound.tls", EdgeTls::new(tls));
    }
    for listener in &bundle.listeners.http {
        if let Some(tls) = &listener.tls {
            problems.check(&format!("listeners.http.{}.tls", listener.name), EdgeTls::new(tls));
        }
    }
    for keys in
        bundle.directory.jwt.iter().flat_map(|jwt| &jwt.issuers).filter_map(|one| jwt::read_keys(&one.source))
    {
        problems.check("intentions.jwt", keys);
    }
    problems.0
}

/// Like [`problems`], for files without which a sidecar starts but cannot reach a server, and for the places that it
/// writes to. A service manager may create those at the start, or for another user. Blocks.
pub fn warnings(bundle: &Config) -> Vec<String> {
    let mut problems = Problems::default();
    check_client_tls(bundle, &mut problems);
    if let AccessLogSink::File(path) = &bundle.telemetry.access_log.sink {
        problems.check("telemetry.access_log.path", writable_file(path));
    }
    if let EndpointAddress::Unix(path) = &bundle.admin.address {
        problems.check("admin.address", bindable_socket(path));
    }
    let builtin = bundle.identity.as_ref().and_then(|identity| match &identity.source {
        IdentitySource::Builtin(builtin) => Some(builtin),
        IdentitySource::Files(_) | IdentitySource::Agent(_) => None,
    });
    for (key, directory) in [
        ("mesh.data_dir", bundle.mesh.as_ref().and_then(|mesh| mesh.data_dir.as_ref())),
        ("store.data_dir", bundle.store.as_ref().and_then(|store| store.data_dir.as_ref())),
        ("mtls.ca.dir", builtin.map(|builtin| &builtin.dir)),
    ] {
        problems.check(key, directory.map_or(Ok(()), |directory| creatable_directory(directory)));
    }
    if let Some(authority) = builtin.and_then(|builtin| builtin.authority.as_ref()) {
        problems.check("mtls.ca.authority.dir", writable_directory(&authority.dir));
        let key_file = access(&authority.key_file, Access::READ_OK);
        problems
            .check("mtls.ca.authority.key_file", key_file.map_err(|error| at(&authority.key_file, error)));
    }
    problems.0
}

#[derive(Default)]
struct Problems(Vec<String>);

impl Problems {
    fn check<T>(&mut self, key: &str, result: Result<T, impl std::error::Error>) {
        if let Err(error) = result {
            self.0.push(format!("{key}: {}", error_chain(&error)));
        }
    }
}

fn check_identity(identity: &IdentityParams, problems: &mut Problems) {
    if let IdentitySource::Files(paths) = &identity.source {
        return problems.check("mtls.ca", certificates::files::load(identity, paths));
    }
    problems.check("mtls.federates_with", identity.read_federated_roots());
    if let IdentitySource::Builtin(builtin) = &identity.source {
        problems.check("mtls.ca.token_file", builtin.token());
    }
}

/// Checks the TLS settings for servers outside of the mesh.
fn check_client_tls(bundle: &Config, problems: &mut Problems) {
    for (key, params) in certificates::outside::clients(bundle) {
        // Without a server name, a client takes it from its URL or from each endpoint.
        if params.server_name.is_some() {
            problems.check(&key, ExternalTls::new(&params));
        } else {
            problems.check(&key, external::client_config(&params, &[]));
        }
    }
}

fn writable_file(path: &Path) -> io::Result<()> {
    match path.metadata() {
        Ok(found) if found.is_dir() => Err(at(path, io::ErrorKind::IsADirectory)),
        Ok(_) => access(path, Access::WRITE_OK).map_err(|error| at(path, error)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => writable_directory(parent(path)),
        Err(error) => Err(at(path, error)),
    }
}

fn bindable_socket(path: &Path) -> io::Result<()> {
    std::os::unix::net::SocketAddr::from_pathname(path).map_err(|error| at(path, error))?;
    if path.symlink_metadata().is_ok_and(|found| !found.file_type().is_socket()) {
        return Err(at(path, io::Error::other("exists, and is not a socket")));
    }
    writable_directory(parent(path))
}

/// Checks a directory that the sidecar creates with its parents.
fn creatable_directory(path: &Path) -> io::Result<()> {
    let existing = path.ancestors().find(|ancestor| ancestor.symlink_metadata().is_ok());
    writable_directory(existing.unwrap_or(Path::new(".")))
}

fn writable_directory(path: &Path) -> io::Result<()> {
    if !path.metadata().map_err(|error| at(path, error))?.is_dir() {
        return Err(at(path, io::ErrorKind::NotADirectory));
    }
    access(path, Access::WRITE_OK | Access::EXEC_OK).map_err(|error| at(path, error))
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

/// Adds the path to an error.
fn at(path: &Path, error: impl Into<io::Error>) -> io::Error {
    io::Error::other(format!("{}: {}", path.display(), error.into()))
}
