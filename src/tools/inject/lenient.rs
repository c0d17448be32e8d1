//! kubectl takes some text that is not YAML, and that our parser rejects: any indentation inside `[…]`, `{…}` and quotes,
//! a tab after a colon, a lone `-` in a list, `\'`, and a comment without a space before it. This rewrites it in one pass.

/// Returns `text` with the same meaning and the same line numbers. `None` if that would be too long.
pub(crate) fn repair(text: &str) -> Option<String> {
    let mut repair = Repair { rest: text, done: String::new(), parent: 0 };
    while !repair.rest.is_empty() {
        repair.line();
    }
    (repair.done.len() < MAX_LENGTH).then_some(repair.done)
}

struct Repair<'a> {
    rest: &'a str,
    done: String,
    /// The column of the last key or dash. The lines of its value must begin to the right of it.
    parent: usize,
}

impl Repair<'_> {
    /// Copies a line, and the further lines of a value that begins in it.
    fn line(&mut self) {
        let start = self.rest.len();
        // Where the key would begin, if a colon follows.
        let mut key = None;
        loop {
            self.copy_while(|c| matches!(c, ' ' | '\t' | '\r'));
            let column = start - self.rest.len();
            match self.rest.as_bytes() {
                [] | [b'\n' | b'#', ..] => return self.copy_line(),
                [b'-', b'-', b'-', next, ..] if column == 0 && next.is_ascii_whitespace() => self.copy(3),
                [b'-' | b'?' | b':', next, ..] if next.is_ascii_whitespace() => {
                    self.parent = key.take().unwrap_or(column);
                    self.indicator();
                }
                [b'|' | b'>', ..] => {
                    self.copy_while(|c| c != '#' && c != '\n');
                    self.space_before_comment();
                    return self.copy_scalar_lines();
                }
                [first, ..] => {
                    key.get_or_insert(column);
                    match first {
                        b'&' | b'!' | b'*' => self.copy_while(|c| !c.is_ascii_whitespace()),
                        b'"' | b'\'' => self.quoted(),
                        b'[' | b'{' => self.flow(),
                        _ => {
                            self.copy(plain_length(self.rest, b"\n"));
                            if !self.rest.starts_with(':') {
                                return self.copy_scalar_lines();
                            }
                        }
                    }
                }
            }
        }
    }

    /// Copies from an opening bracket to its closing one.
    fn flow(&mut self) {
        let mut depth = 0_usize;
        while let Some(first) = self.rest.bytes().next() {
            match first {
                b'[' | b'{' | b']' | b'}' => {
                    depth = if matches!(first, b'[' | b'{') { depth + 1 } else { depth - 1 };
                    self.copy(1);
                    if depth == 0 {
                        return self.space_before_comment();
                    }
                }
                b'"' | b'\'' => self.quoted(),
                b'#' => {
                    self.done.push(' ');
                    self.copy_while(|c| c != '\n');
                }
                b':' => self.indicator(),
                b'&' | b'!' | b'*' => self.copy_while(|c| !c.is_ascii_whitespace() && !",[]{}".contains(c)),
                b',' | b' ' | b'\t' | b'\r' | b'\n' => self.copy_indented(1),
                _ => {
                    let length = plain_length(self.rest, b",[]{}");
                    if &self.rest[..length] == "-" {
                        self.done.push_str("\"-\"");
                        self.rest = &self.rest[1..];
                    } else {
                        self.copy_indented(length);
                        // The parser also rejects a dash as the last of several words.
                        self.done.extend(self.done.ends_with('-').then_some(' '));
                    }
                }
            }
        }
    }

    /// Copies from an opening quote to its closing one. A `''` counts as two strings, which comes to the same.
    fn quoted(&mut self) {
        let (quote, mut at) = (self.rest.as_bytes()[0], 1);
        while let [next, further @ ..] = &self.rest.as_bytes()[at..] {
            match (quote, *next, further.first()) {
                // kubectl takes this for an apostrophe.
                (b'"', b'\\', Some(b'\'')) => {
                    self.copy_indented(at);
                    (self.rest, at) = (&self.rest[1..], 0);
                }
                (b'"', b'\\', Some(_)) => at += 2,
                _ if *next == quote => break,
                _ => at += 1,
            }
        }
        self.copy_indented(self.rest.len().min(at + 1));
        self.space_before_comment();
    }

    fn indicator(&mut self) {
        self.copy(1);
        self.done.extend(self.rest.starts_with('\t').then_some(' '));
    }

    fn space_before_comment(&mut self) {
        self.done.extend(self.rest.starts_with('#').then_some(' '));
    }

    /// Copies the rest of the line, and the following ones that belong to the same scalar. They may contain anything.
    fn copy_scalar_lines(&mut self) {
        self.copy_line();
        while let Some(line) = self.rest.lines().next()
            && (line.trim().is_empty() || line.len() - line.trim_start_matches(' ').len() > self.parent)
        {
            self.copy_line();
        }
    }

    /// Copies `length` bytes, and moves each line that begins in them to the right of the parent.
    fn copy_indented(&mut self, length: usize) {
        let (text, rest) = self.rest.split_at(length);
        for line in text.split_inclusive('\n') {
            self.done.push_str(line);
            if line.ends_with('\n') && self.done.len() < MAX_LENGTH {
                self.done.extend(std::iter::repeat_n(' ', self.parent + 2));
            }
        }
        self.rest = rest;
    }

    fn copy_line(&mut self) {
        self.copy(self.rest.find('\n').map_or(self.rest.len(), |at| at + 1));
    }

    fn copy_while(&mut self, matches: impl Fn(char) -> bool) {
        self.copy(self.rest.find(|c| !matches(c)).unwrap_or(self.rest.len()));
    }

    fn copy(&mut self, length: usize) {
        let (text, rest) = self.rest.split_at(length);
        self.done.push_str(text);
        self.rest = rest;
    }
}

/// The length of the scalar without quotes at the start of `text`, at least one byte. It ends before the colon of a key, a
/// comment, or one of `ends`.
fn plain_length(text: &str, ends: &[u8]) -> usize {
    let bytes = text.as_bytes();
    let is_end = |at: &usize| match bytes[*at] {
        b':' => bytes.get(at + 1).is_none_or(u8::is_ascii_whitespace),
        b'#' => bytes[at - 1].is_ascii_whitespace(),
        byte => ends.contains(&byte),
    };
    (1..bytes.len()).find(is_end).unwrap_or(bytes.len())
}

const MAX_LENGTH: usize = 64 << 20;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::read::yaml;

    #[test]
    fn lines_in_brackets_and_quotes_may_have_any_indentation() {
        for (value, expected) in [
            ("[\n    \"a\",\n  ]", json!(["a"])),
            ("[a,\n  b,\n c]", json!(["a", "b", "c"])),
            ("{\n  a: b\n  }", json!({ "a": "b" })),
            ("'{ä''\n\n  }'", json!("{ä'\n}")),
            ("\"a\\\"\\\n b\"", json!("a\"b")),
        ] {
            let node = yaml(&format!("list:\n- 'ü': {value}\n  next: |\n    text\n")).unwrap();
            assert_eq!(json!(node), json!({ "list": [{ "ü": expected, "next": "text\n" }] }), "{value}");
        }
    }

    #[test]
    fn tabs_dashes_and_comments_are_read_as_by_kubectl() {
        for (value, expected) in [
            ("\tb", json!("b")),
            ("\t{a:\t-1}", json!({ "a": -1 })),
            (" \"b\\'c\\\\'\"", json!("b'c\\'")),
            (" |#c\n b", json!("b\n")),
            (" [cat, -]", json!(["cat", "-"])),
            (" [-, {a: -}]", json!(["-", { "a": "-" }])),
            (" [a,# it's\n'b'#]\n]#c", json!(["a", "b"])),
        ] {
            assert_eq!(json!(yaml(&format!("a:{value}\n")).unwrap()), json!({ "a": expected }), "{value}");
        }
        assert_eq!(yaml("[it's, cat -]").unwrap().items()[1].as_str(), "cat -");
    }

    #[test]
    fn a_repair_leaves_the_text_of_scalars_alone() {
        let scalars = "a:\n- b: &x |\n    c:\t[-]\n\n    'd\n  e: f\n    [-] \"g\n- >\n h:\t{\n- 'i:\t[-]'\n";
        let repaired = yaml(&format!("{scalars}z:\tb\n")).unwrap();
        assert_eq!((&repaired["a"], repaired["z"].as_str()), (&yaml(scalars).unwrap()["a"], "b"));
    }

    #[test]
    fn any_number_of_lines_can_be_repaired() {
        let lists: String = (0..1000).map(|n| format!("  a{n}: [\n b,\n]\n")).collect();
        assert_eq!(yaml(&format!("all:\n{lists}")).unwrap()["all"].entries().len(), 1000);
    }

    #[test]
    fn a_missing_bracket_or_quote_stays_an_error() {
        for value in ["[a,", "'a"] {
            assert!(yaml(&format!("spec:\n  args: {value}\n  image: b\nkind: c\n")).is_err(), "{value}");
        }
    }
}
