//! Follows the DNS names of services: one task for each name, so that a name that fails delays no other. `dns` does a
//! single lookup, and `build` makes endpoints of the answers.

use std::{sync::Arc, time::Duration};

use rustc_hash::FxHashMap;
use tokio::{
    sync::mpsc,
    task::{AbortHandle, JoinSet},
};

use super::{
    dns::{LookupError, Resolution, Resolver},
    failed_lookups::FailedLookups,
    inputs::{Query, Resolved},
};
use outrigger_rt::{Spawner, clock};
use outrigger_snapshot::{ClusterParams, EndpointParams, EndpointSource};
use outrigger_telemetry::metrics::{DnsMetrics, DnsResult, Registry};
use outrigger_types::Backoff;

/// Length of the queue of answers. Tasks wait when it is full, so no answer is lost.
const QUEUE_CAPACITY: usize = 64;
/// Delay after a failed lookup, doubled for each failure. The service's refresh interval may limit it further.
const BACKOFF: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(64) };
/// How long a new configuration waits for DNS.
const INITIAL_LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

type Answer = (Query, Vec<EndpointParams>);

/// The names of the configuration, with their last known addresses. Dropping it ends its tasks.
#[derive(Debug)]
pub(super) struct Lookups {
    resolver: Arc<Resolver>,
    registry: Arc<Registry>,
    failed: FailedLookups,
    resolved: Resolved,
    /// With the refresh interval of each task.
    running: FxHashMap<Query, (Duration, AbortHandle)>,
    tasks: JoinSet<()>,
    sender: mpsc::Sender<Answer>,
    answers: mpsc::Receiver<Answer>,
}

impl Lookups {
    pub(super) fn new(resolver: Arc<Resolver>, registry: Arc<Registry>, failed: FailedLookups) -> Self {
        let (sender, answers) = mpsc::channel(QUEUE_CAPACITY);
        Self {
            resolver,
            registry,
            failed,
            resolved: Resolved::default(),
            running: FxHashMap::default(),
            tasks: JoinSet::new(),
            sender,
            answers,
        }
    }

    pub(super) const fn resolved(&self) -> &Resolved {
        &self.resolved
    }

    /// Resolves the names of `clusters` that have no addresses yet, and returns what is found within a few seconds.
    pub(super) fn resolve_new(
        &self,
        clusters: &[Arc<ClusterParams>],
    ) -> impl Future<Output = Resolved> + use<> {
        let mut running = JoinSet::new();
        for query in queries(clusters).into_keys().filter(|query| !self.resolved.contains_key(query)) {
            let resolver = Arc::clone(&self.resolver);
            Spawner::current().spawn(&mut running, async move {
                // The periodic lookups log failures.
                let answer = resolver.lookup(&query.name, query.port).await.ok()?;
                Some((query, answer.endpoints))
            });
        }
        async move {
            let mut found = Resolved::default();
            let all = async {
                while let Some(done) = running.join_next().await {
                    found.extend(done.ok().flatten());
                }
            };
            if tokio::time::timeout(INITIAL_LOOKUP_TIMEOUT, all).await.is_err() {
                tracing::warn!("some service names are not resolved yet; starting without them");
            }
            found
        }
    }

    /// Follows the names of `clusters` from now on, and no others. `found` is from [`Self::resolve_new`].
    pub(super) fn follow(&mut self, clusters: &[Arc<ClusterParams>], found: Resolved) {
        let desired = queries(clusters);
        // A change of the refresh interval keeps the addresses.
        self.resolved.retain(|query, _| desired.contains_key(query));
        self.resolved.extend(found);
        self.running.retain(|query, (min_refresh, task)| {
            let is_current = desired.get(query) == Some(min_refresh);
            if !is_current {
                task.abort();
                self.failed.clear(query);
            }
            is_current
        });
        while self.tasks.try_join_next().is_some() {}
        for (query, min_refresh) in desired {
            if self.running.contains_key(&query) {
                continue;
            }
            let task = self.tasks.spawn(resolve_periodically(
                Arc::clone(&self.resolver),
                query.clone(),
                min_refresh,
                self.sender.clone(),
                self.failed.clone(),
                DnsMetrics::resolve(&self.registry, &query.service),
            ));
            self.running.insert(query, (min_refresh, task));
        }
    }

    /// Waits until a name has other addresses than before. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        // The channel stays open, because `self` has a sender.
        while let Some((query, endpoints)) = self.answers.recv().await {
            // A reload may have removed the name meanwhile.
            if self.running.contains_key(&query) && self.resolved.get(&query) != Some(&endpoints) {
                let Query { service, name, .. } = &query;
                tracing::info!(%service, %name, endpoints = endpoints.len(), "resolved addresses of the service changed");
                self.resolved.insert(query, endpoints);
                return;
            }
        }
    }
}

/// The names of `clusters`, each with the shortest time between its lookups.
fn queries(clusters: &[Arc<ClusterParams>]) -> FxHashMap<Query, Duration> {
    let mut queries = FxHashMap::default();
    for cluster in clusters {
        match &cluster.source {
            EndpointSource::Dns { name, port, min_refresh } => {
                queries.insert(Query::new(&cluster.name, name, *port), *min_refresh);
            }
            EndpointSource::Named { names, min_refresh, .. } => {
                for named in names {
                    queries.insert(Query::new(&cluster.name, &named.host, Some(named.port)), *min_refresh);
                }
            }
            EndpointSource::Static(_) | EndpointSource::Mesh => {}
        }
    }
    queries
}

async fn resolve_periodically(
    resolver: Arc<Resolver>,
    query: Query,
    min_refresh: Duration,
    answers: mpsc::Sender<Answer>,
    failed: FailedLookups,
    metrics: DnsMetrics,
) {
    let service = &query.service;
    let mut failures: u32 = 0;
    let mut last_logged: Option<LookupError> = None;
    let mut ignored = 0;
    loop {
        let (failure, answer) = match resolver.lookup(&query.name, query.port).await {
            Ok(mut answer) => (answer.failure.take(), Some(answer)),
            Err(failure) => (Some(failure), None),
        };
        metrics.record_lookup(failure.as_ref().map_or(DnsResult::Ok, |failure| failure.error.result()));
        let wait = if let Some(unresolved) = &failure {
            failed.record(&query, describe_lookup_error(unresolved), clock::wall());
            log_lookup_error(service, unresolved, &mut last_logged);
            failures = failures.saturating_add(1);
            BACKOFF.delay(failures).min(min_refresh.max(BACKOFF.first))
        } else {
            failures = 0;
            failed.clear(&query);
            if let Some(LookupError { name, .. }) = last_logged.take() {
                let endpoints = answer.as_ref().map(|answer| answer.endpoints.len());
                tracing::info!(%service, name, endpoints, "service name resolved again");
            }
            answer.as_ref().map_or(min_refresh, |answer| answer.ttl.max(min_refresh))
        };
        if let Some(Resolution { endpoints, ignored: left_out, .. }) = answer {
            if left_out > 0 && ignored == 0 {
                let used = endpoints.len();
                tracing::warn!(%service, used, left_out, "service name resolves to too many addresses; ignoring the rest");
            }
            ignored = left_out;
            if answers.send((query.clone(), endpoints)).await.is_err() {
                return;
            }
        }
        tokio::time::sleep(wait).await;
    }
}

/// Logs a failed lookup, unless the same failure was logged last.
fn log_lookup_error(service: &str, unresolved: &LookupError, last_logged: &mut Option<LookupError>) {
    if last_logged.as_ref().is_some_and(|last_logged| is_same_failure(last_logged, unresolved)) {
        return;
    }
    let LookupError { name, servers, error } = unresolved;
    tracing::warn!(
        service, name, ?servers, answer = error.result().as_str(), %error,
        "cannot resolve service name; keeping the last known addresses"
    );
    *last_logged = Some(unresolved.clone());
}

/// Describes a failed lookup: the name, the servers and the cause.
fn describe_lookup_error(LookupError { name, servers, error }: &LookupError) -> String {
    let by_servers = if servers.is_empty() { String::new() } else { format!(" by {}", servers.join(", ")) };
    format!("cannot resolve {name}{by_servers}: {error}")
}

/// Whether two lookups failed for the same reason, regardless of the exact message.
fn is_same_failure(one: &LookupError, other: &LookupError) -> bool {
    one.name == other.name && one.error.result() == other.error.result()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dns::DnsError;

    #[test]
    fn a_lookup_failure_is_reported_only_when_its_name_or_error_kind_changes() {
        let failed = |name: &str, error| LookupError { name: name.to_owned(), servers: Vec::new(), error };
        let unreachable = |text: &str| failed("db.test.", DnsError::Unreachable(text.to_owned()));
        let mut last_logged = None;
        let mut is_logged = |unresolved: LookupError| {
            let before = last_logged.clone();
            log_lookup_error("db", &unresolved, &mut last_logged);
            last_logged != before
        };
        assert!(is_logged(unreachable("try 1")) && !is_logged(unreachable("try 2")));
        assert!(
            is_logged(failed("db.test.", DnsError::NoSuchName))
                && is_logged(failed("web.test.", DnsError::NoSuchName))
        );
        assert!(!is_logged(failed("web.test.", DnsError::NoSuchName)));
    }
}
