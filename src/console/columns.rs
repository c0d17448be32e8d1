//! Text tables with aligned columns, and the words in them.

use super::admin::printable;

/// Formats `rows` under `heading`, with two spaces between columns and no trailing spaces.
pub fn format_columns<const N: usize>(
    heading: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let lines: Vec<[String; N]> = [heading.map(str::to_owned)].into_iter().chain(rows).collect();
    let width = |at: usize| lines.iter().map(|line| line[at].chars().count()).max().unwrap_or_default();
    let widths: [usize; N] = std::array::from_fn(width);
    let line = |words: &[String; N]| {
        let padded = words.iter().zip(widths).map(|(word, width)| format!("{word:<width$}"));
        padded.collect::<Vec<_>>().join("  ").trim_end().to_owned() + "\n"
    };
    lines.iter().map(line).collect()
}

/// Formats a table below a title; empty without rows.
pub fn section<const N: usize>(
    title: &str,
    heading: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let mut rows = rows.into_iter().peekable();
    if rows.peek().is_none() {
        String::new()
    } else {
        format!("\n{title}:\n{}", format_columns(heading, rows))
    }
}

/// Returns a text in printable form, or `-` if it is empty.
pub fn cell(text: impl AsRef<str>) -> String {
    let text = text.as_ref();
    or_dash((!text.is_empty()).then(|| printable(text)))
}

/// Like [`cell`], for a text that may be missing.
pub fn optional_cell(text: Option<impl AsRef<str>>) -> String {
    text.map_or_else(|| cell(""), cell)
}

/// Returns `-` for a missing value.
pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Joins words with commas; returns `-` if there are none.
pub fn words(words: impl Iterator<Item = String>) -> String {
    let words: Vec<String> = words.collect();
    if words.is_empty() { "-".to_owned() } else { words.join(",") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_longest_word() {
        let rows = [["é".to_owned(), "x".to_owned()], ["longer".to_owned(), "-".to_owned()]];
        assert_eq!(format_columns(["A", "B"], rows), "A       B\né       x\nlonger  -\n");
        assert_eq!(format_columns(["A", "B"], []), "A  B\n");
    }

    #[test]
    fn control_characters_in_a_response_are_not_printed() {
        assert_eq!(cell("a\u{1b}[2Jb"), "a [2Jb");
        assert_eq!((optional_cell(None::<&str>), cell("")), ("-".to_owned(), "-".to_owned()));
    }
}
