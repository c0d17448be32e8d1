//! Finds the methods that the body of a POST names. Chooses the syntaxes in which servers may read it.

use http::{Method, header, request::Parts};

use super::{json::Json, methods::MethodSet, multipart::Multipart, urlencoded::UrlEncoded};
use crate::request::is_header_alias;

/// Reads a body piece by piece, in constant memory. A method is reported no later than with the piece that has its last
/// letter, so a server never gets all of it before it was judged.
#[derive(Debug, Default)]
pub struct FormScanner {
    urlencoded: Option<UrlEncoded>,
    multipart: Option<Multipart>,
    json: Option<Json>,
    /// What a body that cannot be read counts as naming.
    assumed: MethodSet,
}

impl FormScanner {
    /// Returns the scanner for the body of this request; `None` if no server looks for a method there.
    pub fn for_request(head: &Parts) -> Option<Self> {
        if !head.method.as_str().eq_ignore_ascii_case("POST") {
            return None;
        }

        let mut scanner = Self::default();
        // Servers differ in which of several fields they take.
        for (name, value) in &head.headers {
            if is_header_alias(name.as_str(), "content-type") {
                scanner.add_syntaxes(value.as_bytes());
            }
        }

        // Express unpacks a form before it reads it. No browser sends one like that.
        let encodings = head.headers.get_all(header::CONTENT_ENCODING);
        if scanner.urlencoded.is_some() && encodings.iter().any(|encoding| encoding != "identity") {
            for method in [Method::PUT, Method::PATCH, Method::DELETE] {
                scanner.assumed |= MethodSet::of(&method);
            }
        }

        // Rack takes a body without a type for a form.
        if !head.headers.contains_key(header::CONTENT_TYPE) {
            scanner.urlencoded = Some(UrlEncoded::default());
        }

        let has_syntax =
            scanner.urlencoded.is_some() || scanner.multipart.is_some() || scanner.json.is_some();
        has_syntax.then_some(scanner)
    }

    /// Reads the next piece, and returns the methods that it names. One may be reported again.
    pub fn feed(&mut self, piece: &[u8]) -> MethodSet {
        let mut named = self.assumed;
        if let Some(scanner) = &mut self.urlencoded {
            named |= scanner.feed(piece);
        }
        if let Some(scanner) = &mut self.multipart {
            named |= scanner.feed(piece);
        }
        if let Some(scanner) = &mut self.json {
            named |= scanner.feed(piece);
        }
        named
    }

    fn add_syntaxes(&mut self, content_type: &[u8]) {
        let has = |text: &str| after(content_type, text).is_some();

        if has("multipart/") {
            self.multipart = Some(Multipart::default());
        }
        // Rack falls back to this syntax if it finds no boundary.
        let lacks_boundary = has("multipart/") && !has_boundary(content_type);
        if has("urlencoded") || lacks_boundary || !has("/") {
            self.urlencoded = Some(UrlEncoded::default());
        }
        // Laravel looks for these anywhere in the field.
        if has("/json") || has("+json") {
            self.json = Some(Json::default());
        }
    }
}

fn has_boundary(content_type: &[u8]) -> bool {
    let Some(value) = after(content_type, "boundary=") else { return false };
    let value = value.strip_prefix(b"\"").unwrap_or(value);
    value.first().is_some_and(|byte| !b"\";,".contains(byte))
}

/// Returns what follows the first `text` in `value`, in any case.
fn after<'v>(value: &'v [u8], text: &str) -> Option<&'v [u8]> {
    let start = value.windows(text.len()).position(|window| window.eq_ignore_ascii_case(text.as_bytes()))?;
    value.get(start + text.len()..)
}
