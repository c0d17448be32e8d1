//! Texts of a response as cells of a table.

use outrigger_console::{admin::printable, columns::or_dash};

/// Returns a text in printable form, or `-` if it is empty.
pub(super) fn cell(text: impl AsRef<str>) -> String {
    optional_cell(Some(text))
}

/// Like [`cell`]; also `-` if the text is missing.
pub(super) fn optional_cell(text: Option<impl AsRef<str>>) -> String {
    or_dash(text.as_ref().map(AsRef::as_ref).filter(|text| !text.is_empty()).map(printable))
}
