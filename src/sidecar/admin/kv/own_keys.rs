//! Confines an application to the keys of its service, `SERVICE/…` and those that the operator has granted to it, and to its own leases.

use std::{
    collections::VecDeque,
    sync::{Mutex, PoisonError},
};

use http::StatusCode;
use tokio::sync::OnceCell;

use super::with_timeout;
use crate::{Problem, query::MAX_PAGE_SIZE};
use outrigger_store::{Level, Readable as _, Scan, Store};
use outrigger_store_core::{
    area::{self, Area},
    command::{Lifetime, Operation, Transaction},
    grants::{GRANTS_PREFIX, KeyRights, grant_key},
    key::{Key, LeaseId},
    outcome::Versioned,
};

/// The latest leases that confined clients have used here.
#[derive(Debug, Default)]
pub(crate) struct GrantedLeases(Mutex<VecDeque<(LeaseId, LeaseOrigin)>>);

/// Why a confined client may use a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaseOrigin {
    /// It was granted to such a client here.
    Granted,
    /// A key of the service has it. It may still be the lease of somebody else.
    Found,
}

/// What a confined client may use.
pub struct OwnKeys<'a> {
    service: String,
    store: &'a Store,
    /// Read when a request first names a key outside `SERVICE/`.
    granted: OnceCell<KeyRights>,
    leases: &'a GrantedLeases,
}

impl<'a> OwnKeys<'a> {
    pub(crate) fn new(service: &str, store: &'a Store, leases: &'a GrantedLeases) -> Self {
        Self { service: service.to_owned(), store, granted: OnceCell::new(), leases }
    }

    /// Checks a key, or a prefix of keys. A service that is called like a kind of shared entry has no keys of its own.
    pub(super) async fn check(&self, key: &str) -> Result<(), Problem> {
        let is_allowed = area::is_application_prefix(key)
            && (KeyRights::of_service(&self.service).covers(key) || self.granted().await?.covers(key));
        if is_allowed { Ok(()) } else { Err(self.refusal()) }
    }

    /// Checks all that a transaction reads or writes.
    pub(super) async fn check_transaction(&self, transaction: &Transaction) -> Result<(), Problem> {
        for compare in &transaction.compare {
            self.check(compare.key.as_str()).await?;
        }
        for operation in transaction.then.iter().chain(&transaction.otherwise) {
            self.check(operation.name()).await?;
            if let Operation::Put { stay: Lifetime::Lease(lease), .. } = operation {
                self.check_lease(*lease).await?;
            }
        }
        Ok(())
    }

    pub(super) fn record_lease(&self, lease: LeaseId, origin: LeaseOrigin) {
        let mut granted = self.leases.0.lock().unwrap_or_else(PoisonError::into_inner);
        granted.truncate(MAX_LEASES - 1);
        granted.push_front((lease, origin));
    }

    /// Checks that a lease was granted here, or that a key of the service has it, as after a restart of the sidecar.
    pub(super) async fn check_lease(&self, lease: LeaseId) -> Result<LeaseOrigin, Problem> {
        let known = self
            .leases
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .iter()
            .copied()
            .find(|(id, _)| *id == lease);
        if let Some((_, origin)) = known {
            return Ok(origin);
        }

        let own = KeyRights::of_service(&self.service);
        let prefixes: Vec<&String> = own.prefixes().iter().chain(self.granted().await?.prefixes()).collect();
        for prefix in prefixes {
            if self.has_lease_below(prefix, lease).await? {
                self.record_lease(lease, LeaseOrigin::Found);
                return Ok(LeaseOrigin::Found);
            }
        }
        // As for a lease that has ended, which it may be: the application then asks for a new one.
        Err(Problem::not_found(format!("this service has no lease {}", lease.0)))
    }

    async fn has_lease_below(&self, prefix: &str, lease: LeaseId) -> Result<bool, Problem> {
        let has_lease = |(key, entry): &(Key, Versioned)| {
            entry.lease == Some(lease) && Area::of(key.as_str()) == Area::Applications
        };
        let mut scan = Scan { prefix: prefix.to_owned(), after: None, limit: MAX_PAGE_SIZE };
        loop {
            let page = with_timeout(self.store.scan(&scan, Level::Strong)).await?;
            if page.entries.iter().any(has_lease) {
                return Ok(true);
            }
            let Some(next) = page.next else { return Ok(false) };
            scan.after = Some(next);
        }
    }

    async fn granted(&self) -> Result<&KeyRights, Problem> {
        self.granted.get_or_try_init(|| self.read_grant()).await
    }

    async fn read_grant(&self) -> Result<KeyRights, Problem> {
        let Some(key) = grant_key(&self.service) else { return Ok(KeyRights::default()) };
        // Keyspaces and eventual reads must work without a quorum.
        let grant = with_timeout(self.store.get(&key, Level::Eventual)).await?;
        Ok(grant.and_then(|grant| KeyRights::parse(&grant.value).ok()).unwrap_or_default())
    }

    fn refusal(&self) -> Problem {
        let service = &self.service;
        let detail = format!(
            "only root, the user of the sidecar, or a client with a token may use other keys than those that begin with \
             `{service}/`, or with a prefix that the operator has written to `{GRANTS_PREFIX}{service}`"
        );
        Problem::new(StatusCode::FORBIDDEN, detail)
    }
}

const MAX_LEASES: usize = 4096;
