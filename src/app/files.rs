//! Opens the files that a configuration refers to, like a start would, and reports errors.

use outrigger_certificates::{self as certificates};
use outrigger_config::Config;
use outrigger_identity::{IdentityParams, IdentitySource, edge::EdgeTls, jwt};
use outrigger_types::error_chain;

/// Errors that would prevent a sidecar with this configuration from starting, or from verifying JWTs, each with the key
/// that names the file. Blocks.
pub fn problems(bundle: &Config) -> Vec<String> {
    let mut problems = Vec::new();
    let mut report = |key: &str, problem: &dyn std::error::Error| {
        problems.push(format!("{key}: {}", error_chain(problem)));
    };
    if let Some(identity) = &bundle.identity {
        check_identity(identity, &mut report);
    }
    let outbound = bundle.listeners.outbound.as_ref().and_then(|listener| listener.tls.as_ref());
    if let Some(Err(error)) = outbound.map(EdgeTls::new) {
        report("listeners.outbound.tls", &error);
    }
    for issuer in bundle.directory.jwt.iter().flat_map(|jwt| &jwt.issuers) {
        if let Some(Err(error)) = jwt::read_keys(&issuer.source) {
            report("intentions.jwt", &error);
        }
    }
    problems
}

fn check_identity(identity: &IdentityParams, report: &mut impl FnMut(&str, &dyn std::error::Error)) {
    if let IdentitySource::Files(paths) = &identity.source {
        if let Err(error) = certificates::files::load(identity, paths) {
            report("mtls.ca", &error);
        }
        return;
    }
    if let Err(error) = identity.read_federated_roots() {
        report("mtls.federates_with", &error);
    }
    if let IdentitySource::Builtin(builtin) = &identity.source
        && let Err(error) = builtin.token()
    {
        report("mtls.ca.token_file", &error);
    }
}
