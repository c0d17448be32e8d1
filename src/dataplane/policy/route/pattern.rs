//! A regular expression of the configuration, which matches whole values.

use std::{ops::Deref, sync::Arc};

use regex::{Regex, RegexBuilder};
use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, Hir, HirKind, Repetition};

use super::literals::{GAP, literals};

/// A compiled expression. Clones share all of its memory, which is some kilobytes. Two are equal if their texts are.
#[derive(Clone, Debug)]
pub struct Pattern(pub Arc<CompiledPattern>);

/// What the clones of a [`Pattern`] share.
#[derive(Debug)]
pub struct CompiledPattern {
    regex: Regex,
    /// The text as written, if `regex` was compiled from another one.
    written: Option<Box<str>>,
    literals: Box<str>,
}

impl Pattern {
    /// Compiles `text` so that it matches whole values. A class such as `\w` takes 50 kB with all of Unicode, once for
    /// each repetition; if the expression is too large because of that, such classes match only ASCII.
    ///
    /// # Errors
    /// The reason why `text` is invalid or too large.
    pub fn compile(text: &str) -> Result<Self, String> {
        // Without anchors first: `a)(b` would become valid between their brackets.
        let parsed = regex_syntax::parse(text).map_err(|error| error.to_string())?;
        let (regex, written) = match anchored(text, MAX_UNICODE_BYTES) {
            Err(regex::Error::CompiledTooBig(_)) => {
                (anchored(&map_leaves(&parsed, &narrow_class).to_string(), MAX_BYTES), Some(text.into()))
            }
            built => (built, None),
        };
        Ok(Self(Arc::new(CompiledPattern {
            regex: regex.map_err(|error| error.to_string())?,
            written,
            literals: literals(&parsed),
        })))
    }

    /// Estimates the bytes that [`Pattern::compile`] builds for `text`. The time that it takes grows with them.
    pub fn estimated_bytes(text: &str) -> usize {
        let Ok(parsed) = regex_syntax::parse(text) else { return 0 };
        BASE_BYTES
            + match program_bytes(&parsed) {
                bytes if bytes <= MAX_UNICODE_BYTES => bytes,
                _ => MAX_UNICODE_BYTES + program_bytes(&map_leaves(&parsed, &narrow_class)).min(MAX_BYTES),
            }
    }

    /// Returns the expression as written, without the anchors.
    pub fn written(&self) -> &str {
        let whole = self.as_str();
        let inner = whole.strip_prefix(ANCHOR_START).and_then(|rest| rest.strip_suffix(ANCHOR_END));
        self.0.written.as_deref().or(inner).unwrap_or(whole)
    }

    /// Returns texts that each matching ASCII value has, in some case.
    pub(crate) fn literals(&self) -> impl Iterator<Item = &str> {
        self.0.literals.split(GAP)
    }

    /// Returns the expression without the line breaks that a block scalar of YAML leaves in it.
    pub(crate) fn without_line_breaks(&self) -> Self {
        if !self.written().contains(['\r', '\n']) {
            return self.clone();
        }
        self.replaced_by(&self.written().replace(['\r', '\n'], ""))
    }

    /// Returns the expression that ignores the case of all letters.
    pub(crate) fn ignoring_case(&self) -> Self {
        self.replaced_by(&format!("(?i){}", self.written()))
    }

    /// Returns the expression that ignores the case of letters outside of classes.
    pub(crate) fn ignoring_case_of_literals(&self) -> Self {
        let Ok(parsed) = regex_syntax::parse(self.written()) else { return self.clone() };
        self.replaced_by(&map_leaves(&parsed, &fold_literal).to_string())
    }

    fn replaced_by(&self, text: &str) -> Self {
        Self::compile(text).unwrap_or_else(|_| self.clone())
    }
}

impl From<Regex> for Pattern {
    fn from(regex: Regex) -> Self {
        // Its flags may not be in its text, so nothing is known about its literals.
        Self(Arc::new(CompiledPattern { regex, written: None, literals: Box::default() }))
    }
}

impl Deref for Pattern {
    type Target = Regex;

    fn deref(&self) -> &Regex {
        &self.0.regex
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str() && self.0.written == other.0.written
    }
}

fn anchored(text: &str, max_bytes: usize) -> Result<Regex, regex::Error> {
    RegexBuilder::new(&format!("{ANCHOR_START}{text}{ANCHOR_END}")).size_limit(max_bytes).build()
}

/// A repetition is compiled as that many copies. The parser limits the depth.
fn program_bytes(hir: &Hir) -> usize {
    match hir.kind() {
        HirKind::Concat(all) | HirKind::Alternation(all) => {
            all.iter().map(program_bytes).fold(0, usize::saturating_add)
        }
        HirKind::Capture(group) => program_bytes(&group.sub).saturating_add(STATE_BYTES),
        HirKind::Repetition(Repetition { min, max, sub, .. }) => {
            program_bytes(sub).saturating_mul(max.unwrap_or(*min).max(1) as usize)
        }
        HirKind::Literal(literal) => STATE_BYTES * literal.0.len(),
        HirKind::Class(Class::Unicode(class)) if !class.is_ascii() => {
            STATE_BYTES * (class.ranges().len() + UTF8_STATES)
        }
        HirKind::Class(_) | HirKind::Look(_) | HirKind::Empty => STATE_BYTES,
    }
}

/// Replaces the literals and classes for which `change` returns something. The parser limits the depth.
fn map_leaves(hir: &Hir, change: &dyn Fn(&HirKind) -> Option<Hir>) -> Hir {
    let each = |all: &[Hir]| all.iter().map(|one| map_leaves(one, change)).collect();
    match hir.kind() {
        HirKind::Concat(all) => Hir::concat(each(all)),
        HirKind::Alternation(all) => Hir::alternation(each(all)),
        HirKind::Capture(group) => map_leaves(&group.sub, change),
        &HirKind::Repetition(Repetition { min, max, greedy, ref sub }) => {
            Hir::repetition(Repetition { min, max, greedy, sub: Box::new(map_leaves(sub, change)) })
        }
        leaf => change(leaf).unwrap_or_else(|| hir.clone()),
    }
}

/// Reduces a large class to its ASCII characters; a negated one also keeps everything beyond ASCII.
fn narrow_class(leaf: &HirKind) -> Option<Hir> {
    let HirKind::Class(Class::Unicode(class)) = leaf else { return None };
    let mut narrow = ClassUnicode::new([ClassUnicodeRange::new('\0', '\x7f')]);
    narrow.intersect(class);
    if class.ranges().len() <= narrow.ranges().len() + MAX_UNICODE_RANGES || narrow.ranges().is_empty() {
        return None;
    }
    if class.ranges().last().is_some_and(|last| last.end() == char::MAX) {
        narrow.push(ClassUnicodeRange::new('\u{80}', char::MAX));
    }
    Some(Hir::class(Class::Unicode(narrow)))
}

fn fold_literal(leaf: &HirKind) -> Option<Hir> {
    let HirKind::Literal(literal) = leaf else { return None };
    let both_cases = |letter: char| {
        let cases = [letter.to_ascii_lowercase(), letter.to_ascii_uppercase()];
        Hir::class(Class::Unicode(ClassUnicode::new(cases.map(|case| ClassUnicodeRange::new(case, case)))))
    };
    Some(Hir::concat(std::str::from_utf8(&literal.0).ok()?.chars().map(both_cases).collect()))
}

/// Maximum size of a compiled expression, to limit the memory use of a configuration. `.{1,4096}` fits.
const MAX_BYTES: usize = 5 * 1024 * 1024;
/// Size up to which an expression keeps its classes as they are.
const MAX_UNICODE_BYTES: usize = 1024 * 1024;
/// A class with more ranges beyond ASCII is large: `\d` has 70, and `\w` ten times as many.
const MAX_UNICODE_RANGES: usize = 16;
/// What any expression takes.
const BASE_BYTES: usize = 4096;
/// With these two, `\w` is estimated at 50 kB and `.` at 1 kB.
const STATE_BYTES: usize = 64;
const UTF8_STATES: usize = 16;
const ANCHOR_START: &str = "^(?:";
const ANCHOR_END: &str = ")$";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_grows_with_classes_and_repetitions() {
        for (text, range) in [
            ("/v[0-9]+/.*", 4 << 10..8 << 10),
            (r"\w+", 40 << 10..70 << 10),
            (r"/.{1,4096}", 4 << 20..7 << 20),
            ("((.{1000}){1000}){1000}", 6 << 20..7 << 20),
        ] {
            assert!(range.contains(&Pattern::estimated_bytes(text)), "{text}");
        }
    }

    #[test]
    fn long_repetitions_of_classes_compile_and_keep_their_text() {
        let uuid = "/123e4567-e89b-12d3-a456-426614174000";
        for (text, matching, other) in [
            (r"/[\w-]{36}", uuid, "/123e4567"),
            (r"/(\w{1,255})/\d{1,255}", "/a_b/12", "/a-b/12"),
            (r"[^\w]{2,100}|x", "-é", "-a"),
            (r"/.{1,4096}", "/é", "/"),
        ] {
            let pattern = Pattern::compile(text).unwrap();
            assert!(pattern.is_match(matching) && !pattern.is_match(other), "{text}");
            assert_eq!(pattern.written(), text);
        }
        assert!(Pattern::compile(r"\w+").unwrap().is_match("Zoë"));
        assert!(Pattern::compile("(.{1000}){1000}").is_err());
    }
}
