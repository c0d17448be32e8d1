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
    }
}

impl RecordKind {
    /// Kinds that documents can contain. Canaries are excluded, because they change by themselves, and applying a
    /// document again would reset them.
    pub const IN_DOCUMENTS: [Self; 4] = [Self::Route, Self::Intention, Self::Policy, Self::Limit];

    /// Returns the name of one record of this kind.
    pub const fn noun(self) -> &'static str {
        match self {
            Self::Route => "route",
            Self::Intention => "rule",
            Self::Policy => "service",
            Self::Limit => "rate limit",
            Self::Canary => "canary",
        }
    }

    /// Returns the characters that names may contain in addition to letters, digits and `._-`.
    pub const fn extra_name_chars(self) -> &'static str {
        match self {
            Self::Route | Self::Intention | Self::Limit => "/",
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
        }
    }

    /// Returns the kind and the name of the record with this key; `None` if the key is not for a record.
    pub fn from_key(key: &str) -> Option<(Self, &str)> {
        Self::ALL.into_iter().find_map(|kind| Some((kind, key.strip_prefix(kind.prefix())?)))
    }
}

/// Handling of records that refer to a service or instances that do not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnknownNames {
    /// The record is rejected.
    Refused,
    /// The record is written with a warning.
    Accepted,
}
