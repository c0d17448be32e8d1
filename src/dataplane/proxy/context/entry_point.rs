//! An open entry point, as its connections share it, and the groups of clients that must not displace each other.

use std::sync::{Arc, atomic::AtomicBool};

use super::{listener_load::ListenerLoad, security::Edge};
use outrigger_snapshot::listeners::EntryPointParams;
use outrigger_telemetry::metrics::CallerLabel;
use outrigger_types::Direction;

/// A listener of `listeners.http`. Its requests are outbound ones.
pub(crate) struct EntryPoint {
    pub(crate) params: EntryPointParams,
    /// `None` for plaintext.
    pub(crate) edge: Option<Edge>,
    pub(crate) load: Arc<ListenerLoad>,
    /// The name of this sidecar's service in metrics.
    pub(crate) source: CallerLabel,
    /// Whether a reload has changed or removed it. Its connections then close after their requests.
    pub(crate) is_replaced: AtomicBool,
}

/// Clients whose connections close together in a drain, and that make room only for each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientGroup {
    /// Those of the inbound listener.
    Callers,
    /// Those of the outbound listener and of local ports.
    Application,
    /// Those of the entry points with routes of their own.
    Visitors,
}

impl ClientGroup {
    pub(crate) const ALL: [Self; 3] = [Self::Callers, Self::Application, Self::Visitors];

    /// Returns the group of the clients on `side`, who may have come through an `entry` point.
    pub(crate) fn of(side: Direction, entry: Option<&EntryPoint>) -> Self {
        match side {
            Direction::Inbound => Self::Callers,
            Direction::Outbound if entry.is_some_and(|entry| entry.params.has_own_routes()) => Self::Visitors,
            Direction::Outbound => Self::Application,
        }
    }

    /// The side with which it closes. Visitors bring work like callers do, and the application may need longer to finish it.
    pub(crate) fn closes_with(self) -> Direction {
        match self {
            Self::Callers | Self::Visitors => Direction::Inbound,
            Self::Application => Direction::Outbound,
        }
    }
}

impl std::fmt::Debug for EntryPoint {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.params.fmt(formatter)
    }
}
