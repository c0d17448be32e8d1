//! A response is read in the same way, however it is split. The first byte of an input chooses the size of its pieces.

use http::Method;
use outrigger::proxy::{Http1Codec, transcript};

pub(crate) fn h1_responses(input: &[u8]) {
    let Some((piece, input)) = input.split_first() else { return };
    for method in [Method::GET, Method::HEAD] {
        let read = |piece| transcript::responses(Http1Codec::default(), method.clone(), input, piece);
        assert_eq!(read(usize::from(*piece)), read(input.len()), "{method}");
    }
}
