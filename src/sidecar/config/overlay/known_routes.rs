//! Shared routes that are read only once. A large mesh has thousands of them, and each change of one entry would otherwise
//! read them all again, on every sidecar. Most depend only on the file and the default policy, so the result stays with the
//! record, and the much larger tree of its text is dropped.

use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use http::Method;
use rustc_hash::{FxHashMap, FxHashSet};

use super::{Base, CombinedConfig, Record, RecordKind, RecordStatus, index::Index};
use outrigger_policy::route::{Action, HostPattern, RouteParams};
use outrigger_snapshot::{ClusterParams, Protocol};
use outrigger_types::kubernetes::is_port_name;

/// What was last found out about the text of a route.
#[derive(Debug, Default)]
pub(super) struct LastReading(Mutex<Option<(Arc<Surroundings>, Reading)>>);

/// All that the reading of a route depends on.
#[derive(Debug)]
struct Surroundings {
    /// Stands for the file.
    index: Arc<Index>,
    /// Text of the policy for all services.
    default: Option<Bytes>,
}

/// What a route means to this sidecar.
#[derive(Clone, Debug)]
pub(super) enum Reading {
    /// It applies. Its services have these settings, unless they have a policy. Ports of Kubernetes Services are left out if
    /// they have the settings of any service that is called by its name.
    Here(Arc<RouteParams>, Arc<[Arc<ClusterParams>]>),
    /// It is for other sidecars.
    Elsewhere,
    /// It must be read together with the file and the other records.
    Open,
}

/// The reading of each of some records. The default has none.
#[derive(Debug, Default)]
pub(super) struct KnownRoutes(Vec<Reading>);

impl KnownRoutes {
    /// Reads the routes among `records` that are new or have new surroundings. Those in `checked` stay open, because only
    /// then their warnings are known.
    pub(super) fn read(base: &Base, records: &[Record], checked: &[&Record]) -> Self {
        let checked = route_names(checked);
        let routes = records.iter().enumerate();
        let routes: Vec<_> = routes
            .filter(|(_, one)| one.kind == RecordKind::Route && !checked.contains(&*one.name))
            .collect();
        if routes.len() < BATCH {
            return Self::default();
        }
        let default = records.iter().find(|record| record.is_default());
        let now = Arc::new(Surroundings {
            index: Arc::clone(base.index()),
            default: default.map(|one| one.text.clone()),
        });
        let (mut known, mut new) = (Self(vec![Reading::Open; records.len()]), Vec::new());
        for (at, record) in routes {
            match record.parsed.route.valid_in(&now) {
                Some(reading) => known.0[at] = reading,
                None => new.push((at, record)),
            }
        }
        // With a default policy, each batch reads the whole file.
        for batch in new.chunks(BATCH.max(base.bundle().directory.routes.len())) {
            // Copies, so that the records do not keep the trees.
            let copies =
                batch.iter().map(|(_, one)| Record::new(one.kind, Arc::clone(&one.name), one.text.clone()));
            let copies: Vec<Record> = copies.chain(default.cloned()).collect();
            let combined = base.apply_open_records(&copies, &[], &Self::default());
            for ((at, record), reading) in batch.iter().zip(readings(base, &copies, &combined)) {
                known.0[*at] = record.parsed.route.replace(&now, reading);
            }
        }
        known
    }

    /// The reading of the record at `index`.
    pub(super) fn get(&self, index: usize) -> &Reading {
        self.0.get(index).unwrap_or(&Reading::Open)
    }

    /// Whether one of the routes sends requests to `service`.
    pub(super) fn send_to(&self, service: &str) -> bool {
        self.0.iter().any(|reading| {
            matches!(reading, Reading::Here(_, services) if services.iter().any(|one| *one.name == *service))
        })
    }

    /// Opens the routes on which other records turn out to depend, given that `records` have become `combined` without them.
    /// Returns whether there were any.
    pub(super) fn open_related(
        &mut self,
        records: &[Record],
        checked: &[&Record],
        combined: &CombinedConfig,
    ) -> bool {
        let directory = &combined.bundle.directory;
        let lacks_default = has_rejected_default(records, combined);
        // Only tunnels seemed to lead to these.
        let tcp = directory.clusters.iter().filter(|one| one.protocol == Protocol::Tcp);
        let tcp: FxHashSet<&str> = tcp.map(|one| &*one.name).collect();
        // A route can only be shadowed by one with its hosts.
        let checked = route_names(checked);
        let checked = directory.routes.iter().filter(|route| checked.contains(&*route.name));
        let checked_hosts: FxHashSet<&str> = checked.flat_map(|route| hosts(route)).collect();
        let is_related = |reading: &&mut Reading| match &**reading {
            Reading::Here(route, _) => {
                lacks_default
                    || service_names(route).any(|name| tcp.contains(&**name))
                    || hosts(route).any(|host| checked_hosts.contains(host))
            }
            Reading::Elsewhere | Reading::Open => false,
        };
        let mut has_opened = false;
        for reading in self.0.iter_mut().filter(is_related) {
            (*reading, has_opened) = (Reading::Open, true);
        }
        has_opened
    }

    /// Adds the routes that are applied to `combined`, with their services.
    pub(super) fn add_to(self, combined: &mut CombinedConfig) {
        let directory = &mut combined.bundle.directory;
        let mut present: FxHashSet<Arc<str>> =
            directory.clusters.iter().map(|one| Arc::clone(&one.name)).collect();
        for (reading, status) in self.0.into_iter().zip(&combined.statuses) {
            if let (Reading::Here(route, services), RecordStatus::Applied(_)) = (reading, status) {
                directory.routes.push(route);
                directory
                    .clusters
                    .extend(services.iter().filter(|one| present.insert(Arc::clone(&one.name))).cloned());
            }
        }
        if let Some(shared) = directory.routes.get_mut(directory.in_file.routes..) {
            shared.sort_by(|one, other| one.name.cmp(&other.name));
        }
    }
}

impl LastReading {
    fn valid_in(&self, now: &Surroundings) -> Option<Reading> {
        let last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (then, reading) = last.as_ref()?;
        (Arc::ptr_eq(&then.index, &now.index) && then.default == now.default).then(|| reading.clone())
    }

    /// Returns what it has stored. Equal parts stay the same in memory, because the running configuration has those.
    fn replace(&self, now: &Arc<Surroundings>, mut reading: Reading) -> Reading {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let (Some((_, Reading::Here(old_route, old_services))), Reading::Here(route, services)) =
            (&*last, &mut reading)
        {
            if old_route == route {
                *route = Arc::clone(old_route);
            }
            if old_services == services {
                *services = Arc::clone(old_services);
            }
        }
        *last = Some((Arc::clone(now), reading.clone()));
        reading
    }
}

/// The readings of `records`, which have become `combined`.
fn readings(base: &Base, records: &[Record], combined: &CombinedConfig) -> Vec<Reading> {
    let directory = &combined.bundle.directory;
    let routes = directory.routes.iter().skip(directory.in_file.routes);
    let routes: FxHashMap<&str, _> = routes.map(|route| (&*route.name, route)).collect();
    let discovered = directory.clusters.iter().filter(|one| !base.knows_service(&one.name));
    let discovered: FxHashMap<&str, _> = discovered.map(|one| (&*one.name, one)).collect();
    // `directory` creates these when they are called.
    let is_implied = |service: &ClusterParams| {
        let unnamed =
            |template: &ClusterParams| ClusterParams { name: Arc::clone(&template.name), ..service.clone() };
        is_port_name(&service.name)
            && directory.by_name.as_ref().is_some_and(|by_name| unnamed(&by_name.service) == by_name.service)
    };
    // Not if it replaces a route of the file, leads to a service of the file, or decides the protocol of its services.
    let independent = |record: &Record| {
        let route = routes.get(&*record.name).filter(|route| route.matcher.methods != [Method::CONNECT])?;
        let services = service_names(route).map(|name| discovered.get(&**name).map(|one| Arc::clone(one)));
        let services: Vec<Arc<ClusterParams>> = services.collect::<Option<_>>()?;
        let route = Arc::new(compact(route, record, &services));
        Some(Reading::Here(route, services.into_iter().filter(|one| !is_implied(one)).collect()))
    };
    let lacks_default = has_rejected_default(records, combined);
    let reading = |(record, status): (&Record, &RecordStatus)| match status {
        RecordStatus::NotApplicable => Reading::Elsewhere,
        // A known route has no findings, and a fault must stay in sight.
        RecordStatus::Applied(_) if !lacks_default && status.fault().is_none() => {
            independent(record).unwrap_or(Reading::Open)
        }
        RecordStatus::Applied(_) | RecordStatus::Quarantined(_) | RecordStatus::Widened(_) => Reading::Open,
    };
    records.iter().zip(&combined.statuses).map(reading).collect()
}

/// A copy of `route` whose lists have no spare room, and whose names are those of `record` and `services` in memory.
fn compact(route: &RouteParams, record: &Record, services: &[Arc<ClusterParams>]) -> RouteParams {
    let mut copy = RouteParams { name: Arc::clone(&record.name), ..route.clone() };
    if let Action::Forward { targets, .. } = &mut copy.action {
        for (target, service) in targets.iter_mut().zip(services) {
            target.service = Arc::clone(&service.name);
        }
    }
    copy
}

/// The services of its targets, and then those of its mirrors.
fn service_names(route: &RouteParams) -> impl Iterator<Item = &Arc<str>> {
    let targets = route.targets().iter().map(|target| &target.service);
    targets.chain(route.traffic.mirrors.iter().map(|mirror| &mirror.service))
}

fn has_rejected_default(records: &[Record], combined: &CombinedConfig) -> bool {
    let mut results = records.iter().zip(&combined.statuses);
    results.any(|(record, status)| record.is_default() && matches!(status, RecordStatus::Quarantined(_)))
}

fn route_names<'r>(records: &[&'r Record]) -> FxHashSet<&'r str> {
    records.iter().filter(|record| record.kind == RecordKind::Route).map(|record| &*record.name).collect()
}

/// The texts of its host patterns; an empty one if it is for all hosts.
fn hosts(route: &RouteParams) -> impl Iterator<Item = &str> {
    let patterns = &route.matcher.hosts;
    let texts = patterns.iter().map(|(HostPattern::Exact(text) | HostPattern::Suffix(text))| text.as_str());
    texts.chain(patterns.is_empty().then_some(""))
}

/// Routes that are read together. All at once would need a hundred times the size of their texts, and leave the heap
/// fragmented. A mesh with fewer routes reads them at each change.
const BATCH: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{KnownServices, ProcessEnvironment, Text, UnknownNames, codes, effective_json};

    fn base(more: &str) -> Base {
        let file = format!(
            "{{ version: 1, service: {{ name: web, address: 192.0.2.1:8080 }}, mtls: {{ mode: disabled }}, mesh: {{ \
             node: web-1, gossip_key: '{}', data_dir: none }}, services: {{ own: {{ endpoints: [127.0.0.1:9] }} }}, \
             routes: [{{ name: r001, service: own }}], {more} }}",
            "0123456789abcdef".repeat(4)
        );
        Base::load(&Text::read("a.yaml", file.as_bytes()).unwrap(), &ProcessEnvironment).unwrap()
    }

    fn record(key: &str, text: &str) -> Record {
        Record::from_key(key, text.to_owned().into()).unwrap()
    }

    /// The routes `rNNN` from the hosts `hN` to the services `sN`, and `more`.
    fn records(more: &[(&str, &str)]) -> Vec<Record> {
        let route = |at| {
            record(&format!("routes/r{at:03}"), &format!("{{ match: {{ hosts: [h{at}] }}, service: s{at} }}"))
        };
        (0..2 * BATCH).map(route).chain(more.iter().map(|(key, text)| record(key, text))).collect()
    }

    #[test]
    fn the_result_is_that_of_reading_all_records_together() {
        let describe = |combined: CombinedConfig| {
            let state = |status: &RecordStatus| (matches!(status, RecordStatus::Applied(_)), status.reason());
            (effective_json(&combined.bundle), combined.statuses.iter().map(state).collect::<Vec<_>>())
        };
        let (known, files) = (records(&[]), [base(""), base("defaults: { timeout: 7s }")]);
        for more in [
            &[][..],
            &[("policies/s5", "slow_start: 3s"), ("policies/nobody", "slow_start: 3s")],
            &[("policies/*", "timeout: 4s")],
            &[("policies/*", "timeout: never ever")],
            &[("canaries/s6", "{ to: s7, percent: 5 }")],
            &[("routes/a", "{ match: { hosts: [db], methods: [CONNECT] }, service: s8 }")],
            &[("routes/a", "{ match: { hosts: [db], methods: [CONNECT] }, service: db }")],
            &[
                ("routes/a", "{ service: own, mirror: { service: s9 } }"),
                ("routes/z", "{ service: s9, nonsense: 1 }"),
            ],
            &[
                ("routes/a", "{ service: far, only: { nodes: [other] } }"),
                ("routes/z", "direct_response: { status: 404 }"),
            ],
        ] {
            let all: Vec<Record> =
                known.iter().cloned().chain(more.iter().map(|(key, text)| record(key, text))).collect();
            for base in &files {
                let together = base.apply_open_records(&records(more), &[], &KnownRoutes::default());
                assert_eq!(describe(base.overlay(&all)), describe(together), "{more:?}");
            }
        }
    }

    #[test]
    fn an_unchanged_route_is_read_once_and_keeps_no_tree() {
        let (file, records) = (base(""), records(&[]));
        let last = |base: &Base| base.overlay(&records).bundle.directory.routes.pop().unwrap();
        let first = last(&file);
        assert!(Arc::ptr_eq(&first, &last(&file)));
        assert!(Arc::ptr_eq(&first, &last(&base("workers: 1"))), "another file with the same meaning for it");
        assert!(records.last().unwrap().parsed.node.get().is_none());
        let routes = file.overlay(&records).bundle.directory.routes;
        assert!(routes.iter().all(|route| Arc::ptr_eq(&route.traffic, &first.traffic)));
    }

    #[test]
    fn a_route_that_is_shown_or_compared_keeps_no_tree() {
        let readers: [fn(&Record) -> bool; 5] = [
            |route| route.to_json().is_some(),
            |route| route.values_by_path().is_some(),
            |route| route.only().is_some(),
            |route| route.has(&["service"]),
            |route| route.has_same_content(&record("routes/a", "{ only: { nodes: [n] }, service: s }")),
        ];
        let keeps_tree = readers.map(|read| {
            let route = record("routes/a", "{ service: s, only: { nodes: [n] } }");
            assert!(read(&route));
            route.parsed.node.get().is_some()
        });
        assert_eq!(keeps_tree, [false; 5]);
    }

    #[test]
    fn a_new_route_is_compared_with_the_known_ones_for_its_hosts() {
        let (before, after) =
            (records(&[]), records(&[("routes/z", "{ match: { hosts: [H9] }, service: s1 }")]));
        let is_new = |record: &Record| &*record.name == "z";
        let found = base("").check_change(
            (&before, &after),
            is_new,
            &KnownServices::default(),
            UnknownNames::Accepted,
        );
        let warnings = found.ok().unwrap().remove(0);
        assert_eq!(warnings.items().iter().map(|item| item.code).collect::<Vec<_>>(), [codes::SHADOWED]);
    }
}
