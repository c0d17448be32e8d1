//! Checks the routes against the services to which they lead.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use super::{Reference, Routes};
use crate::{
    codes,
    report::{Finding, Report, Severity, error, warning},
    sections::services::{self, Service},
    span::Span,
    suggest::{closest, is_another_version},
};
use outrigger_policy::{call::CallKey, route::Target};
use outrigger_snapshot::Protocol;

impl Routes {
    /// Returns all references to services.
    pub(crate) fn service_refs(&self) -> impl Iterator<Item = services::ServiceRef> {
        // Routes that only match CONNECT forward to TCP services.
        self.references.iter().map(|Reference { service, span, is_connect, .. }| services::ServiceRef {
            service: Arc::clone(service),
            span: *span,
            is_tcp: *is_connect,
        })
    }

    /// Reports references to unknown services; `defined` has the services with the positions of their names.
    pub(crate) fn check_references(&self, defined: &HashMap<Arc<str>, Span>, report: &mut Report) {
        let mut names: Vec<&str> = defined.keys().map(|name| &**name).collect();
        names.sort_unstable();
        for reference in self.references.iter().filter(|reference| !defined.contains_key(&reference.service))
        {
            report.add_with(Severity::Error, || reference.unknown(&names, defined));
        }
    }

    /// Warns about services that are discovered in the mesh, but whose name looks like a misspelling of a service in
    /// the file. `defined` has the services in the file with their positions.
    pub(crate) fn check_spelling(&self, defined: &HashMap<Arc<str>, Span>, report: &mut Report) {
        let discovered =
            self.references.iter().filter(|one| !one.secret && !defined.contains_key(&one.service));
        for Reference { service, span, .. } in discovered {
            let others = defined.keys().map(|name| &**name).take(MAX_COMPARED);
            let similar = closest(service, others.filter(|name| !is_another_version(service, name)), &[]);
            let Some((similar, defined_at)) =
                similar.and_then(|similar| Some((similar, defined.get(similar)?)))
            else {
                continue;
            };
            let message = format!("`{service}` is discovered in the mesh; did you mean `{similar}`?");
            warning(codes::NOT_IN_MESH, *span, message)
                .label("not defined under `services`")
                .related(*defined_at, "a service with a similar name is defined here")
                .help(format!("if the name is correct, add it there: `{service}: {{}}`"))
                .add_to(report);
        }
    }

    /// Reports what does not fit the settings of the `services` to which the routes lead.
    pub(crate) fn check_against(&self, services: &[Service], report: &mut Report) {
        self.check_protocols(services, report);
        self.check_subsets(services, report);
        self.check_attempts(services, report);
    }

    /// Reports routes that would send requests to a TCP service.
    fn check_protocols(&self, services: &[Service], report: &mut Report) {
        let is_tcp = |service: &&Service| service.params.protocol == Protocol::Tcp;
        let tcp: HashSet<&str> =
            services.iter().filter(is_tcp).map(|service| &*service.params.name).collect();
        for Reference { service, span, .. } in self.references.iter().filter(|one| !one.is_connect) {
            if tcp.contains(&**service) {
                error(codes::NOT_TCP, *span, format!("`{service}` is a TCP service"))
                    .label("requests cannot be routed to it")
                    .help(
                        "use the service in a listener under `listeners.tcp`, or add `methods: [CONNECT]` to \
                         the route",
                    )
                    .add_to(report);
            }
        }
    }

    /// Warns about a timeout per attempt that the timeouts of all services of its route cut short.
    fn check_attempts(&self, services: &[Service], report: &mut Report) {
        for (route, span) in self.params.iter().zip(&self.spans) {
            let is_own = |key| route.own_keys.contains(&key);
            let per_try = route.retry.per_try_timeout;
            let Some(per_try) =
                per_try.filter(|_| is_own(CallKey::PerTryTimeout) && !is_own(CallKey::Timeout))
            else {
                continue;
            };
            let is_shorter = |target: &Target| {
                let service = services.iter().find(|found| found.params.name == target.service);
                service.and_then(|found| found.params.calls.timeout).is_some_and(|timeout| timeout < per_try)
            };
            if !route.targets().is_empty() && route.targets().iter().all(is_shorter) {
                warning(
                    codes::PER_TRY_TOO_LONG,
                    *span,
                    "the timeout of one attempt is longer than that of the service",
                )
                .label("`per_try_timeout` can never expire")
                .help("shorten it, or give the route a `timeout` of its own")
                .add_to(report);
            }
        }
    }

    /// Warns about subsets without endpoints.
    fn check_subsets(&self, services: &[Service], report: &mut Report) {
        for Reference { service, subset, span, .. } in
            self.references.iter().filter(|one| !one.subset.is_empty())
        {
            services::check_subset(services, service, subset, *span, report);
        }
    }
}

impl Reference {
    /// Returns the finding for a reference to an unknown service.
    fn unknown(&self, names: &[&str], defined: &HashMap<Arc<str>, Span>) -> Finding {
        let Self { service, subset: _, span, secret, is_connect: _ } = self;
        let label = if *secret { "no such service".to_owned() } else { format!("no `services.{service}`") };
        let finding = error(codes::UNKNOWN_SERVICE, *span, "the route sends requests to an unknown service")
            .label(label);
        let similar = closest(service, names.iter().copied().take(MAX_COMPARED), &[]);
        match similar.and_then(|name| defined.get(name)) {
            Some(defined_at) => {
                finding.related(*defined_at, "a service with a similar name is defined here").suggest(similar)
            }
            None if names.is_empty() => finding.note("no services are defined"),
            None => finding.note(format!("services: {}", shorten(names))),
        }
    }
}

/// Maximum number of names to compare for suggestions; more would slow down reloads of large files.
const MAX_COMPARED: usize = 1000;

/// Formats up to ten names.
fn shorten(names: &[&str]) -> String {
    let shown = names.iter().take(10).copied().collect::<Vec<_>>().join(", ");
    if names.len() > 10 { format!("{shown} and {} more", names.len() - 10) } else { shown }
}
