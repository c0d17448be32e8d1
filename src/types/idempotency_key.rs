//! The header `Idempotency-Key` (draft-ietf-httpapi-idempotency-key-header), which identifies repeated requests.

use http::{HeaderMap, HeaderName};

/// Name of the header.
pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// Maximum length of a key, in bytes.
const MAX_KEY_LEN: usize = 256;

/// The header is present but has no valid key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`Idempotency-Key` must occur once and have 1 to 256 visible ASCII characters")]
pub struct InvalidKey;

/// Returns the key of a request, with or without quotation marks in the header; `None` without the header.
///
/// # Errors
/// The key is empty, too long, not visible ASCII, or given twice.
pub fn idempotency_key(headers: &HeaderMap) -> Result<Option<&str>, InvalidKey> {
    let mut all = headers.get_all(IDEMPOTENCY_KEY).iter();
    let Some(value) = all.next() else { return Ok(None) };
    let text = value.to_str().unwrap_or_default().trim();
    let text = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(text);
    let is_key = (1..=MAX_KEY_LEN).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'"');
    if is_key && all.next().is_none() { Ok(Some(text)) } else { Err(InvalidKey) }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn a_key_may_be_quoted_or_unquoted() {
        let read = |values: &[&str]| {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append(IDEMPOTENCY_KEY, HeaderValue::from_str(value).unwrap());
            }
            idempotency_key(&headers).map(|key| key.map(str::to_owned))
        };
        assert_eq!((read(&[]), read(&["a-1"])), (Ok(None), Ok(Some("a-1".to_owned()))));
        assert_eq!(read(&["\"a-1\""]), read(&["a-1"]));
        for wrong in [&["a", "b"][..], &[""], &["a b"], &["\"\""], &[&*"x".repeat(257)]] {
            assert_eq!(read(wrong), Err(InvalidKey), "{wrong:?}");
        }
    }
}
