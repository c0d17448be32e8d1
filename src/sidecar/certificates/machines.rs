//! The list of the machines that should be in the mesh. The leader keeps it in the store, which outlasts gossip, and each
//! server reports who is missing. `attendance` decides.

mod attendance;

use std::{sync::Arc, time::Duration};

use tokio::time::timeout;

use self::attendance::{Attendance, Machines, Observed};
use outrigger_admin::STORE_TIMEOUT;
use outrigger_membership::Handle;
use outrigger_process::state::ProcessState;
use outrigger_rt::clock;
use outrigger_store::{
    Level, Readable as _, Replicated as _, Role, Scan, Store, StoreError, Transactional as _,
};
use outrigger_store_core::{
    command::{Lifetime, MAX_OPERATIONS, Operation, Transaction},
    key::Key,
};
use outrigger_trust::Trust;

/// Keeps the list, and the absent machines in `state`, up to date. Never returns.
pub(crate) async fn follow(store: Store, members: Handle, trust: Trust, state: Arc<ProcessState>) {
    let mut attendance = Attendance::default();
    let (mut stored, mut read_at) = (Machines::new(), None);
    loop {
        clock::next_tick(CHECK_INTERVAL).await;
        let position = Some((store.id(), store.progress().revision));
        if read_at != position
            && let Ok(Ok(machines)) = timeout(STORE_TIMEOUT, read(&store)).await
        {
            (stored, read_at) = (machines, position);
        }
        let (view, held) = (members.view(), trust.held());
        let observed = Observed {
            view: &view,
            removals: &held.record().removals,
            has_pods: state.tenants.has_namespaces(),
            now: clock::now(),
            wall: clock::wall().into(),
        };
        let outcome = attendance.check(&stored, &observed);
        state.update(|running| {
            running.absent_machines = outcome.absent.into();
            running.absent_targets = outcome.targets.into();
        });
        if store.role() == Role::Leader
            && let Ok(Err(error)) = timeout(STORE_TIMEOUT, write(&store, &stored, &outcome.machines)).await
        {
            tracing::debug!(%error, "cannot write the list of machines; retrying");
        }
    }
}

/// Needs no quorum, which the absent machines may have taken with them.
async fn read(store: &Store) -> Result<Machines, StoreError> {
    let mut scan = Scan { prefix: PREFIX.to_owned(), after: None, limit: PAGE_SIZE };
    let mut machines = Machines::new();
    loop {
        let page = store.scan(&scan, Level::Eventual).await?;
        machines.extend(page.entries.iter().filter_map(|(key, entry)| {
            Some((key.as_str().strip_prefix(PREFIX)?.to_owned(), serde_json::from_slice(&entry.value).ok()?))
        }));
        scan.after = page.next;
        if scan.after.is_none() {
            return Ok(machines);
        }
    }
}

/// Writes as many of the differences as fit into one transaction.
async fn write(store: &Store, stored: &Machines, wanted: &Machines) -> Result<(), StoreError> {
    let key = |node: &String| Key::new(&format!("{PREFIX}{node}")).ok();
    let gone = stored.keys().filter(|node| !wanted.contains_key(*node));
    let changed = wanted.iter().filter(|(node, machine)| stored.get(*node) != Some(machine));
    let puts = changed.filter_map(|(node, machine)| {
        let value = serde_json::to_vec(machine).ok()?.into();
        Some(Operation::Put { key: key(node)?, value, stay: Lifetime::Forever })
    });
    let then: Vec<_> = gone.filter_map(key).map(Operation::Delete).chain(puts).take(MAX_OPERATIONS).collect();
    if !then.is_empty() {
        store
            .as_internal()
            .transact(Store::next_op()?, Transaction { then, ..Transaction::default() })
            .await?;
    }
    Ok(())
}

/// The name of the member follows.
const PREFIX: &str = "outrigger/machines/";
/// Shorter than gossip takes to declare a member dead, so that each one is seen while it is live.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The most that the store returns.
const PAGE_SIZE: usize = 1000;
