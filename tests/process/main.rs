//! Tests with the binary as a child process: the behaviour of a running sidecar between scripted applications and
//! clients, and exit codes, signals, files, standard output, and several sidecars together.

#[cfg(test)]
#[path = "../support/mod.rs"]
mod support;

#[cfg(test)]
mod access_log;
#[cfg(test)]
mod admin;
#[cfg(test)]
mod advice;
#[cfg(test)]
mod ambiguous_paths;
#[cfg(test)]
mod apply_files;
#[cfg(test)]
mod apply_votes;
#[cfg(test)]
mod apply_watch;
#[cfg(test)]
mod atomic_changes;
#[cfg(test)]
mod authz_consistency;
#[cfg(test)]
mod batches;
#[cfg(test)]
mod breaker;
#[cfg(test)]
mod ca;
#[cfg(test)]
mod ca_replicas;
#[cfg(test)]
mod ca_restore;
#[cfg(test)]
mod ca_server;
#[cfg(test)]
mod canary;
#[cfg(test)]
mod canary_safety;
#[cfg(test)]
mod certificate_ends;
#[cfg(test)]
mod certificate_files;
#[cfg(test)]
mod change_preview;
#[cfg(test)]
mod change_votes;
#[cfg(test)]
mod check;
#[cfg(test)]
mod compatibility;
#[cfg(test)]
mod conditions;
#[cfg(test)]
mod connect_h2;
#[cfg(test)]
mod deadlines;
#[cfg(test)]
mod default_settings;
#[cfg(test)]
mod demo;
#[cfg(test)]
mod drain;
#[cfg(test)]
mod edge_tls;
#[cfg(test)]
mod etcd;
#[cfg(test)]
mod explain;
mod ext_authz;
#[cfg(test)]
mod fixtures;
#[cfg(test)]
mod floods;
#[cfg(test)]
mod flow_control;
#[cfg(test)]
mod foreign_entries;
mod framing;
#[cfg(test)]
mod fuzz_seeds;
#[cfg(test)]
mod hardening;
#[cfg(test)]
mod health;
#[cfg(test)]
mod http10;
#[cfg(test)]
mod http2;
#[cfg(test)]
mod http_semantics;
#[cfg(test)]
mod idempotency;
#[cfg(test)]
mod idempotency_scope;
#[cfg(test)]
mod identities;
#[cfg(test)]
mod inject;
#[cfg(test)]
mod intentions;
#[cfg(test)]
mod interim;
#[cfg(test)]
mod jwt;
#[cfg(test)]
mod lifecycle;
#[cfg(test)]
mod limits;
#[cfg(test)]
mod local_users;
#[cfg(test)]
mod locality;
#[cfg(test)]
mod member_copies;
#[cfg(test)]
mod member_removal;
#[cfg(test)]
mod mesh;
#[cfg(test)]
mod mesh_rate_limits;
#[cfg(test)]
mod mtls;
#[cfg(test)]
mod mtls_bad_peers;
#[cfg(test)]
mod mtls_hostile;
#[cfg(test)]
mod mtls_intentions;
#[cfg(test)]
mod mtls_matrix;
#[cfg(test)]
mod mtls_outbound;
#[cfg(test)]
mod mtls_rotation;
#[cfg(test)]
mod named_limits;
#[cfg(test)]
mod namespaces;
#[cfg(test)]
mod observability;
#[cfg(test)]
mod pipelining;
#[cfg(test)]
mod protocols;
#[cfg(test)]
mod queries;
#[cfg(test)]
mod quorum;
#[cfg(test)]
mod readiness;
#[cfg(test)]
mod reauthorization;
#[cfg(test)]
mod released;
#[cfg(test)]
mod reload;
#[cfg(test)]
mod request_heads;
#[cfg(test)]
mod retries;
#[cfg(test)]
mod retry_policy;
#[cfg(test)]
mod rollouts;
#[cfg(test)]
mod route_by_name;
#[cfg(test)]
mod route_filters;
mod routing;
#[cfg(test)]
mod run_command;
#[cfg(test)]
mod scoped_entries;
#[cfg(test)]
mod secrets;
#[cfg(test)]
mod security_model;
#[cfg(test)]
mod shared_rules;
#[cfg(test)]
mod shown_paths;
#[cfg(test)]
mod slow_peers;
#[cfg(test)]
mod spans;
#[cfg(test)]
mod spellings;
#[cfg(test)]
mod state;
#[cfg(test)]
mod store;
#[cfg(test)]
mod store_disk_loss;
#[cfg(test)]
mod store_impostors;
#[cfg(test)]
mod store_quotas;
#[cfg(test)]
mod store_servers;
mod store_start;
#[cfg(test)]
mod tcp;
#[cfg(test)]
mod tcp_connect;
#[cfg(test)]
mod tcp_detect;
#[cfg(test)]
mod tcp_proxy_protocol;
#[cfg(test)]
mod tcp_reload;
#[cfg(test)]
mod tcp_smuggling;
#[cfg(test)]
mod traffic_controls;
#[cfg(test)]
mod transparent;
#[cfg(test)]
mod upstream_failures;
#[cfg(test)]
mod websocket_h2;
