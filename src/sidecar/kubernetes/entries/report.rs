//! Tells the cluster what became of its objects: the status of a route, and events about a ConfigMap, which has no status.

use std::collections::BTreeMap;

use serde_json::json;

use super::{
    GATEWAY_API, GRPC_ROUTES, HTTP_ROUTES,
    namespaces::{Namespace, Objects},
    schedule::{Schedule, Verdicts},
};
use crate::{
    api_server::Action,
    cluster::Cluster,
    gateway::{QUOTA_EXCEEDED, is_about_quota},
    objects::{Name, text},
    outbox::{APPLIED, IN_USE, MAX_WRITES, Outbox, REPEAT_INTERVAL, Subject, Warnings, Write},
};
use outrigger_api::rfc3339;
use outrigger_rt::clock;
use outrigger_types::Mono;

pub(super) struct Reporter {
    outbox: Outbox,
    namespaces: BTreeMap<String, Progress>,
}

/// A pass over the objects of a namespace.
#[derive(Default)]
struct Progress {
    /// Of the namespace, when the pass began.
    version: u64,
    began: Mono,
    remaining: Vec<(Source, Name)>,
    warnings: Warnings,
}

#[derive(Clone, Copy)]
enum Source {
    HttpRoute,
    GrpcRoute,
    ConfigMap,
}

impl Reporter {
    pub(super) fn new(cluster: Cluster) -> Self {
        Self { outbox: Outbox::new(cluster), namespaces: BTreeMap::new() }
    }

    /// Sends some of what the cluster does not know yet, for each namespace. Returns whether there may be more.
    pub(super) fn report(&mut self, objects: &Objects, schedule: &Schedule) -> bool {
        self.namespaces.retain(|name, _| objects.namespaces.contains_key(name));
        let (now, mut has_more) = (clock::now(), false);
        for (name, namespace) in &objects.namespaces {
            let progress = self.namespaces.entry(name.clone()).or_default();
            let is_due =
                progress.version != namespace.version || now.since(progress.began) >= REPEAT_INTERVAL;
            if progress.remaining.is_empty() && !is_due {
                continue;
            }
            has_more = true;
            if !self.outbox.is_free(name) || schedule.has_untried(name) {
                continue;
            }
            if progress.remaining.is_empty() {
                (progress.version, progress.began, progress.remaining) =
                    (namespace.version, now, all_in(objects, name));
                progress.warnings.retain(|name| objects.config_maps.objects.contains_key(name));
            }
            self.outbox
                .send(name, progress.advance(objects, namespace, (schedule, &schedule.verdicts(name))));
        }
        has_more
    }
}

impl Progress {
    /// Returns the writes of one turn.
    fn advance(
        &mut self,
        objects: &Objects,
        namespace: &Namespace,
        (schedule, verdicts): (&Schedule, &Verdicts),
    ) -> Vec<Write> {
        let (now, mut writes) = (rfc3339(clock::wall()), Vec::new());
        for _ in 0..MAX_COMPARED {
            let Some((source, name)) = self.remaining.pop() else { break };
            let status = |plural: &str, route: &serde_json::Value| {
                let parents = namespace.translation_of(&name.name)?.parents(route, verdicts, &now)?;
                // The list is replaced whole, so the version keeps what another controller has just added.
                let metadata = json!({ "resourceVersion": route["metadata"]["resourceVersion"] });
                let path = format!(
                    "/apis/{GATEWAY_API}/namespaces/{}/{plural}/{}/status",
                    name.namespace, name.name
                );
                Some((path, Action::Merge(json!({ "metadata": metadata, "status": { "parents": parents } }))))
            };
            writes.extend(match source {
                Source::HttpRoute => objects
                    .http_routes
                    .objects
                    .get(&name)
                    .and_then(|one| status(HTTP_ROUTES.kind.plural, one)),
                Source::GrpcRoute => objects
                    .grpc_routes
                    .objects
                    .get(&name)
                    .and_then(|one| status(GRPC_ROUTES.kind.plural, one)),
                Source::ConfigMap => self.event(&name, objects, namespace, (schedule, verdicts)),
            });
            if writes.len() == MAX_WRITES {
                break;
            }
        }
        writes
    }

    fn event(
        &mut self,
        name: &Name,
        objects: &Objects,
        namespace: &Namespace,
        (schedule, verdicts): (&Schedule, &Verdicts),
    ) -> Option<Write> {
        let (config_map, rules) = (objects.config_maps.objects.get(name)?, namespace.rules.get(&name.name)?);
        let verdict =
            rules.entries.as_ref().err().map(Err).or(verdicts.get(&rules.owner).map(Result::as_ref))?;
        let (reason, message) = match verdict {
            Err(cause) => (
                if is_about_quota(cause) { QUOTA_EXCEEDED } else { "Rejected" },
                Some(format!("it changes nothing: {cause}")),
            ),
            Ok(()) => {
                let effect = schedule
                    .effect(&rules.owner, clock::now())
                    .map(|effect| format!("by its preview, {effect}"));
                let remarks: Vec<String> = effect.into_iter().chain(rules.remark.clone()).collect();
                (APPLIED, (!remarks.is_empty()).then(|| format!("{IN_USE}, but {}", remarks.join(", and "))))
            }
        };
        let about = Subject { kind: "ConfigMap", name, uid: text(&config_map["metadata"]["uid"]) };
        self.warnings.event(&about, message.as_deref().map(|message| (reason, message)), clock::now())
    }
}

fn all_in(objects: &Objects, namespace: &str) -> Vec<(Source, Name)> {
    let mirrors = [
        (Source::HttpRoute, &objects.http_routes),
        (Source::GrpcRoute, &objects.grpc_routes),
        (Source::ConfigMap, &objects.config_maps),
    ];
    let all = mirrors.into_iter().flat_map(|(source, mirror)| {
        mirror.in_namespace(namespace).map(move |(name, _)| (source, name.clone()))
    });
    all.collect()
}

/// Most objects of one turn, for which changes of the cluster wait.
const MAX_COMPARED: usize = 256;
