//! Compiles the regular expressions of the configuration. One that is in use is not compiled again, because that would
//! take most of the time of a reload. Their memory is estimated before any of them is compiled.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, LazyLock, Mutex, PoisonError, Weak},
};

use super::{
    codes,
    report::{Finding, Report, error},
    span::Span,
    tree::Node,
};
use outrigger_policy::route::{CompiledPattern, Pattern};

/// Expressions by their text as written.
static COMPILED: LazyLock<Mutex<HashMap<Box<str>, Weak<CompiledPattern>>>> = LazyLock::new(Mutex::default);

/// Returns the expression that matches a whole value, or the reason why `text` is invalid.
pub(super) fn compile(text: &str) -> Result<Pattern, String> {
    if let Some(known) = find_compiled(text) {
        return Ok(known);
    }
    let pattern = Pattern::compile(text)?;
    let mut cache = COMPILED.lock().unwrap_or_else(PoisonError::into_inner);
    if cache.len() == cache.capacity() {
        cache.retain(|_, regex| regex.strong_count() > 0);
    }
    cache.insert(text.into(), Arc::downgrade(&pattern.0));
    Ok(pattern)
}

/// Estimates the memory of the expressions in `node`.
pub(super) fn estimated_bytes(node: &Node) -> usize {
    let mut texts = HashSet::new();
    collect_texts(node, &mut texts);
    let bytes =
        |text| find_compiled(text).map_or_else(|| Pattern::estimated_bytes(text), |known| known.bytes());
    texts.into_iter().map(bytes).sum()
}

/// Reports a file whose expressions must not be compiled.
pub(super) fn check_file_budget(root: &Node, report: &mut Report) -> Option<()> {
    let bytes = estimated_bytes(root);
    if bytes > FILE_BUDGET {
        return over_budget("the file", bytes, FILE_BUDGET).fail(report);
    }
    Some(())
}

/// Returns the error for the expressions of `owner`, which would take `bytes`.
pub(super) fn over_budget(owner: &str, bytes: usize, budget: usize) -> Finding {
    let needed = bytes.div_ceil(1 << 20);
    let limit = budget >> 20;
    let message =
        format!("the regular expressions of {owner} would take {needed} MiB, and may take {limit} MiB");
    error(codes::REGEX_BUDGET, Span::default(), message)
        .of_mapping()
        .help("write `+` or `*` in place of large counts such as `{1,4096}`, or use `path_prefix`")
}

fn find_compiled(text: &str) -> Option<Pattern> {
    COMPILED.lock().unwrap_or_else(PoisonError::into_inner).get(text)?.upgrade().map(Pattern)
}

fn collect_texts<'n>(node: &'n Node, texts: &mut HashSet<&'n str>) {
    for entry in node.entries() {
        match entry.value.scalar() {
            Some(regex) if entry.key.ends_with("regex") => _ = texts.insert(&regex.text),
            _ => collect_texts(&entry.value, texts),
        }
    }
    for item in node.items() {
        collect_texts(item, texts);
    }
}

/// Room for 10,000 routes with an ordinary expression each. A file concerns only the sidecar whose owner has written it.
const FILE_BUDGET: usize = 192 << 20;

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
