//! The tables of docs/reference/security-model.md: sends each request as each party to a mesh from bare `init`, `invite` and `join`, and compares the result
//! with the page. A route, call, request or kind of key that the page lacks fails the test.

mod admin;
mod keys;
mod parties;
mod ports;
mod surface;
mod witness;

use std::collections::BTreeSet;

use self::parties::{Mesh, Party};

const PAGE: &str = include_str!("../../../docs/reference/security-model.md");

/// A table of the page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Table {
    Admin,
    ReadKeys,
    WriteKeys,
    Calls,
    Gossip,
    Questions,
    Authority,
}

/// One request, and what the page says about it for each party.
struct Row {
    table: Table,
    request: &'static str,
    cells: Vec<&'static str>,
}

impl Row {
    fn cell(&self, party: Party) -> &'static str {
        let column = match party {
            Party::OperatorInPod => Party::Operator,
            Party::BesideServer => Party::Member,
            other => other,
        };
        self.cells[column as usize]
    }
}

fn rows() -> Vec<Row> {
    let (mut table, mut rows) = (None, Vec::new());
    for line in PAGE.lines() {
        if let Some(heading) = line.strip_prefix("### ") {
            table = Some(match heading {
                "Admin API" => Table::Admin,
                "Keys that a party can read" => Table::ReadKeys,
                "Keys that a party can write" => Table::WriteKeys,
                "Calls to the store" => Table::Calls,
                "Gossip requests" => Table::Gossip,
                "Questions to a member" => Table::Questions,
                "Requests to the certificate authority" => Table::Authority,
                other => panic!("no test for the table `{other}`"),
            });
        }
        let (Some(table), Some(line)) = (table, line.strip_prefix("| ")) else { continue };
        let mut cells = line.trim_end_matches(" |").split(" | ");
        let (requests, cells) = (cells.next().unwrap_or_default(), cells.collect::<Vec<_>>());
        if !requests.contains('`') {
            assert_eq!(cells, Party::ALL.map(Party::name), "the columns of {table:?}");
        }
        assert_eq!(cells.len(), Party::ALL.len(), "{line}");
        rows.extend(requests.split('`').skip(1).step_by(2).map(|request| Row {
            table,
            request,
            cells: cells.clone(),
        }));
    }
    rows
}

/// Checks that the page has exactly these requests in `table`.
fn assert_listed(table: Table, existing: &BTreeSet<String>) {
    let listed: BTreeSet<String> =
        rows().iter().filter(|row| row.table == table).map(|row| row.request.to_owned()).collect();
    let (missing, stale): (Vec<_>, Vec<_>) =
        (existing.difference(&listed).collect(), listed.difference(existing).collect());
    assert!(
        missing.is_empty() && stale.is_empty(),
        "docs/reference/security-model.md, {table:?}: no row for {missing:?}; a row for {stale:?}"
    );
}

#[test]
fn the_page_has_a_row_for_each_route_call_request_and_kind_of_key() {
    assert_listed(Table::Admin, &surface::admin_routes());
    assert_listed(Table::ReadKeys, &surface::kinds_of_keys());
    assert_listed(Table::WriteKeys, &surface::kinds_of_keys());
    assert_listed(Table::Calls, &surface::calls());
    assert_listed(Table::Gossip, &surface::gossip_requests());
    assert_listed(Table::Questions, &surface::questions());
    assert_listed(Table::Authority, &surface::authority_routes());
}

/// What the table would say about the party, by its attempts.
async fn cell(mesh: &Mesh, party: Party, Row { table, request, .. }: &Row) -> &'static str {
    let mut is_allowed = [false; 2];
    for (result, subject) in is_allowed.iter_mut().zip([party.service(), parties::VICTIM]) {
        *result = match table {
            Table::Admin => admin::is_allowed(mesh, party, request, subject).await,
            Table::ReadKeys => keys::can_read(mesh, party, request, subject).await,
            Table::WriteKeys => keys::can_write(mesh, party, request, subject).await,
            Table::Calls => ports::can_call(mesh, party, request, subject).await,
            Table::Gossip => ports::can_gossip(mesh, party, request, subject).await,
            Table::Questions => ports::can_ask(mesh, party, request, subject).await,
            Table::Authority => ports::is_served_by_authority(mesh, party, request, subject).await,
        };
    }
    match is_allowed {
        [true, true] => "yes",
        [true, false] => "own",
        [false, false] => "no",
        [false, true] => "only for others",
    }
}

/// One party for each way to be recognised: by a signature, by the service or the machine in a certificate, and as a user of the machine.
const CENTRAL: [Party; 4] = [Party::Reader, Party::Member, Party::BesideServer, Party::LocalUser];

#[tokio::test]
async fn a_reader_a_member_and_a_local_user_can_do_what_the_page_says_and_no_more() {
    assert_page_holds(|party| CENTRAL.contains(&party)).await;
}

#[tokio::test]
#[ignore = "full level: takes a minute of CPU"]
async fn each_other_party_can_do_what_the_page_says_and_no_more() {
    assert_page_holds(|party| !CENTRAL.contains(&party)).await;
}

async fn assert_page_holds(is_tried: fn(Party) -> bool) {
    let mesh = Mesh::start().await;
    let mut differences = Vec::new();
    for row @ Row { table, request, .. } in &rows() {
        // Only a server has a snapshot, and no credential goes with the read of a keyspace.
        let has_commands = matches!(table, Table::Admin | Table::ReadKeys | Table::WriteKeys)
            && ![(Table::Admin, "GET /v1/raft/snapshot"), (Table::ReadKeys, "KEYSPACE/")]
                .contains(&(*table, request));
        let asks_store = matches!(table, Table::ReadKeys | Table::WriteKeys | Table::Calls);
        let parties = Party::ALL
            .into_iter()
            .chain(has_commands.then_some(Party::OperatorInPod))
            .chain(asks_store.then_some(Party::BesideServer));
        for party in parties.filter(|party| is_tried(*party) && mesh.can_play(*party)) {
            let (found, expected) = (cell(&mesh, party, row).await, row.cell(party));
            if found != expected {
                differences.push(format!(
                    "{table:?} `{request}`, {}: the page says {expected}, but it is {found}",
                    party.name()
                ));
            }
        }
    }
    // The logs would hide the differences.
    drop(mesh);
    assert!(differences.is_empty(), "\n{}", differences.join("\n"));
}
