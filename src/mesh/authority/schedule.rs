//! When a sidecar contacts the certificate authority. Time and random numbers are arguments.

use std::time::{Duration, SystemTime};

use outrigger_types::Backoff;

use super::MeshPhase;
use outrigger_identity::{CertificateInfo, ca::SKEW};

/// Part of its lifetime after which a certificate is renewed. The rest is the time for which a mesh outlives its
/// servers: with the jitter, more than 16 hours of a day.
const RENEWAL_SHARE: f64 = 0.25;
/// Part of the lifetime over which renewals are spread, for meshes that were started at once.
const JITTER: f64 = 0.05;
/// Part of the lifetime after which a renewal is overdue: its holder has tried all servers by then.
const OVERDUE_SHARE: f64 = 0.32;
/// Upper limit of the wait before a retry.
const BACKOFF: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(60) };
/// Interval at which a sidecar fetches the trust bundle.
const FETCH_INTERVAL: Duration = Duration::from_secs(60);
/// The same during a root rotation.
const ROTATION_FETCH_INTERVAL: Duration = Duration::from_secs(10);
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum number of fetches during a certificate's lifetime, so that a mesh with short lifetimes learns of changes
/// soon.
const FETCHES_PER_LIFETIME: u32 = 20;

/// Returns when a certificate's lifetime starts, and how long it is. The built-in authority backdates certificates by
/// some minutes for clocks that are slow; these minutes are not part of the lifetime.
pub fn validity_period(facts: &CertificateInfo) -> (SystemTime, Duration) {
    let total = facts.not_after.duration_since(facts.not_before).unwrap_or_default();
    match total.checked_sub(SKEW) {
        Some(lifetime) if !lifetime.is_zero() => (facts.not_before + SKEW, lifetime),
        _ => (facts.not_before, total),
    }
}

/// Returns when to renew a certificate. `jitter` is a random number from 0 to 1.
pub fn renew_at(facts: &CertificateInfo, jitter: f64) -> SystemTime {
    let (from, lifetime) = validity_period(facts);
    // It lasts only minutes, so its holder would not outlive the servers.
    if facts.disposable.is_some_and(|disposable| disposable.is_first) {
        return facts.not_before;
    }
    from + lifetime.mul_f64(RENEWAL_SHARE + JITTER * jitter.clamp(0.0, 1.0))
}

/// Whether the renewal of a certificate should have succeeded before `now`.
pub(crate) fn is_overdue(facts: &CertificateInfo, now: SystemTime) -> bool {
    let (from, lifetime) = validity_period(facts);
    now >= from + lifetime.mul_f64(OVERDUE_SHARE)
}

/// Whether a certificate must be renewed now: because of its age, or because it is not valid yet, which happens if a
/// clock was ahead when it was signed. Until then no peer would accept it.
pub fn is_due(not_before: SystemTime, renew_at: SystemTime, now: SystemTime) -> bool {
    now >= renew_at || now < not_before
}

/// Returns the wait after the `failures`th consecutive failure, counted from 1. `jitter` is a random number from 0 to 1,
/// so that sidecars which lost the authority at the same time do not return at the same time.
pub fn backoff(failures: u32, jitter: f64) -> Duration {
    BACKOFF.jittered(failures.saturating_sub(1), Backoff::FULL_JITTER, jitter)
}

/// Returns the interval until the next fetch of the trust bundle.
pub fn fetch_interval(phase: MeshPhase, facts: &CertificateInfo) -> Duration {
    let max = match phase {
        MeshPhase::Steady => FETCH_INTERVAL,
        MeshPhase::Trust | MeshPhase::Reissue => ROTATION_FETCH_INTERVAL,
    };
    max.min(validity_period(facts).1 / FETCHES_PER_LIFETIME).max(MIN_FETCH_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(lifetime: Duration) -> CertificateInfo {
        let not_before = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        CertificateInfo {
            machine: None,
            node: None,
            disposable: None,
            id: "spiffe://mesh.local/service/web".parse().unwrap(),
            serial: String::new(),
            not_before,
            not_after: not_before + lifetime,
        }
    }

    #[test]
    fn a_certificate_is_renewed_at_25_to_30_percent_of_its_lifetime() {
        let day = facts(SKEW + Duration::from_secs(100_000));
        let signed = day.not_before + SKEW;
        assert_eq!(renew_at(&day, 0.0), signed + Duration::from_secs(25_000));
        assert_eq!(renew_at(&day, 1.0), signed + Duration::from_secs(30_000));
        let foreign = facts(Duration::from_secs(100));
        assert_eq!(renew_at(&foreign, 0.0), foreign.not_before + Duration::from_secs(25));
    }

    #[test]
    fn a_certificate_of_a_day_always_has_16_hours_left_and_one_of_11_days_a_week() {
        let hours = |count: u64| Duration::from_secs(count * 3600);
        for (lifetime, reserve) in [(24, 16), (11 * 24, 7 * 24)] {
            let facts = facts(SKEW + hours(lifetime));
            let latest = facts.not_after - hours(reserve) - BACKOFF.max;
            // Also from a server without a quorum, which waits until the renewal is overdue.
            assert!(is_overdue(&facts, latest) && !is_overdue(&facts, renew_at(&facts, 1.0)));
        }
    }

    #[test]
    fn a_certificate_is_due_for_renewal_when_old_or_not_yet_valid() {
        let CertificateInfo { not_before, not_after, .. } = facts(Duration::from_secs(100));
        let renew_at = not_before + Duration::from_secs(70);
        assert!(!is_due(not_before, renew_at, not_before));
        assert!(!is_due(not_before, renew_at, not_before + Duration::from_secs(69)));
        assert!(is_due(not_before, renew_at, renew_at));
        assert!(is_due(not_before, renew_at, not_after));
        assert!(is_due(not_before, renew_at, not_before - Duration::from_secs(1)));
    }

    #[test]
    fn backoff_doubles_from_a_second_to_a_minute_with_full_jitter() {
        let ceilings: Vec<u64> =
            [1, 2, 3, 6, 7, 100].map(|failures| backoff(failures, 1.0).as_secs()).to_vec();
        assert_eq!(ceilings, [1, 2, 4, 32, 60, 60]);
        assert_eq!(backoff(5, 0.0), Duration::ZERO);
        assert_eq!(backoff(5, 0.5), Duration::from_secs(8));
    }

    #[test]
    fn the_fetch_interval_is_a_minute_and_shorter_during_rotation_or_for_short_lifetimes() {
        let day = facts(SKEW + Duration::from_secs(86_400));
        assert_eq!(fetch_interval(MeshPhase::Steady, &day), Duration::from_secs(60));
        assert_eq!(fetch_interval(MeshPhase::Trust, &day), Duration::from_secs(10));
        let minute = facts(SKEW + Duration::from_secs(60));
        assert_eq!(fetch_interval(MeshPhase::Steady, &minute), Duration::from_secs(3));
        assert_eq!(fetch_interval(MeshPhase::Reissue, &facts(SKEW)), Duration::from_secs(10));
    }
}
