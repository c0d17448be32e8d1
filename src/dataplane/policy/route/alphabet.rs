//! Reduces Unicode to the few characters that one regular expression can tell apart.
//!
//! Compiled with all of Unicode, `\w` takes 50 kB, once for each repetition. But to the expression, two characters beyond ASCII
//! are the same if they are in the same of its classes. So each such group gets one *representative*, the expression is compiled
//! for ASCII and the representatives only, and a value is translated before it is matched.
//!
//! Invariant: the reduced expression matches the translated value exactly if the written one matches the value.

use std::{borrow::Cow, collections::BTreeSet};

use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, Hir, HirKind};

/// The groups of characters beyond ASCII of one expression.
#[derive(Debug)]
pub(super) struct Alphabet {
    /// The distinct parts beyond ASCII of its classes and literals.
    classes: Vec<Box<[ClassUnicodeRange]>>,
    representatives: Vec<(Membership, char)>,
}

/// Bit `n` says whether a character is in the class `n` of an alphabet.
type Membership = u32;

impl Alphabet {
    /// Returns `None` if `expression` has more distinct classes than a [`Membership`] has bits.
    pub(super) fn of(expression: &Hir) -> Option<Self> {
        let mut alphabet = Self { classes: Vec::new(), representatives: Vec::new() };
        alphabet.add_classes(expression)?;

        // A word boundary looks at its neighbours, so their representatives must be word characters if they are.
        if expression.properties().look_set().contains_word_unicode() {
            alphabet.add_classes(&regex_syntax::parse(r"\w").ok()?)?;
        }

        // Membership changes only at the edges of ranges, so each group has a character there.
        let mut edges = BTreeSet::from([FIRST_BEYOND_ASCII]);
        for range in alphabet.classes.iter().flatten() {
            edges.insert(range.start());
            edges.extend((range.end()..=char::MAX).nth(1));
        }
        for edge in edges {
            let membership = alphabet.membership(edge);
            if alphabet.representative(membership).is_none() {
                alphabet.representatives.push((membership, edge));
            }
        }
        Some(alphabet)
    }

    /// Returns the ASCII characters and the representatives that are in `class`.
    pub(super) fn reduce(&self, class: &ClassUnicode) -> ClassUnicode {
        let representatives =
            self.representatives.iter().map(|(_, letter)| ClassUnicodeRange::new(*letter, *letter));
        let mut reduced = ClassUnicode::new(representatives.chain([ClassUnicodeRange::new('\0', '\x7f')]));
        reduced.intersect(class);
        reduced
    }

    /// Replaces each character beyond ASCII by its representative. Allocates only if there is one.
    #[inline]
    pub(super) fn translate<'v>(&self, value: &'v str) -> Cow<'v, str> {
        if value.is_ascii() {
            return Cow::Borrowed(value);
        }
        let translate = |letter: char| {
            if letter.is_ascii() {
                return letter;
            }
            self.representative(self.membership(letter)).unwrap_or(letter)
        };
        Cow::Owned(value.chars().map(translate).collect())
    }

    /// The memory of its tables.
    pub(super) fn bytes(&self) -> usize {
        self.classes.iter().map(|class| size_of_val(&**class)).sum()
    }

    /// The parser limits the depth.
    fn add_classes(&mut self, expression: &Hir) -> Option<()> {
        match expression.kind() {
            HirKind::Class(Class::Unicode(class)) => self.add_class(class),
            HirKind::Literal(literal) => {
                let text = std::str::from_utf8(&literal.0).ok()?;
                for letter in text.chars().filter(|letter| !letter.is_ascii()) {
                    self.add_class(&ClassUnicode::new([ClassUnicodeRange::new(letter, letter)]))?;
                }
                Some(())
            }
            other => other.subs().iter().try_for_each(|part| self.add_classes(part)),
        }
    }

    fn add_class(&mut self, class: &ClassUnicode) -> Option<()> {
        let mut beyond_ascii = ClassUnicode::new([ClassUnicodeRange::new(FIRST_BEYOND_ASCII, char::MAX)]);
        beyond_ascii.intersect(class);

        let ranges = beyond_ascii.ranges();
        if !ranges.is_empty() && !self.classes.iter().any(|known| **known == *ranges) {
            self.classes.push(ranges.into());
        }
        (self.classes.len() <= Membership::BITS as usize).then_some(())
    }

    fn membership(&self, letter: char) -> Membership {
        let mut membership = 0;
        for (bit, ranges) in self.classes.iter().enumerate() {
            let candidate = ranges.get(ranges.partition_point(|range| range.end() < letter));
            if candidate.is_some_and(|range| range.start() <= letter) {
                membership |= 1 << bit;
            }
        }
        membership
    }

    fn representative(&self, membership: Membership) -> Option<char> {
        self.representatives.iter().find(|(known, _)| *known == membership).map(|(_, letter)| *letter)
    }
}

const FIRST_BEYOND_ASCII: char = '\u{80}';
