//! Whatever the sidecars of one service write or announce, every other service keeps its rules and limits, and can write its own.
//! Two stores get the same writes of the others, and only one of them those of that service. The leader's check decides,
//! the leader takes its steps, and sidecars combine the result with their files.

use std::{collections::BTreeSet, sync::Arc};

use fastrand::Rng;
use serde_json::{Value, json};

use super::*;
use crate::{
    core::{
        canary::Canary,
        step_analysis::{Decision, StatsSummary},
    },
    shared::rollouts::StoredConfig,
};
use outrigger_config::{Base, ProcessEnvironment, Text, is_version_of};
use outrigger_directory::{Demand, discover_endpoints};
use outrigger_membership::{
    AppProtocol, Facts, Health, Member, MemberId, MemberState, MembershipView, Routable,
};
use outrigger_store::MemberCheck;
use outrigger_store_core::{
    command::{Command, Lifetime, Operation, Request, Transaction},
    key::{Key, LeaseId, OpId, Revision},
    kv::Kv,
};
use outrigger_types::{Mono, OperatorKey, Tags};

const SERVICES: [&str; 6] = ["pay1", "pay2", "shop", "shop-v2", "bank", "7"];
/// A namesake of `pay2`, both ends of the operator's canary, and a name that YAML takes for a number.
const WRITERS: [&str; 5] = ["pay1", "pay1", "shop", "shop-v2", "7"];
const STEPS: usize = 120;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operator {
    Configured,
    /// Only rules about callers are protected then.
    Missing,
}

#[derive(Clone)]
struct Mesh {
    rules: OwnershipRules,
    operator: Operator,
    kv: Kv,
    view: MembershipView,
    sequence: u64,
    now_ms: u64,
}

impl Mesh {
    fn new(rules: OwnershipRules, operator: Operator) -> Self {
        let (kv, view) = Default::default();
        let mut mesh = Self { rules, operator, kv, view, sequence: 0, now_ms: 1 };
        for (port, service) in (1..).zip(SERVICES) {
            mesh.announce(service, port, [("version", "v1")]);
        }
        for (key, text) in [
            ("intentions/shop/bank", "{ source: shop, action: allow, destination: bank }"),
            ("intentions/pay1/bank", "{ source: pay1, action: allow, destination: bank }"),
            ("intentions/7/shop", "{ source: '7', action: deny, destination: shop }"),
            ("ratelimits/all", "{ rate: 9/s, scope: mesh }"),
            ("canaries/shop", &canary("shop-v2").to_string()),
        ] {
            mesh.apply(transaction([put(key, text)]));
        }
        mesh
    }

    /// Adds an instance of `service`. Its certificate proves that name, but neither its port nor its tags.
    fn announce<const N: usize>(&mut self, service: &str, port: u16, tags: [(&str, &str); N]) {
        let address = ([10, 0, 0, 1], port).into();
        let facts = Facts {
            node: "any".into(),
            service: service.into(),
            endpoint: Some(address),
            speaks: AppProtocol::Auto,
            secured: false,
            weight: 1,
            tags: Tags::new(tags.map(|(name, value)| (name.to_owned(), value.to_owned()))),
            health: Health::Unchecked,
            store: None,
            is_draining: false,
            load: 0,
            version: "1".into(),
            keys: Vec::new(),
        };
        let member = Member {
            id: MemberId(self.view.members.len() as u64),
            generation: self.view.members.len() as _,
            incarnation: 0,
            address,
            state: MemberState::Alive,
            since: Mono::ZERO,
            is_identified: true,
            is_confirmed: true,
            routable: Routable::Yes,
            facts: Some(Arc::new(facts)),
            accusers: Vec::new(),
            round_trip: None,
        };
        self.view.members = self.view.members.iter().cloned().chain([Arc::new(member)]).collect();
    }

    fn command(&mut self, request: Request) -> Command {
        self.sequence += 1;
        Command {
            op: OpId { client: 1, sequence: self.sequence },
            at_ms: self.now_ms,
            author: "a".into(),
            request,
        }
    }

    /// Writes like the operator, or the leader.
    fn apply(&mut self, request: Request) {
        let command = self.command(request);
        self.kv.apply(&command);
    }

    fn write(&mut self, service: &str, request: Request) -> Result<(), String> {
        let key = OperatorKey::from_token(&"0".repeat(64)).filter(|_| self.operator == Operator::Configured);
        let identity = format!("spiffe://mesh.local/service/{service}").parse().unwrap();
        let (command, services) = (self.command(request), BTreeSet::from(SERVICES.map(Arc::from)));
        MemberCheck::new(self.rules, key, identity)
            .refusal(&self.kv, &command, &services)
            .map_or(Ok(()), Err)?;
        self.kv.apply(&command);
        Ok(())
    }

    fn revision_of(&self, key: &str) -> u64 {
        self.kv.get(&Key::new(key).unwrap()).map_or(0, |entry| entry.modified.0)
    }

    /// Ends the leases, and takes a step of each canary and rollout.
    fn lead(&mut self, decision: &Decision) {
        self.now_ms += 2000;
        self.apply(Request::Expire);
        let stored = self.kv.clone();
        for (key, entry) in stored.with_prefix("canaries/") {
            let next =
                serde_json::from_slice::<Canary>(&entry.value).ok().and_then(|one| one.apply(decision));
            if let Some(next) = next {
                self.apply(transaction([put(key.as_str(), &json!(next).to_string())]));
            }
        }
        for (key, entry) in stored.with_prefix(ROLLOUTS) {
            let Ok(rollout) = serde_json::from_slice::<Rollout>(&entry.value) else { continue };
            let Some(next) = rollout.apply(decision, StatsSummary::default()) else { continue };
            let mut end = Transaction {
                then: vec![put(key.as_str(), &json!(next).to_string())],
                ..Transaction::default()
            };
            for (key, change) in rollout.changes.iter().filter(|_| *decision == Decision::Advance) {
                end.then.push(change.text.as_ref().map_or_else(|| delete(key), |text| put(key, text)));
                end = end.if_modified_at(Key::new(key).unwrap(), Revision(change.seen));
            }
            self.apply(Request::Transact(end));
        }
    }

    /// For each sidecar: who may call it, how often, who shares its limits, and how and where it calls `bank`.
    fn effects(&self, sidecars: &[(&str, Base)]) -> Vec<String> {
        let mut stored = StoredConfig::default();
        for (key, entry) in self.kv.with_prefix("") {
            stored.update(key.as_str(), Some((entry.value.clone(), entry.modified)));
        }
        let records: Vec<Record> = stored.effective_for("any").into_iter().map(|one| one.record).collect();
        let effect = |(service, base): &(&str, Base)| {
            let directory = base.overlay(&records).bundle.directory;
            let rules = format!("{service}: {:?}", directory.intentions);
            if self.operator == Operator::Missing {
                return rules;
            }
            let called = directory.clusters.iter().find(|cluster| &*cluster.name == "bank");
            let demand = Demand {
                routes: &directory.routes,
                versions: Some(&directory.versions),
                ..Demand::default()
            };
            let endpoints =
                &discover_endpoints(&directory.clusters, &demand, &self.view).instances["bank"].endpoints;
            format!(
                "{rules} {:?} {:?} {called:?} {endpoints:?}",
                directory.local.traffic.limits, directory.related_services
            )
        };
        sidecars.iter().map(effect).collect()
    }
}

fn put(key: &str, text: &str) -> Operation {
    Operation::Put { key: Key::new(key).unwrap(), value: text.to_owned().into(), stay: Lifetime::Forever }
}

fn delete(key: &str) -> Operation {
    Operation::Delete(Key::new(key).unwrap())
}

fn transaction(operations: impl IntoIterator<Item = Operation>) -> Request {
    Request::Transact(Transaction { then: operations.into_iter().collect(), ..Transaction::default() })
}

fn canary(to: &str) -> Value {
    json!({
        "to": to, "percent": 5, "steps": [5, 50, 100], "every_ms": 1, "max_error_percent": 1.0, "min_requests": 0,
        "state": "running",
    })
}

fn rollout(changes: &Value) -> Value {
    json!({
        "changes": changes, "mark": "m", "rings": ["100%"], "ring": 0, "sidecars": [], "every_ms": 1, "author": "a",
        "max_error_percent": 1.0, "min_requests": 0, "state": "running",
        "before": { "requests": 0, "errors": 0, "refused": 0, "waits": {} },
    })
}

fn sidecar(service: &str) -> Base {
    let file = json!({
        "version": 1,
        "service": { "name": service, "address": "127.0.0.1:8080", "tags": { "version": "v1" } },
        "mtls": { "ca": { "cert_file": "/a", "key_file": "/b", "ca_file": "/c" } },
        "mesh": { "node": "any", "gossip_key": "0123456789abcdef".repeat(4), "data_dir": "none" },
        "services": { "bank": {}, "pay1": {}, "shop": {} },
        "intentions": { "rules": [{ "name": "own", "source": "pay1", "action": "deny" }] },
    });
    Base::load(&Text::read("a.yaml", file.to_string().as_bytes()).unwrap(), &ProcessEnvironment).unwrap()
}

/// Makes up the writes of one service.
struct Writer<'a> {
    own: &'a str,
    rng: Rng,
}

impl<'a> Writer<'a> {
    fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.rng.usize(..all.len())].clone()
    }

    /// Often its own, or few writes would be accepted.
    fn service(&mut self) -> &'a str {
        if self.rng.bool() { self.own } else { self.pick(&SERVICES) }
    }

    fn entry(&mut self) -> (String, String) {
        let (one, other, destination) = (self.service(), self.service(), self.service());
        let name =
            self.pick(&[format!("{one}/{other}"), format!("{one}/bank"), one.to_owned(), "own".to_owned()]);
        let selector = self.pick(&[
            format!("destination: '{destination}'"),
            format!("destination: {destination}"),
            format!("destination: '{destination}*'"),
            format!("destination: {destination}, destination: {other}"),
            format!("destination: [{destination}, {other}]"),
            format!("Destination: {destination}"),
            format!("destination: &a {destination}"),
            format!("destination: {destination}, <<: {{ destination: {other} }}"),
            format!("destination: {destination}, only: {{ services: ['{other}'] }}"),
            format!("destination: {destination}, only: {{ tags: {{ version: v1 }} }}"),
            format!("destination: {destination}, only: broken"),
        ]);
        let (source, action) = (self.pick(&["*", one]), self.pick(&["allow", "deny", "perhaps"]));
        match self.rng.u8(..10) {
            0..=2 => (
                format!("intentions/{name}"),
                format!("{{ source: '{source}', action: {action}, {selector} }}"),
            ),
            3 | 4 => (format!("ratelimits/{name}"), format!("{{ rate: 1/h, {selector} }}")),
            5 => (format!("policies/{one}"), "{ connect_timeout: 1ms }".to_owned()),
            _ => (format!("canaries/{one}"), self.canary()),
        }
    }

    fn canary(&mut self) -> String {
        let mut canary =
            canary(self.pick(&["pay2", "pay2", "shop-v2", "shop-v2", "bank", self.own, "version=v2"]));
        let (field, value) = self.pick(&[
            ("percent", json!(50)),
            ("percent", json!(0)),
            ("percent", json!(200)),
            ("steps", json!([200])),
            ("state", json!("rolled_back")),
            ("approved_by", json!("nobody")),
            ("approved_by", json!("target")),
            ("approved_by", Value::Null),
            ("without", json!(["\u{7f}"])),
            ("only", json!({ "nodes": ["none"] })),
            ("<<", json!(1)),
        ]);
        canary[field] = value;
        // Both parsers read the escape, but only one reads the character, which the leader would write.
        let text = canary.to_string().replace('\u{7f}', "\\u007f");
        if self.rng.u8(..8) == 0 { text.replacen('{', r#"{"to":"version=v2","#, 1) } else { text }
    }

    fn operation(&mut self, mesh: &Mesh) -> Operation {
        let (key, text) = self.entry();
        let name = self.pick(&["x", "bank-team", self.own]);
        match self.rng.u8(..12) {
            0 => delete(&key),
            1 => Operation::DeletePrefix(key[..self.rng.usize(..key.len())].to_owned()),
            2 => {
                Operation::Put { key: Key::new(&key).unwrap(), value: text.into(), stay: Lifetime::Ttl(1000) }
            }
            3 => put(&format!("{APPLIED_PREFIX}{name}"), &json!([key]).to_string()),
            4 => put(self.pick(&[BUNDLE_KEY, "settings/a"]), &text),
            5 | 6 => {
                let seen = self.pick(&[0, mesh.revision_of(&key), mesh.kv.revision().0 + 2]);
                let text = self.rng.bool().then_some(text);
                put(
                    &format!("{ROLLOUTS}{name}"),
                    &rollout(&json!({ key: { "text": text, "seen": seen } })).to_string(),
                )
            }
            _ => put(&key, &text),
        }
    }
}

/// Returns how a service has acted for another, if it has; and else the number of its writes.
fn trial(rules: OwnershipRules, operator: Operator, seed: u64) -> Result<usize, String> {
    // Without an operator, both ends of a canary may end it.
    let own = WRITERS[seed as usize % WRITERS.len()];
    let own = if operator == Operator::Missing && own.starts_with("shop") { "pay1" } else { own };
    // The operator has approved that the entries of `shop` apply at `shop-v2`.
    let others = SERVICES.into_iter().filter(|name| *name != own && (own, *name) != ("shop", "shop-v2"));
    let sidecars: Vec<_> = others.map(|name| (name, sidecar(name))).collect();
    let (mut writer, mut log) = (Writer { own, rng: Rng::with_seed(seed) }, Vec::new());
    let (mut mesh, mut quiet) = (Mesh::new(rules, operator), Mesh::new(rules, operator));
    let mut expected = quiet.effects(&sidecars);
    for _ in 0..STEPS {
        match writer.rng.u8(..20) {
            0 | 1 => mesh.lead(&writer.pick(&[Decision::Advance, Decision::RollBack(String::new())])),
            2 => {
                let source = writer.service();
                let rule = format!("{{ source: '{source}', action: deny, destination: bank }}");
                let key = format!("intentions/{source}/bank");
                let mut writes = vec![put(&key, &rule)];
                if operator == Operator::Configured {
                    writes.push(put("ratelimits/bank", "{ rate: 5/s, destination: bank }"));
                    writes.push(put("outrigger/applied/bank-team", &json!([key]).to_string()));
                }
                let request = transaction(writes);
                quiet.write("bank", request.clone()).unwrap();
                mesh.write("bank", request).map_err(|why| format!("bank cannot write: {why}\n{log:#?}"))?;
                expected = quiet.effects(&sidecars);
            }
            3 => {
                let name = writer.pick(&["service", "zone", "outrigger.features", "outrigger.also_at"]);
                let tags =
                    [("version", writer.pick(&["v1", "v2"])), (name, writer.pick(&["bank", "10.0.0.1:5"]))];
                mesh.announce(own, writer.rng.u16(1..8), tags);
                log.push(format!("tags {tags:?}"));
            }
            _ => {
                let request = transaction([writer.operation(&mesh)]);
                if mesh.write(own, request.clone()).is_err() {
                    continue;
                }
                log.push(format!("{request:?}"));
            }
        }
        if let Some((now, before)) =
            mesh.effects(&sidecars).iter().zip(&expected).find(|(now, before)| now != before)
        {
            return Err(format!("{own} has changed\n{before}\nto\n{now}\n{log:#?}"));
        }
    }
    Ok(log.len())
}

#[test]
fn no_service_changes_the_rules_or_limits_of_another() {
    outrigger_testkit::for_each_seed(200, |seed| {
        let writes = trial(OWNERSHIP_RULES, Operator::Configured, seed).unwrap_or_else(|how| panic!("{how}"));
        assert!(writes >= STEPS / 12, "only {writes} writes were accepted");
    });
}

#[test]
fn without_an_operator_no_service_changes_the_rules_of_another() {
    outrigger_testkit::for_each_seed(200, |seed| {
        trial(OWNERSHIP_RULES, Operator::Missing, seed).unwrap_or_else(|how| panic!("{how}"));
    });
}

#[test]
fn the_trial_finds_a_similar_name_that_counts_as_consent_and_an_occupied_key() {
    let by_name = OwnershipRules {
        classify_change: |change| {
            let service = change.key.strip_prefix("canaries/").filter(|_| change.before.is_none());
            let target = change.after.and_then(|value| successor(change.key, value));
            match service.zip(target).filter(|(service, to)| is_version_of(service, to)) {
                Some((service, _)) => Some(vec![steering_of(Subject::Service(service.to_owned())).into()]),
                None => requirements(change),
            }
        },
        ..OWNERSHIP_RULES
    };
    let unreserved = OwnershipRules { reserved_for: |_, _| None, ..OWNERSHIP_RULES };
    for (rules, symptom) in [(by_name, "pay1 has changed"), (unreserved, "bank cannot write")] {
        let found = (0..20).find_map(|seed| trial(rules, Operator::Configured, seed).err());
        assert!(found.as_ref().is_some_and(|how| how.starts_with(symptom)), "{symptom}: {found:?}");
    }
}

#[test]
fn a_rollout_cannot_wait_for_an_entry_of_another_service() {
    let mut mesh = Mesh::new(OWNERSHIP_RULES, Operator::Configured);
    let (own, next) = ("{ source: a, action: allow, destination: pay1 }", mesh.kv.revision().0 + 2);
    let mut starts = |change: Value| {
        let value = rollout(&json!({ "intentions/later": change }));
        mesh.write("pay1", transaction([put("rollouts/x", &value.to_string())])).is_ok()
    };
    assert!(!starts(json!({ "text": own, "seen": next })) && !starts(json!({ "text": null, "seen": 0 })));
    assert!(starts(json!({ "text": own, "seen": 0 })));
}

#[test]
fn the_old_service_takes_the_steps_of_an_approved_canary_but_does_not_end_it() {
    let mut mesh = Mesh::new(OWNERSHIP_RULES, Operator::Configured);
    let running: Canary = serde_json::from_value(canary("shop-v2")).unwrap();
    for step in [running.promote("now"), running.roll_back("now")] {
        let request = transaction([put("canaries/shop", &json!(step).to_string())]);
        assert!(mesh.write("shop-v2", request.clone()).is_err());
        mesh.write("shop", request).unwrap();
    }
    let removal = transaction([delete("canaries/shop")]);
    assert!(mesh.write("shop", removal.clone()).is_err());
    mesh.operator = Operator::Missing;
    assert!(mesh.write("bank", removal.clone()).is_err());
    mesh.write("shop", removal).unwrap();
}

#[test]
fn only_its_service_keeps_a_temporary_rule_alive() {
    let mut mesh = Mesh::new(OWNERSHIP_RULES, Operator::Configured);
    let (key, value) =
        (Key::new("intentions/a").unwrap(), "{ source: pay1, action: allow, destination: bank }".into());
    mesh.write("bank", transaction([Operation::Put { key, value, stay: Lifetime::Ttl(1000) }])).unwrap();
    let renewal = Request::KeepAlive(LeaseId(mesh.kv.revision().0));
    assert!(mesh.write("pay1", renewal.clone()).is_err());
    mesh.write("bank", renewal).unwrap();
}

#[test]
fn a_service_fills_only_its_own_share() {
    let limit = |service: &str| format!("{{ rate: 1/s, destination: {service} }}");
    let mut mesh = Mesh::new(OWNERSHIP_RULES, Operator::Configured);
    let flood = (0..999).map(|at| put(&format!("ratelimits/a{at}"), &limit("pay1")));
    mesh.write("pay1", transaction(flood)).unwrap();
    let later = rollout(&json!({ "ratelimits/b": { "text": limit("pay1"), "seen": 0 } })).to_string();
    let large = format!("{} # {}", limit("pay1"), "x".repeat(520_000));
    for operations in [
        vec![put("ratelimits/b", &limit("pay1")), put("ratelimits/c", &limit("pay1"))],
        vec![put("rollouts/x", &later)],
        vec![put("ratelimits/a0", &large), put("ratelimits/a1", &large)],
    ] {
        let why = mesh.write("pay1", transaction(operations)).unwrap_err();
        assert!(why.starts_with("`pay1` would have more than 1000 shared entries or 1 MiB"), "{why}");
    }
    let replacement =
        [delete("ratelimits/a0"), put("ratelimits/b", &limit("pay1")), put("ratelimits/c", &limit("pay1"))];
    mesh.write("pay1", transaction(replacement)).unwrap();

    let mut mesh = Mesh::new(OWNERSHIP_RULES, Operator::Configured);
    let junk = "x".repeat(500_000);
    let mut fill =
        |at: &usize| mesh.write("pay1", transaction([put(&format!("{APPLIED_PREFIX}x{at}"), &junk)]));
    assert_eq!((0..50).find(|at| fill(at).is_err()), Some(33));
    let own = [put("outrigger/applied/bank-team", &junk), put("ratelimits/bank", &limit("bank"))];
    mesh.write("bank", transaction(own)).unwrap();
}
