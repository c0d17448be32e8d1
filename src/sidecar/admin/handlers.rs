//! Where the features of a sidecar register their answers to the admin API. A feature cannot add a path here, or change who
//! may use one: `endpoints.rs` has the paths, and `dispatch.rs` checks the client before it calls a handler.

use std::{future::ready, net::IpAddr, pin::Pin, sync::Arc};

use bytes::Bytes;
use http::StatusCode;
use serde_json::Value;
use tokio::sync::watch;

use crate::{
    ReloadMode,
    changes::ChangeRequest,
    inspect::InspectRequest,
    relay_messages::{Answer, Relayed},
    response::{AdminResponse, Problem},
};
use outrigger_api::{
    shared::{DryRunReport, IntentionList, PolicyList, RateLimitList, RouteList},
    sidecar::{
        Certificates, ConditionName, DrainReport, EffectiveConfig, GossipKeyList, HealthCheck, KeyringReport,
        MemberList, OperatorChange, OperatorReport, ReloadReport, RemovalReport, RemovalRequest, Renewal,
        ScrapeTargets, ServiceList, Status,
    },
};
use outrigger_membership::KeyringCommand;
use outrigger_store::Store;
use outrigger_store_core::key::Revision;
use outrigger_types::{Credential, Live, RecordKind, operator::Operator};

/// The handlers of a sidecar. The comments between the fields name the crate that registers them.
pub struct Handlers {
    // `diagnostics`
    /// Liveness checks. The process should be restarted if any of them fails.
    pub liveness: View<Vec<HealthCheck>>,
    /// Readiness checks. The sidecar should get no traffic if any of them fails.
    pub readiness: View<Vec<HealthCheck>>,
    /// Names of the current conditions, without details, because this needs no token.
    pub conditions: View<Vec<ConditionName>>,
    /// The status, as shown by `outrigger status`.
    pub status: View<Result<Status, Problem>>,
    /// Services and their endpoints.
    pub services: View<Result<ServiceList, Problem>>,
    /// Evaluates the request that the body describes on the sidecars of its target. The token may be the operator's.
    pub evaluate_request: Action<(Bytes, Option<Credential>), DryRunReport>,
    /// Answers a path that asks other members.
    pub inspect: Action<InspectRequest, AdminResponse>,

    // `changes`
    /// Routes in the order of evaluation.
    pub routes: View<Result<RouteList, Problem>>,
    /// Authorization rules: those in force, and the shared ones.
    pub intentions: View<Result<IntentionList, Problem>>,
    /// Policies of upstream services: those in force, and the shared ones.
    pub policies: View<Result<PolicyList, Problem>>,
    /// Rate limits: those in force, and the shared ones.
    pub rate_limits: View<Result<RateLimitList, Problem>>,
    /// Answers a path that shows or changes what all sidecars share.
    pub change: Action<ChangeRequest, AdminResponse>,
    /// Validates a shared entry that a client writes directly to the store.
    pub check_entry: Action<EntryText, EntryCheck>,
    /// Revision of the shared configuration that requests are served with.
    pub applied_revision: View<watch::Receiver<Revision>>,

    // `certificates`
    /// Certificate chain and trusted roots of the sidecar, without the private key; 404 without mTLS.
    pub certificates: View<Result<Certificates, Problem>>,
    /// Renews the certificates, or reads their files. Continues if the client disconnects.
    pub renew: Action<(), Renewal>,
    /// Removes a machine from the mesh, with the client's access to the store and its token. Continues if the client
    /// disconnects.
    pub remove_member: Action<(RemovalRequest, Option<Store>, Option<Credential>), RemovalReport>,
    /// Adds or ends an operator. Continues if the client disconnects.
    pub change_operators: Action<OperatorOrder, OperatorReport>,

    // `lifecycle`
    /// Asks callers to use other instances, and waits for that. It stays so if the client disconnects.
    pub drain: Action<(), DrainReport>,
    /// Takes requests again after a drain, as soon as the application listens.
    pub cancel_drain: Action<(), DrainReport>,

    // `admin` itself, for the crates that it imports
    /// The members of the mesh; 404 without a mesh.
    pub members: Action<(), MemberList>,
    /// The members as targets for Prometheus; 404 without a mesh.
    pub scrape_targets: Action<(), ScrapeTargets>,
    /// Whether a live member has proved its identity from this address; false without a mesh.
    pub(crate) has_member_at: Action<IpAddr, bool>,
    /// The gossip keys, by their marks; 404 without a mesh.
    pub keyring: View<Result<GossipKeyList, Problem>>,
    /// Changes the keyrings of all members, signed with the operator's token. Continues if the client disconnects.
    pub keyring_command: Action<(KeyringCommand, Option<Credential>), KeyringReport>,
    /// The ticket of a server, if this sidecar needs one to carry out a signed change.
    pub(crate) server_ticket: Action<(), Option<String>>,
    /// Hands a signed change to that server; `None` if it does not know the key.
    pub(crate) relay: Action<Relayed, Option<Answer>>,
    /// Reloads the configuration. Continues if the client disconnects.
    pub reload: Action<ReloadMode, ReloadReport>,

    // `app`
    /// All metrics in the Prometheus text format. Called on a thread that may block.
    pub metrics: View<String>,
    /// All metrics in the OpenMetrics text format, if there are exemplars. Called on a thread that may block.
    pub openmetrics: View<Option<String>>,
    /// The current configuration, without secrets.
    pub config: View<Result<EffectiveConfig, Problem>>,
    /// Name of the sidecar's service, once it has started.
    pub service: View<Option<Arc<str>>>,
    /// The replicated store; `None` without one.
    pub store: View<Result<Option<Store>, Problem>>,
    /// The public keys for which backups are encrypted.
    pub backup_recipients: View<Vec<String>>,
    /// The log level.
    pub log_level: View<String>,
    /// Changes the log level. The old level stays if the new one is invalid.
    pub set_log_level: Action<String, ()>,
}

impl Handlers {
    /// Returns the handlers of a sidecar whose features have not started: it is not ready, and requests get a 503, so
    /// that no client takes something for missing. `reason` says what the sidecar waits for.
    pub fn new(reason: &Arc<Live<String>>) -> Self {
        let not_started = "the sidecar has not started; `outrigger status` shows what it waits for";
        let not_started = &Arc::new(Live::new(Arc::new(not_started.to_owned())));
        Self {
            liveness: View::default(),
            readiness: View::new(reason, |reason| {
                vec![HealthCheck { name: "start".into(), ok: false, detail: reason.load().to_string() }]
            }),
            conditions: View::default(),
            status: View::unavailable(reason),
            services: View::unavailable(reason),
            evaluate_request: Action::unavailable(reason),
            inspect: Action::unavailable(not_started),
            routes: View::unavailable(reason),
            intentions: View::unavailable(reason),
            policies: View::unavailable(reason),
            rate_limits: View::unavailable(reason),
            change: Action::unavailable(reason),
            check_entry: Action::unavailable(reason),
            applied_revision: View(Box::new(|| watch::channel(Revision::default()).1)),
            certificates: View::unavailable(reason),
            renew: Action::unavailable(reason),
            remove_member: Action::unavailable(not_started),
            change_operators: Action::unavailable(not_started),
            drain: Action::unavailable(reason),
            cancel_drain: Action::unavailable(reason),
            members: Action::unavailable(reason),
            scrape_targets: Action::unavailable(reason),
            has_member_at: Action::unavailable(reason),
            keyring: View::unavailable(reason),
            keyring_command: Action::unavailable(reason),
            server_ticket: Action::unavailable(reason),
            relay: Action::unavailable(reason),
            reload: Action::unavailable(reason),
            metrics: View::default(),
            openmetrics: View::default(),
            config: View::unavailable(reason),
            service: View::default(),
            store: View::unavailable(reason),
            backup_recipients: View::default(),
            log_level: View::default(),
            set_log_level: Action::unavailable(reason),
        }
    }
}

/// A handler that reads the state of a feature. It runs on the control runtime and must not block. Documents that grow with
/// the configuration are requested one at a time.
pub struct View<T>(Box<dyn Fn() -> T + Send + Sync>);

impl<T> View<T> {
    /// Makes `read` the handler, in place of the previous one. It is called with `feature`.
    pub fn register<F: Send + Sync + 'static>(
        &mut self,
        feature: &Arc<F>,
        read: impl Fn(&F) -> T + Send + Sync + 'static,
    ) {
        *self = Self::new(feature, read);
    }

    /// Calls the handler.
    pub fn read(&self) -> T {
        self.0()
    }

    fn new<F: Send + Sync + 'static>(
        feature: &Arc<F>,
        read: impl Fn(&F) -> T + Send + Sync + 'static,
    ) -> Self {
        let feature = Arc::clone(feature);
        Self(Box::new(move || read(&feature)))
    }
}

impl<T> View<Result<T, Problem>> {
    fn unavailable(reason: &Arc<Live<String>>) -> Self {
        Self::new(reason, |reason| Err(unavailable(reason)))
    }
}

impl<T: Default + 'static> Default for View<T> {
    fn default() -> Self {
        Self(Box::new(T::default))
    }
}

/// A handler that takes an input `I`, and may wait or change something.
pub struct Action<I, T>(Box<dyn Fn(I) -> ReportFuture<T> + Send + Sync>);

impl<I, T: Send + 'static> Action<I, T> {
    /// Makes `run` the handler, in place of the previous one. It is called with `feature` and the input.
    pub fn register<F, R>(&mut self, feature: &Arc<F>, run: impl Fn(Arc<F>, I) -> R + Send + Sync + 'static)
    where
        F: Send + Sync + 'static,
        R: Future<Output = Result<T, Problem>> + Send + 'static,
    {
        let feature = Arc::clone(feature);
        self.0 = Box::new(move |input| Box::pin(run(Arc::clone(&feature), input)));
    }

    /// Calls the handler. The future borrows nothing, so it can outlive the request.
    pub fn run(&self, input: I) -> ReportFuture<T> {
        self.0(input)
    }

    fn unavailable(reason: &Arc<Live<String>>) -> Self {
        let reason = Arc::clone(reason);
        Self(Box::new(move |_| Box::pin(ready(Err(unavailable(&reason))))))
    }
}

/// A change of the operators, from an operator or with a signature that is still to be checked.
pub struct OperatorOrder {
    /// The change.
    pub change: OperatorChange,
    /// Its client, if that is an operator who may change the mesh. Otherwise it needs the signature of a root.
    pub operator: Option<Operator>,
    /// The store with the client as its author, if this sidecar has one.
    pub store: Option<Store>,
}

/// An entry of shared configuration that a client writes.
#[derive(Clone, Debug)]
pub struct EntryText {
    /// Its kind.
    pub kind: RecordKind,
    /// Its key without the prefix of the kind.
    pub name: String,
    /// Its new value.
    pub text: Bytes,
}

/// What this sidecar says about an [`EntryText`].
#[derive(Clone, Debug)]
pub enum EntryCheck {
    /// The entry can be applied, possibly with warnings.
    Valid(Option<String>),
    /// The entry has errors.
    Invalid {
        /// What sidecars do with the entry, such as `ignored`.
        effect: String,
        /// The errors.
        detail: String,
    },
}

/// Result of an operation: a report, or why nothing was changed.
pub type ReportFuture<T = Value> = Pin<Box<dyn Future<Output = Result<T, Problem>> + Send>>;

fn unavailable(reason: &Live<String>) -> Problem {
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, reason.load().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_sidecar_without_features_is_not_ready_and_gives_its_current_reason() {
        let reason = Arc::new(Live::new(Arc::new("starting".to_owned())));
        let handlers = Handlers::new(&reason);
        reason.swap(Arc::new("waiting for a certificate".to_owned()));

        let expected = Problem::new(StatusCode::SERVICE_UNAVAILABLE, "waiting for a certificate");
        assert_eq!(handlers.drain.run(()).await.err(), Some(expected.clone()));
        assert_eq!(handlers.keyring.read().err(), Some(expected));
        assert!(handlers.readiness.read().iter().any(|check| !check.ok));
    }
}
