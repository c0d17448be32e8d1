//! Shared policies: each key overrides the same key of the service in the file, or of `defaults` if it is for `*`.

use super::{
    Base,
    record::Candidate,
    tree_edit::{ensure_map, text_entry},
};
use crate::{
    span::Span,
    tree::{Content, Entry, Node},
};
use outrigger_snapshot::Protocol;

impl Base {
    /// Returns whether the file refers to `service`, or has settings for it.
    pub(super) fn knows_service(&self, service: &str) -> bool {
        self.index().clusters.contains_key(service)
    }

    /// Returns whether the file lets the application call `service`.
    pub(super) fn may_call(&self, service: &str) -> bool {
        self.bundle().directory.by_name.is_some() || self.knows_service(service)
    }

    /// Adds one policy of `live` to the services of the tree. Removes the secrets of overridden values from `masked`.
    pub(super) fn apply_policy(
        &self,
        root: &mut Vec<Entry>,
        (candidate, live): (&Candidate, &[Candidate]),
        masked: &mut Vec<String>,
    ) {
        let Content::Map(keys) = candidate.entry().content else { return };
        if candidate.is_default() {
            // Secrets of `defaults` stay masked, because the local application keeps the values of the file.
            if let Some(defaults) = ensure_map(root, "defaults") {
                replace_keys(defaults, keys);
            }
            return;
        }
        let Some(services) = ensure_map(root, "services") else { return };
        let name = &*candidate.name;
        let at = services.iter().position(|service| service.key == name).unwrap_or_else(|| {
            let span = Span::new(candidate.offset, candidate.offset);
            let content = Content::Map(self.implied_protocol(name, live).into_iter().collect());
            services.push(Entry { key: name.to_owned(), key_span: span, value: Node { span, content } });
            services.len() - 1
        });
        let Some(service) = services.get_mut(at) else { return };
        if let Content::Scalar(_) = &service.value.content {
            // An empty `api:` has the same meaning as `api: {}`.
            service.value.content = Content::Map(Vec::new());
        }
        let Content::Map(fields) = &mut service.value.content else { return };
        for key in &keys {
            let prefix = format!("/services/{name}/{}", key.key);
            masked.retain(|pointer| {
                pointer.strip_prefix(&prefix).is_none_or(|rest| !rest.is_empty() && !rest.starts_with('/'))
            });
        }
        replace_keys(fields, keys);
    }

    /// Returns the implied protocol of a service that the file only refers to, so that the policy does not change it.
    /// A route of `live` says more than a TCP listener.
    fn implied_protocol(&self, name: &str, live: &[Candidate]) -> Option<Entry> {
        let directory = &self.bundle().directory;
        let found = directory.clusters.get(*self.index().clusters.get(name)?)?;
        let is_routed =
            directory.presumed_tcp.contains(&found.name) && live.iter().any(|one| one.sends_to(name));
        (found.protocol == Protocol::Tcp && !is_routed)
            .then(|| text_entry("protocol", "tcp", Span::default()))
    }
}

fn replace_keys(fields: &mut Vec<Entry>, keys: Vec<Entry>) {
    for key in keys {
        match fields.iter_mut().find(|field| field.key == key.key) {
            Some(field) => *field = key,
            None => fields.push(key),
        }
    }
}

#[cfg(test)]
mod tests;
