//! Rejects a shared entry whose rate limit an older sidecar cannot read. That sidecar would leave out the whole entry.

use std::sync::Arc;

use super::{Record, RecordKind, Succession, only};
use crate::{
    codes,
    report::{Report, error},
    sections::traffic::{SOURCE_SERVICE, has_word},
    tree::Node,
};
use outrigger_types::Tags;

/// A sidecar of release 0.2 or older.
#[derive(Clone, Debug)]
pub struct OlderSidecar {
    /// Its name in the mesh.
    pub node: Arc<str>,
    /// Its service.
    pub service: Arc<str>,
    /// The tags that it announces.
    pub tags: Tags,
}

/// `node` is the text of `record`, and `all` are the records that it joins.
pub(super) fn check(
    record: &Record,
    node: &Node,
    all: &[Record],
    older: &[OlderSidecar],
    report: &mut Report,
) {
    let limits = match record.kind {
        RecordKind::Limit => Some(node),
        RecordKind::Route => node.get("rate_limit"),
        RecordKind::Intention | RecordKind::Policy | RecordKind::Canary => None,
    };
    let unknown = limits.into_iter().flat_map(Node::one_or_more).find_map(|limit| {
        let scope = limit.get("scope").map(|scope| ("scope", scope.span));
        scope.or_else(|| Some((SOURCE_SERVICE, has_word(limit, "key", SOURCE_SERVICE)?)))
    });
    let Some((word, span)) = unknown else { return };
    let (succession, destination) = (Succession::of(all), record.field("destination"));
    let is_affected = |sidecar: &&OlderSidecar| {
        let former = succession.former_names(&sidecar.service, record);
        former.into_iter().chain([&*sidecar.service]).any(|service| {
            only::pattern_matches(destination.as_deref().unwrap_or("*"), service, "") == Some(true)
                && only::Sidecar { service, node: &sidecar.node, tags: &sidecar.tags }
                    .is_target(node, &mut Report::default())
        })
    };
    let mut names: Vec<&str> = older.iter().filter(is_affected).map(|sidecar| &*sidecar.node).collect();
    if !names.is_empty() {
        names.sort_unstable();
        error(
            codes::RECORD,
            span,
            format!("sidecars of an older release do not know `{word}`: {}", names.join(", ")),
        )
        .label("they would reject the whole entry")
        .help("upgrade them first")
        .add_to(report);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_older_sidecars_that_get_the_entry_are_named() {
        let older = [("shop-2", "shop"), ("shop-1", "shop"), ("web-1", "web")].map(|(node, service)| {
            OlderSidecar { node: node.into(), service: service.into(), tags: Tags::default() }
        });
        for (key, text, names) in [
            ("ratelimits/a", "{ scope: mesh }", Some("shop-1, shop-2, web-1")),
            ("ratelimits/a", "{ scope: mesh, destination: 'sh*' }", Some("shop-1, shop-2")),
            ("ratelimits/a", "{ key: source_service, only: { nodes: [shop-2] } }", Some("shop-2")),
            ("routes/a", "{ rate_limit: [{}, { scope: mesh }], only: { services: [web] } }", Some("web-1")),
            ("ratelimits/a", "{ scope: mesh, destination: pay }", None),
            ("ratelimits/a", "{ key: source_address }", None),
        ] {
            let (record, mut report) = (Record::from_key(key, text.into()).unwrap(), Report::default());
            check(&record, record.node().unwrap(), &[], &older, &mut report);
            let (findings, _) = report.finish();
            assert_eq!(findings.first().and_then(|one| one.message.rsplit(": ").next()), names, "{text}");
        }
    }
}
