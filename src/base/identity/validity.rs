//! When the certificates that a sidecar presents or depends on end, and from when that is worth a warning. Chains are
//! followed by their names here; `trust.rs` verifies them.

use std::time::{Duration, SystemTime};

use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::{
    certificate::X509Certificate, prelude::FromDer as _, revocation_list::CertificateRevocationList,
    time::ASN1Time, x509::X509Name,
};

use super::{expiring::Expiring, stamp::Stamp};
use outrigger_types::{sanitise_char, text_enum};

text_enum! {
    /// The place of a certificate in its chain.
    pub enum ChainRole {
        /// The first.
        Leaf = "certificate",
        /// Handshakes fail after its end, as after that of the leaf.
        Intermediate = "intermediate certificate",
        /// A trust anchor. Sidecars ignore its end; other programs may not.
        Root = "root certificate",
        /// No certificate. Sidecars ignore its end, but one that has ended lacks the later revocations.
        RevocationList = "revocation list of",
    }
}

impl ChainRole {
    /// What expires in this place.
    pub fn kind(self) -> Expiring {
        match self {
            Self::Leaf => Expiring::Certificate,
            Self::Intermediate => Expiring::Intermediate,
            Self::Root => Expiring::Root,
            Self::RevocationList => Expiring::RevocationList,
        }
    }
}

/// The validity of one certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Validity {
    /// Its place.
    pub role: ChainRole,
    /// Its subject, safe to display; may be empty.
    pub subject: String,
    /// Start of its validity.
    pub not_before: SystemTime,
    /// End of its validity.
    pub not_after: SystemTime,
    /// From then on, its replacement is overdue.
    pub warn_from: SystemTime,
}

impl Validity {
    /// The validities of the first certificate of `chain` and of its issuers, up to one of `roots` if there is one. Of
    /// issuers with the same name, the one that ends last counts. Certificates that nothing leads to are left out.
    pub(super) fn of_chain(chain: &[CertificateDer<'_>], roots: &[CertificateDer<'_>]) -> Vec<Self> {
        let (mut rest, roots) = (parse(chain), parse(roots));
        if rest.is_empty() {
            return Vec::new();
        }
        let mut last = rest.remove(0);
        let leaf = Self::new(&last, ChainRole::Leaf, Duration::ZERO);
        // The end of an issuer is the end of the leaf, so it is announced at least as early.
        let notice = leaf.not_after.duration_since(leaf.warn_from).unwrap_or_default();
        let mut found = vec![leaf];
        while !is_self_issued(&last) {
            if let Some(at) = issuer_among(&last, &roots) {
                found.push(Self::new(&roots[at], ChainRole::Root, notice));
                break;
            }
            let Some(at) = issuer_among(&last, &rest) else { break };
            last = rest.remove(at);
            let role = if is_self_issued(&last) { ChainRole::Root } else { ChainRole::Intermediate };
            found.push(Self::new(&last, role, notice));
        }
        found
    }

    /// The validity of the root that ends last. Bundles often keep roots that have expired.
    pub(super) fn of_bundle(roots: &[CertificateDer<'_>]) -> Option<Self> {
        let roots = parse(roots);
        let validities = roots.iter().map(|root| Self::new(root, ChainRole::Root, Duration::ZERO));
        validities.max_by_key(|root| root.not_after)
    }

    /// The validity of each issuer's list that ends last. A list without a `nextUpdate` has no end.
    pub(super) fn of_lists(lists: &[CertificateRevocationListDer<'_>]) -> Vec<Self> {
        let lists = lists.iter().filter_map(|der| Some(CertificateRevocationList::from_der(der).ok()?.1));
        let validities = lists.filter_map(|list| {
            let period = [list.last_update(), list.next_update()?];
            Some(Self::of(list.issuer(), period, ChainRole::RevocationList, Duration::ZERO))
        });
        let mut all: Vec<Self> = validities.collect();
        all.sort_by(|one, other| (&one.subject, other.not_after).cmp(&(&other.subject, one.not_after)));
        all.dedup_by(|later, first| later.subject == first.subject);
        all
    }

    fn new(certificate: &X509Certificate<'_>, role: ChainRole, min_notice: Duration) -> Self {
        let validity = certificate.validity();
        Self::of(certificate.subject(), [validity.not_before, validity.not_after], role, min_notice)
    }

    fn of(name: &X509Name<'_>, period: [ASN1Time; 2], role: ChainRole, min_notice: Duration) -> Self {
        let [not_before, not_after] = period.map(|time| SystemTime::from(time.to_datetime()));
        let notice =
            role.kind().notice(not_after.duration_since(not_before).unwrap_or_default()).max(min_notice);
        let subject = name.to_string().chars().take(MAX_SUBJECT).map(sanitise_char).collect();
        let warn_from = not_after.checked_sub(notice).unwrap_or(not_before);
        Self { role, subject, not_before, not_after, warn_from }
    }

    /// Says which certificate ends or has ended when.
    pub fn describe(&self, now: SystemTime) -> String {
        let Self { role, subject, not_after, .. } = self;
        let subject = if subject.is_empty() { String::new() } else { format!(" `{subject}`") };
        let verb = if now > *not_after { "expired" } else { "expires" };
        format!("the {}{subject} {verb} at {}", role.as_str(), Stamp::from(*not_after))
    }
}

fn parse<'d>(certificates: &'d [CertificateDer<'_>]) -> Vec<X509Certificate<'d>> {
    certificates.iter().filter_map(|der| Some(X509Certificate::from_der(der).ok()?.1)).collect()
}

fn is_self_issued(certificate: &X509Certificate<'_>) -> bool {
    certificate.issuer().as_raw() == certificate.subject().as_raw()
}

fn issuer_among(certificate: &X509Certificate<'_>, others: &[X509Certificate<'_>]) -> Option<usize> {
    let issuers =
        (0..others.len()).filter(|at| others[*at].subject().as_raw() == certificate.issuer().as_raw());
    issuers.max_by_key(|at| others[*at].validity().not_after.timestamp())
}

const MAX_SUBJECT: usize = 200;
