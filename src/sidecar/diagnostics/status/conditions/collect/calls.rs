//! Collects what the sidecar sees of its application, and of the services that the application calls.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::{Collector, error};
use crate::{
    diagnosis::{
        detect::{LARGE_PERCENT, is_many},
        observations::{self, Application, Call, Error, Outage, Source, Time, Traffic, Trouble, Way, harmed},
    },
    status::{
        conditions::{recent_calls::is_deleted, trend::Trend, trouble::AVOIDED_MEMORY},
        endpoint_state::{state_reason, unix, wall_time},
        node_names::NodeNames,
    },
};
use outrigger_api::sidecar::{ConnectionCounts, RequestCounts, ServiceCalls};
use outrigger_directory::PASSTHROUGH;
use outrigger_membership::MemberState;
use outrigger_snapshot::{Cluster, Destination, Endpoint, EndpointSource, Protocol, RouteAction};
use outrigger_types::{Direction, EndpointState, kubernetes::PodState};

impl Collector<'_> {
    pub(super) fn application(&self) -> Option<Application> {
        /// Shorter than the silence from which an endpoint hangs.
        const JUST_NOW: Duration = Duration::from_secs(4);
        self.running.inbound?;
        let inbound = &self.snapshot.inbound;
        let endpoint = inbound.cluster.endpoints.first()?;
        let check = (!endpoint.live.is_healthy()).then(|| endpoint.live.health_result());
        let is_current = self.history.was_in_service || self.parts.state.is_draining();
        let refusal = if is_current { self.history.application_error.clone() } else { None };
        let pod = self.pod_state();
        let responded_at = endpoint.live.waits().read().responded_at;
        let is_listed = pod == Some(PodState::Ready) || !inbound.has_all_ports;
        let works = refusal.is_none() && check.is_none() && is_listed && !self.running.awaits_application;
        Some(Application {
            address: endpoint.label.to_string(),
            port: inbound.port(),
            has_never_worked: !self.history.has_application_worked && !works,
            refusal,
            failed_check: check
                .filter(|_| !endpoint.live.awaits_check())
                .map(|check| error("", check.reason.as_deref().unwrap_or("no result yet"), check.since)),
            is_pod_unready: pod == Some(PodState::NotReady) && self.running.awaited.is_none(),
            holds_and_answers: endpoint.live.in_flight() > 0
                && responded_at.is_some_and(|at| self.is_within(at, JUST_NOW)),
            trouble: self.trouble(endpoint),
            traffic: self.traffic(&inbound.cluster, Some(self.history.trends.inbound())),
        })
    }

    /// Only Services of the pod's namespace count: any other could list its address.
    fn pod_state(&self) -> Option<PodState> {
        let namespace = self.snapshot.names.as_ref()?.namespace.as_deref()?;
        let own = self.running.bundle.mesh.as_ref()?.advertise?.ip();
        let services = self.snapshot.kubernetes.as_ref()?.by_name();
        let local = services.filter(|(name, _)| name.rsplit_once('.').is_some_and(|(_, of)| of == namespace));
        let pods = local.flat_map(|(_, service)| &service.pods).filter(|pod| pod.ip == own);
        pods.map(|pod| pod.state).max_by_key(|state| *state == PodState::NotReady)
    }

    pub(super) fn calls(&self) -> Vec<Call> {
        let lookups = self.parts.failed_lookups.all();
        let mut calls = Vec::new();
        for cluster in self.services() {
            let lookup = lookups.get(&cluster.params.name);
            if lookup.is_some() || !self.is_idle(cluster) {
                let failed_lookup = lookup.map(|failed| error("", &failed.error, Some(failed.since)));
                calls.push(Call { failed_lookup, ..self.call(cluster) });
            }
        }
        let missing = self.missing_services().into_iter();
        calls.extend(missing.map(|service| self.with_members(Call { service, ..Call::default() }, None)));
        calls.extend(self.history.addresses.calls());
        calls.extend(self.harmed_connections());
        calls
    }

    /// The names that the application needs, and under which the mesh knows no service.
    pub(crate) fn missing_services(&self) -> Vec<String> {
        let Some(names) = &self.snapshot.names else { return Vec::new() };
        let mut needed =
            self.parts.state.recent.missing.needed(|name| self.snapshot.has_routes_for_name(name), self.now);
        needed.retain(|name| {
            !names.services.contains_key(&**name) && !names.tcp_services.contains_key(&**name)
        });
        needed
    }

    pub(crate) fn idle_services(&self) -> Vec<Call> {
        self.services().filter(|cluster| self.is_idle(cluster)).map(|cluster| self.call(cluster)).collect()
    }

    /// The services in the file, and those that were called lately.
    fn services(&self) -> impl Iterator<Item = &Arc<Cluster>> {
        self.snapshot.clusters_in_use().filter(|cluster| self.concerns(cluster))
    }

    fn concerns(&self, cluster: &Cluster) -> bool {
        self.history.recent_calls.concerns(&self.snapshot, cluster, self.now)
    }

    fn is_idle(&self, cluster: &Cluster) -> bool {
        let traffic = self.outbound_traffic(cluster);
        let is_well = |endpoint: &Arc<Endpoint>| {
            self.outage(endpoint, &traffic).is_none()
                && self.trouble(endpoint).is_none()
                && !self.history.mirrored.gets_only_copies(endpoint)
        };
        let has_calls = traffic.requests.total > 0 || traffic.attempts > 0 || traffic.queue.is_some();
        !has_calls && !cluster.endpoints.is_empty() && cluster.endpoints.iter().all(is_well)
    }

    fn call(&self, cluster: &Cluster) -> Call {
        let params = &cluster.params;
        let traffic = self.outbound_traffic(cluster);
        let port = self.snapshot.kubernetes.as_ref().and_then(|services| services.named(&params.name));
        let source = match (&params.source, port) {
            (EndpointSource::Static(_), _) => Source::List,
            (_, Some(port)) => Source::Pods(port.service.pods.len()),
            (EndpointSource::Mesh, _) if is_deleted(&self.snapshot, cluster) => Source::DeletedService,
            (EndpointSource::Mesh, _) if params.instances_of.is_some() => Source::OtherMembers,
            (EndpointSource::Mesh, _) => Source::Members,
            _ => Source::Dns,
        };
        let endpoints = cluster.endpoints.iter().filter_map(|endpoint| {
            let gets_only_copies = self.history.mirrored.gets_only_copies(endpoint);
            let outage = self.outage(endpoint, &traffic).filter(|_| !gets_only_copies);
            let trouble = self.trouble(endpoint);
            let is_notable = outage.is_some() || trouble.is_some() || gets_only_copies;
            (is_notable || source != Source::Members).then(|| observations::Endpoint {
                address: endpoint.label.to_string(),
                node: if is_notable { self.node_at(endpoint).map(str::to_owned) } else { None },
                version: endpoint.tags.version().map(str::to_owned),
                is_standby: cluster.is_standby(endpoint)
                    || cluster.versions.as_ref().is_some_and(|versions| versions.keeps_out(endpoint)),
                gets_only_copies,
                outage,
                trouble,
            })
        });
        let call = Call {
            service: params.name.to_string(),
            source,
            endpoint_count: cluster.endpoints.len(),
            versions: version_counts(cluster),
            may_be_off: !params.wait_for_instance.is_zero(),
            endpoints: endpoints.collect(),
            check_port: params
                .health_check
                .as_ref()
                .and_then(|check| check.port)
                .filter(|_| cluster.endpoints.iter().all(|one| one.check_port.is_none())),
            panic_threshold: params.panic_threshold_percent.filter(|_| cluster.live.in_panic()),
            split_route: (traffic.requests.failed > 0).then(|| self.split_route(cluster)).flatten(),
            traffic,
            ..Call::default()
        };
        let has_problem =
            call.endpoint_count == 0 || call.endpoints.iter().any(|endpoint| endpoint.outage.is_some());
        match source {
            Source::Members | Source::OtherMembers if has_problem => self.with_members(call, Some(cluster)),
            _ => call,
        }
    }

    /// A route without `failover` that has a side at `cluster` where no endpoint works, and another side where one does.
    fn split_route(&self, cluster: &Cluster) -> Option<String> {
        let works = |side: &Destination| {
            let mut endpoints = side.cluster.selection(side.selection).endpoints();
            endpoints.any(|one| one.state(self.now) == EndpointState::Healthy && one.live.is_reachable())
        };
        let found = self.snapshot.built_routes().find(|route| {
            let RouteAction::Forward(forward) = &route.action else { return false };
            let sides = forward.destinations.iter().zip(&forward.shares);
            let mut sides = sides
                .filter(|(side, share)| share.weight > 0 && side.fallback.is_none())
                .map(|(side, _)| side);
            !forward.failover
                && sides.clone().any(|side| side.cluster.params.name == cluster.params.name && !works(side))
                && sides.any(works)
        });
        found.map(|route| route.name.to_string())
    }

    /// Adds the members of the service that are not among its endpoints.
    fn with_members(&self, mut call: Call, cluster: Option<&Cluster>) -> Call {
        let service = cluster.map_or(&*call.service, |cluster| cluster.params.member_service());
        let endpoints = cluster.into_iter().flat_map(|cluster| &cluster.endpoints);
        let listed: Vec<_> = endpoints.filter_map(|endpoint| self.node_at(endpoint)).collect();
        for member in &self.view.members {
            let Some(facts) = member.facts.as_ref().filter(|facts| *facts.service == *service) else {
                continue;
            };
            let is_selected = cluster.is_none_or(|cluster| facts.tags.contains_all(&cluster.params.subset));
            if is_selected
                && facts.endpoint.is_some()
                && !listed.contains(&&*facts.node)
                && !self.view.is_replaced(member)
            {
                let has_left = member.state == MemberState::Left;
                let list = if has_left { &mut call.left_members } else { &mut call.unused_members };
                list.push(facts.node.to_string());
            }
        }
        call
    }

    /// One for each service and port, so that a busy port does not hide another.
    fn harmed_connections(&self) -> impl Iterator<Item = Call> {
        let mut ports = BTreeMap::<_, RequestCounts>::new();
        for row in self.connections.iter().filter(|row| row.ends().direction == Direction::Outbound) {
            let ends = row.ends();
            let service = match ends.peer {
                "" => None,
                // Outside the mesh and the cluster, clients try addresses that they do not need.
                PASSTHROUGH => {
                    ends.endpoint.parse().ok().and_then(|at| self.snapshot.name_in_cluster(at, ends.endpoint))
                }
                service => Some(service),
            };
            if let Some(service) = service {
                add(
                    ports.entry((service, ends.port)).or_default(),
                    row.recent.connections,
                    row.recent.unserved,
                    row.recent.denied,
                );
            }
        }
        ports.into_iter().filter(|(_, counts)| harmed(counts) > 0).map(|((service, port), requests)| Call {
            service: service.to_owned(),
            way: Way::Connections,
            place: (port != 0).then(|| port.to_string()),
            traffic: Traffic { requests, is_tcp: true, ..Traffic::default() },
            ..self.snapshot.cluster(service).map(|cluster| self.call(cluster)).unwrap_or_default()
        })
    }

    /// The services with problems come first, and idle ones last.
    pub(crate) fn table(&self, connections: &[ConnectionCounts]) -> Vec<ServiceCalls> {
        const MAX_ROWS: usize = 20;
        let mut rows = Vec::new();
        for cluster in self.snapshot.clusters_in_use() {
            let name = &*cluster.params.name;
            let traffic = self.outbound_traffic(cluster);
            let is_broken = |(trouble, _): (Trouble, _)| {
                trouble.is_confirmed() && !matches!(trouble, Trouble::Slow { .. })
            };
            let in_use =
                cluster.endpoints.iter().filter(|endpoint| self.outage(endpoint, &traffic).is_none());
            let usable = in_use.filter(|endpoint| !self.trouble(endpoint).is_some_and(is_broken)).count();
            let mut requests = traffic.requests;
            if requests == RequestCounts::default() {
                let outbound = connections
                    .iter()
                    .filter(|row| row.direction.as_deref() == Some(Direction::Outbound.as_str()));
                outbound
                    .filter(|row| row.to == name)
                    .for_each(|row| add(&mut requests, row.total, row.failed, row.denied));
            }
            let median = self.history.trends.outbound(name).and_then(Trend::median);
            if self.concerns(cluster) || (usable > 0 && usable == cluster.endpoints.len()) {
                rows.push(ServiceCalls {
                    service: name.to_owned(),
                    endpoints: cluster.endpoints.len(),
                    usable,
                    median_ms: median.map(|median| median.as_secs_f64() * 1000.0),
                    attempts: traffic.attempts,
                    failed: traffic.failed_attempts,
                    requests,
                });
            }
        }
        rows.sort_by_key(|row| {
            (
                harmed(&row.requests) == 0,
                row.usable == row.endpoints,
                row.failed == 0,
                row.requests.total == 0,
            )
        });
        rows.truncate(MAX_ROWS);
        rows
    }

    fn outbound_traffic(&self, cluster: &Cluster) -> Traffic {
        self.traffic(cluster, self.history.trends.outbound(&cluster.params.name))
    }

    fn traffic(&self, cluster: &Cluster, trend: Option<&Trend>) -> Traffic {
        let mut traffic = trend.map(Trend::traffic).unwrap_or_default();
        traffic.is_tcp = cluster.params.protocol == Protocol::Tcp;
        for (trouble, _) in cluster.endpoints.iter().filter_map(|endpoint| self.trouble(endpoint)) {
            if let Trouble::Silent { stuck, .. } | Trouble::Stalled { stuck, .. } = trouble {
                traffic.requests.stuck += stuck;
            }
        }
        traffic
    }

    /// Why an endpoint gets no requests at present; `None` if it does. `traffic` is that of its service.
    fn outage(&self, endpoint: &Endpoint, traffic: &Traffic) -> Option<(Outage, Error)> {
        let state = endpoint.state(self.now);
        let waits = endpoint.live.waits().read();
        let has_just_failed =
            waits.failures > 0 && waits.responded_at.is_some_and(|at| self.is_within(at, AVOIDED_MEMORY));
        // The breaker of the last endpoint stays closed, whatever happens.
        let is_failing = is_many(traffic.failed_attempts, traffic.attempts, LARGE_PERCENT);
        let outage = match state {
            EndpointState::Healthy if endpoint.live.is_reachable() || !is_failing => return None,
            EndpointState::Unhealthy if endpoint.live.awaits_check() => return None,
            EndpointState::Unhealthy => Outage::Unhealthy,
            EndpointState::Ejected => Outage::Ejected,
            _ if !endpoint.live.is_reachable() => Outage::Unreachable,
            // The next request probes it, and none has failed lately.
            EndpointState::HalfOpen if !has_just_failed => return None,
            EndpointState::Healthy | EndpointState::HalfOpen | EndpointState::Open => Outage::BreakerOpen,
        };
        let (reason, since) = state_reason(endpoint, state);
        Some((outage, error("", &reason.unwrap_or_default(), since)))
    }

    fn trouble(&self, endpoint: &Endpoint) -> Option<(Trouble, Time)> {
        let found = self.history.troubles.of(endpoint);
        found
            .filter(|_| !self.history.mirrored.gets_only_copies(endpoint))
            .map(|(trouble, since)| (trouble, unix(wall_time(since))))
    }

    fn node_at(&self, endpoint: &Endpoint) -> Option<&str> {
        self.node_names
            .get_or_init(|| NodeNames::of(self.parts.membership.as_ref(), &self.snapshot))
            .at(&endpoint.label)
    }
}

fn version_counts(cluster: &Cluster) -> Vec<(String, usize)> {
    /// More are a tag that differs for each instance, and would not fit an answer.
    const MAX_VERSIONS: usize = 16;
    let mut counts = BTreeMap::<&str, usize>::new();
    for endpoint in &cluster.endpoints {
        *counts.entry(endpoint.tags.version().unwrap_or_default()).or_default() += 1;
    }
    let is_wanted = (2..=MAX_VERSIONS).contains(&counts.len());
    counts.into_iter().filter(|_| is_wanted).map(|(version, count)| (version.to_owned(), count)).collect()
}

/// Counts connections like requests. One that was opened earlier may fail now.
fn add(sum: &mut RequestCounts, total: u64, failed: u64, denied: u64) {
    for (sum, more) in
        [(&mut sum.total, total.max(failed + denied)), (&mut sum.failed, failed), (&mut sum.denied, denied)]
    {
        *sum = sum.saturating_add(u32::try_from(more).unwrap_or(u32::MAX));
    }
}
