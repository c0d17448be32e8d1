//! The start of a sidecar of the built-in authority: uses the certificate on disk, or waits for a new one.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tokio::{net::TcpListener, task::JoinSet};

use super::{CertificateFetcher, renewal::CertificateRenewal};
use crate::{NoCertificate, clocks};
use outrigger_authority::backoff;
use outrigger_identity::{Material, MaterialError, MeshTls, PemFiles};
use outrigger_net::{Stream, tls::Hello};
use outrigger_rt::clock;
use outrigger_trust::{Trust, core::meetings::URGENT_COMPARE_INTERVAL};
use outrigger_types::{Live, Mono};

impl CertificateFetcher {
    /// Starts with the certificate on disk, or else waits for one, without a time limit.
    pub(crate) async fn start(mut self, waiting: &Live<String>) -> Result<CertificateRenewal, NoCertificate> {
        let listening = answer_exchanges(self.gossip_port, self.trust.clone());
        // The first ends first, and closes the port before the gossip opens it.
        let (files, material) = tokio::select! {
            biased;
            first = self.first_certificate(waiting) => first?,
            () = listening => unreachable!("it never ends"),
        };
        self.follow_machine(&material).await;
        let mesh = self.use_material(material).await.map_err(NoCertificate)?;
        self.reporter.record_validity(&mesh);
        Ok(CertificateRenewal::new(self, mesh, files))
    }

    async fn first_certificate(
        &mut self,
        waiting: &Live<String>,
    ) -> Result<(PemFiles, Material), NoCertificate> {
        // The operator provides these roots, so an error here does not go away by waiting.
        let others = self.read_federated_roots().await.map_err(NoCertificate)?;
        let with_others = |files: PemFiles| PemFiles { federated: others.clone(), ..files };
        let mut failures = 0;
        let (mut next_attempt, mut next_meeting) = (Mono::ZERO, Mono::ZERO);
        // A new certificate that is not valid yet. Asking for more would only use up the token.
        let mut early: Option<PemFiles> = None;
        loop {
            let known = if early.is_some() { Ok(early.clone()) } else { self.load_stored().await };
            let known =
                known.map(|files| files.map(with_others).map(|files| (self.read_material(&files), files)));
            let unusable = |problem: String| format!(" (cannot use the certificate on disk: {problem})");
            let mut former = None;
            let (clock_problem, unusable) = match known {
                Ok(Some((Ok(material), files))) => return Ok((files, material)),
                Ok(Some((Err(error @ MaterialError::NotYetValid(_)), files))) => {
                    if clock::now() >= next_meeting && self.use_former(&files).await.is_some() {
                        clocks::meet_servers(&self.trust).await;
                        next_meeting = clock::now().after(URGENT_COMPARE_INTERVAL);
                    }
                    (Some(error.to_string()), String::new())
                }
                Ok(Some((Err(error), files))) => {
                    former = self.use_former(&files).await;
                    (None, unusable(error.to_string()))
                }
                Ok(None) => (None, String::new()),
                Err(problem) => (None, unusable(problem)),
            };
            // Also if the stored one is not valid yet: the wrong clock may have been that of its issuer.
            let mut obstacle = String::new();
            if clock_problem.is_none() || (early.is_none() && clock::now() >= next_attempt) {
                early = None;
                let obtained = self.obtain(former.as_deref()).await.map(|issued| with_others(issued.files));
                match obtained.map(|files| (self.read_material(&files), files)) {
                    Ok((Ok(material), files)) => {
                        self.persist(&files).await;
                        return Ok((files, material));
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
            let cause = clocks::diagnosis(&self.trust);
            if let Some(why) = clock_problem {
                self.reporter.wait_for_clock(&(cause + &why), waiting).await;
            } else {
                let failures = self.counted_failures(failures, former.as_deref());
                self.reporter
                    .back_off(cause + &obstacle + &unusable, waiting, failures, self.rng.f64())
                    .await;
            }
        }
    }

    /// Uses a certificate that is no longer valid to exchange the record of trust, and to ask for a new one.
    async fn use_former(&self, files: &PemFiles) -> Option<Arc<MeshTls>> {
        let material = Material::read_former(files, &self.params.domain, &self.params.own).ok()?;
        self.use_material(material).await.ok()
    }

    async fn use_material(&self, material: Material) -> Result<Arc<MeshTls>, String> {
        let mesh = Arc::new(MeshTls::new(material, self.params.version).map_err(|error| error.to_string())?);
        let trust = self.trust.clone();
        let attaching = outrigger_rt::spawn_blocking(move || {
            trust.attach(&mesh);
            mesh
        });
        attaching.await.map_err(|error| error.to_string())
    }
}

/// Lets servers that have moved find this member while it waits. Never ends.
async fn answer_exchanges(gossip_port: Option<SocketAddr>, trust: Trust) {
    // A sidecar with a valid certificate does not get this far.
    tokio::time::sleep(LISTEN_AFTER).await;
    if let Some(address) = gossip_port
        && let Ok(listener) = TcpListener::bind(address).await
    {
        let mut exchanges = JoinSet::new();
        loop {
            tokio::select! {
                Some(_) = exchanges.join_next() => {}
                accepted = listener.accept(), if exchanges.len() < MAX_EXCHANGES => match accepted {
                    Ok((stream, _)) => drop(exchanges.spawn(answer(Stream::Tcp(stream), trust.clone()))),
                    Err(_) => tokio::time::sleep(LISTEN_AFTER).await,
                },
            }
        }
    }
    std::future::pending::<()>().await;
}

async fn answer(stream: Stream, trust: Trust) {
    if let Ok(hello) = Hello::read(stream, HANDSHAKE_TIMEOUT).await
        && hello.is_exchange()
    {
        // The other side tries again.
        let _ = trust.answer(hello).await;
    }
}

const LISTEN_AFTER: Duration = Duration::from_secs(1);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_EXCHANGES: usize = 8;
