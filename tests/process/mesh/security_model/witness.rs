//! What a member's sidecar can do with what it sees of an operator's command. A wiretap between the real command and the
//! sidecar stands for a sidecar that an attacker has modified.

use std::{sync::Arc, time::Duration};

use outrigger::types::{
    Credential,
    operator::{Proof, SignedRequest},
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

use super::{
    Table, cell,
    parties::{Mesh, Party, VICTIM},
    ports, rows,
};
use crate::support::{Client, eventually, machine::Outcome};

/// A request as the sidecar of `web` has got it.
#[derive(Clone)]
struct Seen(String);

impl Seen {
    fn credential(&self) -> Credential {
        let signature = self.0.lines().find_map(|line| line.strip_prefix("authorization: Outrigger "));
        let signed = SignedRequest::verify(signature.expect("a signature"))
            .and_then(|one| one.with_target(self.target()));
        Credential { operator: None, proof: Proof::Request(Arc::new(signed.expect("a right signature"))) }
    }

    fn target(&self) -> &str {
        self.0.split(' ').nth(1).expect("a target")
    }

    fn body(&self) -> &str {
        self.0.split_once("\r\n\r\n").map_or("", |(_, body)| body)
    }

    /// Sends it to the admin API of `service`, and returns the status.
    async fn send(&self, mesh: &Mesh, service: &str) -> u16 {
        let stream = TcpStream::connect(mesh.member(service).0.address(15000)).await.expect("connect");
        let mut client = Client::from_stream(stream);
        client.send(&self.0).await;
        client.response().await.status
    }
}

/// Runs a command of the operator. Requests without a credential reach the sidecar of `web`, and `edit` changes their
/// responses. The first one with a credential is kept from it, so that its tickets are unused.
async fn intercept(mesh: &Mesh, command: &[&str], edit: fn(String) -> String) -> (Option<Seen>, Outcome) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let (address, token) =
        (listener.local_addr().expect("an address").to_string(), mesh.server().path("operator.token"));
    let mut seen = None;
    let wiretap = async {
        loop {
            let (mut client, _) = listener.accept().await.expect("accept");
            let request = read_request(&mut client).await;
            if request.contains("authorization: ") {
                seen.get_or_insert(Seen(request));
                continue;
            }
            let mut sidecar = TcpStream::connect(mesh.member("web").0.address(15000)).await.expect("connect");
            sidecar.write_all(request.as_bytes()).await.expect("send");
            let mut response = String::new();
            sidecar.read_to_string(&mut response).await.expect("a response");
            client.write_all(edit(response).as_bytes()).await.expect("respond");
        }
    };
    let arguments = [command, &["-a", &address, "--token-file", token.to_str().expect("UTF-8")]].concat();
    let outcome = tokio::select! {
        () = wiretap => unreachable!("it never ends"),
        outcome = mesh.server().run(&arguments) => outcome,
    };
    (seen, outcome)
}

async fn read_request(client: &mut TcpStream) -> String {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(client.read_u8().await.expect("a whole head").into());
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    client.read_exact(&mut body).await.expect("a whole body");
    head + std::str::from_utf8(&body).expect("UTF-8")
}

async fn capture(mesh: &Mesh, command: &[&str]) -> Seen {
    let seen = intercept(mesh, command, |response| response).await.0.expect("a signed request");
    assert!(!seen.0.contains(&mesh.token), "{command:?} has sent the token");
    seen
}

const CHANGE: &[&str] = &["kv", "put", "outrigger/machines/one", "{}"];

#[tokio::test]
async fn a_signed_request_gives_a_member_no_right_at_the_ports_of_others() {
    let mesh = Mesh::start().await;
    let key = mesh.server().path("gossip.key").display().to_string();
    let mut credentials = Vec::new();
    for command in [
        CHANGE,
        &["keyring", "install", "--file", &key],
        &["members", "remove", "nobody"],
        &["raft", "transfer-leader"],
        &["operators", "end", "rae"],
        &["kv", "get", "outrigger/ca/other"],
        &["tap", "--failed"],
    ] {
        credentials.push((command.join(" "), capture(&mesh, command).await.credential()));
    }
    let login = SignedRequest::sign_login(&mesh.token, "web", &[1; 16], ports::now_ms()).expect("a token");
    let login = Arc::new(SignedRequest::verify_login(&login).expect("a login"));
    credentials.push(("a login".to_owned(), Credential { operator: None, proof: Proof::Request(login) }));

    assert_eq!(ports::reads_and_writes_as_operator(&mesh, Party::Operator).await, [true; 2]);
    // All that the operator may do, and a member may not.
    let rows =
        rows().into_iter().filter(|row| matches!(row.table, Table::Calls | Table::Gossip | Table::Questions));
    let rows: Vec<_> = rows.filter(|row| row.cell(Party::Operator) != row.cell(Party::Member)).collect();
    assert!(rows.len() >= 4);
    for (command, credential) in credentials {
        mesh.let_members_show(credential);
        assert_eq!(ports::reads_and_writes_as_operator(&mesh, Party::Member).await, [false; 2], "{command}");
        // A login is for the requests of all services.
        for row in rows.iter().filter(|row| (&*command, row.request) != ("a login", "observe/requests")) {
            assert_eq!(
                cell(&mesh, Party::Member, row).await,
                row.cell(Party::Member),
                "{command}: {}",
                row.request
            );
        }
    }
}

#[tokio::test]
async fn a_signed_change_is_carried_out_once_and_only_as_it_is() {
    let mesh = Mesh::start().await;
    let seen = capture(&mesh, CHANGE).await;
    for service in ["mesh-server", VICTIM] {
        assert_eq!(seen.send(&mesh, service).await, 401, "at {service}");
    }
    assert_eq!(Seen(seen.0.replace("PUT /v1/kv", "POST /v1/kv")).send(&mesh, "web").await, 401);
    assert_eq!(Seen(seen.0.replace("PUT /v1/kv", "PUT /v1/routes/a")).send(&mesh, "web").await, 401);
    assert_eq!(seen.send(&mesh, "web").await, 200);
    mesh.operate("DELETE /v1/kv?key=outrigger/machines/one", &Value::Null).await;
    assert_eq!(seen.send(&mesh, "web").await, 401);
    let relay = async |seen: &Seen| {
        ports::relay(&mesh, Party::Member, &seen.credential(), ("PUT", seen.target(), seen.body())).await
    };
    assert_eq!(relay(&seen).await, Some(401), "again, directly to the server");

    let other = |seen: Seen| Seen(seen.0.replace("machines/one", "machines/two"));
    assert_eq!(other(capture(&mesh, CHANGE).await).send(&mesh, "web").await, 401);
    assert_eq!(relay(&other(capture(&mesh, CHANGE).await)).await, Some(401));
    let left = mesh.operate("GET /v1/kv?prefix=outrigger/machines/", &Value::Null).await.to_string();
    assert!(!left.contains("machines/one") && !left.contains("machines/two"), "{left}");
    assert_eq!(relay(&capture(&mesh, CHANGE).await).await, Some(200));

    // As if the server had been away when the command asked for its challenge.
    let without_server = |response: String| {
        let ticket = response.split(' ').find(|word| word.contains('@')).map(str::to_owned);
        ticket.map_or_else(|| response.clone(), |ticket| response.replace(&ticket, "-"))
    };
    let seen = intercept(&mesh, CHANGE, without_server).await.0.expect("a signed request");
    assert_eq!(seen.send(&mesh, "web").await, 503);

    let mark = mesh.operate("GET /v1/keyring", &Value::Null).await["items"][0]["mark"].take();
    mesh.let_members_show(
        capture(&mesh, &["keyring", "use", mark.as_str().expect("a mark")]).await.credential(),
    );
    for expected in [true, false] {
        assert_eq!(ports::can_gossip(&mesh, Party::Member, "SignedKeyring", VICTIM).await, expected);
    }
}

#[tokio::test]
async fn a_signed_read_shows_only_what_it_names_and_only_briefly() {
    let mesh = Mesh::start().await;
    mesh.let_members_show(capture(&mesh, &["kv", "get", "outrigger/ca/changed"]).await.credential());
    assert_eq!(ports::reads_and_writes_as_operator(&mesh, Party::Member).await, [true, false]);
    assert_eq!(ports::reads_and_writes_as_operator(&mesh, Party::Pod).await, [false; 2], "another service");

    mesh.let_members_show(capture(&mesh, &["tap", "--path", "/a"]).await.credential());
    let tap = |path: &str| json!({ "tap": { "session": 1, "filter": { "path": path }, "limit": 1 } });
    let answers = async |party, question| {
        ports::ask(&mesh, party, VICTIM, "observe/requests", &question).await.is_some()
    };
    assert!(answers(Party::Member, tap("/a")).await);
    assert!(!answers(Party::Member, tap("/")).await, "another filter");
    assert!(!answers(Party::Member, json!({ "latest": { "filter": { "path": "/a" }, "limit": 1 } })).await);
    assert!(!answers(Party::Pod, tap("/a")).await, "a member that was asked with it");
    eventually("the signature is too old for the stream", async || {
        tokio::time::sleep(Duration::from_millis(250)).await;
        (!answers(Party::Member, tap("/a")).await).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_sidecar_that_poses_as_one_of_release_0_5_gets_the_token_only_on_request() {
    let mesh = Mesh::start().await;
    let without_challenge = |response: String| response.replace("x-outrigger-challenge", "x-other");
    let (seen, outcome) = intercept(&mesh, CHANGE, without_challenge).await;
    assert!(seen.is_none() && outcome.code == 6 && outcome.text.contains("--send-token"), "{outcome:?}");
    assert_eq!(intercept(&mesh, &["members"], without_challenge).await.1.code, 0, "it needs no token");
    let (seen, _) = intercept(&mesh, &[CHANGE, &["--send-token"]].concat(), without_challenge).await;
    assert!(seen.is_some_and(|seen| seen.0.contains(&format!("Bearer {}", mesh.token))));
}
