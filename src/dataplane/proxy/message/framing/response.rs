//! Checks the head of an endpoint's response before the codec sees it (RFC 9112 §4, §5, §6). Pure.
//!
//! Old applications get more tolerance than clients, because the proxy writes its own head for the next hop. Unusual
//! heads are rewritten to one form, which hyper reads without doubt. Rejected is only what is no response, or
//! has a body that could be misread.

use std::borrow::Cow;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use memchr::memchr_iter;

use super::target::decimal;
use crate::message::names::OriginalNames;

/// Maximum size of a response head in bytes.
pub(crate) const MAX_RESPONSE_HEAD: usize = 400 * 1024;
/// Maximum number of its fields.
pub(crate) const MAX_RESPONSE_FIELDS: usize = 1000;

/// An incomplete head is parsed up to this size, to notice another protocol early.
const MAX_PARSED_EARLY: usize = 4 * 1024;
const TRANSFER_ENCODING: &[u8] = b"transfer-encoding";
const USUAL_CHUNKED: &[u8] = b"transfer-encoding: chunked\r\n";

/// What the received bytes start with.
#[derive(Debug)]
pub(super) enum Head {
    Incomplete,
    /// A final response that the codec gets as it is. `chunks_at` is the length of its head, if that announces chunks.
    Usual {
        chunks_at: Option<usize>,
    },
    /// A final response whose first `length` bytes are replaced by `head`.
    Rewritten {
        length: usize,
        head: Vec<u8>,
        is_chunked: bool,
    },
    /// An interim response of this length, which the codec does not get.
    Interim(usize, Box<Response<()>>),
}

/// Checks the first head in `bytes`. `is_to_head` says that it responds to HEAD.
///
/// # Errors
/// What is wrong, as soon as that is certain.
pub(super) fn check(bytes: &[u8], is_to_head: bool) -> Result<Head, &'static str> {
    let start = bytes.iter().take_while(|byte| matches!(byte, b'\r' | b'\n')).count();
    let mut is_usual = start == 0 && bytes.starts_with(b"HTTP/1.1 ") && bytes.get(9) != Some(&b'1');
    let (mut fields, mut is_chunked) = (0, false);
    for at in memchr_iter(b'\n', &bytes[start..]) {
        let (end, rest) = bytes.split_at(start + at + 1);
        let end = match rest {
            [b'\n', ..] => end.len() + 1,
            [b'\r', b'\n', ..] => end.len() + 2,
            _ => {
                fields += 1;
                if starts_with(rest, TRANSFER_ENCODING) {
                    is_usual &= !std::mem::replace(&mut is_chunked, true) && starts_with(rest, USUAL_CHUNKED);
                }
                is_usual &= !matches!(rest, [b' ' | b'\t', ..]);
                continue;
            }
        };
        return match () {
            () if end > MAX_RESPONSE_HEAD => Err("head is too large"),
            () if fields > MAX_RESPONSE_FIELDS => Err("too many headers"),
            () if is_usual => Ok(Head::Usual { chunks_at: is_chunked.then_some(end) }),
            () => check_unusual(&with_known_version(&bytes[start..end]), end, fields, is_to_head),
        };
    }
    if bytes.len() > MAX_RESPONSE_HEAD {
        return Err("head is too large");
    }
    if bytes.len() <= MAX_PARSED_EARLY {
        let head = with_known_version(&bytes[start..]);
        parse(&head, &mut httparse::Response::new(&mut vec![httparse::EMPTY_HEADER; fields + 1]))?;
    }
    Ok(Head::Incomplete)
}

/// Whether a head that was incomplete with `before` bytes has to be checked again. Keeps the work linear if a long head
/// arrives in many pieces.
pub(super) fn needs_check(bytes: &[u8], before: usize) -> bool {
    let added = &bytes[before.saturating_sub(2)..];
    let has_end =
        memchr_iter(b'\n', added).any(|at| matches!(added[at + 1..], [b'\n', ..] | [b'\r', b'\n', ..]));
    has_end || !(MAX_PARSED_EARLY..=MAX_RESPONSE_HEAD).contains(&bytes.len())
}

/// Replaces a later minor version by the latest known one (RFC 9110 §2.5).
fn with_known_version(head: &[u8]) -> Cow<'_, [u8]> {
    match head.strip_prefix(b"HTTP/1.") {
        Some([b'2'..=b'9', rest @ ..]) => Cow::Owned([b"HTTP/1.1", rest].concat()),
        _ => Cow::Borrowed(head),
    }
}

fn starts_with(bytes: &[u8], lower: &[u8]) -> bool {
    bytes.get(..lower.len()).is_some_and(|start| start.eq_ignore_ascii_case(lower))
}

fn parse<'a>(bytes: &'a [u8], parsed: &mut httparse::Response<'_, 'a>) -> Result<bool, &'static str> {
    let mut config = httparse::ParserConfig::default();
    config
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true);
    config.parse_response(parsed, bytes).map(|status| status.is_complete()).map_err(describe)
}

/// Returns the announced length, which may be repeated. `None` if there is none or if it is invalid.
pub(crate) fn announced_length(headers: &HeaderMap) -> Option<u64> {
    let values = headers.get_all(header::CONTENT_LENGTH).into_iter();
    let mut lengths = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    let first = decimal(lengths.next()?.trim_ascii())?;
    lengths.all(|length| decimal(length.trim_ascii()) == Some(first)).then_some(first)
}

/// Returns the text of a parser's error.
fn describe(error: httparse::Error) -> &'static str {
    match error {
        httparse::Error::HeaderName => "invalid header name",
        httparse::Error::HeaderValue => "invalid header value",
        httparse::Error::NewLine => "invalid line end",
        httparse::Error::Status => "invalid status",
        httparse::Error::Token => "invalid token",
        httparse::Error::TooManyHeaders => "too many headers",
        httparse::Error::Version => "invalid version",
    }
}

/// Checks a complete head with `lines` lines of fields, which ends at `end` of the received bytes.
fn check_unusual(head: &[u8], end: usize, lines: usize, is_to_head: bool) -> Result<Head, &'static str> {
    let mut fields = vec![httparse::EMPTY_HEADER; lines];
    let mut parsed = httparse::Response::new(&mut fields);
    if !parse(head, &mut parsed)? {
        return Err("incomplete head");
    }
    let status = StatusCode::from_u16(parsed.code.unwrap_or_default()).map_err(|_| "invalid status")?;
    if status.is_informational() && status != StatusCode::SWITCHING_PROTOCOLS {
        return Ok(Head::Interim(end, interim(status, parsed.headers)?));
    }
    let is_http10 = parsed.version == Some(0);
    let has_body = !is_to_head && !matches!(status.as_u16(), 101 | 204 | 304);
    let is_chunked = has_body && is_chunked(parsed.headers)?;
    if is_http10 && is_chunked && values(parsed.headers, "content-length").next().is_some() {
        return Err("transfer-encoding and content-length in HTTP/1.0");
    }
    // Always HTTP/1.1: after HTTP/1.0, hyper would send the next request as such, without a chunked body.
    let mut rewritten =
        format!("HTTP/1.1 {} {}\r\n", status.as_str(), parsed.reason.unwrap_or_default()).into_bytes();
    for field in parsed.headers.iter().filter(|field| !field.name.eq_ignore_ascii_case("transfer-encoding")) {
        rewritten.extend([field.name.as_bytes(), b": ", &unfold(field.value), b"\r\n"].concat());
    }
    if is_chunked {
        rewritten.extend_from_slice(b"Transfer-Encoding: chunked\r\n");
    }
    let keeps_alive =
        values(parsed.headers, "connection").any(|option| option.eq_ignore_ascii_case(b"keep-alive"));
    // Any transfer coding in HTTP/1.0 ends the connection (RFC 9112 §6.1).
    let has_coding = values(parsed.headers, "transfer-encoding").next().is_some();
    if is_http10 && status != StatusCode::SWITCHING_PROTOCOLS && (has_coding || !keeps_alive) {
        rewritten.extend_from_slice(b"Connection: close\r\n");
    }
    rewritten.extend_from_slice(b"\r\n");
    Ok(Head::Rewritten { length: end, head: rewritten, is_chunked })
}

/// Whether the body is chunked. Other codings are rejected: the proxy would remove their label, and not decode them.
fn is_chunked(fields: &[httparse::Header<'_>]) -> Result<bool, &'static str> {
    let mut is_chunked = false;
    // Field by field: gateways repeat `chunked` when they copy the field, and clients decode such a body once.
    for field in fields.chunks(1) {
        let mut is_in_field = false;
        for coding in values(field, "transfer-encoding") {
            if coding.eq_ignore_ascii_case(b"chunked") && !is_in_field {
                (is_chunked, is_in_field) = (true, true);
            } else if is_chunked || !coding.eq_ignore_ascii_case(b"identity") {
                // After `chunked`, even `identity` makes some readers look for chunks and others for the end of the stream.
                return Err("unsupported transfer-encoding");
            }
        }
    }
    Ok(is_chunked)
}

/// Returns the elements of a list, which may be empty (RFC 9110 §5.6.1.2).
fn values<'a>(fields: &'a [httparse::Header<'a>], name: &'a str) -> impl Iterator<Item = &'a [u8]> {
    let lists = fields.iter().filter(move |field| field.name.eq_ignore_ascii_case(name));
    let elements = lists.flat_map(|field| field.value.split(|byte| *byte == b',')).map(<[u8]>::trim_ascii);
    elements.filter(|element| !element.is_empty())
}

/// Joins the lines of a folded value with spaces (RFC 9112 §5.2).
fn unfold(value: &[u8]) -> Vec<u8> {
    let lines = value.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).filter(|line| !line.is_empty());
    lines.collect::<Vec<_>>().join(&b' ')
}

fn interim(status: StatusCode, fields: &[httparse::Header<'_>]) -> Result<Box<Response<()>>, &'static str> {
    let (mut response, mut names) = (Box::new(Response::new(())), OriginalNames::default());
    *response.status_mut() = status;
    for field in fields {
        let name = HeaderName::from_bytes(field.name.as_bytes()).map_err(|_| "invalid header name")?;
        let value = HeaderValue::try_from(unfold(field.value)).map_err(|_| "invalid header value")?;
        names.add(&name, Bytes::copy_from_slice(field.name.as_bytes()));
        response.headers_mut().append(name, value);
    }
    response.extensions_mut().insert(names);
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the head that the codec gets.
    fn passed(head: &str) -> Result<String, &'static str> {
        match check(head.as_bytes(), false)? {
            Head::Usual { .. } => Ok(head.to_owned()),
            Head::Rewritten { length, head: rewritten, .. } if length == head.len() => {
                Ok(String::from_utf8(rewritten).unwrap())
            }
            other => panic!("{head:?}: {other:?}"),
        }
    }

    #[test]
    fn unusual_heads_are_rewritten_to_one_form() {
        for (sent, fields) in [
            ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked,\r\n\r\n", "Transfer-Encoding: chunked\r\n"),
            (
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n",
                "Transfer-Encoding: chunked\r\n",
            ),
            ("HTTP/1.1 200 OK\r\nTransfer-Encoding: identity\r\n\r\n", ""),
            ("\r\nHTTP/1.1 200 OK\nA : b\r\n\t c\n\n", "A: b c\r\n"),
            (
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: identity, chunked\r\n\r\n",
                "Transfer-Encoding: chunked\r\n",
            ),
            ("HTTP/1.2 200 OK\r\n\r\n", ""),
            ("\r\nHTTP/1.9 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n", "Transfer-Encoding: chunked\r\n"),
            (
                "HTTP/1.0 200 OK\r\nConnection: keep-alive\r\nTransfer-Encoding: identity\r\n\r\n",
                "Connection: keep-alive\r\nConnection: close\r\n",
            ),
            ("HTTP/1.0 200 OK\r\n\r\n", "Connection: close\r\n"),
            ("HTTP/1.0 200 OK\r\nConnection: Keep-Alive\r\n\r\n", "Connection: Keep-Alive\r\n"),
            (
                "HTTP/1.0 200 OK\r\ntransfer-encoding: chunked\r\n\r\n",
                "Transfer-Encoding: chunked\r\nConnection: close\r\n",
            ),
        ] {
            assert_eq!(passed(sent), Ok(format!("HTTP/1.1 200 OK\r\n{fields}\r\n")), "{sent:?}");
        }
    }

    #[test]
    fn a_body_that_could_be_misread_is_rejected() {
        for head in [
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked, chunked\r\n\r\n",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip\r\n\r\n",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked, identity\r\n\r\n",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: identity\r\n\r\n",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n , gzip\r\n\r\n",
            "HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\nContent-Length: 1\r\n\r\n",
        ] {
            assert!(passed(head).is_err(), "{head:?}");
            assert!(check(head.as_bytes(), true).is_ok(), "a response to HEAD has no body: {head:?}");
        }
    }

    #[test]
    fn another_protocol_is_rejected_at_its_first_bytes() {
        for start in [
            "2",
            "220 ready\r\n",
            "SSH-2.0",
            "HTTP/2.0 200",
            "HTTP/1.20 200",
            "HTTP/1.1 ok",
            "HTTP/1.1 200 OK\r\n{\"a\"",
        ] {
            assert!(check(start.as_bytes(), false).is_err(), "{start:?}");
        }
        let head = b"\r\nHTTP/1.2 200 OK\r\nA: b\r\n c\r\n\r\n";
        for cut in 0..head.len() {
            assert!(matches!(check(&head[..cut], false), Ok(Head::Incomplete)), "{cut}");
        }
    }

    #[test]
    fn a_head_is_limited_in_size_and_fields() {
        let with_fields = |count| format!("HTTP/1.1 200 OK\r\n{}\r\n", "A: b\r\n".repeat(count));
        assert!(passed(&with_fields(MAX_RESPONSE_FIELDS)).is_ok());
        assert_eq!(passed(&with_fields(MAX_RESPONSE_FIELDS + 1)), Err("too many headers"));
        assert_eq!(
            passed(&format!("HTTP/1.1 200 OK\r\nA: {}", "b".repeat(MAX_RESPONSE_HEAD))),
            Err("head is too large")
        );
    }
}
