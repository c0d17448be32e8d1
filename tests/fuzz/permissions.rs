//! Properties of the texts that say what is permitted: paths with wildcards in rules, and grants of keys.

use outrigger::{
    policy::route::{PathPattern, Pattern, WildcardMeaning},
    store::core::grants::KeyRights,
};

/// What a path with wildcards means is a prefix of that path, or a valid regular expression.
pub(crate) fn wildcards(input: &[u8]) {
    // The expression for a longer path may exceed the limit on its size.
    let start = &input[..input.len().min(40)];
    let path = format!("/{}", String::from_utf8_lossy(start));

    for pattern in [PathPattern::Exact(path.clone()), PathPattern::Prefix(path.clone())] {
        match WildcardMeaning::of(&pattern) {
            None => assert!(!path.contains('*'), "{path}"),
            Some(WildcardMeaning::Prefix(prefix)) => assert!(path.starts_with(&prefix), "{path}: {prefix}"),
            Some(WildcardMeaning::Regex(regex)) => {
                assert!(Pattern::compile(&regex).is_ok(), "{path}: {regex}");
            }
        }
    }
}

/// A grant gives all keys only if one of its words is `*`.
pub(crate) fn store_grants(input: &[u8]) {
    let Ok(rights) = KeyRights::parse(input) else { return };
    let has_star = String::from_utf8_lossy(input).split_whitespace().any(|word| word == "*");
    assert_eq!(rights.covers(""), has_star);
}
