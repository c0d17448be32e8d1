//! The latest changes of the configuration that concern this sidecar, without their values.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use outrigger_config::{ALL_SERVICES, Config, Diff, Record, RecordKind};

/// A change of one shared entry, or of one service, route or section of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Change {
    /// Key of the shared entry, such as `policies/pay`; empty for a reload of the file.
    pub key: String,
    /// Revision of the write or deletion; 0 for the file. A revert of `key` to the revision before undoes it.
    pub revision: u64,
    /// Seconds since 1970; 0 if unknown.
    pub at: u64,
    /// What became of the entry.
    pub edit: Edit,
    /// The kinds of settings that differ.
    pub topics: Vec<Topic>,
    /// The called services that it is about, before or after; `*` for all.
    pub services: Vec<String>,
    /// For access rules, their sources before or after, as they are written; `*` for all.
    pub callers: Vec<String>,
    /// The name of the route or rate limit in the snapshot; otherwise empty.
    pub route: String,
    /// Up to five keys that differ, such as `health_check.port`. Those of the file start at its top.
    pub settings: Vec<String>,
    /// Whether only a running rollout has brought it here. `key` and `revision` are then those of the rollout.
    pub is_rollout: bool,
}

/// What became of an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Edit {
    /// It is new, or its earlier state is unknown.
    Added,
    /// It has other settings.
    #[default]
    Changed,
    /// It is gone.
    Removed,
}

/// A kind of setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Topic {
    /// Timeouts of requests, attempts and connections.
    Timeout,
    /// Access rules.
    Access,
    /// JWTs and external authorization.
    Token,
    /// What a route matches and does, and canaries.
    Route,
    /// Rate limits.
    RateLimit,
    /// Limits of connections, requests, concurrency and sizes.
    Capacity,
    /// Health checks.
    HealthCheck,
    /// Where a service is and what it speaks: addresses, DNS, protocol, TLS, subsets.
    Endpoints,
    /// The list of allowed hosts.
    Hosts,
    /// Anything else, and the topics of later releases.
    #[serde(other)]
    Other,
}

impl Change {
    /// Compares two states of a shared entry at a sidecar of the service `own`; `None` if they mean the same. Leaves key,
    /// revision and time to the caller.
    pub fn of_entry(states: [Option<&Record>; 2], own: &str) -> Option<Self> {
        let Record { kind, name, .. } = states[0].or(states[1])?;
        let [before, after] = states.map(|record| {
            let mut entry = record.and_then(Record::to_json).unwrap_or_default();
            if let Value::Object(keys) = &mut entry {
                // The other keys of a canary only record its progress.
                keys.retain(|key, _| {
                    *kind != RecordKind::Canary || ["to", "from", "without", "percent"].contains(&&**key)
                });
            }
            entry
        });
        let mut change = Self::between("", [&before, &after])?;
        let field = |key: &str| [&before, &after].map(|entry| entry[key].as_str()).into_iter().flatten();
        match kind {
            RecordKind::Route => return Some(change.for_route(name, [&before, &after])),
            RecordKind::Task => return None,
            RecordKind::Policy => change.services = vec![name.to_string()],
            RecordKind::Canary => {
                change.topics = vec![Topic::Route];
                change.services = names(field("to").filter(|to| !to.contains('=')).chain([&**name]));
            }
            RecordKind::Intention => {
                (change.topics, change.callers) = (vec![Topic::Access], names(field("source")));
                change.services = names(field("destination").chain([own]));
            }
            RecordKind::Limit => {
                (change.topics, change.route) = (vec![Topic::RateLimit], name.to_string());
                change.services = names(field("destination").chain([own]));
            }
        }
        Some(change)
    }

    /// The changes that a reload of the file makes to the effective configuration at the time `at`.
    pub fn of_file(old: &Config, new: &Config, at: u64) -> Vec<Self> {
        let [before, after] = Diff::documents(old, new).map(parts);
        let is_secret = |key: &str| old.masked.iter().chain(&new.masked).any(|pointer| pointer.contains(key));
        let compare = |path: &String| {
            let sides = [&before, &after].map(|side| side.get(path).unwrap_or(&Value::Null));
            let mut change = Self {
                at,
                services: vec![new.directory.local.name.to_string()],
                ..Self::between(path, sides)?
            };
            match path.split_once('.').unwrap_or((path, "")) {
                ("routes", name) if is_secret("/match/hosts") => {
                    (change.route, change.services) =
                        (name.to_owned(), names(sides.into_iter().flat_map(backends)));
                }
                ("routes", name) => change = change.for_route(name, sides),
                ("services", name) => change.services = vec![name.to_owned()],
                ("service", "") => {}
                ("service", _) => {
                    let [old, new] = [old, new].map(|config| &config.directory.local.traffic.limits);
                    let limit = new.iter().find(|limit| !old.contains(limit)).or(old.last());
                    change.route = limit.map(|limit| limit.name.to_string()).unwrap_or_default();
                    change.topics = vec![Topic::RateLimit];
                }
                ("intentions", _) if change.settings == ["intentions.rules"] && !is_secret("/source") => {
                    change.callers = sources_of_changed_rules(sides);
                }
                ("intentions", _) => change.callers = vec![ALL_SERVICES.to_owned()],
                _ => change.services = vec![ALL_SERVICES.to_owned()],
            }
            Some(change)
        };
        let paths: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
        // In reverse, so that many routes do not displace the services that they inherit from.
        paths.into_iter().rev().filter_map(compare).take(MAX_CHANGES).collect()
    }

    /// `part` is the path of both values in the file, or empty for a shared entry.
    fn between(part: &str, [before, after]: [&Value; 2]) -> Option<Self> {
        let mut keys = Vec::new();
        differing_keys("", before, after, &mut keys);
        let topics: BTreeSet<Topic> = keys.iter().map(|key| Topic::of(part, key)).collect();
        keys.sort_by_key(|key| Topic::of(part, key));
        let settings = keys.iter().take(MAX_SETTINGS).map(|key| joined(part, key)).collect();
        let edit = Edit::between([before, after].map(|side| (!side.is_null()).then_some(side)));
        (!keys.is_empty()).then(|| Self {
            edit,
            topics: topics.into_iter().collect(),
            settings,
            ..Self::default()
        })
    }

    fn for_route(self, name: &str, sides: [&Value; 2]) -> Self {
        let hosts =
            sides.into_iter().flat_map(|route| items(&route["match"]["hosts"])).filter_map(Value::as_str);
        let hosts = hosts.filter(|host| !host.contains('*')).map(|host| host.trim_end_matches(".mesh"));
        Self {
            route: name.to_owned(),
            services: names(sides.into_iter().flat_map(backends).chain(hosts)),
            ..self
        }
    }
}

/// Puts `new` before `known`, and drops the oldest beyond the limit.
pub fn with_newest(new: Vec<Change>, known: &[Change]) -> Arc<[Change]> {
    new.into_iter().chain(known.iter().cloned()).take(MAX_CHANGES).collect()
}

impl Edit {
    /// The edit that leads from the first state to the second.
    pub const fn between<T>(states: [Option<&T>; 2]) -> Self {
        match states {
            [None, _] => Self::Added,
            [_, None] => Self::Removed,
            _ => Self::Changed,
        }
    }
}

impl Topic {
    /// The topic of `key` in a shared entry, or in this `part` of the file.
    fn of(part: &str, key: &str) -> Self {
        let first = key.split('.').next().unwrap_or_default();
        match (part, first) {
            ("intentions", "jwt" | "ext_authz") => Self::Token,
            ("intentions", _) | ("mtls", "mode" | "open_ports" | "probes") => Self::Access,
            ("admin" | "telemetry" | "shutdown" | "reload", _) | (_, "headers") => Self::Other,
            ("overload", _) | (_, "limits" | "concurrency" | "connection_rate") => Self::Capacity,
            (_, "health_check" | "only_healthy" | "panic_threshold") => Self::HealthCheck,
            (
                _,
                "match" | "service" | "split" | "rewrite" | "redirect" | "direct_response" | "fault"
                | "failover" | "route_by_name",
            ) => Self::Route,
            (
                _,
                "endpoints"
                | "dns"
                | "instances_of"
                | "protocol"
                | "tls"
                | "send_proxy_protocol"
                | "subset"
                | "subset_fallback"
                | "wait_for_instance"
                | "tags"
                | "address",
            ) => Self::Endpoints,
            (_, "rate_limit") => Self::RateLimit,
            (_, "egress") => Self::Hosts,
            _ if first.starts_with("max_") => Self::Capacity,
            _ if key.ends_with("timeout") => Self::Timeout,
            _ => Self::Other,
        }
    }
}

/// Divides an effective configuration into its routes, services, inbound rate limits and other sections, by path.
fn parts(mut document: Value) -> BTreeMap<String, Value> {
    drop_unset(&mut document);
    let limits = document.pointer_mut("/service/rate_limit").map(Value::take);
    let mut parts: BTreeMap<_, _> =
        limits.map(|limits| ("service.rate_limit".to_owned(), limits)).into_iter().collect();
    let Value::Object(sections) = document else { return parts };
    for (key, section) in sections {
        match section {
            Value::Array(routes) if key == "routes" => {
                parts.extend(
                    routes
                        .into_iter()
                        .map(|one| (joined(&key, one["name"].as_str().unwrap_or_default()), one)),
                );
            }
            Value::Object(services) if key == "services" => {
                parts.extend(services.into_iter().map(|(name, one)| (joined(&key, &name), one)));
            }
            section => drop(parts.insert(key, section)),
        }
    }
    parts
}

/// Removes the limits that are off, so that a new route does not seem to set them.
fn drop_unset(value: &mut Value) {
    match value {
        Value::Object(keys) => {
            keys.retain(|_, one| one != "0s" && one != "0B" && !one.as_array().is_some_and(Vec::is_empty));
            keys.values_mut().for_each(drop_unset);
        }
        Value::Array(items) => items.iter_mut().for_each(drop_unset),
        _ => {}
    }
}

/// Lists are compared as a whole.
fn differing_keys(path: &str, before: &Value, after: &Value, found: &mut Vec<String>) {
    if before == after || path == "name" {
        return;
    }
    let keys: BTreeSet<&String> =
        [before, after].into_iter().filter_map(Value::as_object).flat_map(serde_json::Map::keys).collect();
    found.extend(keys.is_empty().then(|| path.to_owned()));
    for key in keys {
        differing_keys(&joined(path, key), &before[key], &after[key], found);
    }
}

fn sources_of_changed_rules(sections: [&Value; 2]) -> Vec<String> {
    let [before, after]: [BTreeSet<_>; 2] = sections.map(|section| {
        // Without its name, which may be its position.
        let meaning = |rule: &Value| {
            ["action", "permissions", "role", "claims", "ports", "except"].map(|key| rule[key].to_string())
        };
        items(&section["rules"]).map(|rule| (rule["source"].as_str(), meaning(rule))).collect()
    });
    names(before.symmetric_difference(&after).filter_map(|(source, _)| *source))
}

fn backends(route: &Value) -> impl Iterator<Item = &str> {
    items(&route["split"]).chain([route]).filter_map(|target| target["service"].as_str())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().map_or(std::slice::from_ref(list), Vec::as_slice).iter()
}

fn names<'n>(names: impl Iterator<Item = &'n str>) -> Vec<String> {
    names.collect::<BTreeSet<_>>().into_iter().take(MAX_NAMES).map(str::to_owned).collect()
}

fn joined(path: &str, key: &str) -> String {
    format!("{path}{}{key}", if path.is_empty() || key.is_empty() { "" } else { "." })
}

/// Most keys and names in one change.
const MAX_SETTINGS: usize = 5;
const MAX_NAMES: usize = 64;
/// Most changes that a sidecar remembers.
pub const MAX_CHANGES: usize = 64;
