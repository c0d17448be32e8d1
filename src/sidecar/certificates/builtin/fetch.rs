//! Fetches the trust bundle. Servers without a quorum withhold it, because theirs may be old. They may still know of revocations
//! that this sidecar has missed, so their lists are added to its own.

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{sleep_until, timeout};

use super::{CertificateRenewal, MaintenanceRequest, Requests};
use outrigger_authority::{Bundle, CertificateSource, SourceError, last_known_revocations};
use outrigger_identity::Material;
use outrigger_rt::clock;
use outrigger_types::EndpointAddress;

impl CertificateRenewal {
    /// Requests that arrive meanwhile may name further servers. They are moved to the backlog.
    pub(super) async fn fetch_from(
        &mut self,
        source: &CertificateSource,
        material: &Arc<Material>,
        requests: &mut Requests,
    ) -> Result<Bundle, SourceError> {
        let roots = self.current.roots.clone();
        let mut fetching = pin!(source.bundle(material, &roots));
        let CertificateSource::Remote(mut servers) = source.clone() else { return fetching.await };
        let due = clock::instant(clock::now().after(USUAL_FETCH_TIME));
        let ask = |server| async move {
            sleep_until(due).await;
            timeout(LISTS_TIMEOUT, last_known_revocations(&server, material)).await.ok()?.ok()
        };
        let (mut asked, mut answers) = (Vec::new(), FuturesUnordered::new());
        let fetched = loop {
            // A server that is only busy gets no second request.
            if self.may_lack_revocations {
                for server in servers.drain(..) {
                    if !asked.contains(&server) && asked.len() < MAX_ASKED {
                        asked.push(server.clone());
                        answers.push(ask(server));
                    }
                }
            }
            tokio::select! {
                fetched = &mut fetching => break fetched,
                Some(lists) = answers.next() => self.add_revocations(lists).await,
                Some(request) = requests.recv(), if self.backlog.len() < MAX_BACKLOG => {
                    if let MaintenanceRequest::Servers(more) = &request {
                        servers.extend(more.iter().copied().map(EndpointAddress::Tcp));
                    }
                    self.may_lack_revocations |= matches!(request, MaintenanceRequest::UpdateTrust);
                    self.backlog.push_back(request);
                }
            }
        };
        if fetched.as_ref().is_err_and(SourceError::is_deferred) {
            self.may_lack_revocations = true;
            while let Some(lists) = answers.next().await {
                self.add_revocations(lists).await;
            }
        }
        self.may_lack_revocations &= fetched.is_err();
        fetched
    }

    async fn add_revocations(&mut self, lists: Option<String>) {
        let Some(files) = lists.and_then(|lists| self.current.with_revocations(lists.as_bytes())) else {
            return;
        };
        match self.apply_trust(files).await {
            Ok(()) => tracing::info!("revocations added while the trust bundle is unavailable"),
            Err(problem) => tracing::warn!(problem, "cannot add the revocation lists of a server"),
        }
    }
}

const USUAL_FETCH_TIME: Duration = Duration::from_secs(1);
const LISTS_TIMEOUT: Duration = Duration::from_secs(3);
/// Any member can announce a server.
const MAX_ASKED: usize = 16;
const MAX_BACKLOG: usize = 16;
