//! Several sidecars together: gossip, the store, the certificate authority, and who may do what.

mod absent_machines;
mod backup;
mod ca_replicas;
mod ca_restore;
pub(crate) mod ca_server;
mod certificate_ends;
pub(crate) mod certificate_files;
pub(crate) mod discovery;
mod etcd;
mod false_reports;
mod foreign_entries;
mod identities;
mod last_server;
mod member_copies;
mod member_removal;
mod mesh_rate_limits;
mod namespaces;
mod queries;
mod quorum;
mod route_by_name;
mod security_model;
pub(crate) mod store;
mod store_disk_loss;
mod store_impostors;
pub(crate) mod store_quotas;
mod store_servers;
mod store_start;
