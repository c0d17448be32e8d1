//! Hides secrets in the text of a file, because findings quote its lines in logs and in the admin API. `mask.rs` does
//! the same for the effective configuration.

use std::sync::LazyLock;

use regex::Regex;

use super::{
    mask::{HEADER_KEYS, MASK, is_secret_header},
    report::Finding,
    span::Span,
    tree::{Kind, Node},
};
use outrigger_types::sanitise_char;

/// Keys whose values are secret, in any section. `secret` is a common mistake for one of the others.
const SECRET_KEYS: [&str; 6] =
    ["token", "password", "secret", "gossip_key", "encryption_key", "older_encryption_keys"];

/// For text that is not valid YAML: the rest of a line after a name that may be secret, or an encryption key.
static POSSIBLE_SECRET: LazyLock<Option<Regex>> = LazyLock::new(|| {
    let name = r#"(?i-u:token|password|secret|keys?|authorization|cookie)["']?[ \t]*:[ \t]*"#;
    Regex::new(&format!(r"{name}([^\n]+)|([0-9a-fA-F]{{60,}})")).ok()
});

/// Returns `text` with a `*` for each byte of a secret, so that all positions stay valid. `root` is its tree, if it has
/// one. References such as `${file:…}` stay readable.
pub(super) fn secrets(text: &str, root: Option<&Node>) -> String {
    let mut ranges = Vec::new();
    match root {
        Some(root) => ranges.extend(written(root).into_iter().map(|(span, _)| span.start..span.end)),
        None => {
            let captures = POSSIBLE_SECRET.iter().flat_map(|pattern| pattern.captures_iter(text));
            ranges.extend(captures.filter_map(|found| Some(found.get(1).or(found.get(2))?.range())));
        }
    }
    let mut bytes = text.as_bytes().to_vec();
    for range in ranges {
        if text.get(range.clone()).is_some_and(|value| !is_reference(value)) {
            bytes[range].iter_mut().filter(|byte| !b"\r\n".contains(byte)).for_each(|byte| *byte = b'*');
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Returns the values in `root` that are secret because of their key or their form, with their positions.
pub(super) fn written(root: &Node) -> Vec<(Span, &str)> {
    let mut found = Vec::new();
    find(root, "", false, &mut found);
    found
}

/// Returns the values in `node` that come from `${env:…}` or `${file:…}`, with their positions.
pub(super) fn substituted(node: &Node) -> Vec<(Span, &str)> {
    let own = node.scalar().filter(|scalar| scalar.secret && !scalar.text.is_empty());
    let children = node.items().iter().chain(node.entries().iter().map(|entry| &entry.value));
    own.map(|scalar| (node.span, scalar.text.as_str()))
        .into_iter()
        .chain(children.flat_map(substituted))
        .collect()
}

/// Returns the substituted values in `node` that are keys, tokens or passwords.
pub(super) fn substituted_secrets(node: &Node) -> Vec<&str> {
    let of_entries = node.entries().iter().flat_map(|entry| {
        if SECRET_KEYS.contains(&&*entry.key) {
            substituted(&entry.value).into_iter().map(|(_, text)| text).collect()
        } else {
            substituted_secrets(&entry.value)
        }
    });
    of_entries.chain(node.items().iter().flat_map(substituted_secrets)).collect()
}

/// Makes the texts of a finding safe to print: without control characters, and without the secret values at the
/// positions that it is about.
pub(super) fn finding(mut finding: Finding, substituted: &[(Span, &str)]) -> Finding {
    let spans: Vec<Span> = finding.secondary.iter().map(|(span, _)| *span).chain([finding.span]).collect();
    let is_concerned = |at: &Span| spans.iter().any(|span| span.start < at.end && at.start < span.end);
    let values: Vec<&str> =
        substituted.iter().filter(|(at, _)| is_concerned(at)).map(|(_, value)| *value).collect();
    let Finding { message, label, help, notes, secondary, .. } = &mut finding;
    let related = secondary.iter_mut().map(|(_, label)| label);
    for text in [message].into_iter().chain(label).chain(help).chain(notes).chain(related) {
        for value in &values {
            *text = mask_value(&text.replace(&format!("{value:?}"), MASK), value);
        }
        *text = text.chars().map(sanitise_char).collect();
    }
    finding
}

/// Masks `value` where it is not part of a longer word.
fn mask_value(text: &str, value: &str) -> String {
    let (mut masked, mut copied) = (String::new(), 0);
    for (start, found) in text.match_indices(value) {
        let end = start + found.len();
        if !text[..start].ends_with(char::is_alphanumeric) && !text[end..].starts_with(char::is_alphanumeric)
        {
            masked.extend([&text[copied..start], MASK]);
            copied = end;
        }
    }
    masked + &text[copied..]
}

/// Collects the secret values in `node`, which is the value of `key`.
fn find<'n>(node: &'n Node, key: &str, is_secret: bool, found: &mut Vec<(Span, &'n str)>) {
    // A missing value has the position of its key.
    let value = node.scalar().filter(|scalar| scalar.kind != Kind::Null);
    let value = value.filter(|value| is_secret || resembles_key(&value.text));
    found.extend(value.map(|value| (node.span, value.text.as_str())));
    for item in node.items() {
        find(item, key, is_secret, found);
    }
    let matched = node.get("name").and_then(Node::scalar).filter(|_| HEADER_KEYS.contains(&key));
    let matches_secret = matched.is_some_and(|name| is_secret_header(&name.text));
    for entry in node.entries() {
        let name = entry.key.to_ascii_lowercase();
        let is_secret = is_secret
            || SECRET_KEYS.contains(&name.as_str())
            || (HEADER_KEYS.contains(&key) && is_secret_header(&name))
            || (matches_secret && name != "name")
            || (key, name.as_str()) == ("export", "headers");
        find(&entry.value, &name, is_secret, found);
    }
}

/// Whether the text is an encryption key (64 hexadecimal digits) or a recovery key, perhaps cut short or under a misspelled name.
fn resembles_key(text: &str) -> bool {
    (text.len() >= 60 && text.bytes().all(|byte| byte.is_ascii_hexdigit()))
        || text.starts_with("AGE-SECRET-KEY-")
}

/// Whether the text is one `${…}` and nothing else.
fn is_reference(value: &str) -> bool {
    let inner = value.trim_end().trim_matches(['"', '\'']).strip_prefix("${");
    inner.and_then(|inner| inner.strip_suffix('}')).is_some_and(|inner| !inner.contains('}'))
}
