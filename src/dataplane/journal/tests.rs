//! Bounds, fairness and secrecy of the journal.

use super::*;
use outrigger_types::{Direction, Flag};

fn at(seconds: u64) -> Mono {
    Mono::ZERO.after(Duration::from_secs(seconds))
}

fn entry(texts: &Texts<'_>, now: Mono) -> Entry {
    Entry {
        texts: texts.pack(),
        direction: Direction::Inbound,
        trace: None,
        has_inherited_id: false,
        status: 500,
        grpc_status: None,
        flag: Flag::None,
        failure: None,
        attempts: Box::default(),
        not_retried: None,
        is_mutual: true,
        started: now,
        queued: Duration::ZERO,
        fault_delay_millis: 0,
        is_from_visitor: false,
        sent: now,
        answered: now,
        ended: now,
        transfer: None,
    }
}

fn from(source: &str, request_id: &str) -> Entry {
    entry(&Texts { source, request_id, ..Texts::default() }, at(1))
}

fn journal() -> (Arc<Journal>, Writer) {
    let journal = Arc::new(Journal::default());
    let writer = journal.writer();
    (journal, writer)
}

fn sample(endpoint: &str, millis: u64) -> Sample<'_> {
    let call = Call { direction: Direction::Outbound, source: "", service: "pay" };
    let latency = Some(Duration::from_millis(millis));
    Sample {
        call,
        route: "",
        endpoint,
        port: None,
        reason: None,
        is_denied: false,
        is_mutual: true,
        latency,
        queued: None,
        work: latency,
    }
}

fn tap(owner: TapOwner, session: u64) -> TapRequest {
    let filter = Filter { from: Some("cart".to_owned()), ..Filter::default() };
    TapRequest { owner, session, filter, service: "pay".into(), limit: 2 }
}

#[test]
fn secrets_in_host_and_path_are_not_kept_and_a_cut_is_marked() {
    let long = format!("/{}", "ü".repeat(400));
    for (path, shown) in [
        ("/a?token=1", "/a…"),
        ("/a;jsessionid=1/b", "/a…"),
        ("http://user:word@pay/", "…"),
        ("/a", "/a"),
        (&long, &format!("/{}…", "ü".repeat(124))),
    ] {
        let entry = entry(&Texts { host: "user:word@pay", path, request_id: "7", ..Texts::default() }, at(0));
        assert_eq!(entry.texts(), Texts { host: "pay", path: shown, request_id: "7", ..Texts::default() });
    }
}

#[test]
fn a_flood_of_one_caller_displaces_only_its_own_requests() {
    let (journal, writer) = journal();
    writer.write(from("cart", "before"), Some(Kept::Failed));
    for number in 0..20_000 {
        writer.write(from("scanner", &number.to_string()), Some(Kept::Failed));
        if number == 10_000 {
            writer.write(from("cart", "during"), Some(Kept::Failed));
        }
    }
    let kept = journal.kept();
    assert_eq!(
        ["before", "during", "19999", "0", ""].map(|id| kept.iter().any(|one| one.has_id(id))),
        [true, true, true, false, false]
    );
    assert!(kept.iter().map(|one| one.size()).sum::<usize>() <= ring::MAX_BYTES);
}

#[test]
fn each_route_that_answers_by_itself_has_its_own_latest_failure() {
    let (journal, writer) = journal();
    for route in ["cart", "pay", "pay"] {
        let failed = Entry { flag: Flag::Direct, ..entry(&Texts { route, ..Texts::default() }, at(1)) };
        writer.write(failed, Some(Kept::Failed));
    }
    assert_eq!(journal.latest_kept().len(), 2);
}

#[test]
fn many_callers_take_bounded_memory_and_the_latest_is_kept() {
    let (journal, writer) = journal();
    for number in 0..1000 {
        let name = number.to_string();
        writer.write(
            entry(&Texts { source: &name, request_id: &name, ..Texts::default() }, at(number)),
            Some(Kept::Failed),
        );
    }
    let kept = journal.kept();
    assert!(kept.len() == 256 && kept.iter().any(|one| one.has_id("999")));
}

#[test]
fn nothing_is_counted_before_the_first_question_or_after_the_lease() {
    let (journal, writer) = journal();
    writer.count(&sample("a", 1), at(100));
    assert!(!writer.is_watched(at(100)) && journal.figures(at(100)).1.is_empty());
    writer.count(&sample("a", 1), at(101));
    let (window, rows) = journal.figures(at(103));
    assert_eq!((window, rows[0].counts.requests), (Duration::from_secs(3), 1));
    writer.count(&sample("a", 1), at(112));
    assert!(!writer.is_watched(at(113)));
    let (window, rows) = journal.figures(at(114));
    assert!(window.is_zero() && rows.is_empty());
}

#[test]
fn percentiles_cover_all_workers_and_only_the_window() {
    let (journal, first) = journal();
    let second = journal.writer();
    journal.figures(at(100));
    first.count(&sample("a", 9000), at(100));
    journal.figures(at(108));
    (1..=100).for_each(|millis| [&first, &second][millis as usize % 2].count(&sample("a", millis), at(110)));
    let (window, rows) = journal.figures(at(111));
    assert_eq!((window, rows.len(), rows[0].counts.requests), (Duration::from_secs(9), 1, 100));
    for percent in [50, 99] {
        let millis = rows[0].counts.percentile(percent).unwrap().as_secs_f64() * 1e3;
        assert!((millis / f64::from(percent) - 1.0).abs() < 0.05, "p{percent} is {millis}");
    }
}

#[test]
fn endpoints_beyond_the_limit_still_count_for_their_service() {
    let (journal, writer) = journal();
    journal.figures(at(100));
    (0..3000).for_each(|number| writer.count(&sample(&number.to_string(), 1), at(100)));
    let (_, rows) = journal.figures(at(101));
    assert_eq!(rows.len(), figures::MAX_ROWS + 1);
    assert_eq!(
        rows.iter().filter(|row| row.call().service == "pay").map(|row| row.counts.requests).sum::<u32>(),
        3000
    );
}

#[test]
fn a_tap_catches_what_matches_once_and_counts_the_excess() {
    let (journal, writer) = journal();
    journal.tap(tap(TapOwner::Operator, 1), at(0)).unwrap();
    ["cart", "web", "cart", "cart"].into_iter().for_each(|source| writer.write(from(source, ""), None));
    assert!(journal.tap(tap(TapOwner::Local, 1), at(2)).unwrap().entries.is_empty());
    let page = journal.tap(tap(TapOwner::Operator, 1), at(2)).unwrap();
    assert_eq!((page.entries.len(), page.skipped), (2, 1));
    assert!(journal.tap(tap(TapOwner::Operator, 1), at(3)).unwrap().entries.is_empty());
    assert!(journal.kept().is_empty() && !writer.is_tapped(at(13)));
}

#[test]
fn local_clients_cannot_use_up_the_taps_of_the_operator() {
    let (journal, _) = journal();
    let opened = (0..100).filter_map(|session| journal.tap(tap(TapOwner::Local, session), at(0)));
    assert_eq!(opened.count(), taps::MAX_TAPS);
    assert!(journal.tap(tap(TapOwner::Operator, 0), at(0)).is_some());
    assert!(journal.tap(tap(TapOwner::Local, 99), at(10)).is_some());
}

fn ends(peer: &str, port: u16) -> Ends<'_> {
    Ends { direction: Direction::Inbound, peer, host: "", port, endpoint: "", is_mutual: true, tunnel: None }
}

fn denial() -> Ending {
    Ending { result: TcpResult::Denied, reason: "", was_open: false, bytes: [0; 2], started: at(1) }
}

#[test]
fn an_open_connection_shows_its_bytes_while_they_flow_and_is_forgotten_after_its_end() {
    let ((journal, writer), registry) = (journal(), Registry::new(100, 1));
    let [up, down] = writer.open_connection(ends("cart", 5432), &registry, at(0));
    for second in 1..=100 {
        up.add(1);
        down.add(10);
        journal.sample_connections(at(second));
    }
    let row = journal.connections(Duration::from_secs(5), at(100)).remove(0);
    assert_eq!((row.open, row.bytes, row.recent.bytes, row.recent.connections), (1, [100, 1000], [5, 50], 0));
    let caught = journal.tap(tap(TapOwner::Local, 1), at(100)).unwrap().entries;
    assert_eq!(caught[0].transfer.as_ref().map(|one| (one.state, one.bytes)), Some(("open", [100, 1000])));
    assert!(journal.tap(tap(TapOwner::Local, 1), at(101)).unwrap().entries.is_empty());
    assert!(registry.render(at(100)).contains(r#"open_connections{direction="inbound",peer="cart"} 1"#));
    drop((up, down, row));
    assert!(journal.tap(tap(TapOwner::Local, 2), at(101)).unwrap().entries.is_empty());
    assert_eq!(journal.connections(Duration::ZERO, at(101))[0].open, 0);
    journal.sample_connections(at(160));
    assert!(journal.connections(Duration::ZERO, at(160)).is_empty());
}

#[test]
fn a_scan_of_ports_takes_bounded_memory_and_hides_no_port_of_another_caller() {
    let ((journal, writer), registry) = (journal(), Registry::new(100, 1));
    (1..5000).for_each(|port| writer.end_connection(ends("scanner", port), &registry, &denial(), at(1)));
    writer.end_connection(ends("cart", 16379), &registry, &denial(), at(1));
    let rows = journal.connections(Duration::from_secs(5), at(2));
    assert_eq!(rows.len(), connections::MAX_SHARE + 2);
    assert_eq!(rows.iter().map(|row| row.recent.denied).sum::<u64>(), 5000);
    assert!(rows.iter().any(|row| row.ends() == ends("cart", 16379)));
}
