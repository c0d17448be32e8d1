//! Tells the machine's own firewall at which interface the caller of a forwarded connection has arrived. The TTL of the SYN
//! names the interface, and the filters of tools/iptables/arrival.rs move the SYN there (ADR 0014).

use std::{
    net::IpAddr,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};

use super::{filters, route};
use outrigger_rt::run_blocking;
use outrigger_types::{Live, preserve_source::Arrivals};

/// The filters at the last look. They belong to the machine, so they are the same for all threads.
static FILTERS: LazyLock<Live<Arrivals>> = LazyLock::new(|| Live::new(Arc::default()));
/// The index of an interface whose last caller got no answer; 0 for none.
static UNANSWERED: AtomicU32 = AtomicU32::new(0);

/// The interface at which a caller has arrived.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    /// With this TTL, a connection passes the machine's own firewall as the caller's packets would.
    pub ttl: u8,
    /// 0 if it is unknown.
    interface: u32,
}

impl Arrival {
    /// Of `caller`, who has called this machine at `called`. `None` for a caller on this machine.
    pub fn of(caller: IpAddr, called: IpAddr) -> Option<Self> {
        // A socket does not tell where its packets arrive, but they normally do where the replies leave.
        let Some(interface) = route::interface_towards(called, caller) else {
            return Some(Self { ttl: Arrivals::NOWHERE, interface: 0 });
        };
        let filters = FILTERS.load();
        (interface != route::LOOPBACK_INDEX).then(|| Self { ttl: filters.ttl_of(interface), interface })
    }

    /// Notes whether the SYN with this TTL got an answer. The rules drop one that no filter has moved.
    pub fn record(self, is_answered: bool) {
        if !is_answered {
            UNANSWERED.store(self.interface, Relaxed);
        } else if UNANSWERED.load(Relaxed) == self.interface {
            UNANSWERED.store(0, Relaxed);
        }
    }
}

pub(super) fn ttl_of(interface: u32) -> u8 {
    FILTERS.load().ttl_of(interface)
}

/// Reads the filters again. Returns the index of an interface whose callers lose connections for lack of one.
pub(super) fn check_filters() -> Option<u32> {
    let filters = run_blocking(filters::arrival_filters)?;
    let unfiltered =
        Some(UNANSWERED.load(Relaxed)).filter(|index| *index != 0 && filters.get(*index).is_none());
    if unfiltered.is_none() {
        UNANSWERED.store(0, Relaxed);
    }
    FILTERS.swap(Arc::new(filters));
    unfiltered
}
