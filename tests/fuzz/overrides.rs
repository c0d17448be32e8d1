//! Properties of the search for what would make a server run another request than the one that was judged.

use http::Request;
use outrigger::policy::overrides::{FormScanner, MethodSet, RequestLine};

/// A client cannot hide a method, or a request, by the way in which it splits its body.
pub(crate) fn overrides(body: &[u8]) {
    for content_type in
        ["application/x-www-form-urlencoded", "multipart/form-data; boundary=b", "application/json"]
    {
        let request = Request::post("/").header("content-type", content_type).body(());
        let (head, ()) = request.expect("a valid request").into_parts();
        let named_in_pieces = |size: usize| {
            let mut scanner = FormScanner::for_request(&head).expect("the type is that of a form");
            let mut named = MethodSet::default();
            for piece in body.chunks(size) {
                named |= scanner.feed(piece);
            }
            named
        };

        let whole = named_in_pieces(usize::MAX);
        for size in [1, 2, 7] {
            assert!(whole.without(named_in_pieces(size)).is_empty(), "{content_type} in pieces of {size}");
        }
    }

    let mut start = RequestLine::default();
    assert_eq!(body.chunks(1).find_map(|byte| start.feed(byte)), RequestLine::default().feed(body));
}
