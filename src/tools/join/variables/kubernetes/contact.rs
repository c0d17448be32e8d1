//! The wait of a pod without state: shows its token to the servers until one decides, or finds out that there is no mesh yet.

use std::{io::ErrorKind, net::SocketAddr, ops::Range, time::Duration};

use super::{Pod, api_server::CONFIG_MAP};
use crate::{contact::until_signal, join::Answer, waiting::Waiting};
use outrigger_authority::joining::{
    self, CONNECT_TIMEOUT, Explanation, JoinError, LOOKUP_TIMEOUT, PodRequest,
};
use outrigger_console::{exit, failure::Failure, output::note};
use outrigger_identity::{
    PodVolume, ServerAddress, TlsRefusal,
    ca::{Fingerprint, KeyRequest, Stamp},
};
use outrigger_net::{DialError, dial};
use outrigger_rt::{clock, random};
use outrigger_types::{Backoff, EndpointAddress, error_chain};

/// The end of the wait.
pub(super) enum Outcome {
    Joined(Box<Answer>),
    /// This server is to found the mesh.
    NoMesh,
}

/// Why an attempt had no outcome.
#[derive(Debug)]
pub(super) enum Obstacle {
    /// Waiting may help.
    Passing(String),
    Final(Failure),
}

impl From<Failure> for Obstacle {
    fn from(failure: Failure) -> Self {
        Self::Final(failure)
    }
}

impl Pod {
    /// Tries until there is an outcome, a rejection or a signal. Reports each reason for waiting.
    pub(super) fn wait(&self) -> Result<Outcome, Failure> {
        let waiting = Waiting::new(&self.machine);
        let joining = async {
            let (mut rng, mut round) = (random::seeded(0), 0_u32);
            let mut quiet_since = None;
            loop {
                let connect_timeout = if round == 0 { FIRST_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT };
                let why = match self.attempt(connect_timeout, rng.u64(..)).await {
                    Ok(Outcome::NoMesh) => {
                        if clock::now().since(*quiet_since.get_or_insert_with(clock::now)) >= QUIET_TIME {
                            note("founding a mesh: it has no roots, and no other server runs");
                            return Ok(Outcome::NoMesh);
                        }
                        tokio::time::sleep(BACKOFF.first).await;
                        continue;
                    }
                    Ok(joined @ Outcome::Joined(_)) => return Ok(joined),
                    Err(Obstacle::Final(failure)) => return Err(failure),
                    Err(Obstacle::Passing(why)) => why,
                };
                waiting.report(&why);
                tokio::time::sleep(BACKOFF.jittered(round, JITTER, rng.f64())).await;
                (round, quiet_since) = (round.saturating_add(1), None);
            }
        };
        until_signal(None, waiting.during(joining))
    }

    /// Asks each server once, beginning with the one that `turn` selects.
    pub(super) async fn attempt(&self, connect_timeout: Duration, turn: u64) -> Result<Outcome, Obstacle> {
        // First, so that a volume that is not mounted does not look like a mesh without roots.
        let token = self.volume.token().map_err(|error| Obstacle::Passing(error_chain(&error)))?;
        let pins = match self.pins().await? {
            Ok(pins) => pins,
            Err(missing) => return self.check_no_mesh(&missing).await.map(|()| Outcome::NoMesh),
        };
        let mut addresses = self.addresses().await?;
        let first = turn.checked_rem(addresses.len() as u64).and_then(|first| usize::try_from(first).ok());
        addresses.rotate_left(first.unwrap_or_default());
        let KeyRequest { key, request: csr } = KeyRequest::naming(None).map_err(Failure::from)?;
        let (token, is_server) = (token.expose().to_owned(), self.server.is_some());
        let request = PodRequest { token, csr, is_server, time: Stamp::from(clock::wall()).unix() };
        let (mut problems, mut has_answer) = (Vec::new(), false);
        for address in addresses {
            let error = match joining::request_as_pod(address, &pins, &request, connect_timeout).await {
                Ok(welcome) => return Ok(Outcome::Joined(Box::new(Answer::new(welcome, &key)?))),
                Err(error) => error,
            };
            has_answer |= !matches!(error, JoinError::Unreachable(_));
            problems.push(format!("{address}: {}", describe(error, address)?));
        }
        // The same text in each order of the servers.
        problems.sort();
        let mut why = problems.join("; ");
        if is_server && !has_answer {
            why = format!(
                "{why}\nhint: this server has no state, and the mesh has roots, so it founds no second one. If the volumes of all \
                 servers are lost, restore one from a backup. Or start a new mesh: `kubectl -n {} delete configmap {CONFIG_MAP}`, \
                 delete the pods of the servers, then restart all pods with a sidecar",
                self.namespace
            );
        }
        Err(Obstacle::Passing(why))
    }

    /// The fingerprints of the roots, or the words for their absence.
    async fn pins(&self) -> Result<Result<Vec<Fingerprint>, String>, Obstacle> {
        if let Some(pins) = self.volume.pins().map_err(|error| Obstacle::Passing(error_chain(&error)))? {
            return Ok(Ok(pins));
        }
        let file = self.volume.0.join(PodVolume::ROOTS);
        let missing = format!("there is no {}, from the ConfigMap {CONFIG_MAP}", file.display());
        let Some(api) = self.server.as_ref().and_then(|server| server.api.as_ref()) else {
            return Ok(Err(missing));
        };
        Ok(match api.pins(&self.namespace).await {
            Ok(pins) => pins.ok_or(missing),
            Err(problem) => Err(format!("{missing} (API server: {problem})")),
        })
    }

    /// Succeeds if this is the first server, and all others refuse connections. Silence is no proof: a mesh may be behind it.
    async fn check_no_mesh(&self, missing: &str) -> Result<(), Obstacle> {
        let waits = |more: &str| Err(Obstacle::Passing(format!("{missing}; {more}")));
        if !self.server.as_ref().is_some_and(|server| server.pod.ends_with("-0")) {
            return waits("the servers write it once the first has founded the mesh");
        }
        let (own, addresses) = (self.own_address(ServerAddress::DEFAULT_PORT)?, self.addresses().await?);
        if !addresses.contains(&own) {
            return waits(&format!(
                "OUTRIGGER_JOIN does not lead to this server ({own}) yet, so it may lack others"
            ));
        }
        for other in addresses.into_iter().filter(|address| *address != own) {
            match dial(&EndpointAddress::Tcp(other), CONNECT_TIMEOUT).await {
                Err(DialError::Refused(error)) if error.kind() == ErrorKind::ConnectionRefused => {}
                Ok(_) => return waits(&format!("the server at {other} runs, and will write it")),
                Err(error) => {
                    return waits(&format!("the server at {other} may have a mesh: {}", error_chain(&error)));
                }
            }
        }
        Ok(())
    }

    async fn addresses(&self) -> Result<Vec<SocketAddr>, Obstacle> {
        let mut addresses = Vec::new();
        for server in &self.servers {
            addresses.extend(joining::resolve(server, LOOKUP_TIMEOUT).await.map_err(Obstacle::Passing)?);
        }
        addresses.sort();
        Ok(addresses)
    }
}

/// Returns the cause of an error that may pass.
fn describe(error: JoinError, server: SocketAddr) -> Result<String, Failure> {
    match error {
        JoinError::Rejected(Explanation { error, hint }) => {
            Err(Failure::new(exit::DENIED, format!("cannot join at {server}: {error}"))
                .with_hint(Some(&*hint).filter(|hint| !hint.is_empty())))
        }
        JoinError::Unreachable(cause) | JoinError::Undecided(cause) => Ok(cause),
        JoinError::Tls(TlsRefusal::Closed) => Ok("it is busy, and has closed the connection".to_owned()),
        JoinError::Tls(reason) => Ok(format!(
            "it has not proved to be a server with the roots of this pod (TLS: {reason}); the token was not sent"
        )),
    }
}

/// The name of the servers also lists those on a lost node, which must not delay a start. A slow network gets more time in the
/// next round.
const FIRST_CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// For other servers that have state, and start at the same moment.
const QUIET_TIME: Duration = Duration::from_secs(3);
/// With [`JITTER`], stays within the reviews that a server grants one address.
const BACKOFF: Backoff = Backoff { first: Duration::from_millis(250), max: Duration::from_secs(2) };
const JITTER: Range<f64> = 0.5..1.0;
