//! The file `removals`, in which releases 0.4 and 0.5 have kept the operator's orders to remove a machine. It is only read: its
//! bans still hold. Later removals are in the record of trust.

use serde::{Deserialize, Serialize};

use super::view::MemberId;
use crate::{GossipKey, GossipKeyId};
use outrigger_types::OperatorKey;

/// The orders in the file. It has old gossip keys, and so no `Debug`.
#[derive(Default, Deserialize)]
pub struct Removals {
    orders: Vec<Order>,
}

/// The signature covers all other fields, in this order.
#[derive(Deserialize)]
struct Order {
    machine: RemovedMachine,
    /// Some entries are no keys.
    old_keys: Vec<String>,
    new_key: String,
    /// Empty in a mesh without an operator token.
    signature: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
struct RemovedMachine {
    node: String,
    members: Vec<MemberId>,
    /// Serial numbers of its certificates.
    serials: Vec<String>,
    has_authority: bool,
}

impl Removals {
    /// Whether the certificate with this serial number belongs to a removed machine.
    pub fn bans(&self, serial: &str) -> bool {
        self.orders.iter().any(|order| order.machine.serials.iter().any(|banned| banned == serial))
    }

    /// The serial numbers in the orders that `operator` has signed.
    pub fn signed_serials(&self, operator: &OperatorKey) -> impl Iterator<Item = &String> {
        self.orders
            .iter()
            .filter(|order| operator.verify(&order.signed_bytes(), &order.signature))
            .flat_map(|order| &order.machine.serials)
    }

    /// Whether an order has replaced the key with this ID.
    pub fn has_replaced(&self, id: GossipKeyId) -> bool {
        let old_keys = self.orders.iter().flat_map(|order| &order.old_keys);
        old_keys.filter_map(|text| GossipKey::parse(text).ok()).any(|key| GossipKeyId::of(&key) == id)
    }
}

impl Order {
    fn signed_bytes(&self) -> Vec<u8> {
        // Cannot fail: the buffer is in memory.
        postcard::to_vec(&("outrigger removal", &self.machine, &self.old_keys, &self.new_key))
            .unwrap_or_default()
    }
}
