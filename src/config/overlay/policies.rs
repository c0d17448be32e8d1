//! Shared policies: each key overrides the same key of the service in the file. The address and protocol of a service
//! can only be set in the file.

use super::{
    Base,
    compose::ensure_map,
    record::{Candidate, text_entry},
};
use crate::{
    config::{
        codes,
        report::{Report, error},
        span::Span,
        tree::{Content, Entry, Node},
    },
    snapshot::Protocol,
};

/// Keys of a service that shared policies cannot set: its address, its protocol and the identity for connections.
const FILE_ONLY_KEYS: [&str; 6] =
    ["endpoints", "dns", "dns_refresh", "protocol", "tls", "send_proxy_protocol"];

/// Returns whether shared policies can set this key of a service.
pub fn is_policy(key: &str) -> bool {
    !FILE_ONLY_KEYS.contains(&key)
}

/// Checks everything that does not depend on the file.
pub(super) fn check(node: &Node, report: &mut Report) {
    let Content::Map(entries) = &node.content else {
        error(codes::RECORD, node.span, format!("expected keys of a service, found {}", node.type_name()))
            .help("for example `circuit_breaker: { consecutive_errors: 5 }`")
            .add_to(report);
        return;
    };
    for entry in entries.iter().filter(|entry| !is_policy(&entry.key)) {
        error(codes::RECORD, entry.key_span, format!("`{}` cannot be set in a shared policy", entry.key))
            .label("can only be set in files")
            .help("a policy cannot change the address or the protocol of a service")
            .add_to(report);
    }
}

/// Returns whether the route sends requests to `service`.
pub(super) fn routes_to(route: &Node, service: &str) -> bool {
    let is_target = |node: &Node| node.get("service").is_some_and(|name| name.is(service));
    let split = route.get("split").is_some_and(|split| split.items().iter().any(is_target));
    split || is_target(route) || route.get("mirror").is_some_and(is_target)
}

impl Base {
    /// Returns whether the file refers to `service`, or has settings for it.
    pub(super) fn knows_service(&self, service: &str) -> bool {
        self.index().clusters.contains_key(service)
    }

    /// Adds a policy to the services of the tree. Removes the secrets of overridden values from `masked`.
    pub(super) fn apply_policy(
        &self,
        root: &mut Vec<Entry>,
        candidate: &Candidate,
        masked: &mut Vec<String>,
    ) {
        let Content::Map(keys) = candidate.entry().content else { return };
        let Some(services) = ensure_map(root, "services") else { return };
        let name = &*candidate.name;
        let at = services.iter().position(|service| service.key == name).unwrap_or_else(|| {
            let span = Span::new(candidate.offset, candidate.offset);
            let content = Content::Map(self.implied_protocol(name).into_iter().collect());
            services.push(Entry { key: name.to_owned(), key_span: span, value: Node { span, content } });
            services.len() - 1
        });
        let Some(service) = services.get_mut(at) else { return };
        if let Content::Scalar(_) = &service.value.content {
            // An empty `api:` has the same meaning as `api: {}`.
            service.value.content = Content::Map(Vec::new());
        }
        let Content::Map(fields) = &mut service.value.content else { return };
        for key in keys {
            let prefix = format!("/services/{name}/{}", key.key);
            masked.retain(|pointer| {
                pointer.strip_prefix(&prefix).is_none_or(|rest| !rest.is_empty() && !rest.starts_with('/'))
            });
            match fields.iter_mut().find(|field| field.key == key.key) {
                Some(field) => *field = key,
                None => fields.push(key),
            }
        }
    }

    /// Returns the implied protocol of a service that the file only refers to, so that the policy does not change it.
    fn implied_protocol(&self, name: &str) -> Option<Entry> {
        let found = self.bundle().directory.clusters.get(*self.index().clusters.get(name)?)?;
        (found.protocol == Protocol::Tcp).then(|| text_entry("protocol", "tcp", Span::default()))
    }
}
