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

/// Like [`format_columns`], for a last column of free text. A text that would make its row too wide goes below it.
pub fn format_explained<const N: usize>(
    heading: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let rows: Vec<[String; N]> = rows.into_iter().collect();
    let table = format_columns(heading, rows.clone());
    let texts = [""].into_iter().chain(rows.iter().filter_map(|row| Some(row.last()?.trim_end())));
    let fit = |(line, text): (&str, &str)| match line.strip_suffix(text) {
        Some(start) if line.chars().count() > MAX_WIDTH => {
            format!("{}\n{}", start.trim_end(), wrap("  ", text))
        }
        _ => format!("{line}\n"),
    };
    table.lines().zip(texts.chain(std::iter::repeat(""))).map(fit).collect()
}

/// Rows and columns, if the output is a terminal that knows them.
pub fn terminal_size() -> Option<(usize, usize)> {
    let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok()?;
    (size.ws_row > 2 && size.ws_col > 2).then(|| (size.ws_row.into(), size.ws_col.into()))
}

/// The width of running text: less in a narrow terminal.
pub fn text_width() -> usize {
    TERMINAL_WIDTH.get().map_or(TEXT_WIDTH, |columns| TEXT_WIDTH.min(*columns))
}

/// Lets running text fit the terminal from now on. Tests do not call it, so their texts do not depend on one.
pub fn fit_terminal() {
    TERMINAL_WIDTH.get_or_init(|| terminal_size().map_or(TEXT_WIDTH, |(_, columns)| columns));
}

static TERMINAL_WIDTH: std::sync::OnceLock<usize> = std::sync::OnceLock::new();

/// Breaks `text` into lines between words. The first line starts with `label`, the others with as many spaces.
/// Commands in backticks stay whole, so that they can be copied.
pub fn wrap(label: &str, text: &str) -> String {
    let (indent, width) = (label.chars().count(), text_width());
    let mut lines: Vec<String> = Vec::new();
    let mut is_quoted = false;
    let words = text.split(|character: char| {
        is_quoted ^= character == '`';
        character.is_whitespace() && !is_quoted
    });
    for word in words.filter(|word| !word.is_empty()) {
        match lines.last_mut() {
            Some(line) if line.chars().count() + word.chars().count() < width => {
                line.extend([" ", word]);
            }
            Some(_) => lines.push(format!("{:indent$}{word}", "")),
            None => lines.push(format!("{label}{word}")),
        }
    }
    lines.into_iter().map(|line| line + "\n").collect()
}

/// Formats a table with a last column of free text below a title; empty without rows.
pub fn section<const N: usize>(
    title: &str,
    heading: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let mut rows = rows.into_iter().peekable();
    if rows.peek().is_none() {
        String::new()
    } else {
        format!("\n{title}:\n{}", format_explained(heading, rows))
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

/// Returns the common word for a state of the admin API, whose values cannot change.
pub fn state_cell(state: &str) -> String {
    cell(match state {
        "elsewhere" => "not-applicable",
        "quarantined" => "rejected",
        "silent" => "no-response",
        "thinned" => "reduced",
        "untold" => "older-version",
        // A phrase may have names in it.
        phrase if phrase.contains(' ') => return cell(phrase),
        other => other,
    })
    .replace('_', "-")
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

/// Fits a terminal on a laptop.
const MAX_WIDTH: usize = 120;
/// Width of running text.
const TEXT_WIDTH: usize = 100;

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

    #[test]
    fn a_long_explanation_goes_below_its_row_and_loses_no_word() {
        let rows = [["a".to_owned(), "größe ".repeat(50)], ["b".to_owned(), "short".to_owned()]];
        let table = format_explained(["NAME", "WHY"], rows);
        assert!(
            table.starts_with("NAME  WHY\na\n  größe größe") && table.ends_with("größe\nb     short\n"),
            "{table}"
        );
        assert!(table.lines().all(|line| line.chars().count() <= MAX_WIDTH), "{table}");
        assert_eq!(table.matches("größe").count(), 50);
    }
}
