//! Schema of a mapping: valid keys, keys reserved for later versions, and their names in other tools. `keys!` declares
//! each mapping in the file that reads it.

/// A mapping of the configuration.
#[derive(Debug)]
pub(super) struct Section {
    /// Name in messages.
    pub(super) name: &'static str,
    /// Example for messages.
    pub(super) example: &'static str,
    /// Supported keys.
    pub(super) known: &'static [&'static str],
    /// Keys reserved for later versions, which are rejected.
    pub(super) later: &'static [&'static str],
    /// Names in other tools, with the corresponding key.
    pub(super) aliases: &'static [(&'static str, &'static str)],
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        parse,
        sections::{
            admin, cors, ext_authz, health_check, http_edits, intentions, jwt, kubernetes, listeners,
            load_balancer, mesh, mtls, process, resilience, retry, route_match, routes, rule_parts, services,
            store, telemetry, traffic, upstream_tls,
        },
    };

    fn all() -> [&'static Section; 67] {
        [
            &parse::ROOT,
            services::SERVICE.section,
            health_check::HEALTH_CHECK.section,
            &health_check::GRPC_CHECK,
            listeners::LISTENERS.section,
            listeners::LISTENER.section,
            listeners::TCP_LISTENER.section,
            listeners::SERVER_NAME_ROUTE.section,
            process::DEFAULTS.section,
            routes::ROUTE.section,
            traffic::IDEMPOTENCY.section,
            route_match::MATCH.section,
            &route_match::VALUE_MATCH,
            &routes::SPLIT,
            routes::REDIRECT.section,
            &routes::DIRECT_RESPONSE,
            &routes::REWRITE,
            http_edits::HEADERS.section,
            http_edits::HEADER_EDITS.section,
            http_edits::TARGET_HEADERS.section,
            cors::CORS.section,
            services::CLUSTER.section,
            services::endpoints::ENDPOINT.section,
            &load_balancer::LOAD_BALANCER,
            &load_balancer::HASH_ON,
            resilience::LIMITS.section,
            retry::RETRY.section,
            retry::BACKOFF.section,
            retry::HEDGE.section,
            retry::RETRY_BUDGET.section,
            resilience::CIRCUIT_BREAKER.section,
            resilience::ERROR_RATE.section,
            resilience::SLOW_CALLS.section,
            resilience::OUTLIER_DETECTION.section,
            mtls::MTLS.section,
            mtls::CA.section,
            mtls::AUTHORITY.section,
            listeners::EDGE_TLS.section,
            listeners::EDGE_FILES.section,
            admin::ADMIN.section,
            telemetry::TELEMETRY.section,
            telemetry::LOG.section,
            telemetry::ACCESS_LOG.section,
            telemetry::METRICS.section,
            telemetry::TRACING.section,
            process::RELOAD.section,
            process::SHUTDOWN.section,
            traffic::RATE_LIMIT.section,
            &traffic::RATE_LIMIT_KEY,
            traffic::FAULT.section,
            &traffic::MIRROR,
            traffic::CONCURRENCY.section,
            traffic::OVERLOAD.section,
            &load_balancer::ZONES,
            &load_balancer::SESSION_AFFINITY,
            listeners::NORMALIZE.section,
            &upstream_tls::UPSTREAM_TLS,
            intentions::INTENTIONS.section,
            intentions::RULE.section,
            &rule_parts::PERMISSION,
            rule_parts::EXCEPTIONS.section,
            jwt::JWT.section,
            ext_authz::EXT_AUTHZ.section,
            mesh::MESH.section,
            store::STORE.section,
            store::KEYSPACE.section,
            kubernetes::KUBERNETES.section,
        ]
    }

    #[test]
    fn the_reference_file_shows_every_key_and_none_of_a_later_version() {
        let reference = include_str!("../../../config/reference.yaml");
        let shows = |key: &str| {
            let written = format!("{key}:");
            reference
                .match_indices(&written)
                .any(|(at, _)| reference[..at].chars().next_back().is_none_or(char::is_whitespace))
        };
        for section in all() {
            for key in section.known {
                assert!(shows(key), "{}.{key}", section.name);
            }
        }
        for key in all().iter().flat_map(|section| section.later) {
            // `tls`, `retry` and others may occur as words in a comment, but not as keys.
            let elsewhere = all().iter().any(|section| section.known.contains(key));
            assert!(elsewhere || !shows(key), "{key}");
        }
    }

    #[test]
    fn aliases_point_to_keys_of_their_section_and_are_not_keys_themselves() {
        for section in all() {
            for (foreign, ours) in section.aliases {
                assert!(section.known.contains(ours) || section.later.contains(ours), "{ours}");
                assert!(!section.known.contains(foreign) && !section.later.contains(foreign), "{foreign}");
            }
        }
    }
}
