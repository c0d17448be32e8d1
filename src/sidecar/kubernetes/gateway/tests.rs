//! What the tests of the crate share: a cluster with a few Services, and a sidecar that reads the entries.

mod consumers;
mod precedence;
mod routes;
mod rules;
mod status;

use std::{collections::BTreeMap, sync::Arc};

use http::{HeaderMap, HeaderName, HeaderValue};
use serde_json::{Value, json};

use super::*;
use outrigger_config::{Base, Config, ProcessEnvironment, Record, Text};
use outrigger_policy::route::{RequestView, RouteParams, RouteTable};

fn services() -> Services {
    let port = |name: &str, number| Port { name: name.to_owned(), number, is_opaque: name == "db" };
    let service = |(namespace, name): (&str, &str)| {
        let ports = vec![port("http", 80), port("grpc", 90), port("db", 5432)];
        (
            (namespace.to_owned(), name.to_owned()),
            Service { is_headless: name == "headless", is_beyond_share: false, ports },
        )
    };
    let long = "l".repeat(63);
    let in_prod = ["api", "v1", "v2", "headless", long.as_str()].map(|name| ("prod", name));
    in_prod.into_iter().chain([("test", "api"), ("test", "v1")]).map(service).collect()
}

/// A route of the Service `api` in the namespace `prod`.
fn route(kind: &str, name: &str, rules: Value) -> Value {
    let mut route = json!({
        "kind": kind,
        "metadata": { "namespace": "prod", "name": name, "generation": 3, "creationTimestamp": "2026-01-01T00:00:00Z" },
        "spec": { "parentRefs": [{ "group": "", "kind": "Service", "name": "api" }] },
    });
    route["spec"]["rules"] = rules;
    route
}

/// A route with one rule for all requests.
fn simple(name: &str) -> Value {
    route("HTTPRoute", name, json!([{ "backendRefs": [{ "name": "v1", "port": 80 }] }]))
}

/// Returns the status and reason of a condition at the first parent, such as `True Accepted`, and its message.
fn condition(translation: &Translation, route: &Value, name: &str) -> (String, String) {
    let parents = translation.parents(route, &all_applied(translation), "now").unwrap();
    let conditions = parents[0]["conditions"].as_array().unwrap();
    let found = conditions.iter().find(|one| one["type"] == name).unwrap();
    let text = |key: &str| found[key].as_str().unwrap().to_owned();
    (format!("{} {}", text("status"), text("reason")), text("message"))
}

fn all_applied(translation: &Translation) -> BTreeMap<String, Result<(), String>> {
    translation.groups.keys().map(|owner| (owner.clone(), Ok(()))).collect()
}

struct Sidecar {
    config: Config,
    table: RouteTable,
}

impl Sidecar {
    fn new<'a>(groups: impl IntoIterator<Item = &'a Entries>) -> Self {
        Self::in_namespace("prod", groups)
    }

    /// Panics unless it accepts all entries.
    fn in_namespace<'a>(namespace: &str, groups: impl IntoIterator<Item = &'a Entries>) -> Self {
        let file = format!(
            "{{ version: 1, service: {{ name: web.{namespace}, address: '192.0.2.1:8080' }}, mtls: {{ mode: disabled }}, \
             mesh: {{ node: a, gossip_key: '{}', data_dir: none }} }}",
            "0123456789abcdef".repeat(4)
        );
        let base = Base::load(&Text::read("a.yaml", file.as_bytes()).unwrap(), &ProcessEnvironment).unwrap();
        let record = |(key, text): (&String, &String)| Record::from_key(key, text.clone().into()).unwrap();
        let records: Vec<Record> = groups.into_iter().flatten().map(record).collect();
        let combined = base.overlay(&records);
        for (record, status) in records.iter().zip(&combined.statuses) {
            assert_eq!(status.reason(), None, "{record:?}");
        }
        Self { table: RouteTable::compile(&combined.bundle.directory.routes), config: combined.bundle }
    }

    fn of(routes: &[Value]) -> Self {
        Self::new(translate(routes, &services()).groups.values())
    }

    /// Routes a request such as `GET /a?b`; each of `headers` has the value `1`, and `Host` is `api`.
    fn find(&self, host: &str, request: &str, headers: &[&'static str]) -> Option<&Arc<RouteParams>> {
        let (method, target) = request.split_once(' ').unwrap();
        let (path, query) =
            target.split_once('?').map_or((target, None), |(path, query)| (path, Some(query)));
        let field = |name: &&'static str| (HeaderName::from_static(name), HeaderValue::from_static("1"));
        let headers: HeaderMap = headers.iter().map(field).collect();
        let view = RequestView {
            host: "api",
            path,
            query,
            method: &method.parse().unwrap(),
            headers: &headers,
            upgrade: None,
        };
        self.table.find_for(host, &view).map(|index| &self.config.directory.routes[index])
    }

    /// The name of the entry that takes a request for port 80 of `api`, without the Service.
    fn winner(&self, request: &str, headers: &[&'static str]) -> &str {
        self.find("api.prod_80", request, headers).unwrap().name.strip_prefix("api.prod/").unwrap()
    }
}
