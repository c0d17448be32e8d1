//! Reads shared entries from ConfigMaps, and confines them to the namespace of their ConfigMap.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::gateway::{
    Entries, RULE_OWNERS, Services,
    entry::{self, MAX_NAME, Quota, Size},
    object::{Metadata, items, oldest_first},
};
use outrigger_config::{Record, RecordKind, parse_document};
use outrigger_types::{
    NamespacePattern,
    kubernetes::{account_name, is_of_cluster, is_port_name, port_name},
};

/// The entries of one ConfigMap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rules {
    /// Namespace of the ConfigMap.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// The owner of its entries.
    pub owner: String,
    /// The entries, or why the ConfigMap is refused. Then what it has applied before must stay: a typo must not remove a
    /// rule that denies.
    pub entries: Result<Entries, String>,
    /// What its author may not expect of the entries.
    pub remark: Option<String>,
}

/// Translates ConfigMaps, each of whose values is a file for `outrigger apply`; returns them oldest first. Only those in
/// `servers_namespace` may affect other namespaces.
///
/// An entry `NAME` is stored as `NAMESPACE/CONFIGMAP/NAME`, so that it cannot replace another. A policy keeps the name of its
/// service. Of two ConfigMaps with a policy for the same, one in `servers_namespace` wins, and then the older.
///
/// `stored` has the present entries by owner. They count for the share of their namespace until they are replaced.
pub fn rules<'a>(
    config_maps: impl IntoIterator<Item = &'a Value>,
    services: &Services,
    servers_namespace: &str,
    stored: &BTreeMap<String, Entries>,
) -> Vec<Rules> {
    rules_after(BTreeMap::new(), config_maps, services, servers_namespace, stored)
}

/// Like [`rules`], if other ConfigMaps come first. `sources` has their `NAMESPACE/NAME`, by the keys of their entries.
pub(crate) fn rules_after<'a>(
    mut sources: BTreeMap<String, String>,
    config_maps: impl IntoIterator<Item = &'a Value>,
    services: &Services,
    servers_namespace: &str,
    stored: &BTreeMap<String, Entries>,
) -> Vec<Rules> {
    let mut config_maps: Vec<(usize, &Value)> = oldest_first(config_maps).into_iter().enumerate().collect();
    config_maps.sort_by_key(|(_, object)| Metadata::of(object).namespace != servers_namespace);
    let (mut quota, mut by_age, mut stored_sizes) = (Quota::default(), BTreeMap::new(), BTreeMap::new());
    for (age, object) in
        config_maps.iter().filter(|(_, object)| Metadata::of(object).namespace != servers_namespace)
    {
        let size = Size::of_stored(stored.get(&owner(Metadata::of(object))));
        quota.add(Metadata::of(object).namespace, *stored_sizes.entry(*age).or_insert(size));
    }
    for (age, object) in config_maps {
        let Metadata { namespace, name, .. } = Metadata::of(object);
        let entries = match stored_sizes.get(&age) {
            Some(stored) => {
                read_within(object, &Scope { namespace, services }, (&mut quota, *stored), &sources)
            }
            None => read(object, None).and_then(|written| written.into_entries(&sources)),
        };
        sources.extend(
            entries.iter().flat_map(Entries::keys).map(|key| (key.clone(), format!("{namespace}/{name}"))),
        );
        let owner = owner(Metadata::of(object));
        let remark = entries.as_ref().ok().and_then(|entries| {
            misplaced_key(entries).or_else(|| source_without_namespace(entries, namespace))
        });
        let (namespace, name) = (namespace.to_owned(), name.to_owned());
        by_age.insert(age, Rules { namespace, name, owner, entries, remark });
    }
    by_age.into_values().collect()
}

/// Names a key in the policy of an account that its author has probably meant for a port.
fn misplaced_key(entries: &Entries) -> Option<String> {
    entries.iter().find_map(|(key, text)| {
        let name = key.strip_prefix(RecordKind::Policy.prefix());
        let name = name.filter(|name| is_of_cluster(name) && !is_port_name(name))?;
        let policy = Record::from_key(key, text.clone().into())?.to_json()?;
        let key = policy.as_object()?.keys().find(|key| !["egress", "concurrency", "name", "only"].contains(&key.as_str()))?;
        Some(format!(
            "`{key}` for the account `{name}` does not affect the calls to a Service; for these, name the policy \
             `SERVICE.NAMESPACE_PORT`"
        ))
    })
}

/// Names a `source` without a namespace: a name matches no pod, and a pattern that allows matches none of another namespace.
fn source_without_namespace(entries: &Entries, namespace: &str) -> Option<String> {
    let mut rules = entries.iter().filter(|(key, _)| key.starts_with(RecordKind::Intention.prefix()));
    rules.find_map(|(_, text)| {
        let rule = Record::new(RecordKind::Intention, "".into(), text.clone().into());
        let source = rule.field("source")?;
        if source.ends_with('*') && !source.contains("*.") && !rule.denies() {
            return Some(format!(
                "`source: {source}` allows no pod of another namespace than that of the destination; name the \
                 namespace, as in `{source}.{namespace}`, or write `{source}.*` for all"
            ));
        }
        (!source.contains(['.', '/', '*']) && source != "anonymous").then(|| {
            format!("`source: {source}` matches only machines outside the cluster; for pods write `{source}.{namespace}`")
        })
    })
}

fn owner(Metadata { namespace, name, .. }: Metadata<'_>) -> String {
    format!("{RULE_OWNERS}{namespace}/{name}")
}

/// Returns the entries of the ConfigMap of a tenant, and counts them if they fit. The store has `stored` of it.
fn read_within<'a>(
    config_map: &Value,
    scope: &Scope<'a, '_>,
    (quota, stored): (&mut Quota<'a>, Size),
    sources: &BTreeMap<String, String>,
) -> Result<Entries, String> {
    let namespace = scope.namespace;
    quota.begin_reading(namespace)?;
    let files = config_map["data"].as_object().into_iter().flatten();
    let bytes = files.map(|(_, text)| text.as_str().map_or(0, str::len)).sum();
    quota.add_read(namespace, Size { bytes, ..Size::default() });
    let written = read(config_map, Some(scope))?;
    // What it gives up is free only once that is applied.
    let size = Size::of(&written.records);
    quota.check(namespace, size.beyond(stored))?;
    quota.add_read(namespace, Size { regexes: size.regexes, ..Size::default() });
    let entries = written.into_entries(sources)?;
    quota.add(namespace, size.beyond(stored));
    Ok(entries)
}

/// The entries of a ConfigMap as they will be stored, and where each of them is written.
struct Written {
    records: Vec<Record>,
    places: Vec<String>,
}

impl Written {
    /// Checks them as sidecars will. `sources` has the ConfigMaps that come first, by the keys of their entries.
    fn into_entries(self, sources: &BTreeMap<String, String>) -> Result<Entries, String> {
        let mut entries = Entries::new();
        for (record, place) in self.records.iter().zip(&self.places) {
            if entries.insert(record.key(), String::from_utf8_lossy(&record.text).into_owned()).is_some() {
                return Err(format!("{place} is in two files"));
            }
        }
        if let Some((at, cause)) = entry::first_invalid(&self.records) {
            return Err(format!("{}: {cause}", self.places[at]));
        }
        match entries.keys().find_map(|key| sources.get_key_value(key)) {
            Some((key, first)) => Err(format!("`{key}` is already in the ConfigMap `{first}`")),
            None => Ok(entries),
        }
    }
}

fn read(config_map: &Value, scope: Option<&Scope<'_, '_>>) -> Result<Written, String> {
    if config_map["binaryData"].as_object().is_some_and(|files| !files.is_empty()) {
        return Err("`binaryData` is not read; write the files in UTF-8, below `data`".to_owned());
    }
    let (mut records, mut places) = (Vec::new(), Vec::new());
    for (file, text) in config_map["data"].as_object().into_iter().flatten() {
        let document = parse_document(file, text.as_str().unwrap_or_default())?;
        if !document.rollout.is_null() {
            return Err(format!("{file}: a ConfigMap cannot have a `rollout`"));
        }
        for written in &document.records {
            let place = format!("{file}: `{}`", written.key());
            let stored = stored(written, Metadata::of(config_map), scope);
            records.push(stored.map_err(|cause| format!("{place}: {cause}"))?);
            places.push(place);
        }
    }
    Ok(Written { records, places })
}

/// Returns the entry as it is stored.
fn stored(
    written: &Record,
    config_map: Metadata<'_>,
    scope: Option<&Scope<'_, '_>>,
) -> Result<Record, String> {
    let keys = written.to_json().filter(Value::is_object).ok_or("expected a mapping in valid YAML")?;
    let mut record = written.clone();
    record.name = match (written.kind, scope) {
        (RecordKind::Policy, Some(scope)) => scope.service(&written.name)?,
        (RecordKind::Policy, None) => written.name.to_string(),
        _ => entry::fit(format!("{}/{}/{}", config_map.namespace, config_map.name, written.name)),
    }
    .into();
    if keys["name"] == *written.name {
        record = record.with_field("name", &record.name);
    }
    let long_source =
        keys["source"].as_str().filter(|source| source.len() > MAX_NAME && !source.contains(['/', '*']));
    if let Some((account, namespace)) = long_source.and_then(|source| source.rsplit_once('.')) {
        record = record.with_field("source", &account_name(account, namespace));
    }
    match (written.kind, scope) {
        (RecordKind::Intention | RecordKind::Limit, Some(scope)) => {
            let destination = keys["destination"].as_str().ok_or("`destination` is missing")?;
            record = record.with_field("destination", &scope.destination(destination)?);
        }
        (RecordKind::Route, Some(scope)) => {
            scope.check_route(&keys)?;
            // Sidecars would count it among the routes of the operator.
            if !record.is_for_cluster() {
                return Err("write `match.hosts` without escapes".to_owned());
            }
        }
        (RecordKind::Task, _) => {
            return Err("an entry for tasks gives out an identity, so it needs `outrigger apply` with the operator token".to_owned());
        }
        (RecordKind::Policy | RecordKind::Canary, _) | (_, None) => {}
    }
    Ok(record)
}

/// The names that belong to a namespace.
struct Scope<'a, 's> {
    namespace: &'a str,
    services: &'s Services,
}

impl Scope<'_, '_> {
    /// Returns an account as it is called in the mesh, or a pattern with this namespace.
    fn destination(&self, written: &str) -> Result<String, String> {
        // With a dot, its author probably meant another namespace.
        let is_bare = written.ends_with('*') && !written.contains('.');
        let text = if is_bare { format!("{written}.{}", self.namespace) } else { written.to_owned() };
        match NamespacePattern::parse(&text) {
            Some(pattern) if pattern.namespace.as_deref() == Some(self.namespace) => Ok(text),
            Some(_) | None => self.account(written),
        }
    }

    /// Returns the name in the mesh for `ACCOUNT.NAMESPACE`.
    fn account(&self, written: &str) -> Result<String, String> {
        let name = self.local_name(written).ok_or_else(|| self.foreign(written, "ACCOUNT", ""))?;
        Ok(account_name(name, self.namespace))
    }

    /// Returns the name in the mesh for `SERVICE.NAMESPACE_PORT`, which may be shortened already.
    fn port(&self, written: &str) -> Result<String, String> {
        let find = || {
            let (name, port) = written.rsplit_once('_')?;
            let port: u16 = port.parse().ok()?;
            let from_own =
                self.services.range((self.namespace.to_owned(), String::new())..).map(|(key, _)| key);
            let own = from_own.take_while(|(namespace, _)| namespace == self.namespace);
            let name = self.local_name(name).or_else(|| {
                own.map(|(_, name)| name.as_str())
                    .find(|name| port_name(name, self.namespace, port) == written)
            })?;
            Some(port_name(name, self.namespace, port))
        };
        find().ok_or_else(|| self.foreign(written, "SERVICE", "_PORT"))
    }

    /// An account or a port.
    fn service(&self, written: &str) -> Result<String, String> {
        let found = self.account(written).or_else(|_| self.port(written));
        found.map_err(|cause| format!("{cause} or `ACCOUNT.{}`", self.namespace))
    }

    /// A route may only take the requests for ports of the namespace, and send them to its services. Other hosts could be
    /// anybody's: `example.com` does not belong to the namespace `com`.
    fn check_route(&self, route: &Value) -> Result<(), String> {
        if route.get("listeners").is_some() {
            return Err("`listeners` would publish the route outside of the namespace".to_owned());
        }
        let hosts = items(&route["match"]["hosts"]);
        if hosts.is_empty() {
            return Err("`match.hosts` is missing".to_owned());
        }
        for host in hosts {
            let host = host.as_str().unwrap_or_default();
            unshortened(host, &self.port(host)?)?;
        }
        let targets = [route, &route["mirror"]]
            .into_iter()
            .chain(items(&route["split"]))
            .chain(items(&route["mirror"]));
        targets
            .filter_map(|target| target["service"].as_str())
            .try_for_each(|name| unshortened(name, &self.service(name)?))
    }

    /// Returns `NAME` of `NAME.NAMESPACE`. It has no `*`, and no `_`, which marks a shortened name of any namespace.
    fn local_name<'n>(&self, written: &'n str) -> Option<&'n str> {
        let is_valid = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b".-".contains(&byte);
        let name = written.strip_suffix(self.namespace)?.strip_suffix('.')?;
        (!name.is_empty() && name.bytes().all(is_valid)).then_some(name)
    }

    fn foreign(&self, written: &str, what: &str, suffix: &str) -> String {
        format!("`{written}` is outside of the namespace; expected `{what}.{}{suffix}`", self.namespace)
    }
}

fn unshortened(written: &str, in_mesh: &str) -> Result<(), String> {
    if written == in_mesh {
        Ok(())
    } else {
        Err(format!("`{written}` has the name `{in_mesh}` in the mesh; write that"))
    }
}
