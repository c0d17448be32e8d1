//! "Did you mean" suggestions for misspelled words.

/// Returns the candidate closest to `word`, if one is close enough: equal except for case, `-` and `_` (such as
/// camelCase), known under another name in another tool (`aliases`: foreign → ours), or within an edit distance of a
/// third of its length.
pub fn closest<'c>(
    word: &str,
    candidates: impl IntoIterator<Item = &'c str>,
    aliases: &[(&str, &'static str)],
) -> Option<&'c str> {
    // Longer words are not typing errors, and the cost of the distance is the product of both lengths.
    if word.is_empty() || word.len() > 64 {
        return None;
    }
    let folded = fold(word);
    let alias = aliases.iter().find(|(foreign, _)| fold(foreign) == folded).map(|(_, key)| *key);
    let max_distance = (word.chars().count() / 3).max(1);
    candidates
        .into_iter()
        .filter_map(|candidate| {
            let distance = if fold(candidate) == folded || alias == Some(candidate) {
                0
            } else {
                strsim::osa_distance(&word.to_lowercase(), &candidate.to_lowercase())
            };
            (distance <= max_distance).then_some((distance, candidate))
        })
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
}

/// Returns whether two names only differ in their numbers, such as `api-v2` and `api-v3`, so that neither is a
/// misspelling of the other.
pub(super) fn is_another_version(one: &str, other: &str) -> bool {
    let without_digits = |name: &str| name.chars().filter(|c| !c.is_ascii_digit()).collect::<String>();
    one != other && without_digits(one) == without_digits(other)
}

fn fold(word: &str) -> String {
    word.chars().filter(|c| !matches!(c, '-' | '_' | ' ')).flat_map(char::to_lowercase).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: [&str; 4] = ["timeout", "idle_timeout", "service", "endpoints"];

    #[test]
    fn typos_camel_case_and_aliases_get_a_suggestion() {
        assert_eq!(closest("timout", KEYS, &[]), Some("timeout"));
        assert_eq!(closest("idleTimeout", KEYS, &[]), Some("idle_timeout"));
        assert_eq!(closest("cluster", KEYS, &[("cluster", "service")]), Some("service"));
    }

    #[test]
    fn names_that_differ_only_by_a_number_are_versions_of_each_other() {
        assert!(is_another_version("v1", "v2") && is_another_version("shop", "shop2"));
        assert!(!is_another_version("shpo2", "shop1") && !is_another_version("shop", "shop"));
    }

    #[test]
    fn nothing_is_suggested_for_a_word_that_is_far_from_all() {
        assert_eq!(closest("gossip", KEYS, &[]), None);
        assert_eq!(closest("x", ["y_axis"], &[]), None);
    }
}
