//! Tables of members and the endpoints that they provide.

use std::{net::SocketAddr, time::Duration};

use outrigger_membership::{Hold, Holding, Whereabouts};

use super::*;
use outrigger_identity::{
    TlsVersion,
    external::{ExternalTlsParams, Roots},
};
use outrigger_membership::AppProtocol;
use outrigger_policy::{
    balance::BalanceParams,
    call::CallParams,
    locality::ZoneParams,
    retry::{BudgetParams, RetryParams},
    route::{Action, Rewrite, RouteParams, Target},
};
use outrigger_snapshot::{Limits, Protocol, SubsetFallback, VersionSplit};
use outrigger_types::{Mono, Tags, VersionTags};

pub(crate) fn cluster(name: &str, source: EndpointSource, tls: UpstreamTlsParams) -> ClusterParams {
    let second = std::time::Duration::from_secs(1);
    ClusterParams {
        name: name.into(),
        source,
        protocol: Protocol::Auto,
        tls,
        send_proxy: None,
        sends_endpoint_host: false,
        balance: BalanceParams::RoundRobin,
        connect_timeout: second,
        idle_timeout: second,
        limits: Limits {
            max_requests: 1,
            max_retries: 1,
            max_connections: 1,
            max_pending_requests: 1,
            queue_timeout: second,
            max_requests_per_connection: None,
            max_connection_age: None,
        },
        calls: CallParams::unlimited(RetryParams::none()),
        retry_budget: BudgetParams { percent: 20, min_per_second: 3 },
        health_check: None,
        circuit_breaker: None,
        outlier_detection: None,
        slow_start: std::time::Duration::ZERO,
        instances_of: None,
        subset: Tags::default(),
        only_healthy: false,
        panic_threshold_percent: None,
        wait_for_instance: Duration::ZERO,
        zones: ZoneParams::None,
        subset_fallback: SubsetFallback::None,
        affinity: None,
    }
}

pub(crate) fn of_mesh(name: &str) -> ClusterParams {
    cluster(name, EndpointSource::Mesh, UpstreamTlsParams::Disabled)
}

pub(crate) fn facts(service: &str, port: u16) -> Facts {
    Facts {
        node: format!("{service}-{port}").into(),
        service: service.into(),
        endpoint: Some(SocketAddr::from(([10, 0, 0, 1], port))),
        speaks: AppProtocol::Auto,
        secured: false,
        weight: 1,
        tags: Tags::default(),
        health: Health::Unchecked,
        store: None,
        is_draining: false,
        load: 0,
        version: "1".into(),
        keys: Vec::new(),
    }
}

pub(crate) fn member(id: u64, routable: Routable, facts: Facts) -> Member {
    Member {
        id: MemberId(id),
        generation: 1,
        incarnation: 0,
        address: SocketAddr::from(([10, 0, 0, 1], 7946)),
        state: MemberState::Alive,
        since: Mono::ZERO,
        is_identified: true,
        is_confirmed: true,
        routable,
        facts: Some(Arc::new(facts)),
        accusers: Vec::new(),
        round_trip: None,
    }
}

/// Each member with mutual TLS has proved its address.
pub(crate) fn view(members: Vec<Member>) -> MembershipView {
    let holdings: Vec<Arc<Holding>> = members.iter().filter_map(holding).map(Arc::new).collect();
    let members = members.into_iter().map(Arc::new).collect();
    let mut view = MembershipView { own: Some(MemberId(0)), members, ..MembershipView::default() };
    view.hold_addresses(holdings.iter());
    view
}

pub(crate) fn holding(member: &Member) -> Option<Holding> {
    let facts = member.facts.clone().filter(|facts| facts.secured)?;
    let whereabouts = if member.state.is_live() { Whereabouts::Here } else { Whereabouts::default() };
    let (generation, address, endpoint) = (member.generation, member.address, facts.endpoint);
    Some(Holding { member: member.id, generation, address, facts, endpoint, hold: Hold::Proved, whereabouts })
}

/// Ports of the endpoints of `api`, with a letter for the reported health of each: `u`nhealthy, `s`uspected.
fn api(members: Vec<Member>) -> Vec<String> {
    let gathered = discover_endpoints(&[of_mesh("api")], &Demand::default(), &view(members));
    let Instances { endpoints, reported_health: standings } = &gathered.instances["api"];
    let format_endpoint = |(endpoint, health): (&EndpointParams, &ReportedHealth)| {
        let address = endpoint.address.to_string();
        let unhealthy = if health.is_unhealthy { "u" } else { "" };
        let suspected = if health.is_suspected { "s" } else { "" };
        format!("{}{unhealthy}{suspected}", address.rsplit(':').next().unwrap_or_default())
    };
    endpoints.iter().zip(standings).map(format_endpoint).collect()
}

#[test]
fn a_routable_member_of_the_service_is_an_endpoint() {
    use Routable::{LastResort, No, Reduced, Yes};
    let one = |routable, change: &dyn Fn(&mut Facts)| {
        let mut facts = facts("api", 1);
        change(&mut facts);
        api(vec![member(1, routable, facts)])
    };
    let as_it_is = |_: &mut Facts| {};
    assert_eq!(one(Yes, &as_it_is), ["1"]);
    assert_eq!(one(Reduced, &as_it_is), ["1s"]);
    assert_eq!(one(LastResort, &as_it_is), ["1"]);
    assert_eq!(one(No, &as_it_is), [""; 0]);
    for routable in [Yes, Reduced, LastResort] {
        assert_eq!(one(routable, &|facts| facts.service = "web".into()), [""; 0]);
        assert_eq!(one(routable, &|facts| facts.endpoint = None), [""; 0]);
    }
    assert_eq!(one(LastResort, &|facts| facts.is_draining = true), ["1"]);
    assert_eq!(one(Yes, &|facts| facts.health = Health::Unhealthy), ["1u"]);
    assert_eq!(one(Reduced, &|facts| facts.health = Health::Unhealthy), ["1us"]);
    assert_eq!(one(Yes, &|facts| facts.health = Health::Healthy), ["1"]);
    let silent = Member { facts: None, ..member(1, Yes, facts("api", 1)) };
    assert_eq!(api(vec![silent]), [""; 0]);
}

#[test]
fn a_draining_member_gives_way_only_to_a_healthy_one() {
    let draining = || member(1, Routable::LastResort, Facts { is_draining: true, ..facts("api", 1) });
    let other = |health| member(2, Routable::Yes, Facts { health, ..facts("api", 2) });
    assert_eq!(api(vec![draining(), other(Health::Unchecked)]), ["2"]);
    assert_eq!(api(vec![draining(), other(Health::Unhealthy)]), ["1", "2u"]);
}

#[test]
fn with_only_healthy_an_instance_needs_a_recent_report_if_others_have_one() {
    let unhealthy = |members| {
        let service = ClusterParams { only_healthy: true, ..of_mesh("api") };
        let found = discover_endpoints(&[service], &Demand::default(), &view(members));
        found.instances["api"].reported_health.iter().map(|health| health.is_unhealthy).collect::<Vec<_>>()
    };
    let with = |port: u16, health| member(port.into(), Routable::Yes, Facts { health, ..facts("api", port) });
    assert_eq!(unhealthy(vec![with(1, Health::Healthy), with(2, Health::Unchecked)]), [false, true]);
    assert_eq!(unhealthy(vec![with(1, Health::Unchecked), with(2, Health::Unchecked)]), [false, false]);
    let dead =
        Member { state: MemberState::Dead, routable: Routable::LastResort, ..with(1, Health::Healthy) };
    assert_eq!(unhealthy(vec![dead]), [true]);
}

#[test]
fn a_second_name_has_the_instances_of_the_first() {
    let readers = ClusterParams { instances_of: Some("api".into()), ..of_mesh("api-read") };
    let members =
        vec![member(1, Routable::Yes, facts("api", 1)), member(2, Routable::Yes, facts("api-read", 2))];
    let found = discover_endpoints(&[of_mesh("api"), readers], &Demand::default(), &view(members));
    assert_eq!(found.instances["api"].endpoints.len(), 1);
    assert_eq!(found.instances["api-read"], found.instances["api"]);
}

#[test]
fn a_name_for_a_subset_has_only_its_instances_even_if_they_drain() {
    let old = ClusterParams { instances_of: Some("api".into()), subset: version("v1"), ..of_mesh("api-v1") };
    let draining = Facts { tags: version("v1"), is_draining: true, ..facts("api", 1) };
    let new = Facts { tags: version("v2"), ..facts("api", 2) };
    let members = vec![member(1, Routable::LastResort, draining), member(2, Routable::Yes, new)];
    let found = discover_endpoints(&[old], &Demand::default(), &view(members));
    let versions: Vec<_> = found.instances["api-v1"].endpoints.iter().map(|one| one.tags.version()).collect();
    assert_eq!(versions, [Some("v1")]);
}

#[test]
fn a_draining_member_stays_while_it_is_the_last_of_the_subset_of_a_tcp_listener() {
    let subsets = [("api".into(), version("v1"))];
    let demand = Demand { tcp_subsets: &subsets, ..Demand::default() };
    assert!(is_v1_kept(of_mesh("api"), &demand, "v2"));
    assert!(!is_v1_kept(of_mesh("api"), &demand, "v1"));
}

/// Whether a draining `v1` stays an endpoint beside a healthy instance of the version `other`.
fn is_v1_kept(service: ClusterParams, demand: &Demand<'_>, other: &str) -> bool {
    let draining = Facts { is_draining: true, tags: version("v1"), ..facts("api", 1) };
    let other = Facts { tags: version(other), ..facts("api", 2) };
    let view = view(vec![member(1, Routable::LastResort, draining), member(2, Routable::Yes, other)]);
    discover_endpoints(&[service], demand, &view).instances["api"].endpoints.len() == 2
}

fn version(name: &str) -> Tags {
    Tags::new([("version".to_owned(), name.to_owned())])
}

#[test]
fn a_draining_member_stays_while_it_is_the_last_of_a_subset_that_gets_requests() {
    let routes = |weight| {
        let targets = vec![Target { service: "api".into(), subset: version("v1"), weight, headers: None }];
        let action = Action::Forward { targets, rewrite: Rewrite::default() };
        [Arc::new(RouteParams { action, ..(*crate::publish::tests::route("r", "api")).clone() })]
    };
    let (used, unused) = (routes(1), routes(0));
    let demand = Demand { routes: &used, ..Demand::default() };
    assert!(is_v1_kept(of_mesh("api"), &demand, "v2"));
    assert!(!is_v1_kept(of_mesh("api"), &demand, "v1"));
    assert!(!is_v1_kept(
        ClusterParams { subset_fallback: SubsetFallback::Any, ..of_mesh("api") },
        &demand,
        "v2"
    ));
    assert!(!is_v1_kept(of_mesh("api"), &Demand { routes: &unused, ..Demand::default() }, "v2"));
}

#[test]
fn a_draining_member_does_not_give_way_to_a_version_on_trial_or_rolled_back() {
    let tags = VersionTags { to: Some(version("v3")), from: Tags::default(), without: vec![version("v2")] };
    let is_kept = |percent, other| {
        let split = VersionSplit { tags: tags.clone(), percent, step: "step".into() };
        is_v1_kept(
            of_mesh("api"),
            &Demand { versions: Some(&[("api".into(), split)].into()), ..Demand::default() },
            other,
        )
    };
    assert!(is_kept(10, "v2") && is_kept(0, "v3") && is_kept(10, "v3"));
    assert!(!is_kept(100, "v3") && !is_kept(0, "v1"));
}

#[test]
fn the_local_node_is_an_endpoint_of_its_own_service() {
    assert_eq!(api(vec![member(0, Routable::Yes, facts("api", 1))]), ["1"]);
}

#[test]
fn last_resort_members_are_used_only_without_other_endpoints() {
    let last = |port| member(u64::from(port), Routable::LastResort, facts("api", port));
    assert_eq!(api(vec![last(1), last(2)]), ["1", "2"]);
    assert_eq!(api(vec![last(1), member(3, Routable::Reduced, facts("api", 3))]), ["3s"]);
    // A member with a mutual TLS mismatch does not count.
    let secured = Facts { secured: true, ..facts("api", 3) };
    assert_eq!(api(vec![last(1), member(3, Routable::Yes, secured)]), ["1"]);
}

#[test]
fn endpoints_are_sorted_by_address_regardless_of_member_order() {
    let members = |ports: &[u16]| {
        ports.iter().map(|port| member(u64::from(90 - *port), Routable::Yes, facts("api", *port))).collect()
    };
    assert_eq!(api(members(&[7, 3, 5])), ["3", "5", "7"]);
    assert_eq!(api(members(&[5, 7, 3])), ["3", "5", "7"]);
}

#[test]
fn of_several_generations_at_one_address_the_most_routable_then_latest_wins() {
    let unwell = || Facts { health: Health::Unhealthy, ..facts("api", 1) };
    let member_at = |id, generation, routable, facts| Member { generation, ..member(id, routable, facts) };
    let suspected = member_at(1, 1, Routable::Reduced, facts("api", 1));
    let again = member_at(2, 1, Routable::Yes, unwell());
    assert_eq!(api(vec![suspected.clone(), again.clone()]), ["1u"]);
    assert_eq!(api(vec![again, suspected]), ["1u"]);
    // Among equals, the latest generation.
    let (first, second) =
        (member_at(1, 1, Routable::Yes, facts("api", 1)), member_at(1, 2, Routable::Yes, unwell()));
    assert_eq!(api(vec![first, second]), ["1u"]);
}

#[test]
fn an_endpoint_has_the_weight_and_tags_that_its_member_announces() {
    let tags = Tags::new([("zone".to_owned(), "eu-1".to_owned())]);
    let gathered = discover_endpoints(
        &[of_mesh("api")],
        &Demand::default(),
        &view(vec![
            member(1, Routable::Yes, Facts { weight: 7, tags: tags.clone(), ..facts("api", 1) }),
            member(2, Routable::Yes, Facts { weight: 0, ..facts("api", 2) }),
            member(3, Routable::Yes, Facts { weight: 60_000, ..facts("api", 3) }),
        ]),
    );
    let endpoints = &gathered.instances["api"].endpoints;
    assert_eq!(endpoints.iter().map(|one| one.weight).collect::<Vec<_>>(), [7, 1, 1000]);
    assert_eq!((&endpoints[0].tags, endpoints[0].priority), (&tags, 0));
}

#[test]
fn a_member_with_a_tls_mismatch_is_excluded_and_reported() {
    let outside = UpstreamTlsParams::External(ExternalTlsParams {
        server_name: None,
        roots: Roots::System,
        client: None,
        min_version: TlsVersion::V12,
    });
    for (tls, secured, fits) in [
        (UpstreamTlsParams::Mesh, true, true),
        (UpstreamTlsParams::Mesh, false, false),
        (UpstreamTlsParams::Disabled, false, true),
        (UpstreamTlsParams::Disabled, true, false),
        (outside, true, false),
    ] {
        let facts = Facts { secured, ..facts("api", 1) };
        let view = view(vec![member(1, Routable::Yes, facts)]);
        let gathered = discover_endpoints(
            &[cluster("api", EndpointSource::Mesh, tls.clone())],
            &Demand::default(),
            &view,
        );
        assert_eq!(gathered.instances["api"].endpoints.len(), usize::from(fits), "{tls:?} {secured}");
        let mismatches =
            gathered.mismatches.iter().map(|one| (one.member, one.is_secured)).collect::<Vec<_>>();
        assert_eq!(mismatches, if fits { vec![] } else { vec![(MemberId(1), secured)] }, "{tls:?} {secured}");
    }
}

#[test]
fn only_mesh_services_get_endpoints_from_members() {
    let listed = cluster("listed", EndpointSource::Static(Vec::new()), UpstreamTlsParams::Disabled);
    let view = view(vec![member(1, Routable::Yes, facts("listed", 1))]);
    let gathered = discover_endpoints(&[listed, of_mesh("api")], &Demand::default(), &view);
    assert_eq!(gathered.instances.keys().map(|name| &**name).collect::<Vec<_>>(), ["api"]);
    assert_eq!(gathered.instances["api"], Instances::default());
}

fn dead(port: u16) -> Member {
    Member { state: MemberState::Dead, ..member(u64::from(port), Routable::No, facts("api", port)) }
}

/// Addresses of failed instances of `api`, given the previous result `before` and these members.
fn fell(members: Vec<Member>, before: &FailedInstances) -> FailedInstances {
    let view = view(members);
    failed_instances(
        &view,
        &discover_endpoints(&[of_mesh("api")], &Demand::default(), &view).instances,
        before,
    )
}

/// The same as text, for `api`.
fn api_addresses(failed: &FailedInstances) -> Vec<String> {
    let mut addresses: Vec<String> =
        failed.get("api").into_iter().flatten().map(ToString::to_string).collect();
    addresses.sort();
    addresses
}

#[test]
fn the_address_of_a_dead_member_stays_failed_until_it_serves_requests_again() {
    let usual = |port| member(u64::from(port), Routable::Yes, facts("api", port));
    let nowhere = FailedInstances::default();
    let one = fell(vec![dead(1), usual(2)], &nowhere);
    assert_eq!(api_addresses(&one), ["10.0.0.1:1"]);
    // It is alive, but not authenticated yet.
    let unproved = member(1, Routable::No, facts("api", 1));
    let still = fell(vec![unproved.clone(), usual(2)], &one);
    assert_eq!(api_addresses(&still), ["10.0.0.1:1"]);
    assert!(fell(vec![usual(1), usual(2)], &still).is_empty());
    // Without a data directory it is a new member, and the old one stays dead beside it.
    let again = Member { since: Mono::from_nanos(1), ..member(9, Routable::Yes, facts("api", 1)) };
    assert!(fell(vec![dead(1), again], &still).is_empty());
    // A member that was not seen dead is new.
    assert!(fell(vec![unproved], &nowhere).is_empty());
}

#[test]
fn a_member_that_left_or_was_draining_does_not_count_as_failed() {
    let in_state = |state, facts| Member { state, ..member(1, Routable::No, facts) };
    let before = fell(vec![dead(1)], &FailedInstances::default());
    assert!(fell(vec![in_state(MemberState::Left, facts("api", 1))], &before).is_empty());
    let draining = Facts { is_draining: true, ..facts("api", 1) };
    assert!(fell(vec![in_state(MemberState::Dead, draining)], &before).is_empty());
    // Another member had the same address since then, and left.
    let left = Member { state: MemberState::Left, ..member(9, Routable::No, facts("api", 1)) };
    let later = Member { since: Mono::from_nanos(1), ..left };
    assert!(fell(vec![dead(1), later.clone()], &before).is_empty());
    assert!(fell(vec![later, dead(1)], &before).is_empty());
}

#[test]
fn a_failed_instance_is_dropped_when_its_member_leaves_the_view() {
    let before = fell(vec![dead(1), dead(2)], &FailedInstances::default());
    assert_eq!(api_addresses(&before), ["10.0.0.1:1", "10.0.0.1:2"]);
    assert_eq!(api_addresses(&fell(vec![dead(2)], &before)), ["10.0.0.1:2"]);
    assert!(fell(Vec::new(), &before).is_empty());
    let other = Member { state: MemberState::Dead, ..member(3, Routable::No, facts("other", 3)) };
    assert!(fell(vec![other], &before).is_empty(), "a dead member of an unused service must not be tracked");
}

#[test]
fn a_last_resort_member_does_not_count_as_failed_while_in_use() {
    let last = |port| Member { routable: Routable::LastResort, ..dead(port) };
    let nowhere = FailedInstances::default();
    assert!(fell(vec![last(1), last(2)], &nowhere).is_empty());
    let usual = member(3, Routable::Yes, facts("api", 3));
    assert_eq!(api_addresses(&fell(vec![last(1), usual], &nowhere)), ["10.0.0.1:1"]);
}

#[test]
fn reported_health_is_looked_up_by_endpoint_address() {
    let unwell = Facts { health: Health::Unhealthy, ..facts("api", 2) };
    let view = view(vec![member(1, Routable::Reduced, facts("api", 1)), member(2, Routable::Yes, unwell)]);
    let instances = &discover_endpoints(&[of_mesh("api")], &Demand::default(), &view).instances["api"];
    let of = |text: &str| instances.health(&text.parse().unwrap());
    assert_eq!(of("10.0.0.1:1"), ReportedHealth { is_unhealthy: false, is_suspected: true, is_dead: false });
    assert_eq!(of("10.0.0.1:2"), ReportedHealth { is_unhealthy: true, is_suspected: false, is_dead: false });
    assert_eq!(of("10.0.0.1:3"), ReportedHealth::default());
}

/// A later member of `service`, whose gossip address ends in `host`, and which announces the endpoint 10.0.0.1:1.
fn claimant(service: &str, host: u8) -> Member {
    let facts = Facts { health: Health::Unhealthy, ..facts(service, 1) };
    let address = ([10, 0, 0, host], 7946).into();
    Member { address, generation: 2, since: Mono::from_nanos(1), ..member(2, Routable::Yes, facts) }
}

#[test]
fn an_instance_on_another_machine_does_not_replace_the_one_whose_endpoint_it_announces() {
    assert_eq!(api(vec![member(1, Routable::Reduced, facts("api", 1)), claimant("api", 66)]), ["1s"]);
}
