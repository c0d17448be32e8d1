//! The TLS with which one endpoint is checked: that of `health_check.tls`, or else that of its service.

use std::sync::Arc;

use super::CheckFailure;
use outrigger_identity::external::ExternalTls;
use outrigger_snapshot::{CheckTls, Cluster, Endpoint, EndpointSource, HealthCheckParams, UpstreamTls};
use outrigger_types::{EndpointAddress, error_chain};

/// Returns the TLS for a check of `endpoint`. The files of `health_check.tls` are read each time, so new ones need no reload.
///
/// # Errors
/// If those files cannot be used.
pub(super) async fn of_check(
    params: &HealthCheckParams,
    cluster: &Cluster,
    endpoint: &Endpoint,
) -> Result<UpstreamTls, CheckFailure> {
    let own = match (&params.tls, &cluster.tls) {
        (None, UpstreamTls::External(tls)) => ExternalTls::clone(tls),
        (None, other) => return Ok(other.clone()),
        (Some(CheckTls::Disabled), _) => return Ok(UpstreamTls::None),
        (Some(CheckTls::Unverified), _) => {
            ExternalTls::unverified_check().map_err(|error| failure(&error))?
        }
        (Some(CheckTls::Verified(tls)), _) => {
            let tls = tls.clone();
            let reading = outrigger_rt::spawn_blocking(move || match tls.server_name {
                Some(_) => ExternalTls::new(&tls),
                None => ExternalTls::for_each_host(&tls),
            });
            reading.await.map_err(|error| failure(&error))?.map_err(|error| failure(&error))?
        }
    };
    let host = match (&endpoint.host, &cluster.params.source, &endpoint.address) {
        (Some(host), ..) => host.to_string(),
        (None, EndpointSource::Dns { name, port: Some(_), .. }, _) => name.trim_end_matches('.').to_owned(),
        (None, _, EndpointAddress::Tcp(address)) => address.ip().to_string(),
        (None, _, EndpointAddress::Unix(_)) => "localhost".to_owned(),
    };
    Ok(UpstreamTls::External(Arc::new(own.to_host(Some(&host)).into_owned())))
}

fn failure(error: &impl std::error::Error) -> CheckFailure {
    CheckFailure::TlsSettings(error_chain(error))
}
