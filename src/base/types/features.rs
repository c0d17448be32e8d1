//! Features of this release that all members must support before one of them is used.

use super::{Tags, text_enum};

/// Tag with the features of a member: their names, separated by spaces.
pub const FEATURES: &str = "outrigger.features";

text_enum! {
    /// A feature that needs the cooperation of all members.
    pub enum Feature {
        /// The size limits of the store are an entry in the store.
        StoreLimits = "store-limits",
        /// Sidecars that check a change of the shared configuration before it is written get only the change, not the
        /// whole configuration.
        ShortBallots = "short-ballots",
        /// Hashing policies and affinity cookies identify members by node name, not by address.
        HashByNode = "hash-by-node",
        /// Idempotency keys belong to a caller and a user.
        ScopedKeys = "keys",
        /// The store holds more than its limits for all keys together, within quotas that its leader checks.
        Quotas = "quota",
        /// A canary divides the requests of a service between its instances by their tags.
        CanaryByTags = "split",
        /// Servers of the store replicate large transactions.
        LargeTransactions = "bulk",
    }
}

impl Feature {
    /// Returns the features of this release as the value of the tag.
    pub fn known() -> String {
        KNOWN.to_owned()
    }

    /// Returns the features of a member that this release knows.
    pub fn from_tags(tags: &Tags) -> Vec<Self> {
        match tags.get(FEATURES).unwrap_or_default() {
            // Most members run this release, and each change of one has the tags of all read again.
            KNOWN => Self::ALL.to_vec(),
            other => other.split(' ').filter_map(Self::parse).collect(),
        }
    }
}

/// A test compares it with [`Feature::ALL`].
const KNOWN: &str = "store-limits short-ballots hash-by-node keys quota split bulk";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_features_of_a_later_release_are_ignored() {
        let parse = |text: &str| Feature::from_tags(&Tags::new([(FEATURES.to_owned(), text.to_owned())]));
        assert_eq!(parse(&format!("of-tomorrow {}", Feature::known())), Feature::ALL);
        assert_eq!(parse(""), []);
        assert_eq!(Feature::from_tags(&Tags::default()), []);
    }
}
