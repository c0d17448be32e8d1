//! Finds the changed defaults of release 0.7 that concern one sidecar, for `outrigger check`. Each has a step in the changelog.
//!
//! A change that makes a file invalid is not here, because its error already prints the new form.

use http::header::SET_COOKIE;

use super::{Base, Record, RecordStatus};
use crate::{Config, tree::Node};
use outrigger_policy::{
    authz::{Action, Intentions, Policy},
    idempotency::{KeyScope, OtherCredentials},
    route::{HostPattern, MESH_DOMAIN, OUTBOUND_LISTENER, RouteTable, WildcardMeaning},
};
use outrigger_store_core::params::{Backend, StoreMode};
use outrigger_types::EndpointAddress;

impl Base {
    /// Says what changes when this file and the shared `records` move from release 0.6 to this one, and what to do about it.
    pub fn upgrade_steps(&self, records: &[Record]) -> Vec<String> {
        let combined = self.overlay(records);
        let config = &combined.bundle;

        let mut steps = Vec::new();
        admin(self.root(), config, &mut steps);
        store(config, &mut steps);
        forwarded_headers(config, &mut steps);
        access_rules(config, &mut steps);
        authorizer(config, &mut steps);
        capture(config, &mut steps);
        idempotency(config, &mut steps);
        service_names(config, &mut steps);
        for (record, status) in records.iter().zip(&combined.statuses) {
            shared_entry(record, status, &mut steps);
        }
        steps
    }
}

fn admin(root: &Node, config: &Config, steps: &mut Vec<String>) {
    let admin = &config.admin;
    let is_tcp = matches!(admin.address, EndpointAddress::Tcp(_));
    if is_tcp && admin.access.token.is_none() && root.at("admin.restricted").is_none() {
        steps.push(
            "other users than root and the sidecar's own can no longer change it. Run their commands with sudo or a token, or write \
             `admin.restricted: false`"
                .to_owned(),
        );
    }

    let has_network_metrics = admin.metrics_address.is_some_and(|address| !address.ip().is_loopback());
    if has_network_metrics && admin.access.metrics_clients.is_empty() {
        steps.push(
            "a public address that is no member's can no longer read the metrics. If Prometheus has one, list it in \
             `admin.metrics_clients`"
                .to_owned(),
        );
    }
}

fn store(config: &Config, steps: &mut Vec<String>) {
    let Some(store) = &config.store else { return };
    if !matches!(store.backend, Backend::Embedded) {
        return;
    }

    let is_server = store.mode == StoreMode::Server;
    if is_server && store.backup_recipients.is_empty() {
        steps.push(
            "backups fail until the mesh has a recovery key. Run `outrigger raft snapshot new-key recovery.key` with this binary, and \
             move that file off the server"
                .to_owned(),
        );
    }
    if is_server {
        steps.push(
            "a backup that lacks a part now fails, and one that is 36 hours old is a problem. Run your backup job once with this \
             binary; for rarer backups, set `store.backup_interval`"
                .to_owned(),
        );
        steps.push(
            "after a restore, members now keep their newer rules. If you restore in order to undo changes, run `outrigger state revert \
             restored` afterwards"
                .to_owned(),
        );
    }

    // Without both, nobody could grant keys or name servers, so the store does not ask for that.
    if config.identity.is_none() || config.admin.access.operator.is_none() {
        return;
    }
    if is_server {
        steps.push(
            "a member can now use only the keys below its own `SERVICE/`. Before the first server is upgraded, grant any others with \
             `outrigger kv put outrigger/grants/SERVICE 'PREFIX/'`"
                .to_owned(),
        );
    } else {
        let service = &config.directory.local.name;
        steps.push(format!(
            "this machine can now use only the keys below `{service}/`. If it needs others, run `outrigger kv put \
             outrigger/grants/{service} 'PREFIX/'` on a server"
        ));
    }
    if is_server && config.hosted_authority().is_none() {
        steps.push(
            "this server has no replica of the CA. It stays a server if it has joined the store before the upgrade; a new one needs \
             `invite --server`"
                .to_owned(),
        );
    }
}

fn forwarded_headers(config: &Config, steps: &mut Vec<String>) {
    let listeners = &config.listeners;
    for (name, listener) in [("inbound", &listeners.inbound), ("outbound", &listeners.outbound)] {
        let Some(listener) = listener else { continue };
        if listener.trusted_hops > 0 && listener.trusted_headers.is_empty() {
            steps.push(only_addresses_are_trusted(name));
        }
        if listener.requires_proxy_header && listener.tls.is_none() {
            steps.push(scheme_is_sent(name));
        }
    }

    for listener in listeners.http.iter().filter(|listener| listener.has_own_routes()) {
        let name = &listener.name;
        if listener.trusted_headers.is_empty() && listener.trusted_hops > 0 {
            steps.push(only_addresses_are_trusted(name));
        } else if listener.trusted_headers.is_empty() {
            steps.push(format!(
                "the listener `{name}` now also removes `SCRIPT_NAME`, `X-Original-URL`, `True-Client-IP` and the like. If a proxy \
                 of yours sets one, list it in `trusted_headers`"
            ));
        }
        if listener.requires_proxy_header && listener.tls.is_none() {
            steps.push(scheme_is_sent(name));
        }
    }
}

fn only_addresses_are_trusted(listener: &str) -> String {
    format!(
        "the listener `{listener}` now takes only `X-Forwarded-For` and `X-Forwarded-Proto` from its trusted hops. If they set \
         `X-Forwarded-Host` or others, list those in `trusted_headers`"
    )
}

fn scheme_is_sent(listener: &str) -> String {
    format!(
        "the listener `{listener}` now sends `X-Forwarded-Proto: http`. If the load balancer ends TLS without saying so in its PROXY \
         header, let the routes set that header to `https`"
    )
}

fn access_rules(config: &Config, steps: &mut Vec<String>) {
    let directory = &config.directory;
    let judged = Policy::compile(&directory.intentions, &directory.trust_domain).judged_parts();
    let has_authorizer = directory.ext_authz.is_some();
    if judged.path || judged.host || has_authorizer {
        steps.push(
            "callers lose headers that would change the path or host that was checked, such as `SCRIPT_NAME`. If one is needed, list \
             it in `listeners.inbound.trusted_headers`"
                .to_owned(),
        );
    }

    let publishes_methods = directory.routes.iter().any(|route| {
        let is_published = route.matcher.listener_names().any(|name| name != OUTBOUND_LISTENER);
        is_published && !route.matcher.methods.is_empty()
    });
    if judged.method || has_authorizer || publishes_methods {
        steps.push(
            "a request that names a method in `_method` or `X-HTTP-Method-Override` must now be allowed with that method, too. If \
             your forms do that, add it to `methods`"
                .to_owned(),
        );
    }

    let Intentions::Configured(intentions) = &directory.intentions else { return };
    for rule in &intentions.rules {
        let denies_by_wildcard = rule.all_permissions().any(|(permission, action)| {
            action == Action::Deny && WildcardMeaning::of(&permission.path).is_some()
        });
        if denies_by_wildcard {
            steps.push(format!("the wildcard in a path of the rule `{}` now denies requests", rule.name));
        }
    }
}

fn authorizer(config: &Config, steps: &mut Vec<String>) {
    let Some(authorizer) = &config.directory.ext_authz else { return };
    if authorizer.client_headers.contains(&SET_COOKIE) {
        steps.push(
            "cookies that the authorizer sets when it allows a request now reach the client. To keep them back, leave `set-cookie` \
             out of `ext_authz.client_headers`"
                .to_owned(),
        );
    }

    let trusts_no_hop = config.listeners.inbound.as_ref().is_some_and(|inbound| inbound.trusted_hops == 0);
    if trusts_no_hop && !config.listeners.mtls.is_strict() {
        steps.push(
            "with `ext_authz`, a caller without an identity now counts as a visitor. If it is a proxy, set \
             `listeners.inbound.trusted_hops`"
                .to_owned(),
        );
    }
}

fn capture(config: &Config, steps: &mut Vec<String>) {
    let listeners = &config.listeners;
    let has_list_of_hosts = config.directory.local.egress.is_some();
    if !listeners.transparent {
        if let Some(application) = config.uncaptured_application()
            && !application.ip().is_loopback()
        {
            steps.push(format!(
                "a change that denies callers now exits with 8, because they can call {application} directly. Bind the application to \
                 127.0.0.1, turn on capture, or list its port in `mtls.open_ports`"
            ));
        }
        if has_list_of_hosts {
            steps.push(
                "a change of the list of allowed hosts now exits with 8, because this machine has no capture to enforce it".to_owned(),
            );
        }
        return;
    }

    if has_list_of_hosts {
        steps.push(
            "a list of allowed hosts no longer lets a user past the firewall's rules for that user. Keep such rules in the filter at \
             `output`; `outrigger status` names any other"
                .to_owned(),
        );
    }
    if listeners.inbound.as_ref().is_some_and(|inbound| !inbound.address.ip().is_unspecified()) {
        steps.push(
            "inbound connections of the other IP version than `listeners.inbound.address` are now refused. Write `0.0.0.0` there, or \
             pass `--no-ipv6` to `outrigger iptables`"
                .to_owned(),
        );
    }
    steps.push(
        "IPv6 connections that capture cannot redirect are now dropped. If `outrigger iptables apply` warns of IPv6 today, install \
         nftables, or pass `--no-ipv6`"
            .to_owned(),
    );
}

fn idempotency(config: &Config, steps: &mut Vec<String>) {
    let directory = &config.directory;
    let of_routes = directory.routes.iter().filter_map(|route| route.traffic.idempotency.as_ref());
    let refuses_repetitions = of_routes.chain(&directory.local.traffic.idempotency).any(|params| {
        params.scope == KeyScope::User && params.other_credentials == OtherCredentials::RefuseRepetition
    });
    if refuses_repetitions {
        steps.push(
            "the same idempotency key and request with another session now gets 409, and a key counts 1 KiB more. If over half of \
             the quota is in use, raise `idempotency_per_service`"
                .to_owned(),
        );
    }
}

fn service_names(config: &Config, steps: &mut Vec<String>) {
    let directory = &config.directory;
    if directory.by_name.is_none() {
        return;
    }

    let table = RouteTable::compile(&directory.routes);
    for route in directory.routes.iter().filter(|route| route.matcher.is_on(OUTBOUND_LISTENER)) {
        for host in &route.matcher.hosts {
            let HostPattern::Exact(host) = host else { continue };
            let short_name = host.strip_suffix(MESH_DOMAIN).unwrap_or(host);
            // Such a host is an address, a name in DNS, or the port of a Kubernetes Service.
            if short_name.contains(['.', '[']) || short_name == "localhost" {
                continue;
            }

            let other_name =
                if short_name == host { format!("{host}{MESH_DOMAIN}") } else { short_name.to_owned() };
            if !table.has_host(&other_name) {
                steps.push(format!("the route `{}` now also takes the calls to `{other_name}`", route.name));
            }
        }
    }
}

fn shared_entry(record: &Record, status: &RecordStatus, steps: &mut Vec<String>) {
    let key = record.key();
    if let Some(reason) = status.fault().or_else(|| status.reason()) {
        steps.push(format!(
            "correct the shared entry `{key}`, which cannot be written like this any more: {reason}"
        ));
    }
    if record.is_private() {
        steps.push(format!("the shared entry `{key}` now goes only to its own services and to the servers"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ProcessEnvironment, Text};

    const PREPARED: &str = "admin: { restricted: true, metrics_address: '127.0.0.1:15020' }";

    fn steps(file: &str, entries: &[(&str, &'static str)]) -> Vec<String> {
        let text = Text::read("a.yaml", file.as_bytes()).unwrap();
        let base = Base::load(&text, &ProcessEnvironment).unwrap();
        let records: Vec<Record> =
            entries.iter().map(|(key, text)| Record::from_key(key, (*text).into()).unwrap()).collect();
        base.upgrade_steps(&records)
    }

    fn member(sections: &str) -> String {
        format!(
            "service: {{ name: web, address: '127.0.0.1:1' }}\nmtls: {{ mode: disabled }}\n\
             listeners: {{ inbound: {{ address: '127.0.0.1:2' }} }}\n\
             mesh: {{ node: a, gossip_key: '{}', data_dir: none, route_by_name: true }}\n{sections}",
            "0123456789abcdef".repeat(4)
        )
    }

    #[track_caller]
    fn assert_steps(found: &[String], expected: &[&str]) {
        assert_eq!(found.len(), expected.len(), "{found:#?}");
        for (step, words) in found.iter().zip(expected) {
            assert!(step.contains(words), "{step}");
        }
    }

    #[test]
    fn a_file_that_states_its_choices_needs_no_step() {
        assert_steps(&steps(&member(PREPARED), &[]), &[]);
        assert_steps(&steps(&member(""), &[]), &["admin.restricted", "admin.metrics_clients"]);
    }

    #[test]
    fn a_listener_behind_a_proxy_is_told_of_its_headers() {
        let file = format!(
            "{PREPARED}\nlisteners: {{ http: [{{ name: public, address: '0.0.0.0:80', trusted_hops: 1 }}] }}\n\
             routes: [{{ listeners: [public], match: {{ methods: [POST] }}, direct_response: {{ status: 200 }} }}]"
        );
        assert_steps(&steps(&file, &[]), &["X-Forwarded-Host", "_method"]);
    }

    #[test]
    fn shared_entries_count_like_the_file() {
        let file = member(PREPARED);
        let one_name = ("routes/a", "{ match: { hosts: [pay] }, service: pay }");
        assert_steps(&steps(&file, &[one_name]), &["`pay.mesh`"]);
        let both_names = ("routes/a", "{ match: { hosts: [pay, pay.mesh] }, service: pay }");
        assert_steps(&steps(&file, &[both_names]), &[]);

        let wildcard = (
            "intentions/a",
            "{ source: anonymous, action: deny, destination: web, permissions: [{ path: /admin/* }] }",
        );
        assert_steps(&steps(&file, &[wildcard]), &["SCRIPT_NAME", "now denies"]);
        let faulty = ("routes/a", "{ match: { hosts: [pay.example], path: /a/* }, service: pay }");
        assert_steps(&steps(&file, &[faulty]), &["correct the shared entry `routes/a`"]);
    }
}
