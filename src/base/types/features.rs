//! The features that a member announces. All but those of releases are taken for granted, and stay because `members` shows
//! them.

/// Tag with the features of a member: their names, separated by spaces.
pub const FEATURES: &str = "outrigger.features";

/// The features of a member without the built-in store.
pub const BASIC_FEATURES: &str = "hash-by-node r6 r7";

/// The features of a member with the built-in store.
pub const ALL_FEATURES: &str = "store-limits short-ballots hash-by-node keys quota split r6 r7";

/// The feature of members that read the keys that release 0.6 has added to shared entries.
pub const KEYS_OF_0_6: &str = "r6";

/// The feature of members that run release 0.7 or a later one. [`ALL_FEATURES`] must fit the 64 bytes that a tag may have.
pub const RELEASE_0_7: &str = "r7";
