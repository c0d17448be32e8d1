//! The built-in HTTP/1 codec reads what hyper reads. The first byte of an input chooses the size of its pieces.

use http::Method;
use outrigger::proxy::{Http1Codec, transcript};

pub(crate) fn h1_requests(input: &[u8]) {
    let Some((piece, input)) = input.split_first() else { return };
    let reference = transcript::requests(Http1Codec::Hyper, input, usize::from(*piece));
    assert_eq!(transcript::requests(Http1Codec::Builtin, input, usize::from(*piece)), reference);
}

pub(crate) fn h1_responses(input: &[u8]) {
    let Some((piece, input)) = input.split_first() else { return };
    for method in [Method::GET, Method::HEAD] {
        let read = |codec, piece| transcript::responses(codec, method.clone(), input, piece);
        let reference = read(Http1Codec::Hyper, input.len());
        for codec in [Http1Codec::Hyper, Http1Codec::Builtin] {
            assert_eq!(read(codec, usize::from(*piece)), reference, "{codec:?}, {method}");
        }
    }
}
