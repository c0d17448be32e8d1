//! The whole mesh from any sidecar: `/v1/mesh/…`, which serves the commands `status --all`, `top`, `tap` and `explain` by ID. The
//! sidecar that is asked puts one question to all members, itself included, and combines their answers.

mod figures;
mod members;
mod requests;
mod status;
mod traffic;

use std::sync::Arc;

use serde::{Serialize, de::DeserializeOwned};

use self::members::{Recent, Topic};
pub use self::{figures::format_millis, requests::parse_status, status::replay};
use crate::{
    diagnosis::mesh,
    status::{
        conditions::{Conditions, Parts},
        node_names::NodeNames,
    },
};
use outrigger_admin::{
    Problem,
    inspect::{InspectRequest, View},
    query::parse_flag,
    response::{self, AdminResponse},
};
use outrigger_api::{API, Document, mesh::MeshStatus};
use outrigger_journal::LEASE;
use outrigger_process::{queries::answer_members, state::Process};
use outrigger_rt::{Phase, clock};

/// Asks the members of the mesh, and answers them.
pub struct Observer {
    parts: Arc<Parts>,
    conditions: Arc<Conditions>,
    status: Recent<MeshStatus>,
    traffic: Recent<traffic::Reports>,
}

impl Observer {
    /// Starts to answer other members.
    pub fn start(parts: Arc<Parts>, conditions: Arc<Conditions>, process: &mut Process) -> Arc<Self> {
        let observer =
            Arc::new(Self { parts, conditions, status: Recent::default(), traffic: Recent::default() });
        observer.serve(&status::TOPIC, process);
        observer.serve(&traffic::TOPIC, process);
        observer.serve(&requests::TOPIC, process);
        let own = Arc::clone(&observer);
        process.spawn_until(Phase::Stopped, "closed views", async move {
            loop {
                tokio::time::sleep(LEASE).await;
                own.parts.state.journal.expire(clock::now());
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
    pub async fn respond(&self, view: View, request: InspectRequest) -> Result<AdminResponse, Problem> {
        let InspectRequest { name, mut query, token, .. } = request;
        // Only a pod sees more of status and traffic with the token. Those answers are not shared with other viewers.
        let widening = token.as_ref().filter(|_| self.parts.state.tenants.is_pod(&self.service()));
        Ok(match view {
            View::Status => {
                let saves = query.take_as("observations", "true or false", parse_flag)?;
                query.finish()?;
                if saves == Some(true) {
                    let survey = status::survey(self, widening).await;
                    let observations = serde_json::to_value(&survey).ok();
                    return Ok(compact(&MeshStatus { observations, ..mesh::status(&survey) }));
                }
                let gathering = async { mesh::status(&status::survey(self, widening).await) };
                compact(&*if widening.is_some() {
                    Arc::new(gathering.await)
                } else {
                    self.status.or_fetch(gathering).await
                })
            }
            View::Traffic => compact(&traffic::gather(self, query, widening).await?),
            View::Tap => compact(&requests::tap(self, query, token.as_ref()).await?),
            View::Requests => compact(&requests::latest(self, query, token.as_ref()).await?),
            View::Request => {
                query.finish()?;
                response::document(&requests::follow(self, name, token.as_ref()).await?)
            }
        })
    }

    fn serve<Q, A>(self: &Arc<Self>, topic: &'static Topic<Q, A>, process: &mut Process)
    where
        Q: DeserializeOwned + Send,
        A: Serialize + Send,
    {
        let Some(mesh) = self.parts.membership.clone() else { return };
        let own = Arc::clone(self);
        let answering =
            answer_members(mesh, Arc::clone(&self.parts.state), topic.name, move |question: Q, asker| {
                let role = if asker.is_operator { members::Role::Operator } else { members::Role::Member };
                let own = Arc::clone(&own);
                async move {
                    if topic.name == status::TOPIC.name {
                        own.refresh_ports().await;
                    }
                    (topic.answer)(&own, &question, role)
                }
            });
        process.spawn_until(Phase::Stopped, topic.name, answering);
    }

    async fn refresh_ports(&self) {
        if let Some(checks) = &self.conditions.ports {
            checks.refresh().await;
        }
    }

    fn service(&self) -> Arc<str> {
        Arc::clone(&self.parts.cell.load().inbound.cluster.params.name)
    }

    fn node(&self) -> String {
        self.parts.state.running().bundle.node().to_string()
    }

    fn node_names(&self) -> NodeNames {
        NodeNames::of(self.parts.membership.as_ref(), &self.parts.cell.load())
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
