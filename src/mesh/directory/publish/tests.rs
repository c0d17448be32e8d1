//! Effects of mesh members: which changes build a snapshot, and which are applied without one.

use std::time::Duration;

use super::*;
use crate::{
    InFile, LocalServiceParams,
    build::members::tests::{facts, member, of_mesh, view},
};
use outrigger_membership::{Facts, Health, Member, MemberState, Routable};
use outrigger_policy::{
    affinity::SessionId,
    authz::{self, Intentions},
    balance::{BalanceParams, Candidate as _, HashOn, Hashing},
    concurrency::{ConcurrencyMode, ConcurrencyParams},
    retry::RetryParams,
    route::{Action, HeaderEdits, Rewrite, RouteMatch, RouteParams, Target},
    traffic::TrafficParams,
};
use outrigger_snapshot::{Cluster, ClusterParams, Protocol, ReportedHealth, SelectionId};
use outrigger_types::{Tags, TrustDomain};

const ALL_SHARED: InFile = InFile { routes: 0, services: 0 };

fn no_tracing() -> TraceParams {
    TraceParams { propagation: Vec::new(), spans: None, sends_request_id: true }
}

fn params(clusters: Vec<ClusterParams>) -> DirectoryParams {
    let second = Duration::from_secs(1);
    DirectoryParams {
        local: LocalServiceParams {
            name: "web".into(),
            address: "127.0.0.1:1".parse().ok(),
            all_ports: false,
            tags: Tags::default(),
            protocol: Protocol::Auto,
            timeout: None,
            connect_timeout: second,
            idle_timeout: second,
            health_check: None,
            traffic: TrafficParams::default(),
            concurrency: ConcurrencyParams { limit: None, mode: ConcurrencyMode::Off, min: 1, max: 1 },
            egress: None,
        },
        intentions: Intentions::Absent(authz::Action::Allow),
        trust_domain: TrustDomain::default(),
        jwt: None,
        ext_authz: None,
        routes: Vec::new(),
        tcp_subsets: Vec::new(),
        presumed_tcp: Vec::new(),
        clusters: clusters.into_iter().map(Arc::new).collect(),
        in_file: InFile { routes: usize::MAX, services: usize::MAX },
        by_name: None,
        passthrough: None,
        canaries: Vec::new(),
        versions: [].into(),
        replaces: None,
        related_services: Vec::new(),
    }
}

/// A directory with one service, and the mesh in which it is discovered.
struct Mesh {
    directory: Directory,
    cell: SnapshotCell,
    publisher: Publisher,
    views: watch::Sender<Arc<MembershipView>>,
}

impl Mesh {
    async fn start(service: ClusterParams, members: Vec<Member>) -> Self {
        let views = watch::Sender::new(Arc::new(view(members)));
        let registry = Registry::new(100, 1);
        let resolver = Arc::new(Resolver::new().unwrap());
        let members = Some(views.subscribe());
        let params = params(vec![service]);
        let (directory, cell, publisher) =
            Directory::start(params, no_tracing(), registry, resolver, None, members, 7).await;
        Self { directory, cell, publisher, views }
    }

    /// Replaces the members and lets the directory process them.
    fn now_has(&mut self, members: Vec<Member>) {
        self.views.send_replace(Arc::new(view(members)));
        self.directory.refresh_members();
    }

    fn cluster(&self) -> Arc<Cluster> {
        Arc::clone(&self.cell.load().clusters[0])
    }

    fn addresses(&self) -> Vec<String> {
        self.cluster().endpoints.iter().map(|endpoint| endpoint.label.to_string()).collect()
    }

    /// The share of each endpoint at the start of a warm-up, or without one.
    fn ramps(&self) -> Vec<f32> {
        self.cluster().endpoints.iter().map(|endpoint| endpoint.ramp(Mono::ZERO)).collect()
    }

    fn generation(&self) -> u64 {
        self.cell.load().generation
    }
}

pub(crate) fn route(name: &str, service: &str) -> Arc<RouteParams> {
    let targets = vec![Target { service: service.into(), subset: Tags::default(), weight: 1, headers: None }];
    Arc::new(RouteParams {
        name: name.into(),
        matcher: RouteMatch::default(),
        action: Action::Forward { targets, rewrite: Rewrite::default() },
        timeout: None,
        retry: RetryParams::none(),
        own_keys: Vec::new(),
        request_headers: HeaderEdits::default(),
        response_headers: HeaderEdits::default(),
        traffic: Arc::default(),
    })
}

fn usual(port: u16) -> Member {
    member(u64::from(port), Routable::Yes, facts("api", port))
}

fn sick(port: u16) -> Member {
    member(u64::from(port), Routable::Yes, Facts { health: Health::Unhealthy, ..facts("api", port) })
}

fn dead(port: u16) -> Member {
    Member { state: MemberState::Dead, ..member(u64::from(port), Routable::No, facts("api", port)) }
}

#[tokio::test]
async fn the_first_snapshot_contains_the_members_already_known() {
    let mesh = Mesh::start(of_mesh("api"), vec![usual(2), usual(1)]).await;
    assert_eq!(mesh.addresses(), ["10.0.0.1:1", "10.0.0.1:2"]);
    assert_eq!(mesh.generation(), 1);
}

#[tokio::test]
async fn a_snapshot_is_published_only_when_endpoints_change() {
    let mut mesh = Mesh::start(of_mesh("api"), vec![usual(1)]).await;
    mesh.now_has(vec![usual(1), usual(2)]);
    assert_eq!((mesh.addresses().len(), mesh.generation()), (2, 2));
    // Data that is only displayed changes all the time.
    let round_trip = Some(Duration::from_millis(3));
    mesh.now_has(vec![usual(2), Member { round_trip, incarnation: 7, ..usual(1) }]);
    let busy = Facts { load: 5, ..facts("api", 1) };
    mesh.now_has(vec![usual(2), member(1, Routable::Yes, busy)]);
    mesh.now_has(vec![usual(2), usual(1), member(9, Routable::Yes, facts("other", 9))]);
    assert_eq!(mesh.generation(), 2);
    let heavier = Facts { weight: 3, ..facts("api", 1) };
    mesh.now_has(vec![usual(2), member(1, Routable::Yes, heavier)]);
    assert_eq!((mesh.cluster().endpoints[0].weight, mesh.generation()), (3, 3));
    mesh.now_has(vec![usual(2)]);
    assert_eq!((mesh.addresses(), mesh.generation()), (vec!["10.0.0.1:2".to_owned()], 4));
}

#[tokio::test]
async fn unchanged_clusters_and_routes_are_reused_in_the_next_snapshot() {
    let mut mesh = Mesh::start(of_mesh("api"), vec![usual(1)]).await;
    let params = &mut mesh.directory.params;
    params.clusters.push(Arc::new(of_mesh("web")));
    params.routes = vec![route("to-api", "api"), route("to-web", "web"), route("changes", "web")];
    mesh.directory.publish();
    let first = mesh.cell.load();
    let same = |mesh: &Mesh| {
        let now = mesh.cell.load();
        let clusters = first.clusters.iter().zip(&now.clusters).map(|(one, other)| Arc::ptr_eq(one, other));
        let routes = first.built_routes().zip(now.built_routes()).map(|(one, other)| Arc::ptr_eq(one, other));
        (clusters.collect::<Vec<_>>(), routes.collect::<Vec<_>>())
    };
    mesh.directory.params.routes[2] = route("changes", "api");
    mesh.directory.publish();
    assert_eq!(same(&mesh), (vec![true, true], vec![true, true, false]));
    // Another instance rebuilds the service and its routes.
    mesh.now_has(vec![usual(1), usual(2)]);
    assert_eq!(same(&mesh), (vec![false, true], vec![false, true, false]));
    // So do tags that a route selects by.
    let mut subset_route = RouteParams::clone(&route("changes", "web"));
    let version = Tags::new([("version".to_owned(), "2".to_owned())]);
    let targets = vec![Target { service: "web".into(), subset: version, weight: 1, headers: None }];
    subset_route.action = Action::Forward { targets, rewrite: Rewrite::default() };
    mesh.directory.params.routes[2] = Arc::new(subset_route);
    mesh.directory.publish();
    assert_eq!(same(&mesh), (vec![false, false], vec![false, false, false]));
}

#[tokio::test]
async fn endpoint_health_and_suspicion_apply_without_a_new_snapshot() {
    let mut mesh = Mesh::start(of_mesh("api"), vec![usual(1), usual(2), usual(3)]).await;
    let cluster = mesh.cluster();
    mesh.now_has(vec![usual(1), sick(2), usual(3)]);
    let eligible = || cluster.endpoints.iter().map(|one| one.eligible(Mono::ZERO)).collect::<Vec<_>>();
    assert_eq!(eligible(), [true, false, true]);
    let reason = cluster.endpoints[1].live.health_result().reason;
    assert_eq!(reason.as_deref(), Some("reported unhealthy by its sidecar"));

    mesh.now_has(vec![usual(1), usual(2), member(3, Routable::Reduced, facts("api", 3))]);
    assert_eq!(eligible(), [true; 3]);
    let ramp = || cluster.endpoints[2].ramp(Mono::ZERO);
    assert_eq!(ramp(), 0.1);
    mesh.now_has(vec![usual(1), usual(2), usual(3)]);
    assert_eq!(ramp(), 1.0, "a short suspicion must not trigger slow start");
    assert_eq!(mesh.generation(), 1);
}

#[tokio::test]
async fn unhealthy_members_are_used_if_none_is_healthy_or_fewer_than_a_threshold() {
    for (panic_threshold_percent, first, expected) in
        [(None, usual(1), [true, false, false]), (None, sick(1), [true; 3]), (Some(50), usual(1), [true; 3])]
    {
        let service = ClusterParams { panic_threshold_percent, ..of_mesh("api") };
        let mut mesh = Mesh::start(service, vec![usual(1), usual(2), usual(3)]).await;
        mesh.now_has(vec![first, sick(2), sick(3)]);
        let cluster = mesh.cluster();
        assert_eq!([0, 1, 2].map(|at| cluster.endpoints[at].eligible(Mono::ZERO)), expected);
        assert_eq!(cluster.live.in_panic(), expected[1]);
    }
}

#[tokio::test]
async fn an_endpoint_is_healthy_only_if_local_and_remote_checks_pass() {
    let mut mesh = Mesh::start(of_mesh("api"), vec![usual(1), usual(2), usual(3)]).await;
    let live = Arc::clone(&mesh.cluster().endpoints[0].live);
    mesh.now_has(vec![sick(1), usual(2), usual(3)]);
    live.record_health_check(true, None, clock::wall());
    assert!(live.passes_checks() && !live.is_healthy());
    live.record_health_check(false, Some("status 500".to_owned()), clock::wall());
    mesh.now_has(vec![usual(1), usual(2), usual(3)]);
    assert!(!live.is_healthy());
    assert_eq!(live.health_result().reason.as_deref(), Some("status 500"));
    live.record_health_check(true, None, clock::wall());
    assert!(live.is_healthy());
}

#[tokio::test]
async fn a_new_endpoint_warms_up_and_has_its_reported_health_from_the_start() {
    let slow_start = Duration::from_secs(3600);
    let service = ClusterParams { slow_start, ..of_mesh("api") };
    let mut mesh = Mesh::start(service, vec![usual(1)]).await;
    mesh.now_has(vec![usual(1), sick(2)]);
    let cluster = mesh.cluster();
    assert!(cluster.endpoints[0].ramp(clock::now()) > 0.99);
    assert!(cluster.endpoints[1].ramp(clock::now()) < 0.2);
    assert!(!cluster.endpoints[1].live.is_healthy());
}

#[tokio::test]
async fn a_recovered_member_warms_up_and_a_new_one_does_not_by_default() {
    let mut mesh = Mesh::start(of_mesh("api"), vec![usual(1), usual(2)]).await;
    mesh.now_has(vec![usual(1), dead(2)]);
    assert_eq!(mesh.ramps(), [1.0]);
    mesh.now_has(vec![usual(1), usual(2), usual(3)]);
    assert_eq!(mesh.ramps(), [1.0, 0.1, 1.0]);
    // The same endpoints in another snapshot: no second recovery.
    let warm = clock::now().after(Duration::from_secs(10));
    assert!(mesh.cluster().endpoints.iter().all(|endpoint| endpoint.ramp(warm) == 1.0));
    mesh.now_has(vec![usual(1), usual(2), usual(3), usual(4)]);
    assert_eq!(mesh.ramps(), [1.0; 4]);
}

#[tokio::test]
async fn a_recovered_member_warms_up_for_the_configured_slow_start() {
    let slow_start = Duration::from_secs(3600);
    let service = ClusterParams { slow_start, ..of_mesh("api") };
    let mut mesh = Mesh::start(service, vec![usual(1), usual(2)]).await;
    mesh.now_has(vec![usual(1), dead(2)]);
    mesh.now_has(vec![usual(1), usual(2)]);
    let ramp = mesh.cluster().endpoints[1].ramp(clock::now().after(slow_start / 2));
    assert!((0.4..0.9).contains(&ramp), "{ramp}");
}

#[tokio::test]
async fn a_member_that_returns_unhealthy_warms_up_once_it_is_healthy() {
    let mut mesh = Mesh::start(of_mesh("api"), vec![usual(1), usual(2), usual(3)]).await;
    mesh.now_has(vec![usual(1), dead(2), usual(3)]);
    mesh.now_has(vec![usual(1), sick(2), usual(3)]);
    assert_eq!(mesh.ramps(), [1.0; 3]);
    mesh.now_has(vec![usual(1), usual(2), usual(3)]);
    assert_eq!(mesh.ramps(), [1.0, 0.1, 1.0]);
}

#[tokio::test]
async fn a_member_that_left_or_was_dead_at_startup_does_not_warm_up() {
    let mut mesh = Mesh::start(of_mesh("api"), vec![usual(1), dead(2), usual(3)]).await;
    assert_eq!(mesh.ramps(), [1.0; 2]);
    mesh.now_has(vec![usual(1), usual(2), usual(3)]);
    assert_eq!(mesh.ramps(), [1.0; 3]);
    mesh.now_has(vec![usual(1), usual(2), Member { state: MemberState::Left, ..dead(3) }]);
    mesh.now_has(vec![usual(1), usual(2), usual(3)]);
    assert_eq!(mesh.ramps(), [1.0; 3]);
}

#[tokio::test]
async fn an_endpoint_reported_healthy_again_warms_up_but_not_on_first_becoming_healthy() {
    let mut mesh = Mesh::start(of_mesh("api"), vec![usual(1), usual(2), usual(3)]).await;
    mesh.now_has(vec![usual(1), sick(2), usual(3), sick(4), usual(5)]);
    mesh.now_has(vec![usual(1), usual(2), usual(3), usual(4), usual(5)]);
    assert_eq!(mesh.ramps(), [1.0, 0.1, 1.0, 1.0, 1.0]);
}

#[tokio::test]
async fn an_endpoint_that_passes_active_checks_again_or_is_checked_no_more_warms_up() {
    let mesh = Mesh::start(of_mesh("api"), (1..=5).map(usual).collect()).await;
    let cluster = mesh.cluster();
    let record_check = |index: usize, healthy| {
        cluster.endpoints[index].live.record_health_check(healthy, None, clock::wall());
        cluster.refresh(clock::now());
    };
    record_check(0, true);
    record_check(1, false);
    record_check(2, false);
    assert_eq!(mesh.ramps(), [1.0; 5]);
    record_check(1, true);
    cluster.endpoints[2].live.assume_healthy();
    cluster.refresh(clock::now());
    assert_eq!(mesh.ramps(), [1.0, 0.1, 0.1, 1.0, 1.0]);
}

#[tokio::test]
async fn an_endpoint_that_panic_kept_in_use_does_not_warm_up_afterwards() {
    let mut mesh = Mesh::start(of_mesh("api"), vec![usual(1), usual(2), usual(3)]).await;
    mesh.now_has(vec![sick(1), sick(2), sick(3)]);
    mesh.now_has(vec![usual(1), usual(2), usual(3)]);
    assert!(!mesh.cluster().live.in_panic());
    assert_eq!(mesh.ramps(), [1.0; 3]);
}

#[tokio::test]
async fn an_endpoint_warms_up_after_a_suspicion_that_lasted_and_not_after_a_short_one() {
    let mesh = Mesh::start(of_mesh("api"), vec![usual(1), usual(2)]).await;
    let cluster = mesh.cluster();
    let start = clock::now();
    let suspect = |is_suspected, seconds| {
        let health = ReportedHealth { is_suspected, is_unhealthy: false, is_dead: false };
        let _ = cluster.endpoints[1].live.set_reported_health(health, clock::wall());
        cluster.refresh(start.after(Duration::from_secs(seconds)));
    };
    suspect(true, 1);
    suspect(false, 2);
    assert_eq!(mesh.ramps(), [1.0, 1.0]);
    suspect(true, 3);
    suspect(false, 20);
    assert_eq!(mesh.ramps(), [1.0, 0.1]);
}

#[tokio::test]
async fn endpoints_that_all_recover_at_once_share_requests_evenly() {
    for count in 1..=2 {
        let ports = 1..=count;
        let all: Vec<Member> = ports.clone().map(usual).collect();
        let mut mesh = Mesh::start(of_mesh("api"), all.clone()).await;
        mesh.now_has(ports.map(dead).collect());
        assert!(mesh.addresses().is_empty());
        mesh.now_has(all);
        let cluster = mesh.cluster();
        assert_eq!(mesh.ramps(), vec![0.1_f32; usize::from(count)]);
        let mut rng = fastrand::Rng::with_seed(7);
        let picks: Vec<usize> = (0..1000)
            .filter_map(|_| cluster.pick(SelectionId::ALL, &[], None, Mono::ZERO, &mut rng))
            .collect();
        assert_eq!(picks.len(), 1000, "every pick must return an endpoint");
        let first = picks.iter().filter(|index| **index == 0).count();
        let fair = 1000 / usize::from(count);
        assert!(first.abs_diff(fair) <= 100, "the first of {count} endpoints got {first} of 1000 picks");
    }
}

#[tokio::test]
async fn a_newly_configured_service_gets_its_members_and_keeps_them_after_membership_ends() {
    let Mesh { directory, cell, publisher, views } =
        Mesh::start(of_mesh("api"), vec![usual(1), member(9, Routable::Yes, facts("other", 9))]).await;
    let drain = outrigger_rt::Drain::default();
    let running = tokio::spawn(directory.run(drain.watch()));
    let limit = Duration::from_secs(30);
    let mut published = publisher.published.clone();
    views.send_replace(Arc::new(view(vec![usual(1), usual(2), member(9, Routable::Yes, facts("other", 9))])));
    tokio::time::timeout(limit, published.changed()).await.unwrap().unwrap();
    assert_eq!(cell.load().clusters[0].endpoints.len(), 2);
    drop(views);
    let wanted = params(vec![of_mesh("api"), of_mesh("other")]);
    let configured = publisher.configure(wanted, no_tracing(), clock::now());
    assert_eq!(tokio::time::timeout(limit, configured).await.unwrap(), Some(3));
    let counts: Vec<usize> = cell.load().clusters.iter().map(|one| one.endpoints.len()).collect();
    assert_eq!(counts, [2, 1]);
    drain.advance(Phase::Stopped);
    tokio::time::timeout(limit, running).await.unwrap().unwrap();
}

fn named(node: &str, port: u16) -> Member {
    member(u64::from(port), Routable::Yes, Facts { node: node.into(), ..facts("api", port) })
}

fn hashed(policy: fn(Hashing) -> BalanceParams) -> ClusterParams {
    let balance = policy(Hashing { hash_on: HashOn::SourceAddress, max_load_percent: None });
    ClusterParams { balance, ..of_mesh("api") }
}

/// The ports of the endpoints of some keys.
fn owners(mesh: &Mesh) -> Vec<String> {
    let (cluster, mut rng) = (mesh.cluster(), fastrand::Rng::with_seed(1));
    let owner = |key: u64| {
        let key = Some(key.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let index = cluster.pick(SelectionId::ALL, &[], key, Mono::ZERO, &mut rng).unwrap();
        cluster.endpoints[index].label.replace("10.0.0.1:", "")
    };
    (0..300).map(owner).collect()
}

#[tokio::test]
async fn a_member_that_returns_at_a_new_address_keeps_its_keys() {
    for policy in [BalanceParams::RingHash, BalanceParams::Maglev, BalanceParams::JumpHash] {
        let mut mesh = Mesh::start(hashed(policy), vec![named("a", 1), named("b", 2), named("c", 3)]).await;
        let expected: Vec<String> = owners(&mesh).iter().map(|port| port.replace('1', "9")).collect();
        mesh.now_has(vec![named("a", 9), named("b", 2), named("c", 3)]);
        assert_eq!(owners(&mesh), expected, "{:?}", hashed(policy).balance);
    }
}

#[tokio::test]
async fn an_affinity_cookie_follows_its_member_and_one_by_address_stays_valid() {
    let mut mesh = Mesh::start(of_mesh("api"), vec![named("a", 1), named("b", 2)]).await;
    let cookie = mesh.cluster().endpoints[0].session;
    mesh.now_has(vec![named("a", 9), named("b", 2)]);
    let find = |session| mesh.cluster().find_session(SelectionId::ALL, session, Mono::ZERO);
    assert_eq!(mesh.addresses(), ["10.0.0.1:2", "10.0.0.1:9"]);
    assert_eq!((find(cookie), find(SessionId::of("10.0.0.1:2"))), (Some(1), Some(0)));
}

#[tokio::test(start_paused = true)]
async fn of_many_names_only_called_ones_are_built_until_they_are_gone_and_unused() {
    let instance = |port: u16| member(port.into(), Routable::Yes, facts(&format!("S{port}"), port));
    let unproved = Member { is_identified: false, ..member(2000, Routable::No, facts("claimed", 2000)) };
    let mut mesh = Mesh::start(of_mesh("api"), (1..=1000).map(instance).chain([unproved]).collect()).await;
    let by_name = crate::ByNameParams {
        route: RouteParams::clone(&route("", "")),
        service: of_mesh(""),
        namespace: None,
    };
    let configured = DirectoryParams {
        by_name: Some(Arc::new(by_name)),
        in_file: ALL_SHARED,
        ..params(vec![of_mesh("S9")])
    };
    mesh.directory.params = mesh.directory.names.configure(configured);
    mesh.directory.refresh_members();
    let names = mesh.cell.load().names.clone().unwrap();
    assert_eq!((names.services.len(), mesh.cell.load().clusters.len()), (1001, 0));
    let next_routes = async |mesh: &mut Mesh| {
        mesh.follow_calls().await;
        mesh.cell.load().built_routes().map(|route| route.name.to_string()).collect::<Vec<_>>()
    };
    for name in ["s1", "s2"] {
        names.wanted.try_send(Arc::clone(&names.services[name].service)).unwrap();
    }
    assert_eq!(next_routes(&mut mesh).await, ["mesh:S1", "mesh:S2"]);
    mesh.now_has(vec![instance(2)]);
    assert_eq!(next_routes(&mut mesh).await, ["mesh:S2"]);
    assert_eq!(mesh.addresses(), ["10.0.0.1:2"]);
}

#[tokio::test(start_paused = true)]
async fn a_name_is_that_of_a_tcp_service_only_if_all_its_members_say_so() {
    let instance = |port: u16, service: &str, speaks| {
        member(port.into(), Routable::Yes, outrigger_membership::Facts { speaks, ..facts(service, port) })
    };
    let (tcp, usual) = (outrigger_membership::AppProtocol::Tcp, facts("any", 1).speaks);
    let members = vec![instance(1, "Db", tcp), instance(2, "mixed", tcp), instance(3, "mixed", usual)];
    let mut mesh = Mesh::start(of_mesh("api"), members).await;
    let (route, service) = (RouteParams::clone(&route("", "")), of_mesh(""));
    let by_name = crate::ByNameParams { route, service, namespace: None };
    let configured = DirectoryParams { by_name: Some(Arc::new(by_name)), ..params(Vec::new()) };
    mesh.directory.params = mesh.directory.names.configure(configured);
    mesh.directory.refresh_members();
    let names = mesh.cell.load().names.clone().unwrap();
    assert_eq!(names.tcp_services.iter().collect::<Vec<_>>(), [(&"db".into(), &"Db".into())]);
    assert_eq!(names.services.keys().map(|name| &**name).collect::<Vec<_>>(), ["mixed"]);
}

#[tokio::test]
async fn each_destination_has_the_timeout_of_its_route_or_service_or_previous_version() {
    use outrigger_policy::call::{CallKey, CallParams};
    let service = |name, seconds: Option<u64>| {
        let (timeout, own_keys) = (seconds.map(Duration::from_secs), seconds.map(|_| CallKey::Timeout));
        let calls =
            CallParams { timeout, retry: RetryParams::none(), own_keys: own_keys.into_iter().collect() };
        ClusterParams { calls, ..of_mesh(name) }
    };
    let canary =
        |service: &str, to: &str| crate::CanaryShare { service: service.into(), to: to.into(), percent: 10 };
    let unlimited =
        RouteParams { own_keys: vec![CallKey::Timeout], ..RouteParams::clone(&route("own", "pay")) };
    let params = DirectoryParams {
        routes: vec![route("plain", "pay"), Arc::new(unlimited)],
        canaries: vec![canary("pay", "pay-v2"), canary("pay-v2", "pay-v3")],
        ..params(vec![service("pay", Some(1)), service("pay-v2", None), service("pay-v3", Some(3))])
    };
    let (registry, resolver) = (Registry::new(100, 1), Arc::new(Resolver::new().unwrap()));
    let (_directory, cell, _publisher) =
        Directory::start(params, no_tracing(), registry, resolver, None, None, 7).await;
    let seconds = |at: usize| -> Vec<Option<u64>> {
        let snapshot = cell.load();
        let outrigger_snapshot::RouteAction::Forward(forward) = &snapshot.route(at).unwrap().action else {
            panic!()
        };
        forward.destinations.iter().map(|one| one.calls.timeout.map(|timeout| timeout.as_secs())).collect()
    };
    assert_eq!((seconds(0), seconds(1)), (vec![Some(1), Some(1), Some(3)], vec![None; 3]));
}

impl Mesh {
    /// Has a file with the route `own` to `api`, and a shared route `to-NAME` for each of `services`.
    fn shares_routes_to(&mut self, services: &[&str]) {
        let shared = services.iter().map(|name| route(&format!("to-{name}"), name));
        self.configure(
            ["api"].iter().chain(services),
            [route("own", "api")].into_iter().chain(shared).collect(),
        );
    }

    fn configure<'n>(&mut self, services: impl Iterator<Item = &'n &'n str>, routes: Vec<Arc<RouteParams>>) {
        let (clusters, in_file) =
            (services.map(|name| of_mesh(name)).collect(), InFile { routes: 1, services: 1 });
        let configured = DirectoryParams { routes, in_file, ..params(clusters) };
        self.directory.live.note_configured(&configured.clusters, clock::now());
        let params = self.directory.names.configure(configured);
        self.directory.build_called(params);
    }

    /// Waits for the next first request or sweep that changes something.
    async fn follow_calls(&mut self) {
        let params = self.directory.names.changed(&self.cell, &self.directory.discovery.view).await.unwrap();
        self.directory.build_called(params);
    }

    /// The names of the routes and then of the services that are built.
    fn built(&self) -> Vec<String> {
        let snapshot = self.cell.load();
        let services = snapshot.clusters.iter().map(|cluster| &cluster.params.name);
        snapshot.built_routes().map(|route| &route.name).chain(services).map(ToString::to_string).collect()
    }

    fn has_series(&self, label: &str) -> bool {
        self.directory.registry.render(clock::now()).contains(label)
    }
}

#[tokio::test(start_paused = true)]
async fn a_shared_route_gets_its_services_and_series_with_its_first_request() {
    let mut mesh = Mesh::start(of_mesh("api"), vec![member(1, Routable::Yes, facts("pay", 1))]).await;
    mesh.shares_routes_to(&["pay", "far"]);
    assert_eq!(mesh.built(), ["own", "api"]);
    assert!(mesh.has_series(r#"route="own""#) && !mesh.has_series("pay"));
    mesh.cell.load().ask_for_route(1);
    mesh.follow_calls().await;
    assert_eq!(mesh.built(), ["own", "to-pay", "api", "pay"]);
    assert!(mesh.has_series(r#"route="to-pay""#) && !mesh.has_series(r#"far""#));
    let snapshot = mesh.cell.load();
    assert_eq!(
        (snapshot.cluster("pay").unwrap().endpoints.len(), &snapshot.on_demand[..]),
        (1, &["pay".into()][..])
    );
    mesh.shares_routes_to(&["new", "pay"]);
    assert_eq!(mesh.built(), ["own", "to-pay", "api", "pay"], "it stays built at another position");
}

#[tokio::test(start_paused = true)]
async fn a_shared_route_without_instances_and_requests_is_forgotten() {
    let mut mesh = Mesh::start(of_mesh("api"), vec![member(1, Routable::Yes, facts("pay", 1))]).await;
    mesh.shares_routes_to(&["pay", "gone"]);
    (1..=2).for_each(|index| mesh.cell.load().ask_for_route(index));
    mesh.follow_calls().await;
    assert_eq!(mesh.built(), ["own", "to-pay", "to-gone", "api", "gone", "pay"]);
    mesh.follow_calls().await;
    assert_eq!(mesh.built(), ["own", "to-pay", "api", "pay"]);
}

#[tokio::test(start_paused = true)]
async fn a_service_keeps_its_state_when_its_route_gets_another_name() {
    let mut mesh = Mesh::start(of_mesh("api"), vec![member(1, Routable::Yes, facts("pay", 1))]).await;
    mesh.shares_routes_to(&["pay"]);
    mesh.cell.load().ask_for_route(1);
    mesh.follow_calls().await;
    let before = Arc::clone(&mesh.cell.load().cluster("pay").unwrap().endpoints[0].live);
    mesh.configure(["api", "pay"].iter(), vec![route("own", "api"), route("renamed", "pay")]);
    mesh.cell.load().ask_for_route(1);
    mesh.follow_calls().await;
    assert!(Arc::ptr_eq(&before, &mesh.cell.load().cluster("pay").unwrap().endpoints[0].live));
}

#[tokio::test(start_paused = true)]
async fn the_time_for_discovery_counts_from_the_configuration_and_not_from_the_first_request() {
    let mut mesh = Mesh::start(of_mesh("api"), Vec::new()).await;
    let configured_at = clock::now();
    mesh.shares_routes_to(&["empty"]);
    tokio::time::sleep(Duration::from_secs(60)).await;
    mesh.cell.load().ask_for_route(1);
    mesh.follow_calls().await;
    assert_eq!(mesh.cell.load().cluster("empty").unwrap().live.known_since(), configured_at);
}

#[tokio::test]
async fn a_service_names_the_instances_that_record_its_requests_under_another_name() {
    let mesh =
        Mesh::start(ClusterParams { instances_of: Some("db".into()), ..of_mesh("primary") }, Vec::new())
            .await;
    assert!(mesh.has_series(r#"outrigger_service_info{service="primary",instances_of="db"} 1"#));
}

#[tokio::test(start_paused = true)]
async fn the_service_of_a_shared_route_needs_no_settings_where_services_are_called_by_name() {
    let mut mesh = Mesh::start(of_mesh("api"), Vec::new()).await;
    let (unnamed, service) = (RouteParams::clone(&route("", "")), of_mesh(""));
    let by_name = Some(Arc::new(crate::ByNameParams { route: unnamed, service, namespace: None }));
    let routes = vec![route("to-pay", "pay.prod_80")];
    let configured = DirectoryParams { by_name, routes, in_file: ALL_SHARED, ..params(Vec::new()) };
    let params = mesh.directory.names.configure(configured);
    mesh.directory.build_called(params);
    mesh.cell.load().ask_for_route(0);
    mesh.follow_calls().await;
    assert_eq!(mesh.built(), ["to-pay", "pay.prod_80"]);
}

#[tokio::test]
async fn a_new_address_of_this_machine_retires_the_connections_from_the_old_one() {
    let own = |host: u8| Member {
        address: ([10, 0, 0, host], 7946).into(),
        ..member(0, Routable::No, facts("web", 9))
    };
    let mut mesh = Mesh::start(of_mesh("api"), vec![own(2), usual(1)]).await;
    let before = mesh.cluster();
    mesh.now_has(vec![own(3), usual(1)]);
    assert!(before.endpoints[0].live.is_retired());
    assert!(!mesh.cluster().endpoints[0].live.is_retired());
}

#[tokio::test(start_paused = true)]
async fn a_first_request_waits_for_the_checks_of_all_instances_but_not_long_for_a_silent_one() {
    let unchecked = |port| Member { is_confirmed: false, routable: Routable::No, ..usual(port) };
    for (checked, seconds) in [(2, 0), (1, 1), (0, 4)] {
        let mut mesh = Mesh::start(of_mesh("own"), vec![unchecked(1), unchecked(2)]).await;
        mesh.configure(["own", "api"].iter(), vec![route("own", "own"), route("shared", "api")]);
        mesh.directory.names.routes.sender.try_send("shared".into()).unwrap();
        mesh.directory.follow_inputs().await;
        assert_eq!(mesh.built(), ["own", "own"]);
        assert_eq!(mesh.directory.awaited_services(), ["api".into()].into());

        let began = tokio::time::Instant::now();
        mesh.now_has(
            (1..=2).map(|port| if port <= checked { usual(port) } else { unchecked(port) }).collect(),
        );
        mesh.follow_calls().await;
        assert_eq!(began.elapsed().as_secs(), seconds);
        assert_eq!(mesh.cell.load().cluster("api").unwrap().endpoints.len(), usize::from(checked));
    }
}
