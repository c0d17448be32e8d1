//! Characters that cannot be seen, or that look like the spaces, punctuation and letters of YAML. Word processors and web
//! pages insert them. They can be part of a text, so they are kept, but named next to errors.

use std::ops::Range;

use super::{
    codes,
    report::{Report, warning},
    tree::{Content, Node, Scalar},
};

/// Describes the character that has most likely caused the error at `span`: one in the quoted text there, else the nearest
/// one outside of comments and quotation marks.
pub(super) fn describe_near(text: &str, span: Range<usize>) -> Option<String> {
    let (at, lookalike) = find_in_quoted(text, span.clone()).or_else(|| find_near(text, span.start))?;
    let before = &text[..at];
    let line = before.matches('\n').count() + 1;
    let column = before.chars().rev().take_while(|character| *character != '\n').count() + 1;
    let Lookalike { name, advice, .. } = lookalike;
    let code = u32::from(text[at..].chars().next()?);
    Some(format!("line {line}, column {column} has {name} (U+{code:04X}); {advice}"))
}

/// Returns whether a reader would overlook the character, or take it for a space.
pub(super) fn is_invisible(character: char) -> bool {
    lookalike(character).is_some_and(|found| found.is_invisible)
}

/// Warns about values that start or end with such a character, such as `“secret”`, because it is part of the value.
pub(super) fn warn(node: &Node, report: &mut Report) {
    match &node.content {
        Content::Scalar(Scalar { text, plain: true, .. }) => {
            let ends = [text.chars().next(), text.chars().next_back()];
            if let Some(Lookalike { name, advice, .. }) = ends.into_iter().flatten().find_map(lookalike) {
                warning(codes::LOOKALIKE, node.span, format!("the value contains {name}"))
                    .help(format!("{advice}, or put the whole value between `\"`"))
                    .add_to(report);
            }
        }
        Content::Scalar(_) => {}
        Content::List(items) => items.iter().for_each(|item| warn(item, report)),
        Content::Map(entries) => entries.iter().for_each(|entry| warn(&entry.value, report)),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Lookalike {
    name: &'static str,
    advice: &'static str,
    is_invisible: bool,
}

/// A character with its offset in bytes.
type Found = (usize, Lookalike);

fn find_in_quoted(text: &str, span: Range<usize>) -> Option<Found> {
    let start = span.start;
    let quoted = text.get(span)?;
    if !quoted.starts_with(['"', '\'']) || quoted.len() > MAX_LINE {
        return None;
    }
    quoted.char_indices().find_map(|(at, _)| Some((start + at, lookalike_at(quoted, at)?)))
}

/// Searches the line of `at`, the lines before it, and the lines after it. The parser may stop several lines after a
/// character that has turned a blank line or a comment into text, or report the value that such a line continues.
fn find_near(text: &str, at: usize) -> Option<Found> {
    let own_start = line_start(text.get(..at)?);
    let search = |start: usize| {
        let line = text[start..].lines().next()?;
        find_in_line(line).map(|(offset, found)| (start + offset, found))
    };
    let previous = |start: &usize| start.checked_sub(1).map(|end| line_start(&text[..end]));
    let next = |start: &usize| text[*start..].find('\n').map(|end| start + end + 1);
    let before = std::iter::successors(Some(own_start), previous).take(MAX_DISTANCE);
    let after = std::iter::successors(next(&own_start), next).take(MAX_DISTANCE);
    // The reader sees the other characters, and farther away they are more likely part of a text.
    let has_content = |start: &usize| !text[*start..].trim_start_matches(' ').starts_with(['#', '\r', '\n']);
    let adjacent = search(own_start).or_else(|| before.clone().skip(1).find(has_content).and_then(search));
    adjacent.or_else(|| before.chain(after).filter_map(search).find(|(_, found)| found.is_invisible))
}

/// Returns where the last line of `text` starts.
fn line_start(text: &str) -> usize {
    text.rfind('\n').map_or(0, |end| end + 1)
}

/// Returns the first of these characters in a line, outside of comments and quotation marks.
fn find_in_line(line: &str) -> Option<Found> {
    if line.len() > MAX_LINE {
        return None;
    }
    // These end a comment or a quoted text for some parsers, or are allowed nowhere.
    let is_never_text =
        |character: char| character.is_control() || matches!(character, '\u{2028}' | '\u{2029}' | '\u{feff}');
    let mut never_text = line.char_indices().filter(|(_, character)| is_never_text(*character));
    if let Some(found) = never_text.find_map(|(at, character)| Some((at, lookalike(character)?))) {
        return Some(found);
    }
    let mut quote = None;
    let mut last = ' ';
    for (at, character) in line.char_indices() {
        match (quote, character) {
            (Some(open), _) if open == character => quote = None,
            (Some(_), _) => {}
            (None, '#') if last.is_whitespace() => return None,
            // A quotation mark that is not closed may have a typographic partner.
            (None, '"' | '\'') if !last.is_alphanumeric() && line[at + 1..].contains(character) => {
                quote = Some(character);
            }
            (None, _) => {
                if let Some(found) = lookalike_at(line, at) {
                    return Some((at, found));
                }
            }
        }
        last = character;
    }
    None
}

/// Like [`lookalike`], but also finds a letter of another alphabet in a Latin word.
fn lookalike_at(text: &str, at: usize) -> Option<Lookalike> {
    let mut rest = text[at..].chars();
    let character = rest.next()?;
    let name = match character {
        '\u{391}'..='\u{3c9}' => "a Greek letter",
        '\u{400}'..='\u{4ff}' => "a Cyrillic letter",
        '\u{fb00}'..='\u{fb06}' => "a ligature",
        _ => return lookalike(character),
    };
    let neighbours = [text[..at].chars().next_back(), rest.next()];
    let is_in_latin_word = neighbours.iter().flatten().any(char::is_ascii_alphabetic);
    is_in_latin_word.then_some(Lookalike { name, advice: "type the word again", is_invisible: false })
}

fn lookalike(character: char) -> Option<Lookalike> {
    let invisible = |name, advice| Some(Lookalike { name, advice, is_invisible: true });
    let visible = |name, advice| Some(Lookalike { name, advice, is_invisible: false });
    match character {
        ' ' | '\t' | '\r' | '\n' => None,
        '\u{a0}' => invisible("a non-breaking space", "write a space"),
        '\u{2007}' => invisible("a figure space", "write a space"),
        '\u{202f}' => invisible("a narrow non-breaking space", "write a space"),
        '\u{3000}' => invisible("a wide space", "write a space"),
        '\u{85}' | '\u{2028}' | '\u{2029}' => {
            invisible("a line separator", "write a line break, or delete it")
        }
        _ if character.is_control() => invisible("a control character", "delete it"),
        _ if character.is_whitespace() => invisible("a typographic space", "write a space"),
        '\u{ad}' => invisible("a soft hyphen", "delete it"),
        '\u{34f}'
        | '\u{61c}'
        | '\u{180e}'
        | '\u{2800}'
        | '\u{3164}'
        | '\u{feff}'
        | '\u{fffc}'
        | '\u{200b}'..='\u{200f}'
        | '\u{202a}'..='\u{202e}'
        | '\u{2060}'..='\u{206f}' => invisible("an invisible character", "delete it"),
        '\u{201c}'..='\u{201f}' | '\u{2033}' | '\u{ab}' | '\u{bb}' => {
            visible("a typographic quotation mark", "write `\"`")
        }
        '\u{2018}'..='\u{201b}' | '\u{2032}' | '\u{b4}' => {
            visible("a typographic quotation mark", "write `'`")
        }
        '\u{2010}'..='\u{2015}' => visible("a dash", "write `-`"),
        '\u{2212}' => visible("a minus sign", "write `-`"),
        '\u{2022}' => visible("a bullet", "write `-`"),
        '\u{ff1a}' => visible("a wide colon", "write `:`"),
        '\u{2236}' | '\u{a789}' => visible("a sign that looks like a colon", "write `:`"),
        '\u{2044}' | '\u{2215}' => visible("a sign that looks like a slash", "write `/`"),
        // Without the wide `!`, `?` and parentheses, which end Chinese and Japanese sentences.
        '\u{ff02}'..='\u{ff07}' | '\u{ff0a}'..='\u{ff1e}' | '\u{ff20}'..='\u{ff5e}' => {
            visible("a wide character", "write it in ASCII")
        }
        _ => None,
    }
}

/// Longer lines are generated by programs, and searching them for each error would be slow.
const MAX_LINE: usize = 2000;
/// Lines that are searched in each direction; enough for a long comment between the cause and the error.
const MAX_DISTANCE: usize = 30;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ProcessEnvironment, Style, parse};

    const FILE: &str = "\
service:
  # the application
  name: web

  address: \"192.0.2.1:8080\"
mtls: { mode: disabled }
routes:
  # all requests

  - service: api
    timeout: 5s
services:
  api:
    endpoints: [10.0.0.1:80, 10.0.0.2:80]
";

    fn errors(text: &str) -> Option<String> {
        parse("a.yaml", text, &ProcessEnvironment).err().map(|errors| errors.render_text(Style::Plain))
    }

    #[test]
    fn an_invisible_character_is_named_wherever_it_causes_an_error() {
        for character in
            ['\u{a0}', '\u{ad}', '\u{2009}', '\u{200b}', '\u{200e}', '\u{2028}', '\u{feff}', '\u{1b}']
        {
            let code = format!("(U+{:04X})", u32::from(character));
            for at in 0..=FILE.len() {
                let text = format!("{}{character}{}", &FILE[..at], &FILE[at..]);
                if let Some(errors) = errors(&text) {
                    assert!(errors.contains(&code), "{text:?}\n{errors}");
                }
            }
        }
    }

    #[test]
    fn a_character_that_replaces_the_one_that_it_resembles_is_named() {
        for (plain, other) in [
            (' ', '\u{a0}'),
            ('-', '\u{2011}'),
            (':', '\u{ff1a}'),
            (',', '\u{ff0c}'),
            ('"', '\u{201d}'),
            ('o', '\u{43e}'),
        ] {
            let code = format!("(U+{:04X})", u32::from(other));
            for (at, _) in FILE.match_indices(plain) {
                let text = format!("{}{other}{}", &FILE[..at], &FILE[at + 1..]);
                if let Some(errors) = errors(&text) {
                    assert!(errors.contains(&code), "{text:?}\n{errors}");
                }
            }
        }
    }

    #[test]
    fn an_unknown_key_shows_its_invisible_characters() {
        let errors = errors(&FILE.replace("timeout:", "timeout\u{a0}:")).unwrap();
        assert!(errors.contains("unknown key `timeout\\u{a0}`"), "{errors}");
        assert!(errors.contains("line 11, column 12 has a non-breaking space (U+00A0)"), "{errors}");
    }

    #[test]
    fn a_visible_character_is_named_only_for_its_own_line_and_the_next() {
        let text = "a: 1\nb: \u{2013}2\nc: 3\nd: 4\n";
        for at in [5, 13] {
            let named = describe_near(text, at..at).unwrap();
            assert!(named.starts_with("line 2, column 4 has a dash (U+2013)"), "{named}");
        }
        assert_eq!(describe_near(text, 0..1), None);
        assert_eq!(describe_near(text, 18..19), None);
    }

    #[test]
    fn comments_quoted_texts_and_other_languages_may_have_any_character() {
        for line in [
            "a: 1 # \u{201c}one\u{201d}",
            "body: \"10\u{a0}\u{20ac}\"",
            "body: 'a \u{2013} b'",
            "plain: it's",
            "body: \u{43d}\u{435}\u{442}",
        ] {
            assert_eq!(find_in_line(line), None, "{line}");
        }
        assert_eq!(find_in_line("name: \u{201c}web\u{201d}").map(|(at, _)| at), Some(6));
    }
}
