//! `outrigger operators`: named operators, their roles, their end, and the login for the dashboard.

use std::fs;

use crate::support::{
    eventually,
    machine::{Machine, Outcome, request},
    sidecar::Directory,
};

/// Somebody with a token, who works on any machine.
pub(super) struct Person {
    desk: Machine,
    pub(super) key: String,
}

impl Person {
    pub(super) async fn new() -> Self {
        let desk = Machine::empty("desk");
        let printed = desk.succeed(&["token", "new"]).await;
        let key = printed.split(' ').find(|word| word.starts_with("ed25519:")).expect("a key").to_owned();
        Self { desk, key }
    }

    /// One whom the operator on `server` has added with these options.
    pub(super) async fn added(server: &Machine, name: &str, options: &[&str]) -> Self {
        let person = Self::new().await;
        server.succeed(&[&["operators", "add", name, &person.key], options].concat()).await;
        person
    }

    pub(super) fn token(&self) -> String {
        self.desk.read("outrigger/token").trim().to_owned()
    }

    /// Runs a command at the sidecar of `machine`, without the files of that machine.
    async fn run(&self, machine: &Machine, arguments: &[&str]) -> Outcome {
        let (admin, file) = (machine.address(15000).to_string(), self.desk.path("outrigger/token"));
        self.desk
            .run(&[arguments, &["-a", &admin, "--token-file", &file.display().to_string()]].concat())
            .await
    }

    async fn succeed(&self, machine: &Machine, arguments: &[&str]) -> String {
        let outcome = self.run(machine, arguments).await;
        assert_eq!(outcome.code, 0, "{arguments:?} at {}: {}", machine.node, outcome.text);
        outcome.text
    }

    /// Waits until `machine` refuses the signature and the token itself, and says `why`.
    async fn until_refused(&self, machine: &Machine, why: &str) {
        eventually(&format!("{} says `{why}`", machine.node), async || {
            let outcome = self.run(machine, &["status"]).await;
            (outcome.code == 6 && outcome.text.contains(why)).then_some(())
        })
        .await;
        assert_eq!(status(machine, &self.token(), "POST /v1/drain").await, 401);
    }
}

async fn status(machine: &Machine, token: &str, line: &str) -> u16 {
    request(machine.address(15000), None, line, &format!("authorization: Bearer {token}\r\n"), "")
        .await
        .status
}

fn assert_outcome(outcome: &Outcome, code: i32, text: &str) {
    assert!(outcome.code == code && outcome.text.contains(text), "expected {code} and `{text}`: {outcome:?}");
}

const ADMIN: &[&str] = &["--role", "admin"];

#[tokio::test]
async fn an_ended_operator_is_refused_by_absent_members_and_after_a_restore() {
    let (safe, mut server) = (Directory::new(), Machine::init("s1", &[]).await);
    let mut informed = server.admit(&["web"], "informed", &[]).await;
    let cut_off = server.admit(&["web"], "cut-off", &[]).await;
    let mut off = server.admit(&["shop"], "off", &[]).await;
    for machine in [&server, &informed, &cut_off, &off] {
        machine.until_members(&["cut-off", "informed", "off", "s1"]).await;
    }
    let ada = Person::added(&server, "ada", ADMIN).await;
    for machine in [&server, &informed, &cut_off, &off] {
        ada.succeed(machine, &["kv", "put", "outrigger/machines/nobody", "{}"]).await;
    }
    for machine in [&server, &off] {
        let knows =
            async || machine.read("mesh/members").contains(&cut_off.address(7946).to_string()).then_some(());
        eventually("it remembers the others", knows).await;
    }
    let backup = safe.0.join("backup").display().to_string();
    server.save_backup(&backup).await;

    off.stop("TERM").await;
    cut_off.signal("STOP");
    let ended = server.run(&["operators", "end", "ada"]).await;
    assert_outcome(&ended, 8, "not enforced by cut-off");
    assert!(
        ended.text.contains("enforced by 2 sidecars") && ended.text.contains("they return: off"),
        "{ended:?}"
    );
    ada.until_refused(&informed, "`ada` was ended").await;

    // Neither of the two meets a server, and the second meets only the first.
    server.stop("KILL").await;
    cut_off.signal("CONT");
    ada.until_refused(&cut_off, "`ada` was ended").await;
    informed.stop("KILL").await;
    off.launch().await;
    ada.until_refused(&off, "`ada` was ended").await;

    fs::remove_dir_all(server.path("")).unwrap();
    server.succeed_restoring(&backup, &[]).await;
    assert_eq!(
        server.read("identity/trust.json").matches("the operator ada ").count(),
        1,
        "the backup has no end"
    );
    server.launch().await;
    informed.launch().await;
    ada.until_refused(&server, "`ada` was ended").await;
    // The restored server signs a new version, and all members take it.
    let bob = Person::new().await;
    let add = ["operators", "add", "bob", &bob.key];
    eventually("all know another operator", async || (server.run(&add).await.code == 0).then_some(())).await;
    for machine in [&server, &informed, &cut_off, &off] {
        assert_outcome(&ada.run(machine, &["status"]).await, 6, "`ada` was ended");
    }
    assert_outcome(&server.run(&["operators", "add", "ada", &ada.key]).await, 7, "is or was that of `ada`");
}

#[tokio::test]
async fn a_named_operator_does_on_a_member_what_the_first_token_does() {
    let server = Machine::init("s1", &[]).await;
    let web = server.admit(&["web"], "web-1", &[]).await;
    let shop = server.admit(&["shop"], "shop-1", &[]).await;
    for machine in [&server, &web] {
        machine.until_members(&["s1", "shop-1", "web-1"]).await;
    }
    let ada = Person::added(&server, "ada", ADMIN).await;
    ada.succeed(&web, &["intentions", "allow", "web", "--to", "shop"]).await;
    let log = web.succeed(&["state", "log"]).await;
    assert!(log.contains("operator/ada via node/s1"), "{log}");
    for machine in [&web, &server] {
        eventually("the audit log names the operator", async || {
            machine.log().contains("operator/ada").then_some(())
        })
        .await;
    }
    let key = web.path("new.key").display().to_string();
    web.succeed(&["keyring", "generate", "--out", &key]).await;
    ada.succeed(&web, &["keyring", "install", "--file", &key]).await;
    let requests = ada.succeed(&web, &["tap", "--recent"]).await;
    assert_eq!(requests, "no failed or slow request matches");

    let rae = Person::new().await;
    ada.succeed(&web, &["operators", "add", "rae", &rae.key]).await;
    assert_eq!(rae.succeed(&web, &["tap", "--recent"]).await, requests);
    assert_eq!(rae.run(&web, &["kv", "get", "shop/secret"]).await.code, 6);
    assert_outcome(&rae.run(&web, &["drain"]).await, 6, "`rae` is a reader");
    assert_outcome(&rae.run(&server, &["operators", "end", "ada"]).await, 6, "`rae` is a reader");
    let removed = ada.succeed(&server, &["members", "remove", "shop-1"]).await;
    assert!(removed.contains("2 members forgot it"), "{removed}");
    assert!(!web.log().contains("change of the gossip keyring rejected"));
    drop(shop);
}

#[tokio::test]
async fn the_first_token_ends_like_any_other_and_root_can_always_add_an_operator() {
    let mut server = Machine::init("s1", &[]).await;
    let web = server.admit(&["web"], "web-1", &[]).await;
    server.until_members(&["s1", "web-1"]).await;
    let token = server.read("operator.token").trim().to_owned();
    let _reader = Person::added(&server, "rae", &[]).await;
    assert_outcome(&server.run(&["operators", "end", "initial"]).await, 7, "the last operator");
    assert_outcome(&server.run(&["operators", "end", "nobody"]).await, 5, "no operator has the name");
    let mistake = server.run(&["operators", "add", "eve", &token]).await;
    assert!(mistake.code == 2 && !mistake.text.contains(&token), "{mistake:?}");
    let ada = Person::added(&server, "ada", &["--role", "admin", "--ttl", "5s"]).await;
    ada.succeed(&server, &["operators", "end", "initial"]).await;
    for machine in [&server, &web] {
        assert_eq!(status(machine, &token, "GET /v1/status").await, 401);
        ada.until_refused(machine, "`ada` has expired").await;
    }
    server.stop("TERM").await;
    server.start().await;
    server.until_members(&["s1", "web-1"]).await;
    // The ended token is still in its file. It neither opens the mesh, nor keeps root from what root may do.
    assert_outcome(
        &server.run(&["intentions", "deny", "eve", "--to", "web"]).await,
        6,
        "`initial` was ended",
    );
    server.succeed(&["kv", "put", "colour", "red"]).await;
    let bob = Person::new().await;
    assert_eq!(web.run(&["operators", "add", "bob", &bob.key]).await.code, 6);
    assert_eq!(bob.run(&server, &["operators", "add", "bob", &bob.key]).await.code, 6);
    let forged = format!(
        r#"{{"add": {{"name": "bob", "role": "admin", "key": "{}", "root_signature": "AAAA"}}}}"#,
        bob.key
    );
    assert_eq!(server.admin("POST", "/v1/operators", &forged).await.status, 403);
    server.succeed(&["operators", "add", "bob", &bob.key, "--role", "admin"]).await;
    bob.succeed(&server, &["intentions", "deny", "eve", "--to", "web"]).await;
    // The steps of the production guide for a backup job.
    server.use_recovery_key().await;
    let (file, safe) = (server.path("operator.token").display().to_string(), Directory::new());
    let save = ["raft", "snapshot", "save", &safe.0.join("backup").display().to_string()].map(str::to_owned);
    let save = save.each_ref().map(String::as_str);
    assert_outcome(&server.run(&save).await, 6, "`initial` was ended");
    fs::remove_file(&file).unwrap();
    let printed = server.succeed(&["token", "new", "--token-file", &file]).await;
    let key = printed.split('"').nth(1).expect("a key");
    server.succeed(&["operators", "add", "backup", key, "--role", "admin"]).await;
    server.succeed(&save).await;
    let listed = web.succeed(&["operators", "ls"]).await;
    for row in ["ada admin expired", "bob admin active", "initial admin ended", "rae reader active"] {
        assert!(listed.contains(row), "{listed}");
    }
}

#[tokio::test]
async fn a_login_shows_the_dashboard_at_one_service_until_its_operator_is_ended() {
    let server = Machine::init("s1", &[]).await;
    let web = server.admit(&["web"], "web-1", &[]).await;
    for machine in [&server, &web] {
        machine.until_members(&["s1", "web-1"]).await;
    }
    let ada = Person::added(&server, "ada", ADMIN).await;
    assert_outcome(&web.run(&["operators", "login"]).await, 6, "needs the token of an operator");
    assert!(server.succeed(&["operators", "login"]).await.contains("as `initial`"));
    let printed = ada.succeed(&web, &["operators", "login"]).await;
    let start = format!("http://{}/ui#login=", web.address(15000));
    let login = printed.strip_prefix(&start).and_then(|rest| rest.split(' ').next()).expect("a URL");
    let fields = format!("authorization: Bearer {login}\r\n");
    let requests = request(web.address(15000), None, "GET /v1/mesh/requests", &fields, "").await.text();
    assert!(
        requests.contains(r#""local_only":false"#) && requests.contains(r#""unanswered":[]"#),
        "{requests}"
    );
    assert_eq!(status(&web, login, "GET /v1/state/log").await, 200);
    for line in
        ["GET /v1/kv", "GET /v1/config", "GET /v1/raft/snapshot", "POST /v1/drain", "POST /v1/operators"]
    {
        assert_eq!(status(&web, login, line).await, 403, "{line}");
    }
    assert_eq!(status(&server, login, "GET /v1/status").await, 401);
    server.succeed(&["operators", "end", "ada"]).await;
    assert_eq!(status(&web, login, "GET /v1/status").await, 401);
}

#[tokio::test]
async fn an_admin_token_that_looks_like_an_operators_signs_but_makes_no_operator() {
    let (mut server, holder) = (Machine::init("s1", &[]).await, Person::new().await);
    server.stop("TERM").await;
    server.edit(|text| text.replace("\nadmin:\n", &format!("\nadmin:\n  token: \"{}\"\n", holder.token())));
    server.start().await;
    holder.succeed(&server, &["kv", "put", "colour", "red"]).await;
    assert_eq!(holder.run(&server, &["kv", "put", "outrigger/machines/nobody", "{}"]).await.code, 6);
    assert_outcome(&Person::new().await.run(&server, &["members"]).await, 6, "invalid token");
    server.succeed(&["kv", "put", "outrigger/machines/nobody", "{}"]).await;
}

#[tokio::test]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn a_server_that_does_not_lead_acts_for_an_operator_too() {
    let leader = Machine::init("s1", &[]).await;
    let other = leader.admit(&["--server"], "s2", &[]).await;
    leader.until_members(&["s1", "s2"]).await;
    let ada = Person::added(&leader, "ada", ADMIN).await;
    let deny = ["intentions", "deny", "eve", "--to", "web", "--wait", "0s"];
    eventually("s2 has its replica", async || {
        let status = other.json("/v1/raft").await;
        (status["role"] == "standby" || status["role"] == "voter").then_some(())
    })
    .await;
    ada.succeed(&other, &deny).await;
    let log = other.succeed(&["state", "log"]).await;
    assert!(log.contains("operator/ada via node/s2"), "{log}");
    ada.succeed(&other, &["operators", "end", "initial"]).await;
    assert_outcome(&leader.run(&["keyring", "use", "00000000"]).await, 6, "`initial` was ended");
}

#[tokio::test]
async fn a_signed_change_is_checked_against_the_file_of_the_member_and_the_server_votes() {
    let with_rule = |name: &'static str| {
        move |text: String| {
            text.replace("rules: []", &format!("rules: [{{ name: {name}, source: shop, action: allow }}]"))
        }
    };
    let mut server = Machine::init("s1", &[]).await;
    server.stop("TERM").await;
    server.edit(with_rule("of-server"));
    server.start().await;
    let mut web = server.admit(&["web"], "web-1", &[]).await;
    web.stop("TERM").await;
    let legacy = "services:\n  legacy:\n    endpoints:\n      - { address: '127.0.0.1:1', tags: { version: v1 } }\n      \
        - { address: '127.0.0.1:2', tags: { version: v2 } }\n";
    web.edit(|text| with_rule("of-member")(text) + legacy);
    web.start().await;
    for machine in [&server, &web] {
        machine.until_members(&["s1", "web-1"]).await;
    }
    let ada = Person::added(&server, "ada", ADMIN).await;
    let file = web.path("shared.yaml").display().to_string();

    for (name, asked, other) in [("of-server", &server, &web), ("of-member", &web, &server)] {
        let rule = format!("intentions:\n  {name}: {{ source: web, action: allow, destination: '*' }}\n");
        fs::write(&file, rule).expect("a file");
        let allow = ["intentions", "allow", "web", "--to", "*", "--name", name];
        for command in [&allow[..], &["apply", "-f", &file]] {
            assert_outcome(&ada.run(asked, command).await, 3, "OR250");
            assert_outcome(&ada.run(other, command).await, 7, &asked.node);
        }
        let forced = ["apply", "-f", &file, "--force", "--wait", "0s"];
        assert_outcome(&ada.run(asked, &forced).await, 3, "OR250");
        ada.succeed(other, &forced).await;
    }

    // Only the file of the member has this service.
    fs::write(&file, "routes:\n  old: { match: { path_prefix: /old }, service: legacy }\n").expect("a file");
    let canary = ["canary", "start", "legacy", "--to", "version=v2"];
    for (command, refusal) in
        [(&["apply", "-f", &file][..], "no member has the service"), (&canary, "no instance")]
    {
        assert_outcome(&ada.run(&server, command).await, 3, refusal);
        ada.succeed(&web, command).await;
    }
}

#[tokio::test]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn a_member_that_is_still_joining_waits_for_a_server_and_passes_on_a_large_response() {
    let server = Machine::init("s1", &[]).await;
    let ada = Person::added(&server, "ada", ADMIN).await;
    let mut web = server.let_join(&["web"], "web-1", &[]).await;
    let file = web.path("shared.yaml").display().to_string();
    let route = |number| {
        format!(
            "  r{number}: {{ direct_response: {{ status: 200, body: {} }}, match: {{ hosts: [h{number}] }} }}\n",
            "x".repeat(4000)
        )
    };
    let routes = (0..150).map(route).fold("routes:\n".to_owned(), |all, one| all + &one);
    web.launch().await;
    ada.succeed(&web, &["kv", "put", "key", "value"]).await;

    let changed = routes.replace("status: 200", "status: 201");
    for (text, size) in [(&routes, routes.len()), (&changed, outrigger::membership::MAX_ANSWER)] {
        fs::write(&file, text).expect("a file");
        let printed = ada.succeed(&web, &["apply", "-f", &file, "-o", "json"]).await;
        assert!(printed.len() > size, "{} bytes", printed.len());
    }
}

#[tokio::test]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn a_server_that_has_restarted_or_was_restored_still_names_a_member_that_it_cannot_reach() {
    let (safe, mut server) = (Directory::new(), Machine::init("s1", &[]).await);
    let cut_off = server.admit(&["web"], "cut-off", &[]).await;
    let listed =
        async || (server.run(&["kv", "get", "outrigger/machines/cut-off"]).await.code == 0).then_some(());
    eventually("the store lists the member", listed).await;
    Person::added(&server, "ada", ADMIN).await;
    let backup = safe.0.join("backup").display().to_string();
    server.save_backup(&backup).await;

    cut_off.signal("STOP");
    server.stop("KILL").await;
    server.launch().await;
    assert_outcome(&server.run(&["operators", "end", "ada"]).await, 8, "not enforced by cut-off");
    assert_outcome(
        &server.run(&["intentions", "deny", "shop", "--to", "web", "--force"]).await,
        8,
        "cut-off",
    );

    server.stop("KILL").await;
    fs::remove_dir_all(server.path("")).unwrap();
    server.succeed_restoring(&backup, &[]).await;
    server.launch().await;
    assert_outcome(&server.run(&["operators", "end", "ada"]).await, 8, "not enforced by cut-off");
    let revert = server.run(&["state", "revert", "before-restore"]).await;
    assert!(revert.code != 0 && revert.text.contains("could not be asked: cut-off"), "{revert:?}");
    cut_off.signal("CONT");
}
