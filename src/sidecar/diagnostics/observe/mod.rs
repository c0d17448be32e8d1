//! The whole mesh from any sidecar: `/v1/mesh/…`, which serves the commands `status --all`, `top`, `tap` and `explain` by ID. The
//! sidecar that is asked puts one question to all members, itself included, and combines their answers.

mod figures;
mod recent;
mod requests;
mod status;
mod traffic;
mod versions;

use std::sync::Arc;

use serde::Serialize;

use self::recent::Recent;
pub use self::{figures::format_millis, requests::parse_status, status::replay};
use crate::{diagnosis::mesh, members::Sidecar};
use outrigger_admin::{
    Problem,
    inspect::{InspectRequest, View},
    query::parse_flag,
    response::{self, AdminResponse},
};
use outrigger_api::{API, Document, mesh::MeshStatus};
use outrigger_journal::LEASE;
use outrigger_process::state::Process;
use outrigger_rt::{Phase, clock};

/// Asks the members of the mesh, and answers them.
pub(crate) struct Observer {
    pub(crate) sidecar: Arc<Sidecar>,
    status: Recent<MeshStatus>,
    traffic: Recent<traffic::Reports>,
}

impl Observer {
    /// Starts to answer other members.
    pub(crate) fn start(sidecar: Arc<Sidecar>, process: &mut Process) -> Arc<Self> {
        sidecar.serve::<status::Question>(process);
        sidecar.serve::<traffic::Question>(process);
        sidecar.serve::<requests::Question>(process);
        let observer = Arc::new(Self { sidecar, status: Recent::default(), traffic: Recent::default() });
        let own = Arc::clone(&observer);
        process.spawn_until(Phase::Stopped, "closed views", async move {
            loop {
                tokio::time::sleep(LEASE).await;
                own.sidecar.parts.state.journal.expire(clock::now());
                own.status.clear();
                own.traffic.clear();
            }
        });
        observer
    }

    /// Answers a request to the admin API, within two seconds.
    ///
    /// # Errors
    /// 400 for an invalid parameter, 404 for an unknown member.
    pub(crate) async fn respond(
        &self,
        view: View,
        request: InspectRequest,
    ) -> Result<AdminResponse, Problem> {
        let InspectRequest { name, mut query, token, .. } = request;
        let sidecar = &*self.sidecar;
        // Only a pod sees more of status and traffic with the token. Those answers are not shared with other viewers.
        let widening = token.as_ref().filter(|_| sidecar.parts.state.tenants.is_pod(&sidecar.service()));
        Ok(match view {
            View::Status => {
                let saves = query.take_as("observations", "true or false", parse_flag)?;
                query.finish()?;
                if saves == Some(true) {
                    let survey = status::survey(sidecar, widening).await;
                    let observations = serde_json::to_value(&survey).ok();
                    return Ok(compact(&MeshStatus { observations, ..mesh::status(&survey) }));
                }
                let gathering = async { mesh::status(&status::survey(sidecar, widening).await) };
                compact(&*if widening.is_some() {
                    Arc::new(gathering.await)
                } else {
                    self.status.or_fetch(gathering).await
                })
            }
            View::Traffic => compact(&traffic::gather(self, query, widening).await?),
            View::Tap => compact(&requests::tap(sidecar, query, token.as_ref()).await?),
            View::Requests => compact(&requests::latest(sidecar, query, token.as_ref()).await?),
            View::Request => {
                query.finish()?;
                response::document(&requests::follow(sidecar, name, token.as_ref()).await?)
            }
        })
    }
}

/// A document without indentation and sorted keys, which would cost more than the rest: these are large, and polled.
fn compact<T: Document>(document: &T) -> AdminResponse {
    #[derive(Serialize)]
    #[serde(rename_all = "camelCase")]
    struct Named<'a, T> {
        api_version: &'static str,
        kind: Option<&'static str>,
        #[serde(flatten)]
        document: &'a T,
    }
    let text =
        serde_json::to_string(&Named { api_version: API, kind: T::KIND, document }).unwrap_or_default();
    response::content("application/json", text + "\n")
}
