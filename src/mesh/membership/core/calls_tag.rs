//! The tag with which a member tells the services that it calls, so that their instances know whom to notify. It is a Bloom
//! filter with six bits in each character. A member without it may call any service. The tag never appears in a view.

use std::collections::BTreeSet;

use super::{
    announced_tags::fits,
    fact::{Facts, MAX_NAME},
};
use outrigger_types::Tags;

/// Its name.
pub(super) const CALLS_TAG: &str = "outrigger.calls";

/// Adds the tag for `services` to `tags`, if there is room for it.
pub fn with_calls(tags: &Tags, services: &BTreeSet<&str>) -> Tags {
    let mut filter = vec![0; (services.len() * CHARACTERS_PER_SERVICE).min(MAX_NAME)];
    for service in services {
        for (index, mask) in positions(service, filter.len()) {
            filter[index] |= mask;
        }
    }
    let mut all: Vec<_> = other_tags(tags).collect();
    all.push((CALLS_TAG.to_owned(), filter.iter().map(|bits| char::from(FIRST_CHARACTER + bits)).collect()));
    if !fits(&all) {
        all.pop();
    }
    Tags::new(all)
}

/// Whether the member with `tags` may call `service`.
pub(super) fn may_call(tags: &Tags, service: &str) -> bool {
    let Some(filter) = tags.get(CALLS_TAG).map(str::as_bytes) else { return true };
    let is_set = |(index, mask): (usize, u8)| filter[index].wrapping_sub(FIRST_CHARACTER) & mask != 0;
    !filter.is_empty() && positions(service, filter.len()).all(is_set)
}

/// A copy of `facts` without the tag.
pub(super) fn without_calls(facts: &Facts) -> Facts {
    let mut facts = facts.clone();
    if facts.tags.get(CALLS_TAG).is_some() {
        facts.tags = Tags::new(other_tags(&facts.tags));
    }
    facts
}

fn other_tags(tags: &Tags) -> impl Iterator<Item = (String, String)> {
    let others = tags.iter().filter(|(name, _)| *name != CALLS_TAG);
    others.map(|(name, value)| (name.to_owned(), value.to_owned()))
}

/// The characters and bits of `service` in a filter of `length`, which is not zero. All releases must compute the same.
fn positions(service: &str, length: usize) -> impl Iterator<Item = (usize, u8)> {
    (0..HASHES).map(move |seed| {
        let bit = xxhash_rust::xxh64::xxh64(service.as_bytes(), seed) % (length as u64 * 6);
        ((bit / 6) as usize, 1 << (bit % 6))
    })
}

const FIRST_CHARACTER: u8 = b'0';
/// With these two, a member that calls up to 16 services gets about one in 5000 needless notices. With 50, it is one in 40.
const CHARACTERS_PER_SERVICE: usize = 4;
const HASHES: u64 = 6;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::fact::MAX_TAGS;

    #[test]
    fn every_called_service_is_found_and_few_others() {
        let names: Vec<String> = (0..2000).map(|number| format!("shop-{number}")).collect();
        for (count, most_others) in [(0, 0), (1, 3), (16, 3), (50, 100), (1000, 1000)] {
            let (called, others) = names.split_at(count);
            let tags = with_calls(&Tags::default(), &called.iter().map(String::as_str).collect());
            assert!(called.iter().all(|name| may_call(&tags, name)));
            assert!(others.iter().filter(|name| may_call(&tags, name)).count() <= most_others, "{count}");
        }
    }

    #[test]
    fn a_member_without_room_keeps_its_tags_and_gets_all_notices() {
        let full = Tags::new((0..MAX_TAGS).map(|number| (number.to_string(), String::new())));
        assert_eq!(with_calls(&full, &BTreeSet::new()), full);
        assert!(may_call(&full, "shop"));
    }

    #[test]
    fn the_encoding_is_fixed() {
        assert_eq!(with_calls(&Tags::default(), &["bank", "shop"].into()).get(CALLS_TAG), Some("03B001IP"));
    }
}
