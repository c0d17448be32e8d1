//! The kinds of records in the shared configuration, with the keys under which the store has them.

use super::text_enum;

text_enum! {
    /// Kind of a record.
    #[derive(Hash)]
    pub enum RecordKind {
        /// An item of `routes`.
        Route = "route",
        /// An authorization rule: an item of `intentions.rules`, with an optional `destination`: the services whose
        /// callers it applies to, such as `shop`, `batch-*` or `*` (the default).
        Intention = "intention",
        /// Keys of `services.NAME`: settings for calls to this service. Under the name `*`, keys of `defaults`.
        Policy = "policy",
        /// An item of `service.rate_limit`, with an optional `destination` as in a rule: the services whose requests
        /// are limited.
        Limit = "rate limit",
        /// The percentage of requests to a service that goes to another service; files have no such key.
        Canary = "canary",
        /// Which token of a platform becomes which service. No sidecar applies it: a server reads it when a task joins.
        Task = "task",
    }
}

impl RecordKind {
    /// Kinds that documents can contain. Canaries are excluded, because they change by themselves, and applying a
    /// document again would reset them.
    pub const IN_DOCUMENTS: [Self; 5] = [Self::Route, Self::Intention, Self::Policy, Self::Limit, Self::Task];
    /// Kinds that sidecars follow, and vote on.
    pub const APPLIED: [Self; 5] = [Self::Route, Self::Intention, Self::Policy, Self::Limit, Self::Canary];

    /// Returns the name of one record of this kind.
    pub const fn noun(self) -> &'static str {
        match self {
            Self::Route => "route",
            Self::Intention => "rule",
            Self::Policy => "service",
            Self::Limit => "rate limit",
            Self::Canary => "canary",
            Self::Task => "task",
        }
    }

    /// Returns the characters that names may contain in addition to letters, digits and `._-`.
    pub const fn extra_name_chars(self) -> &'static str {
        match self {
            Self::Route | Self::Intention | Self::Limit | Self::Task => "/",
            Self::Policy | Self::Canary => "",
        }
    }

    /// Returns the prefix of the keys of these records.
    pub const fn prefix(self) -> &'static str {
        match self {
            Self::Route => "routes/",
            Self::Intention => "intentions/",
            Self::Policy => "policies/",
            Self::Limit => "ratelimits/",
            Self::Canary => "canaries/",
            Self::Task => TASKS_PREFIX,
        }
    }

    /// Returns the key below which a document has these records.
    pub fn section(self) -> &'static str {
        self.prefix().trim_end_matches('/').trim_start_matches("outrigger/")
    }

    /// Returns the kind and the name of the record with this key; `None` unless sidecars apply such records.
    pub fn from_key(key: &str) -> Option<(Self, &str)> {
        Self::from_any_key(key).filter(|(kind, _)| Self::APPLIED.contains(kind))
    }

    /// Like [`RecordKind::from_key`], for all kinds.
    pub fn from_any_key(key: &str) -> Option<(Self, &str)> {
        Self::ALL.into_iter().find_map(|kind| Some((kind, key.strip_prefix(kind.prefix())?)))
    }
}

/// Among the keys that only the operator may write, in every release. Applications may have used `tasks/` for years.
const TASKS_PREFIX: &str = "outrigger/tasks/";

/// Handling of records that refer to a service or instances that do not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnknownNames {
    /// The record is rejected.
    Refused,
    /// The record is written with a warning.
    Accepted,
}
