//! The words for what expires, and for what to do about it.

use super::{seconds, time};
use crate::diagnosis::{finding::Finding, observations::Expiry};
use outrigger_identity::Expiring;
use outrigger_trust::core::meetings::LockedOut;

pub(super) fn text(finding: &Finding<'_>, thing: &Expiry) -> String {
    let Expiry { key, subject, service, role, ends, uses, .. } = thing;
    let left = ends.saturating_sub(finding.observer.at);
    let end = match left {
        0 => format!("expired at {}", time(*ends)),
        _ => format!("expires at {}, in {}", time(*ends), seconds(left)),
    };
    match thing.kind() {
        Expiring::Invitation => {
            let state = match uses {
                Some((0, all)) => format!("has spent all its {all} uses"),
                Some((uses, all)) if left > 0 => format!("has {uses} of its {all} uses left, and {end}"),
                _ => end,
            };
            let when = if left > 0 { "after that, " } else { "" };
            format!("the invitation {subject} for `{service}` {state}; {when}no machine can join with it")
        }
        Expiring::Operator => format!("the key of the operator `{subject}` {end}"),
        Expiring::AbsentMachine if left == 0 => {
            format!(
                "{subject} of `{service}` is absent, and has needed a new invitation since {}",
                time(*ends)
            )
        }
        Expiring::AbsentMachine => {
            format!(
                "{subject} of `{service}` is absent, and can return without an invitation only until {}",
                time(*ends)
            )
        }
        Expiring::Identity
        | Expiring::Certificate
        | Expiring::Intermediate
        | Expiring::Root
        | Expiring::RevocationList => {
            let name = if subject.is_empty() { String::new() } else { format!(" `{subject}`") };
            format!("`{}`: the {role}{name} {end}", key.as_deref().unwrap_or("mtls"))
        }
    }
}

/// `None` if the catalogue says all.
pub(super) fn remedy(thing: &Expiry) -> Option<String> {
    let Expiry { key, subject, service, .. } = thing;
    match thing.kind() {
        Expiring::Invitation => Some(format!(
            "run `outrigger invite {service}` with the options of this invitation, and give the new token to whatever starts the \
             machines; if none will join any more, run `outrigger invite --revoke {subject}`"
        )),
        Expiring::RevocationList => Some(
            "have its issuer write a new list, as `outrigger ca crl --out FILE` does; until then the old one is used".to_owned(),
        ),
        Expiring::Operator => Some(format!(
            "if it still needs access, add a new key with `outrigger operators add`; then run `outrigger operators end {subject}`"
        )),
        Expiring::AbsentMachine => None,
        Expiring::Identity | Expiring::Certificate | Expiring::Intermediate | Expiring::Root => {
            key.as_ref().map(|key| format!("replace what `{key}` names; the new certificates are used without a restart"))
        }
    }
}

/// Why a machine is locked out.
pub(super) fn lapse(finding: &Finding<'_>, machine: &LockedOut) -> String {
    let seen = finding.observer;
    let why = match seen.certificates.renew_after_expiry {
        Some(period) if seen.age(machine.expired_at) >= period => {
            format!("longer ago than the {} of `mtls.ca.renew_after_expiry`", seconds(period))
        }
        _ => "and it gets no new one, for the reason in `outrigger status` there".to_owned(),
    };
    format!("its certificate expired at {}, {why}", time(machine.expired_at))
}
