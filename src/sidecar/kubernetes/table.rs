//! Keeps the table of Services in the store equal to the cluster. `model` decides what is in it, and `shares` how much of
//! that fits.

mod entry;
mod members;
mod model;
mod networks;
mod shares;
pub(crate) mod sources;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::{sync::mpsc, time::timeout_at};

pub(crate) use self::members::Members;
use self::{
    model::{Message, Model},
    shares::Shares,
};
use crate::{
    api_server::{Kind, Selector},
    cluster::{Cluster, MAX_UPDATES, Watch},
    outbox::{Outbox, TURN},
    stored::read_all,
};
use outrigger_rt::{Tasks, clock, run_blocking};
use outrigger_store::{Level, Store, StoreError, Transactional as _};
use outrigger_store_core::{
    command::{Lifetime, MAX_OPERATIONS, MAX_TRANSACTION, Operation, Transaction},
    key::Key,
};
use outrigger_types::{
    Mono,
    kubernetes::{Node, SERVICES_PREFIX},
};

/// Never returns. A change is written at once; those that arrive during a write go into the next one together.
pub(crate) async fn keep(cluster: Cluster, store: Store, mut members: Members) {
    let (mut watches, (sender, mut messages)) = (Tasks::default(), mpsc::channel(MAX_UPDATES));
    watches.spawn("watch of Services", cluster.clone().follow(SERVICES, sender.clone()));
    watches.spawn("watch of EndpointSlices", cluster.clone().follow(SLICES, sender.clone()));
    watches.spawn("watch of Nodes", cluster.clone().follow(NODES, sender.clone()));
    watches.spawn("range of ClusterIPs", networks::follow(cluster.clone(), sender.clone()));
    watches.spawn("watch of Pods", cluster.clone().follow(PODS, sender));
    let (mut model, mut received) = (Model::default(), Vec::new());
    let (mut shares, mut outbox) = (Shares::default(), Outbox::new(cluster.clone()));
    let (mut next_comparison, mut wake_at) = (Mono::ZERO, Mono::ZERO);
    loop {
        let deadline = clock::instant(wake_at.min(clock::now().after(members::INTERVAL)));
        let _ = timeout_at(deadline, messages.recv_many(&mut received, MAX_UPDATES)).await;
        let changes = run_blocking(|| {
            received.drain(..).for_each(|message| model.update(message));
            members.compare(&mut model, clock::now());
            let changes = model.take_changes()?;
            Some((
                shares.admit(changes, &model, clock::now()),
                shares.report(&model, &mut outbox, clock::now()),
            ))
        });
        wake_at = clock::now().after(COMPARISON_INTERVAL);
        let Some((changes, has_more)) = changes else { continue };
        if let Some(refused) = shares.take_refused() {
            cluster.beyond_share.swap(Arc::new(refused));
        }
        let result = if clock::now() < next_comparison {
            write(&store, changes).await
        } else {
            next_comparison = wake_at;
            repair(&store, shares.values()).await
        };
        wake_at = if has_more { clock::now().after(TURN) } else { next_comparison };
        if let Err(error) = result {
            cluster.problems.report(&format_args!("cannot write the table of Services: {error}"));
            (next_comparison, wake_at) = (Mono::ZERO, clock::now().after(RETRY_DELAY));
        }
    }
}

/// New values by `NAMESPACE/NAME`; `None` removes the entry.
type Changes = Vec<(String, Option<Bytes>)>;

/// Writes whatever differs between the store and `wanted`.
async fn repair(store: &Store, wanted: &BTreeMap<String, Bytes>) -> Result<(), StoreError> {
    let (mut stored, _) = read_all(store, SERVICES_PREFIX, Level::Strong).await?;
    let differing = wanted.iter().filter(|(name, value)| stored.remove(*name).as_ref() != Some(*value));
    let mut changes: Changes = differing.map(|(name, value)| (name.clone(), Some(value.clone()))).collect();
    changes.extend(stored.into_keys().map(|name| (name, None)));
    write(store, changes).await
}

pub(crate) async fn write(store: &Store, changes: Changes) -> Result<(), StoreError> {
    for transaction in transactions(changes) {
        store.transact(Store::next_op()?, transaction).await?;
    }
    Ok(())
}

/// As few as the limits of the store allow.
fn transactions(changes: Changes) -> Vec<Transaction> {
    let (mut all, mut size) = (Vec::<Transaction>::new(), 0);
    for (name, value) in changes {
        let Ok(key) = Key::new(&format!("{SERVICES_PREFIX}{name}")) else { continue };
        let added = key.as_str().len() + value.as_ref().map_or(0, Bytes::len);
        let operation = match value {
            Some(value) => Operation::Put { key, value, stay: Lifetime::Forever },
            None => Operation::Delete(key),
        };
        size += added;
        match all.last_mut().filter(|last| last.then.len() < MAX_OPERATIONS && size <= MAX_TRANSACTION) {
            Some(last) => last.then.push(operation),
            None => {
                all.push(Transaction { then: vec![operation], ..Transaction::default() });
                size = added;
            }
        }
    }
    all
}

const SERVICES: Watch<sources::Service, Message> = Watch {
    kind: Kind { api_version: "v1", name: "Service", plural: "services", selector: Selector::All },
    trim: sources::Service::read,
    wrap: Message::Service,
};
const SLICES: Watch<sources::Slice, Message> = Watch {
    kind: Kind {
        api_version: "discovery.k8s.io/v1",
        name: "EndpointSlice",
        plural: "endpointslices",
        selector: Selector::All,
    },
    trim: sources::Slice::read,
    wrap: Message::Slice,
};
const PODS: Watch<sources::Pod, Message> = Watch {
    kind: Kind {
        api_version: "v1",
        name: "Pod",
        plural: "pods",
        selector: Selector::Labels("outrigger.dev/sidecar=true"),
    },
    trim: |pod| Some(sources::Pod::read(pod)),
    wrap: Message::Pod,
};
const NODES: Watch<Node, Message> = Watch {
    kind: Kind { api_version: "v1", name: "Node", plural: "nodes", selector: Selector::All },
    trim: |node| Some(sources::node(node)),
    wrap: Message::Node,
};

/// The whole table is compared this often, because an operator, a restore or a leader in between may have changed it.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(250);
