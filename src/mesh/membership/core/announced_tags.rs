//! Chooses the tags that a member announces. All members receive them, and one packet must hold all facts about a member.

use std::net::IpAddr;

use super::fact::{MAX_NAME, MAX_TAGS};
use outrigger_types::{ADDRESS_TAGS, Tags, VERSION_TAG, ZONE};

/// Maximum length of the names and values of the user's tags together. Those of the sidecar come on top.
pub const MAX_TAG_BYTES: usize = 512;
/// Start of the names of the sidecar's own tags.
const OWN_PREFIX: &str = "outrigger.";

/// Returns the sidecar's `own` tags, and those of the user that fit: `zone` and `version` first, because routing depends
/// on them, then the others by name.
pub fn announced_tags(user: &Tags, own: &[(&str, &str)]) -> Tags {
    let is_valid = |(name, value): &(&str, &str)| name.len().max(value.len()) <= MAX_NAME;
    let mut tags: Vec<(&str, &str)> = own.iter().copied().filter(is_valid).collect();
    let is_free = |name: &str| !name.starts_with(OWN_PREFIX) || tags.iter().all(|(own, _)| *own != name);
    let mut wanted: Vec<(&str, &str)> =
        user.iter().filter(is_valid).filter(|(name, _)| is_free(name)).collect();
    wanted.sort_by_key(|(name, _)| ![ZONE, VERSION_TAG].contains(name));
    let mut remaining = MAX_TAG_BYTES;
    for (name, value) in wanted {
        if let Some(rest) = remaining.checked_sub(name.len() + value.len()).filter(|_| tags.len() < MAX_TAGS)
        {
            remaining = rest;
            tags.push((name, value));
        }
    }
    Tags::new(tags.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())))
}

/// Adds as many of a member's further `addresses` to its `tags` as there is room for.
pub fn with_addresses(tags: Tags, addresses: &[IpAddr]) -> Tags {
    if addresses.is_empty() {
        return tags;
    }
    let mut all: Vec<_> = tags.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    for (name, address) in ADDRESS_TAGS.into_iter().filter(|name| tags.get(name).is_none()).zip(addresses) {
        all.push((name.to_owned(), address.to_string()));
        if !fits(&all) {
            all.pop();
            break;
        }
    }
    Tags::new(all)
}

/// Whether a member may announce all of `tags`.
pub(super) fn fits(tags: &[(String, String)]) -> bool {
    let bytes: usize = tags.iter().map(|(name, value)| name.len() + value.len()).sum();
    tags.len() <= MAX_TAGS && bytes <= MAX_TAG_BYTES + 3 * MAX_NAME
}

#[cfg(test)]
mod tests {
    use outrigger_types::{ALL_FEATURES, ALT_ADDRESS, FEATURES};

    use super::*;
    use crate::core::{
        fact::{self, Facts, MAX_KEYS},
        tuning::MAX_PACKET,
    };

    fn numbered(count: usize, length: usize) -> Vec<(String, String)> {
        (0..count).map(|number| (format!("{number:02}"), "x".repeat(length))).collect()
    }

    #[test]
    fn zone_and_version_are_announced_however_many_other_tags_there_are() {
        let routing =
            [("zone", "a"), ("version", "v2")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        for others in [numbered(14, 1), numbered(30, 1), numbered(10, 62)] {
            let tags = announced_tags(&Tags::new([others, routing.to_vec()].concat()), &[(FEATURES, "a")]);
            assert!(tags.contains_all(&Tags::new(routing.clone())) && tags.iter().count() <= MAX_TAGS);
            assert_eq!(tags.get(FEATURES), Some("a"));
        }
    }

    #[test]
    fn further_addresses_take_only_the_room_that_other_tags_leave() {
        let addresses = [IpAddr::from([0xfd00_u16; 8]); 20];
        for (others, expected) in [(numbered(2, 1), 8), (numbered(15, 1), 1), (numbered(10, 62), 1)] {
            let (count, others) = (others.len(), Tags::new(others));
            let tags = with_addresses(others.clone(), &addresses);
            assert!(tags.contains_all(&others));
            assert_eq!(tags.iter().count() - count, expected);
        }
    }

    #[test]
    fn the_features_of_this_release_fit_into_their_tag() {
        assert_eq!(
            announced_tags(&Tags::default(), &[(FEATURES, ALL_FEATURES)]).get(FEATURES),
            Some(ALL_FEATURES)
        );
    }

    #[test]
    fn the_tags_of_the_sidecar_take_no_bytes_from_the_user_and_all_fit_into_a_packet() {
        let long = "x".repeat(MAX_NAME);
        let user = Tags::new([numbered(12, 38), vec![("z".to_owned(), "x".repeat(31))]].concat());
        let tags =
            announced_tags(&user, &[(FEATURES, &long), (ALT_ADDRESS, &long), ("outrigger.trust", &long)]);
        assert!(tags.contains_all(&user) && tags.iter().count() == MAX_TAGS);
        let (service, keys) = (long.as_str().into(), vec![u32::MAX; MAX_KEYS]);
        let facts = Facts { service, keys, tags, ..fact::tests::facts(&long) };
        // The rest is for IPv6 addresses, the version of the facts, and the probe that carries them.
        assert!(postcard::to_vec(&facts).unwrap().len() + 300 <= MAX_PACKET);
    }
}
