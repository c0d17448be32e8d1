//! The parts of a request with which a client can make a server act on another request than the one that it has sent.
//!
//! The invariant is that an application serves what routes and rules have judged (ADR 0108). Three things break it:
//!
//! - A field that servers take from a local proxy, such as `SCRIPT_NAME`. `fields` knows their names, and they are removed.
//! - A *named method*: one that a header, the query or a form names in place of the request's own. Frameworks depend on
//!   them, so they are judged instead of removed. [`methods_in_head`] and [`FormScanner`] find them.
//! - A body that is itself a request, for a server that does not read it. [`RequestLine`] recognises it.
//!
//! The sidecar does not know which server it has, so each function here finds what any of them would.

mod fields;
mod form;
mod json;
mod methods;
mod multipart;
mod request_line;
mod urlencoded;

pub use self::{
    fields::{ADDRESS_FIELDS, is_for_proxies, overrides_host, overrides_path},
    form::FormScanner,
    methods::MethodSet,
    request_line::RequestLine,
};

use http::request::Parts;

use self::{methods::Word, urlencoded::UrlEncoded};

/// Returns the methods that the headers and the query of a request name, other than its own. WordPress obeys them in
/// any request, and not only in a POST.
pub fn methods_in_head(head: &Parts) -> MethodSet {
    let mut named = MethodSet::default();

    for (name, value) in &head.headers {
        if fields::overrides_method(name.as_str()) {
            for item in value.as_bytes().split(|byte| *byte == b',') {
                named |= Word::of(item.trim_ascii()).method();
            }
        }
    }
    if let Some(query) = head.uri.query() {
        named |= UrlEncoded::default().feed(query.as_bytes());
    }

    named.without(MethodSet::of(&head.method))
}

#[cfg(test)]
mod tests;
