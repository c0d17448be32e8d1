//! Shared configuration, its history, canaries and rollouts.

mod canaries;
mod change;
mod dry_run;
mod entry;
mod history;
mod intentions;
mod note;
mod policies;
mod rate_limits;
mod rollouts;
mod routes;
mod sidecars;
mod steps;
mod touched;
mod votes;

pub use self::{
    canaries::{CanaryItem, CanaryList, CanarySettings, StartRequest},
    change::{
        AppliedFiles, ApplyRequest, BeforeRestore, EndedRollout, EntryConflict, RevertRequest, SharedChange,
        SharedRevert,
    },
    dry_run::{DryRunDecision, DryRunItem, DryRunOutcome, DryRunReport, DryRunRequest, DryRunSidecar},
    entry::{EntryDestination, ListStatus, ListedEntry, QuarantinedEntry, SharedEntry},
    history::{EntryChange, EntryDifference, SharedDiff, SharedLog, SharedLogItem, SharedState},
    intentions::{IntentionEnforcement, IntentionItem, IntentionList},
    note::{ChangeNote, ChangeNumbers, RolloutNote, VoteCounts},
    policies::{AppliedPolicy, PolicyItem, PolicyList},
    rate_limits::{RateLimitItem, RateLimitKey, RateLimitList, RateLimitShare},
    rollouts::{PassedRing, RequestFigures, RolloutItem, RolloutList, RolloutRequest, RolloutStart},
    routes::{RouteElsewhere, RouteItem, RouteItemAction, RouteList, RouteTarget},
    sidecars::{LeftOutEntry, SidecarList, SidecarStanding},
    steps::{
        ControlAction, ControlRequest, DEFAULT_EVERY, DEFAULT_MAX_ERROR_PERCENT, DEFAULT_MIN_REQUESTS,
        StepCounts, StepProgress,
    },
    touched::{RequestFilter, SidecarTraffic, TouchedRequests, Usage},
    votes::{
        AccessEffect, AccessShift, ClosingRule, HiddenPart, LowRateLimit, Poll, RouteCapture, ShortTimeout,
        TrafficEffect, TrafficShift, Vote,
    },
};
