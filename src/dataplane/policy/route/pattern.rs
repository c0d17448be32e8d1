//! A regular expression of the configuration, which matches whole values.

use std::{fmt, sync::Arc};

use regex::{Regex, RegexBuilder};
use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, Hir, HirKind, Repetition};

use super::{
    alphabet::Alphabet,
    literals::{GAP, literals},
};

/// A compiled expression. Clones share all of its memory, which is some kilobytes. Two are equal if their texts are.
#[derive(Clone)]
pub struct Pattern(pub Arc<CompiledPattern>);

/// What the clones of a [`Pattern`] share.
#[derive(Debug)]
pub struct CompiledPattern {
    regex: Regex,
    /// `None` if `regex` is for all of Unicode.
    alphabet: Option<Alphabet>,
    written: Box<str>,
    literals: Box<str>,
    estimated_bytes: usize,
}

/// An expression in the form that is compiled.
struct Reduced {
    expression: Hir,
    alphabet: Option<Alphabet>,
}

impl Pattern {
    /// Compiles `text` so that it matches whole values. In an expression that repeats classes such as `\w` more than about twenty
    /// times, they match only ASCII.
    ///
    /// # Errors
    /// The reason why `text` is invalid or too large.
    pub fn compile(text: &str) -> Result<Self, String> {
        let parsed = regex_syntax::parse(text).map_err(|error| error.to_string())?;
        let reduced = Reduced::of(&parsed);
        let estimated_bytes = reduced.estimated_bytes();

        // Each worker has a cache of states for each expression, which the values of requests fill.
        let cache_bytes = (4 * estimated_bytes).clamp(MIN_CACHE_BYTES, MAX_CACHE_BYTES);
        let regex = RegexBuilder::new(&format!("^(?:{})$", reduced.expression))
            .size_limit(MAX_BYTES)
            .dfa_size_limit(cache_bytes)
            .nest_limit(MAX_PRINTED_DEPTH)
            .build()
            .map_err(|error| error.to_string())?;

        Ok(Self(Arc::new(CompiledPattern {
            regex,
            alphabet: reduced.alphabet,
            written: text.into(),
            literals: literals(&parsed),
            estimated_bytes,
        })))
    }

    /// Estimates the bytes that [`Pattern::compile`] builds for `text`. The time that it takes grows with them.
    pub fn estimated_bytes(text: &str) -> usize {
        // The parser makes a table for each of these, so it must not be asked about thousands.
        let is_large_class = |pair: &&[u8]| matches!(pair, [b'\\', b'w' | b'W' | b'p' | b'P']);
        let large_classes = text.as_bytes().windows(2).filter(is_large_class).count();
        if large_classes > MAX_PARSED_CLASSES {
            return large_classes * PARSED_CLASS_BYTES;
        }
        regex_syntax::parse(text).map_or(0, |parsed| Reduced::of(&parsed).estimated_bytes())
    }

    /// What [`Pattern::estimated_bytes`] returns for its text.
    pub fn bytes(&self) -> usize {
        self.0.estimated_bytes
    }

    /// Whether the expression matches all of `value`.
    #[inline]
    pub fn is_match(&self, value: &str) -> bool {
        match &self.0.alphabet {
            Some(alphabet) => self.0.regex.is_match(&alphabet.translate(value)),
            None => self.0.regex.is_match(value),
        }
    }

    /// Returns the expression as written.
    pub fn written(&self) -> &str {
        &self.0.written
    }

    /// Returns texts that each matching ASCII value has, in some case.
    pub(crate) fn literals(&self) -> impl Iterator<Item = &str> {
        self.0.literals.split(GAP)
    }

    /// Returns the expression without the line breaks that a block scalar of YAML leaves in it.
    #[must_use]
    pub fn without_line_breaks(&self) -> Self {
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
        let written = regex.as_str().into();
        let literals = Box::default();
        Self(Arc::new(CompiledPattern {
            regex,
            alphabet: None,
            written,
            literals,
            estimated_bytes: BASE_BYTES,
        }))
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.written() == other.written()
    }
}

impl fmt::Debug for Pattern {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("Pattern").field(&self.written()).finish()
    }
}

impl Reduced {
    fn of(parsed: &Hir) -> Self {
        // Stored rules rely on this narrowing: without it, those that allow would match more values.
        let is_narrowed = program_bytes(parsed, &unicode_states) > MAX_UNICODE_BYTES;
        let meant = map_leaves(parsed, &|leaf| if is_narrowed { narrow_class(leaf) } else { None });

        let Some(alphabet) = Alphabet::of(&meant) else {
            return Self { expression: meant, alphabet: None };
        };
        let expression = map_leaves(&meant, &|leaf| match leaf {
            HirKind::Class(Class::Unicode(class)) => Some(Hir::class(Class::Unicode(alphabet.reduce(class)))),
            _ => None,
        });
        Self { expression, alphabet: Some(alphabet) }
    }

    fn estimated_bytes(&self) -> usize {
        let (program, tables) = match &self.alphabet {
            Some(alphabet) => (program_bytes(&self.expression, &reduced_states), alphabet.bytes()),
            None => (program_bytes(&self.expression, &unicode_states), 0),
        };
        // The compiler gives up at its limit, which holds for each of the two directions.
        BASE_BYTES + tables + program.min(2 * MAX_BYTES)
    }
}

/// A repetition is compiled as that many copies. `states` counts those of a class. The parser limits the depth.
fn program_bytes(hir: &Hir, states: &dyn Fn(&ClassUnicode) -> usize) -> usize {
    match hir.kind() {
        HirKind::Concat(all) | HirKind::Alternation(all) => {
            all.iter().map(|part| program_bytes(part, states)).fold(0, usize::saturating_add)
        }
        HirKind::Capture(group) => program_bytes(&group.sub, states).saturating_add(STATE_BYTES),
        HirKind::Repetition(Repetition { min, max, sub, .. }) => {
            program_bytes(sub, states).saturating_mul(max.unwrap_or(*min).max(1) as usize)
        }
        HirKind::Literal(literal) => STATE_BYTES * literal.0.len(),
        HirKind::Class(Class::Unicode(class)) => STATE_BYTES * states(class),
        HirKind::Class(Class::Bytes(_)) | HirKind::Look(_) | HirKind::Empty => STATE_BYTES,
    }
}

/// The states of a class with all of Unicode.
fn unicode_states(class: &ClassUnicode) -> usize {
    if class.is_ascii() { 1 } else { class.ranges().len() + UTF8_STATES }
}

/// The states of a class of an [`Alphabet`]: one for each byte of each range, and one for the choice.
fn reduced_states(class: &ClassUnicode) -> usize {
    if class.is_ascii() {
        return 2;
    }
    1 + class.iter().map(|range| range.end().len_utf8()).sum::<usize>()
}

/// Replaces the literals and classes for which `change` returns something, and drops the captures. The parser limits the depth.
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
/// An expression that would be larger with all of Unicode has narrow classes.
const MAX_UNICODE_BYTES: usize = 1024 * 1024;
/// A class with more ranges beyond ASCII is large: `\d` has 70, and `\w` ten times as many.
const MAX_UNICODE_RANGES: usize = 16;
/// What any expression takes.
const BASE_BYTES: usize = 4096;
/// With these two, `\w` is estimated at 50 kB and `.` at 1 kB.
const STATE_BYTES: usize = 64;
const UTF8_STATES: usize = 16;
/// An ordinary expression needs a few kilobytes of its cache. With a full one, matching is slower.
const MIN_CACHE_BYTES: usize = 256 * 1024;
/// The default of the library.
const MAX_CACHE_BYTES: usize = 2 * 1024 * 1024;
/// The parser accepts 250 levels, and printing adds groups to them.
const MAX_PRINTED_DEPTH: u32 = 1000;
/// The table of `\w`, rounded up.
const PARSED_CLASS_BYTES: usize = 8 * 1024;
const MAX_PARSED_CLASSES: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_expressions_are_small_and_the_estimate_grows_with_repetitions() {
        for (text, range) in [
            ("/v[0-9]+/.*", 4 << 10..8 << 10),
            (r"/r1/\w{1,16}", 12 << 10..24 << 10),
            (r"/.{1,4096}", 1 << 20..2 << 20),
            ("((.{1000}){1000}){1000}", 10 << 20..11 << 20),
        ] {
            assert!(range.contains(&Pattern::estimated_bytes(text)), "{text}");
        }
        assert!(Pattern::estimated_bytes(&r"\w".repeat(100_000)) > 512 << 20);
    }

    #[test]
    fn a_reduced_expression_matches_what_the_written_one_matches() {
        let many_literals: String = ('а'..='я').chain('α'..='ω').flat_map(|letter| [letter, '?']).collect();
        let texts = [
            r"\w{1,3}",
            r"\W\d?",
            r"[^/]\s?.",
            "é+|[à-ü]a",
            r"(?i)k\w?é?",
            r".\b.+",
            r".\B.",
            r"[\w&&[^é]]*",
            r"(?s-u:\w).|\pL{2}",
            "(a*)*|[^\u{0}-\u{d7ff}]",
            "a|",
            &many_literals,
        ];
        let letters = [
            "",
            "a",
            "K",
            "7",
            "/",
            " ",
            "\n",
            "é",
            "É",
            "ö",
            "я",
            "٣",
            "東",
            "€",
            "\u{80}",
            "\u{a0}",
            "\u{212a}",
            "\u{d7ff}",
            "\u{e000}",
            "🚀",
            "\u{10ffff}",
        ];
        for text in texts {
            let pattern = Pattern::compile(text).unwrap();
            let reference = Regex::new(&format!("^(?:{text})$")).unwrap();
            for first in letters {
                for second in letters {
                    let value = format!("{first}{second}");
                    assert_eq!(pattern.is_match(&value), reference.is_match(&value), "{text} {value:?}");
                }
            }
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
