//! The parties of the security model, and the mesh in which they act.

use std::sync::Mutex;

use outrigger::types::{
    Credential, OperatorKey, Secret,
    operator::{
        CHALLENGE, CHALLENGE_REQUEST, Challenge, Operator, OperatorRole, Proof, RequestContent, SignedRequest,
    },
};
use outrigger_testkit::{Need, has};
use serde_json::Value;

use crate::mesh::operators::Person;
use crate::support::{
    Response,
    authority::Credentials,
    eventually,
    machine::{Machine, NOBODY, request},
    tls::Dialer,
};

/// The service that no party belongs to.
pub(super) const VICTIM: &str = "shop";
const SERVICES: [&str; 4] = ["mesh-server", "web", "app.prod", VICTIM];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Party {
    Operator,
    Reader,
    Ended,
    Server,
    Member,
    Pod,
    LocalUser,
    Application,
    Outsider,
    /// The operator at the sidecar with the least rights. It has no column of its own.
    OperatorInPod,
    /// A member with the service of the server, from an invitation without `--server`. Nor has it a column.
    BesideServer,
}

impl Party {
    pub(super) const ALL: [Self; 9] = [
        Self::Operator,
        Self::Reader,
        Self::Ended,
        Self::Server,
        Self::Member,
        Self::Pod,
        Self::LocalUser,
        Self::Application,
        Self::Outsider,
    ];

    pub(super) fn name(self) -> &'static str {
        [
            "operator",
            "reader",
            "ended operator",
            "server",
            "member",
            "pod",
            "local user",
            "application",
            "outsider",
            "operator in a pod",
            "member with the service of the server",
        ][self as usize]
    }

    /// The service that "own" means.
    pub(super) fn service(self) -> &'static str {
        match self {
            Self::Server | Self::BesideServer => "mesh-server",
            Self::Pod | Self::OperatorInPod => "app.prod",
            Self::Operator
            | Self::Reader
            | Self::Ended
            | Self::Member
            | Self::LocalUser
            | Self::Application
            | Self::Outsider => "web",
        }
    }
}

/// One machine for each of [`SERVICES`], and last that of [`Party::BesideServer`].
pub(super) struct Mesh {
    machines: Vec<Machine>,
    ids: Vec<u64>,
    pub(super) token: String,
    reader: String,
    ended: String,
    /// What members and pods show in place of a token that they have made themselves.
    shown: Mutex<Option<Credential>>,
    is_root: bool,
}

impl Mesh {
    pub(super) async fn start() -> Self {
        let mut server = Machine::init("s1", &[]).await;
        server.stop("TERM").await;
        let keyspace = "  mode: server\n  keyspaces: { fast: { level: quorum, replicas: 1 } }\n";
        server.edit(|text| text.replace("  mode: server\n", keyspace));
        server.start().await;
        server.use_recovery_key().await;
        // What the servers of a cluster write. From then on, a service with a dot is the account of a namespace.
        server.succeed(&["kv", "put", "outrigger/servers/mesh-server", ""]).await;
        server.succeed(&["kv", "put", "outrigger/kubernetes/services/default/kubernetes", "{}"]).await;
        let mut web = server.admit(&["web"], "web-1", &[]).await;
        web.stop("TERM").await;
        let route = "routes: [{ match: { hosts: [localhost] }, service: admin }]";
        let admin = format!(
            "services: {{ admin: {{ endpoints: [\"{}\"], tls: {{ mode: disabled }} }} }}",
            web.address(15000)
        );
        web.edit(|text| format!("{text}{route}\n{admin}\n"));
        web.start().await;
        let pod = server.admit(&["app.prod"], "app-0.prod", &[]).await;
        let shop = server.admit(&[VICTIM], "shop-1", &[]).await;
        let beside = server.admit(&["mesh-server"], "plain-1", &[]).await;
        let token = server.read("operator.token").trim().to_owned();
        let (machines, mut ids) = (vec![server, web, pod, shop, beside], Vec::new());
        for machine in &machines {
            eventually("all members have proved their services", async || {
                let members = machine.members().await;
                (members.len() == machines.len() && members.iter().all(|one| one["confirmed"] == true))
                    .then_some(())
            })
            .await;
            let own = machine.json("/v1/members").await["own"].as_str().map(|id| u64::from_str_radix(id, 16));
            ids.push(own.expect("an ID").expect("hexadecimal digits"));
        }
        let reader = Person::added(&machines[0], "rae", &[]).await.token();
        let ended = Person::added(&machines[0], "eve", &["--role", "admin"]).await.token();
        machines[0].succeed(&["operators", "end", "eve"]).await;
        Self { machines, ids, token, reader, ended, shown: Mutex::default(), is_root: has(Need::Root) }
    }

    /// Only root can act as another user.
    pub(super) fn can_play(&self, party: Party) -> bool {
        party != Party::LocalUser || self.is_root
    }

    /// The machine of a service, and its member ID.
    pub(super) fn member(&self, service: &str) -> (&Machine, u64) {
        let at = SERVICES.iter().position(|known| *known == service).expect("a service of the mesh");
        (&self.machines[at], self.ids[at])
    }

    /// The machine of a party, and its member ID.
    pub(super) fn own(&self, party: Party) -> (&Machine, u64) {
        if party == Party::BesideServer {
            return (&self.machines[SERVICES.len()], self.ids[SERVICES.len()]);
        }
        self.member(party.service())
    }

    pub(super) fn server(&self) -> &Machine {
        &self.machines[0]
    }

    /// Sends `line`, a method and a target, to the admin API that the party can reach.
    pub(super) async fn admin(&self, party: Party, line: &str, body: &str) -> Response {
        let (own, _) = self.own(party);
        let authorization = match party {
            Party::Reader | Party::Ended | Party::OperatorInPod => self.sign(party, line, body).await,
            _ => format!("authorization: Bearer {}\r\n", self.token),
        };
        let (address, user, fields) = match party {
            Party::Operator => (self.server().address(15000), None, &*authorization),
            Party::Reader | Party::Ended | Party::OperatorInPod => {
                (own.address(15000), self.is_root.then_some(NOBODY), &*authorization)
            }
            Party::Server | Party::Member | Party::BesideServer | Party::Pod => {
                (own.address(15000), None, "")
            }
            Party::LocalUser => (own.address(15000), Some(NOBODY), ""),
            // Directly it is a local user, so this is its other way: through its sidecar.
            Party::Application => (own.address(15001), None, ""),
            Party::Outsider => (own.address(15020), None, ""),
        };
        request(address, user, line, fields, body).await
    }

    /// The header with which a command of the party signs a request.
    async fn sign(&self, party: Party, line: &str, body: &str) -> String {
        let (method, target) = line.split_once(' ').expect("a method and a target");
        let next = format!("{CHALLENGE_REQUEST}: {}\r\n", line.split('?').next().unwrap_or_default());
        let response =
            request(self.member(party.service()).0.address(15000), None, "GET /livez", &next, "").await;
        let challenge = response.field(CHALLENGE).and_then(Challenge::parse).expect("a challenge");
        format!("authorization: Outrigger {}\r\n", self.signature(party, &challenge, (method, target, body)))
    }

    pub(super) fn signature(
        &self,
        party: Party,
        challenge: &Challenge,
        (method, target, body): (&str, &str, &str),
    ) -> String {
        let content = RequestContent { body: body.as_bytes(), ..RequestContent::default() };
        SignedRequest::sign(
            &self.token_of(party),
            challenge,
            ("localhost", method, target),
            content,
            super::ports::now_ms(),
        )
        .expect("a token")
    }

    /// Sends a request that must succeed as the operator.
    pub(super) async fn operate(&self, line: &str, body: &Value) -> Value {
        let response = self
            .admin(Party::Operator, line, &if body.is_null() { String::new() } else { body.to_string() })
            .await;
        assert_eq!(response.status, 200, "{line} {body}: {}", response.text());
        serde_json::from_str(&response.text()).expect("JSON")
    }

    /// A TLS client with the party's certificate, if it has one.
    pub(super) fn dialer(&self, party: Party) -> Dialer {
        if matches!(party, Party::LocalUser | Party::Application | Party::Outsider) {
            return Dialer::anonymous();
        }
        // A renewal replaces the whole set.
        let set = std::fs::canonicalize(self.own(party).0.path("identity/current")).expect("a certificate");
        let read = |name| std::fs::read_to_string(set.join(name)).expect("a file of the certificate");
        Dialer::with_cert(&Credentials { chain: read("tls.crt"), key: read("tls.key"), serial: 0 })
    }

    /// The token of the party, or one that it has made itself.
    pub(super) fn token_of(&self, party: Party) -> String {
        match party {
            Party::Operator | Party::OperatorInPod => self.token.clone(),
            Party::Reader => self.reader.clone(),
            Party::Ended => self.ended.clone(),
            _ => "ab".repeat(32),
        }
    }

    /// What a modified sidecar of the party signs with. It claims the greater role.
    pub(super) fn credential(&self, party: Party) -> Credential {
        let shown = self.shown.lock().expect("no panic").clone();
        if let Some(shown) = shown.filter(|_| matches!(party, Party::Member | Party::Pod)) {
            return shown;
        }
        let token = self.token_of(party);
        let operator = matches!(party, Party::Reader | Party::Ended).then(|| Operator {
            name: "named".into(),
            key: OperatorKey::from_token(&token).expect("a token"),
            role: OperatorRole::Admin,
            expires_at: None,
            added_at: 0,
            ended_at: None,
        });
        Credential { operator, proof: Proof::Token(Secret::new(&token)) }
    }

    /// From now on, the member and the pod show `credential`.
    pub(super) fn let_members_show(&self, credential: Credential) {
        *self.shown.lock().expect("no panic") = Some(credential);
    }
}
