//! What sidecars agree on so that no request waits while an instance is free: the decisions of the caller, those of the
//! instance, and their messages (ADR 0085, 0086). `proxy` sends the messages, and `snapshot` holds the slots.

mod asking;
mod fitness;
mod offers;
mod order;
mod overload;
mod slots;
pub mod wire;

use std::time::Duration;

pub use asking::{Asking, Level};
pub use fitness::Fitness;
pub use offers::{Next, Offers, Renewal};
pub use slots::{Job, SlotQueue, Verdict, Waiter};

/// How many instances one request is offered to, or asks for their load.
pub const WIDTH: usize = 8;
/// How long a granted slot waits for its request. Enough for a new connection between continents.
pub const GRANT_HOLD: Duration = Duration::from_secs(1);
/// The called sidecar sends a 100 when its application has taken more than this many bytes of a body.
pub const GO_AHEAD_AFTER: u32 = 32 * 1024;

/// Who sends a request. Both parts are only compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallerId {
    /// Stands for its proved identity. All clients without one have the same.
    pub service: u64,
    /// Stands for its sidecar, or for its address.
    pub instance: u64,
}

impl CallerId {
    /// Returns the number that stands for `name`.
    #[inline]
    pub fn number(name: &[u8]) -> u64 {
        xxhash_rust::xxh64::xxh64(name, 0)
    }
}

/// Names a waiting request at one instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(u64);

impl Ticket {
    /// What an instance without a limit grants.
    pub const NONE: Self = Self(u64::MAX);
}

/// Why a request waits no longer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leaving {
    /// Its client has left, or its time is up.
    GaveUp,
    /// Any other reason.
    Elsewhere,
}

/// When the called sidecar takes a request. The first four are ever stricter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// In any case; the request may wait there.
    Wait,
    /// If it has a free slot.
    Any,
    /// If it also has no reason to expect a failure.
    Fit,
    /// If it also is not busy with work that takes this long.
    Idle(Level),
    /// In the slot that it has granted, or else like [`Self::Any`].
    Granted(Ticket),
}

/// Why the called sidecar has not taken a request. Its application has seen nothing of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Declined {
    /// It has no free slot.
    Full,
    /// It expects the request to fail.
    Unfit,
    /// The request may have to wait this long for others.
    Busy(Duration),
}

/// Why a request gets no slot at an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// It has waited too long for a lasting overload.
    Overload,
    /// Too many wait.
    QueueFull,
    /// The instance cannot serve it, or its caller may not call it.
    Unfit,
}

impl Refusal {
    /// Its name in logs and metrics.
    pub const fn reason(self) -> &'static str {
        match self {
            Self::Overload | Self::Unfit => "queue_overload",
            Self::QueueFull => "queue_full",
        }
    }
}

/// What an instance says about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Load {
    /// The requests of all callers that are in the way.
    pub open: u32,
    /// How long such a request takes there; zero if that is not known.
    pub job: Duration,
    /// Whether it has a limit.
    pub is_limited: bool,
    /// Whether all its slots are taken.
    pub is_full: bool,
}

#[cfg(test)]
mod simulation;
