//! Keeps the spelling of field names where hyper's own settings do not: across HTTP/2 between two sidecars, and in names
//! that carry the keys of an object's metadata. Trailers and interim responses are spelled in `names`.
//!
//! hyper has the original names of a head in a private extension. The only way to create one is to let hyper parse a head,
//! and the only way to read one is to let hyper write a head. Both happen here, on a connection in memory, and only for
//! the messages that need it.

use std::{
    future::poll_fn,
    io,
    pin::{Pin, pin},
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use http::{Extensions, HeaderMap, HeaderName, HeaderValue, Request, header};
use http_body_util::Empty;
use hyper::{client::conn::http1::Builder, rt::ReadBufCursor};
use tokio::task::unconstrained;

use outrigger_snapshot::listeners::message::HeaderCase;

/// The field in which a sidecar lists, with commas, the names that are not spelled like `Content-Type`. In a request it
/// also asks for such a list in the response, so that a sidecar that does not know the field never gets one there.
pub(super) const SPELLING: HeaderName = HeaderName::from_static("x-outrigger-spelling");

/// The value of [`SPELLING`], as an extension of the head that had it.
#[derive(Clone)]
pub(super) struct ListedNames(pub(super) HeaderValue);

/// Lists the original names of a head for the next sidecar. Names that do not fit into the list lose their spelling.
pub(crate) fn announce(extensions: &Extensions, headers: &mut HeaderMap) {
    let mut probe = Request::new(Empty::new());
    *probe.extensions_mut() = extensions.clone();
    apply(HeaderCase::Preserve, headers, probe.extensions_mut());
    // A cleaned request has no `Host`.
    for name in headers.iter().map(|(name, _)| name).take(MAX_NAMES).chain([&header::HOST]) {
        probe.headers_mut().append(name, HeaderValue::from_static(""));
    }
    let Some((written, _)) = exchange(probe, &[]) else { return };
    let mut list = String::new();
    for line in str::from_utf8(&written).unwrap_or_default().lines().skip(1) {
        let Some((name, _)) = line.split_once(':') else { continue };
        // The spellings of a repeated name are matched to its values by their order.
        let is_repeated = headers.get_all(name).iter().nth(1).is_some();
        if (is_repeated || !is_title(name)) && list.len() + name.len() < MAX_LIST {
            list.extend([if list.is_empty() { "" } else { "," }, name]);
        }
    }
    if let Ok(list) = HeaderValue::try_from(list) {
        let _ = headers.try_insert(SPELLING, list);
    }
}

/// Lists the original names of a response, if the `request` came with such a list.
pub(crate) fn answer(request: &Extensions, response: &mut http::response::Parts) {
    if request.get::<ListedNames>().is_some() {
        announce(&response.extensions, &mut response.headers);
    }
}

/// Adds to `extensions` what hyper needs to spell `headers`. Original names that hyper has recorded itself stay.
pub(super) fn apply(case: HeaderCase, headers: &HeaderMap, extensions: &mut Extensions) {
    let listed = match case {
        HeaderCase::Lower => return,
        HeaderCase::Title => None,
        HeaderCase::Preserve => extensions.remove::<ListedNames>(),
    };
    let names: Vec<&str> = match &listed {
        Some(ListedNames(list)) => {
            let names = list.to_str().unwrap_or_default().split(',');
            names.filter(|name| !name.is_empty()).take(MAX_NAMES).collect()
        }
        None if !headers.keys().any(is_metadata) => return,
        None => {
            let names = headers.iter().map(|(name, _)| name).filter(|name| is_metadata(name));
            names.map(HeaderName::as_str).take(MAX_NAMES).collect()
        }
    };
    if !names.is_empty()
        && let Some((_, parsed)) = exchange(Request::new(Empty::new()), &names)
    {
        let own = std::mem::replace(extensions, parsed);
        extensions.extend(own);
    }
}

/// Whether the rest of the name is a key of an object's metadata in S3, Google Cloud Storage or Azure Storage. Clients
/// such as boto3 give that key to the application as it is spelled, and S3 sends it in lower case.
fn is_metadata(name: &HeaderName) -> bool {
    let rest = name.as_str().strip_prefix("x-");
    rest.is_some_and(|rest| {
        ["amz-meta-", "goog-meta-", "ms-meta-"].iter().any(|start| rest.starts_with(start))
    })
}

fn is_title(name: &str) -> bool {
    let is_capitalised = |word: &str| {
        let mut letters = word.bytes();
        letters.next().is_none_or(|first| !first.is_ascii_lowercase())
            && letters.all(|letter| !letter.is_ascii_uppercase())
    };
    name.split('-').all(is_capitalised)
}

/// Lets hyper send `request`, and receive a response with these field `names`. Returns the bytes of the request and the
/// extensions of the response; `None` if a name is invalid.
fn exchange(request: Request<Empty<Bytes>>, names: &[&str]) -> Option<(Vec<u8>, Extensions)> {
    // No field of a 204 is read as framing.
    let mut response = String::from("HTTP/1.1 204 No Content\r\n");
    response.extend(names.iter().flat_map(|name| [*name, ":\r\n"]).chain(["\r\n"]));
    let memory = Memory { written: Vec::new(), unread: response.into() };
    let mut builder = Builder::new();
    builder.title_case_headers(true).preserve_header_case(true).max_headers(names.len() + 1);
    let work = async {
        let (mut sender, mut connection) = builder.handshake(memory).await.ok()?;
        let mut response = pin!(sender.send_request(request));
        let response = poll_fn(|cx| {
            // The first turn writes, and the second one reads. The response reports any error.
            for _ in 0..2 {
                let _ = connection.poll_without_shutdown(cx);
            }
            response.as_mut().poll(cx)
        });
        let extensions = response.await.ok()?.into_parts().0.extensions;
        Some((connection.into_parts().io.written, extensions))
    };
    // Unconstrained: tokio's budget for one task would make hyper's channels wait.
    match pin!(unconstrained(work)).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(exchanged) => exchanged,
        Poll::Pending => None,
    }
}

/// A connection whose peer responds as soon as it has received something.
struct Memory {
    written: Vec<u8>,
    unread: Bytes,
}

impl hyper::rt::Read for Memory {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        mut buf: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        if self.written.is_empty() || self.unread.is_empty() {
            return Poll::Pending;
        }
        let count = self.unread.len().min(buf.remaining());
        buf.put_slice(&self.unread.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl hyper::rt::Write for Memory {
    fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.written.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Maximum size of a list in bytes. The next sidecar allows 4 KiB for all fields that a sidecar adds.
const MAX_LIST: usize = 3 * 1024;
/// Maximum number of names that are looked at: the most that a head of HTTP/1 may have.
const MAX_NAMES: usize = 1000;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the list for a head that hyper has received with these names.
    fn listed(names: &[&str]) -> HeaderValue {
        let (_, extensions) = exchange(Request::new(Empty::new()), names).unwrap();
        let mut headers = fields(names);
        announce(&extensions, &mut headers);
        headers.remove(SPELLING).unwrap()
    }

    fn fields(names: &[&str]) -> HeaderMap {
        names.iter().map(|name| (name.parse().unwrap(), HeaderValue::from_static("1"))).collect()
    }

    /// Returns the names as hyper writes them.
    fn written(case: HeaderCase, names: &[&str], list: Option<HeaderValue>) -> Vec<String> {
        let (mut head, body) = Request::new(Empty::new()).into_parts();
        head.headers = fields(names);
        if let Some(list) = list {
            head.extensions.insert(ListedNames(list));
        }
        apply(case, &head.headers, &mut head.extensions);
        let text = String::from_utf8(exchange(Request::from_parts(head, body), &[]).unwrap().0).unwrap();
        text.lines().filter_map(|line| Some(line.split_once(':')?.0.to_owned())).collect()
    }

    #[test]
    fn a_list_restores_the_spelling_of_all_names() {
        let names = ["Accept", "SOAPAction", "content-length", "X-Two", "x-TWO", "X-Amz-Meta-Owner", "X-1a"];
        let list = listed(&names);
        assert_eq!(list, "SOAPAction,content-length,X-Two,x-TWO");
        assert_eq!(written(HeaderCase::Preserve, &names, Some(list)), names);
    }

    #[test]
    fn keys_of_metadata_are_in_lower_case_if_their_spelling_is_not_known() {
        let names = ["etag", "x-amz-meta-owner", "x-amz-meta-owner", "x-ms-meta-a", "x-amz-date"];
        let expected = ["Etag", "x-amz-meta-owner", "x-amz-meta-owner", "x-ms-meta-a", "X-Amz-Date"];
        assert_eq!(written(HeaderCase::Title, &names, None), expected);
        assert_eq!(written(HeaderCase::Preserve, &names, None), expected);
    }

    #[test]
    fn a_list_cannot_add_a_field() {
        for list in ["x-added,eTag", "x-added: 1,eTag", "a b,eTag", " ,eTag"] {
            let names = written(HeaderCase::Preserve, &["etag"], Some(HeaderValue::from_static(list)));
            assert_eq!(names.concat().to_lowercase(), "etag", "{list}");
        }
    }

    #[test]
    fn a_list_is_limited_in_size() {
        let names: Vec<String> = (0..MAX_NAMES).map(|number| format!("x-a-long-name-{number}")).collect();
        let list = listed(&names.iter().map(String::as_str).collect::<Vec<_>>());
        assert!((MAX_LIST - 20..=MAX_LIST).contains(&list.len()), "{}", list.len());
    }
}
