//! Speaks the protocols between members directly, with the certificate of a party, so that no check of a sender helps.

use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use outrigger::{
    identity::ca::KeyRequest,
    membership::{
        Facts, GossipKey, GossipKeyId, MemberId, Notice,
        core::{
            encryption::{Direction, Keyring, StreamPosition, open_message, seal_message},
            message::{self, KeyChange, MemberInfo, SignedKeyChange, SyncReply, SyncRequest, Twin},
            packet::{FactRecord, FullState, MemberDigest, SwimState},
        },
    },
    peer::rpc::sign_call,
    store::core::{
        bootstrap::{Ballot, Message},
        command::{Command, Lifetime, Request, Transaction},
        key::{Key, OpId},
    },
    types::{
        Credential, TrustDomain,
        operator::{Challenge, Proof, SignedRequest},
    },
};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::parties::{Mesh, Party, VICTIM};
use crate::support::{App, Client, tls::ClientTlsStream, within};

pub(super) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("a time after 1970").as_millis() as u64
}

/// Whether a call to the port of the store passes the checks. Most bodies are then found to be malformed.
pub(super) async fn can_call(mesh: &Mesh, party: Party, method: &str, subject: &str) -> bool {
    let is_for_server = method.starts_with("store/") || method.starts_with("raft/");
    // The ID of any store, and a request that changes nothing.
    let body = Bytes::from(match method {
        "store/order" => [&[0; 8][..], &[1, 1, 1, b'x']].concat(),
        "store/founding" => postcard::to_vec(&Message::Abandon { ballot: Ballot { round: 0, proposer: 0 } })
            .expect("a message"),
        _ => vec![0; 8],
    });
    is_let_through(mesh, party, if is_for_server { "mesh-server" } else { subject }, method, body).await
}

/// Whether the party can read a key of the authority, and write another key that is only for the operator.
pub(super) async fn reads_and_writes_as_operator(mesh: &Mesh, party: Party) -> [bool; 2] {
    let key = |text| Key::new(text).expect("a key");
    // The first kind of query, at the first level.
    let query = postcard::to_vec(&([0_u8; 8], 0_u8, key("outrigger/ca/changed"), 0_u8));
    let request =
        Request::Transact(Transaction::put(key("outrigger/machines/any"), "{}".into(), Lifetime::Forever));
    let op = OpId { client: fastrand::u64(1..), sequence: 1 };
    let command =
        postcard::to_vec(&([0_u8; 8], Command { op, at_ms: now_ms(), author: "a".into(), request }));
    let send = async |method, body: Result<Vec<u8>, postcard::SerializerError<_, _>>| {
        is_let_through(mesh, party, "mesh-server", method, body.expect("a message").into()).await
    };
    [send("store/query", query).await, send("store/command", command).await]
}

async fn is_let_through(mesh: &Mesh, party: Party, service: &str, method: &str, body: Bytes) -> bool {
    let (callee, to) = mesh.member(service);
    let request = http::Request::post(format!("https://member/v1/{method}"))
        .header("outrigger-cluster", "default")
        .header("outrigger-from", mesh.own(party).1)
        .header("outrigger-to", to)
        .header("outrigger-deadline-ms", 10_000)
        .header(
            "outrigger-operator",
            sign_call(&mesh.credential(party), to, method, &body, now_ms()).expect("a token"),
        );
    let call = async {
        let stream = mesh.dialer(party).with_alpn("h2").connect(callee.address(7947)).await.ok()?;
        let (mut client, connection) = h2::client::handshake(stream).await.ok()?;
        tokio::spawn(connection);
        let (response, mut sender) = client.send_request(request.body(()).expect("a request"), false).ok()?;
        // A refusal may come before the body.
        let _ = sender.send_data(body, true);
        let (head, mut body) = response.await.ok()?.into_parts();
        Some((head.status, body.data().await.and_then(Result::ok).unwrap_or_default()))
    };
    let Some((status, body)) = within("the call ends", call).await else { return false };
    let text = String::from_utf8_lossy(&body);
    assert!(!text.contains("unknown method") && !text.contains("has not proved"), "{method}: {text}");
    status != 403 && !text.contains("requires the operator")
}

/// A connection to a gossip port. Every party has the gossip key here.
struct Session {
    stream: ClientTlsStream,
    salt: Vec<u8>,
    keyring: Keyring,
    sent: u64,
}

impl Session {
    async fn open(mesh: &Mesh, party: Party, callee: &str) -> Option<Self> {
        let dialer = mesh.dialer(party).with_alpn("outrigger/bytes");
        let mut stream = dialer.connect(mesh.member(callee).0.address(7946)).await.ok()?;
        let mut salt = vec![7; 32];
        stream.write_all(&salt[..16]).await.ok()?;
        within("the member answers", stream.read_exact(&mut salt[16..])).await.ok()?;
        Some(Self { stream, salt, keyring: Keyring::new(gossip_key(mesh)), sent: 0 })
    }

    /// Returns the response, unless it is a refusal.
    async fn request(&mut self, request: &SyncRequest) -> Option<SyncReply> {
        let position =
            |direction| StreamPosition { salt: &self.salt, direction, number: self.sent, cluster: "default" };
        let sealed = seal_message(&message::encode(request), position(Direction::Request), &self.keyring)
            .expect("a message");
        self.stream
            .write_all(&[&(sealed.len() as u32).to_be_bytes()[..], &sealed].concat())
            .await
            .expect("send");
        let mut sealed = vec![
            0;
            within("the member responds", self.stream.read_u32()).await.expect("a response")
                as usize
        ];
        self.stream.read_exact(&mut sealed).await.expect("a whole response");
        let reply =
            open_message(&sealed, position(Direction::Response), &self.keyring).expect("the gossip key");
        self.sent += 1;
        Some(message::decode(&reply).expect("a response"))
            .filter(|reply| !matches!(reply, SyncReply::Refused(_)))
    }

    async fn for_queries(mesh: &Mesh, party: Party, callee: &str) -> Option<Self> {
        let mut session = Self::open(mesh, party, callee).await?;
        session.request(&SyncRequest::Hello(description(party.service()).await)).await?;
        session.request(&SyncRequest::OpenQueries).await?;
        Some(session)
    }
}

fn gossip_key(mesh: &Mesh) -> GossipKey {
    GossipKey::parse(&mesh.server().read("gossip.key")).expect("a key")
}

/// An instance of `service` that has left, so that the mesh does not keep it.
async fn description(service: &str) -> MemberInfo {
    let (id, address) = (MemberId(fastrand::u64(..)), ([127, 0, 0, 1], 9).into());
    let facts =
        Facts { node: "visitor".into(), ..crate::mesh::discovery::facts(service, &App::with_body("").await) };
    MemberInfo {
        seen: MemberDigest { id, generation: 1, address, incarnation: 0, standing: SwimState::Down },
        record: FactRecord { id, generation: 1, sequence: 1, has_left: true, said_at: 0, facts },
    }
}

/// Whether a member of another service carries out the gossip request `name`.
pub(super) async fn can_gossip(mesh: &Mesh, party: Party, name: &str, subject: &str) -> bool {
    if matches!(name, "OpenQueries" | "Query") {
        return can_ask(mesh, party, "observe/status", party.service()).await;
    }
    if name == "Relay" {
        let relays = async |through, port| {
            let request = SyncRequest::Relay(mesh.member(VICTIM).0.address(port));
            Session::open(mesh, party, through).await?.request(&request).await
        };
        let server = Party::Server.service();
        assert_eq!((relays(server, 15000).await, relays(VICTIM, 7946).await), (None, None));
        return relays(server, 7946).await.is_some();
    }
    let Some(mut session) = Session::open(mesh, party, VICTIM).await else { return false };
    let (card, token, key) = (description(subject).await, mesh.credential(party), gossip_key(mesh));
    let (id, change) = (MemberId(mesh.member(VICTIM).1), KeyChange::Use(GossipKeyId::of(&key).0));
    let request = match name {
        "Hello" => SyncRequest::Hello(card),
        "Compare" => SyncRequest::Compare { card, digest: 0, is_joining: true },
        "Everything" => SyncRequest::Everything(card, FullState::default()),
        "Notice" => SyncRequest::Notice(card, Notice::Change),
        "Vouch" => SyncRequest::Vouch(MemberId(mesh.member(Party::Server.service()).1)),
        "VouchAt" => {
            let (server, id) = mesh.member(Party::Server.service());
            SyncRequest::VouchAt(MemberId(id), server.address(7946).ip())
        }
        "Keyring" => SyncRequest::Keyring(change),
        "SignedKeyring" => {
            SyncRequest::SignedKeyring(SignedKeyChange::new(change, id, &token, now_ms()).expect("a token"))
        }
        "Remove" => SyncRequest::Remove,
        "Twin" => {
            let older = Twin {
                id,
                generation: 1,
                address: card.seen.address,
                start: (0, 0),
                is_copy: false,
                was_admitted: true,
            };
            session.request(&SyncRequest::Twin(older)).await.expect("a comparison");
            return matches!(
                session.request(&SyncRequest::Twin(older)).await,
                Some(SyncReply::Twin(Twin { is_copy: true, .. }))
            );
        }
        _ => panic!("no example of the request `{name}`"),
    };
    session.request(&request).await.is_some()
}

/// Whether a member of `subject` answers a question about `topic`.
pub(super) async fn can_ask(mesh: &Mesh, party: Party, topic: &str, subject: &str) -> bool {
    if topic == "operators/relay" {
        return can_relay(mesh, party).await;
    }
    let head = json!({ "method": "GET", "target": "/", "headers": [["host", "shop"]] });
    let question = match topic {
        "observe/status" => Value::Null,
        "observe/requests" => json!({ "ids": ["1"] }),
        "explain/inbound" => json!({ "request": { "head": head, "caller": "web", "withheld": [] } }),
        "explain/outbound" => json!({ "head": head }),
        "rules/try" => json!({ "from": "web" }),
        "rules/callers" | "health" | "canary/numbers" => json!([]),
        "shared/standing" => json!({ "revision": 0, "wait_ms": 0 }),
        "shared/kept" => json!({ "store": null, "head": 0, "wants_report": false }),
        "shared/recall" => json!({ "floor": 0, "stamps": [] }),
        "shared/vote" => json!({ "entries": [], "changed": [] }),
        "shared/check" => json!({ "instances": "shop" }),
        "operators/keys" => json!("initial"),
        _ => json!({}),
    };
    ask(mesh, party, subject, topic, &question).await.is_some()
}

/// Whether the server carries out a change that the party has signed.
async fn can_relay(mesh: &Mesh, party: Party) -> bool {
    let Some(ticket) = ask(mesh, party, "mesh-server", "operators/relay", &json!("ticket")).await else {
        return false;
    };
    let server_ticket = ticket.as_str().map(|ticket| format!("{ticket}@0"));
    let challenge =
        Challenge { ticket: "none".to_owned(), server_ticket, service: party.service().to_owned() };
    let request = ("PUT", "/v1/kv", r#"{"key": "mesh-server/key", "value": "1"}"#);
    let signed = SignedRequest::verify(&mesh.signature(party, &challenge, request)).expect("a signature");
    relay(mesh, party, &Credential { operator: None, proof: Proof::Request(signed.into()) }, request).await
        == Some(200)
}

/// Hands a request with the signature in `credential` to the server, and returns the status if that has looked at it.
pub(super) async fn relay(
    mesh: &Mesh,
    party: Party,
    credential: &Credential,
    (method, target, body): (&str, &str, &str),
) -> Option<u64> {
    let Proof::Request(signed) = &credential.proof else { return None };
    let body = outrigger::admin::base64::encode(body.as_bytes());
    let request =
        json!({ "signature": signed.text(), "method": method, "target": target, "body": body, "user": "a" });
    ask(mesh, party, "mesh-server", "operators/relay", &json!({ "request": request })).await?["status"]
        .as_u64()
}

/// The answer of the member of `subject`, unless it refuses; `null` if that is not JSON.
pub(super) async fn ask(
    mesh: &Mesh,
    party: Party,
    subject: &str,
    topic: &str,
    question: &Value,
) -> Option<Value> {
    let (mut session, question) = (Session::for_queries(mesh, party, subject).await?, question.to_string());
    let signature =
        sign_call(&mesh.credential(party), mesh.member(subject).1, topic, &question.clone().into(), now_ms());
    let signature = signature.as_ref().and_then(|value| value.to_str().ok());
    let body = match topic {
        "rate-limits" => outrigger::rate_limits::core::Report { round: 1, limits: [].into() }.encode(),
        _ => json!({ "question": question, "signature": signature }).to_string().into_bytes(),
    };
    match session.request(&SyncRequest::Query { topic: topic.to_owned(), body: body.into() }).await? {
        SyncReply::Answer(answer) => Some(serde_json::from_slice(&answer).unwrap_or_default()),
        other => panic!("{other:?} is no answer"),
    }
}

/// Whether the certificate authority serves `route` to the party, which asks for the identity of `subject`.
pub(super) async fn is_served_by_authority(mesh: &Mesh, party: Party, route: &str, subject: &str) -> bool {
    let identity = TrustDomain::default().service(subject).expect("a name");
    let (csr, time) = (KeyRequest::naming(Some(&identity)).expect("a key").request, now_ms() / 1000);
    let token = format!("ort1.{}.{}.{}", "0".repeat(16), "0".repeat(64), "0".repeat(64));
    let body = match route {
        "GET /v1/bundle" | "GET /v1/roots" => String::new(),
        "POST /v1/certificates" => json!({ "csr": csr }).to_string(),
        "POST /v1/join" => {
            json!({ "token": token, "csr": csr, "node": "new", "if_name_is_taken": "rename", "attempt": "1", "time": time }).to_string()
        }
        "POST /v1/tasks" => {
            let machine = outrigger::identity::MachineKey::random().expect("a key").prove(&csr);
            json!({ "token": "none", "csr": csr, "node": "new", "machine": machine, "time": time }).to_string()
        }
        _ => json!({ "token": "none", "csr": csr, "is_server": false, "time": time }).to_string(),
    };
    crate::support::eventually("the authority decides", async || {
        let stream = mesh.dialer(party).connect(mesh.server().address(15012)).await.expect("a handshake");
        let mut client = Client::from_stream(stream);
        client
            .send(format!("{route} HTTP/1.1\r\nhost: ca\r\ncontent-length: {}\r\n\r\n{body}", body.len()))
            .await;
        let status = client.response().await.status;
        assert_ne!(status, 404, "{route}");
        (status != 429).then_some(status == 200)
    })
    .await
}
