//! Compiles the regular expressions of the configuration. One that is in use is not compiled again, because that would
//! take most of the time of a reload.

use std::{
    collections::HashMap,
    sync::{Arc, LazyLock, Mutex, PoisonError, Weak},
};

use regex::{Regex, RegexBuilder};

use outrigger_policy::route::Pattern;

/// Maximum size of a compiled expression, to limit the memory use of a configuration.
const MAX_REGEX_BYTES: usize = 1024 * 1024;
const ANCHOR_START: &str = "^(?:";
const ANCHOR_END: &str = ")$";

/// Expressions by their text as written.
static COMPILED: LazyLock<Mutex<HashMap<Box<str>, Weak<Regex>>>> = LazyLock::new(Mutex::default);

/// Returns the expression that matches a whole value, or the reason why `text` is invalid.
pub(super) fn compile(text: &str) -> Result<Pattern, String> {
    let compiled = || COMPILED.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(known) = compiled().get(text).and_then(Weak::upgrade) {
        return Ok(Pattern(known));
    }
    // Without anchors first: `a)(b` would become valid between their brackets.
    regex_syntax::parse(text).map_err(|error| error.to_string())?;
    let built =
        RegexBuilder::new(&format!("{ANCHOR_START}{text}{ANCHOR_END}")).size_limit(MAX_REGEX_BYTES).build();
    let pattern = Pattern::from(built.map_err(|error| error.to_string())?);
    let mut cache = compiled();
    if cache.len() == cache.capacity() {
        cache.retain(|_, regex| regex.strong_count() > 0);
    }
    cache.insert(text.into(), Arc::downgrade(&pattern.0));
    Ok(pattern)
}

/// Returns the expression as written, without the anchors.
pub(super) fn show(regex: &Regex) -> &str {
    let whole = regex.as_str();
    whole.strip_prefix(ANCHOR_START).and_then(|rest| rest.strip_suffix(ANCHOR_END)).unwrap_or(whole)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_regex_is_shared_while_in_use_and_freed_afterwards() {
        let (one, other) = (compile("/shared/[0-9]+").unwrap(), compile("/shared/[0-9]+").unwrap());
        assert!(Arc::ptr_eq(&one.0, &other.0));
        assert!(one != compile("/shared/[0-9]*").unwrap());
        let watched = Arc::downgrade(&one.0);
        drop((one, other));
        assert!(watched.upgrade().is_none());
    }
}
