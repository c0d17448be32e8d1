//! The list of everything that expires, and how long before its end each gets a warning. `status`, the metric
//! `outrigger_expiring_timestamp_seconds` and the alerts all follow it, and `tests/architecture/expiring.rs` finds what is missing here.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use outrigger_types::text_enum;

text_enum! {
    /// A kind of thing that expires. Its name is a label of metrics.
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum Expiring {
        /// The certificate of the sidecar itself.
        Identity = "identity",
        /// One from a file, for TLS outside the mesh.
        Certificate = "certificate",
        /// Handshakes fail after its end, as after that of the certificate below it.
        Intermediate = "intermediate",
        /// Of the mesh, of a federated trust domain, or of a server outside.
        Root = "root",
        /// A revocation list that the built-in authority does not keep fresh.
        RevocationList = "revocation_list",
        /// An invitation with which a group of machines joins.
        Invitation = "invitation",
        /// The time within which an absent machine can return without an invitation.
        AbsentMachine = "absent_machine",
        /// The key of an operator.
        Operator = "operator",
    }
}

impl Expiring {
    /// How long before the end of its `lifetime` somebody should act.
    pub fn notice(self, lifetime: Duration) -> Duration {
        match self {
            // Automatic renewals happen with a third of the lifetime left, or more; at a fifth, one has failed.
            Self::Identity => lifetime / 5,
            Self::Certificate | Self::RevocationList | Self::Operator => (lifetime / 5).min(MONTH),
            // Those that a program replaces, such as SPIRE's, are short and are used until nearer their end.
            Self::Intermediate | Self::Root if lifetime < MONTH => lifetime / 10,
            // A new root must reach every party that trusts the old one.
            Self::Intermediate | Self::Root => (lifetime / 10).clamp((lifetime / 5).min(MONTH), 6 * MONTH),
            Self::Invitation | Self::AbsentMachine => (lifetime / 2).min(MONTH),
        }
    }
}

const MONTH: Duration = Duration::from_secs(30 * 24 * 3600);

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    #[test]
    fn whatever_lasts_for_months_is_announced_weeks_ahead_but_not_for_most_of_its_life() {
        for kind in Expiring::ALL {
            for days in [90, 365, 3650] {
                let notice = kind.notice(days * DAY);
                assert!(notice >= 14 * DAY && notice <= days * DAY / 3, "{kind} of {days} days: {notice:?}");
            }
        }
    }

    #[test]
    fn a_root_of_ten_years_is_announced_half_a_year_ahead_and_one_of_a_day_only_when_it_is_overdue() {
        assert_eq!(Expiring::Root.notice(3650 * DAY), 180 * DAY);
        assert_eq!(Expiring::Root.notice(DAY), DAY / 10);
    }
}
