//! Properties of all parsers of external bytes, which must hold for any input. The fuzz targets search for
//! counterexamples; `tests/process/sidecar/fuzz_seeds.rs` checks the seeds, and variations of them, with every `cargo test`.

#[path = "gossip.rs"]
mod gossip;
#[path = "overrides.rs"]
mod overrides;
#[path = "permissions.rs"]
mod permissions;
#[path = "queue.rs"]
mod queue;
#[path = "quorum.rs"]
mod quorum;
#[path = "rate_limits.rs"]
mod rate_limits;
#[path = "responses.rs"]
pub(crate) mod responses;
#[path = "store.rs"]
mod store;

use std::{io, path::Path, time::Duration};

use http::{HeaderMap, HeaderName, HeaderValue, Method};
use outrigger::{
    config, gateway,
    idempotency::{credentials::User, record::Record},
    identity::jwt::{KeySet, Token},
    net::proxy_protocol::{self, MAX_HEADER, Parsed},
    policy::{
        affinity::{AffinityParams, SessionId},
        balance::{HashOn, hash_key},
        cors, deadline, fault,
        retry::{self, MAX_RETRY_AFTER},
        route::RequestView,
    },
    proxy::{
        EscapedSlashes, Normalisation,
        field_block::{self as blocks, BlockWriter},
        framing::{
            BodyFraming, ChunkScanner, FloodDetector, H2_PREFACE, HeadLimits, HeadParser, RequestFraming,
            RequestScanner, Rest, Role, Sniff, sniff, validate_head,
        },
        path,
        sidecar_tunnel::{ForwardRequest, ForwardResponse},
        tcp::{
            client_hello::HelloReader,
            first_line::{self, FirstLine, MAX_LINE_LEN},
            screen::{Forbidden, Screen},
        },
    },
    telemetry::{Propagation, request_id, trace},
    types::{EndpointAddress, Mono, Priority, ProxyVersion, VersionTags},
};

use self::gossip::changed;
pub(crate) use self::{
    gossip::{gossip_envelope, gossip_message, gossip_packet},
    overrides::overrides,
    permissions::{store_grants, wildcards},
    queue::queue_link,
    quorum::{store_quorum, store_quorum_disk},
    rate_limits::demand_report,
    store::{
        backup, rpc_head, store_bodies, store_commands, store_founding, store_image, store_record,
        store_stamps,
    },
};

/// A property with the name of its fuzz target.
pub(crate) type Property = (&'static str, fn(&[u8]));

/// All properties.
pub(crate) const ALL: [Property; 46] = [
    ("h1_head", h1_head),
    ("h1_chunked", h1_chunked),
    ("h1_guard", h1_guard),
    ("h1_responses", responses::h1_responses),
    ("h2_frames", h2_frames),
    ("field_block", field_block),
    ("detect", detect),
    ("client_hello", client_hello),
    ("proxy_protocol", proxy_protocol),
    ("onward", onward),
    ("held_syn", held_syn),
    ("netlink", netlink),
    ("firewall_listing", firewall_listing),
    ("pod_request", pod_request),
    ("first_line", first_line),
    ("path", path),
    ("overrides", overrides),
    ("wildcards", wildcards),
    ("trace", trace),
    ("fields", fields),
    ("configuration", configuration),
    ("shared_file", shared_file),
    ("gateway", gateway),
    ("manifest", manifest),
    ("jwt", jwt),
    ("grpc_response", grpc_response),
    ("invitation", invitation),
    ("trust_message", trust_message),
    ("signed_request", signed_request),
    ("idempotency", idempotency),
    ("gossip_envelope", gossip_envelope),
    ("gossip_packet", gossip_packet),
    ("gossip_message", gossip_message),
    ("demand_report", demand_report),
    ("queue_link", queue_link),
    ("rpc_head", rpc_head),
    ("store_bodies", store_bodies),
    ("store_commands", store_commands),
    ("store_founding", store_founding),
    ("backup", backup),
    ("store_image", store_image),
    ("store_record", store_record),
    ("store_stamps", store_stamps),
    ("store_grants", store_grants),
    ("store_quorum", store_quorum),
    ("store_quorum_disk", store_quorum_disk),
];

/// Splits off the first byte, which determines the size of the pieces.
fn pieces(input: &[u8]) -> (usize, &[u8]) {
    input.split_first().map_or((1, input), |(size, rest)| (usize::from(*size).max(1), rest))
}

/// Parses a request head as a whole and byte by byte, and compares the result with `httparse`.
pub(crate) fn h1_head(head: &[u8]) {
    const LIMITS: HeadLimits = HeadLimits { max_bytes: 4096, max_headers: 100 };
    let whole = validate_head(head, &LIMITS);
    let mut parser = HeadParser::default();
    let piecewise = (0..=head.len())
        .map(|end| parser.advance(&head[..end], &LIMITS))
        .find(|result| !matches!(result, Ok(None)))
        .unwrap_or(Ok(None));
    assert_eq!(whole, piecewise);

    // A head that other parsers would read differently is rewritten before it is forwarded.
    let Ok(Some(framing @ RequestFraming { rewrite: false, .. })) = whole else { return };
    let mut fields = [httparse::EMPTY_HEADER; 100];
    let mut request = httparse::Request::new(&mut fields);
    let parsed = request.parse(head).expect("httparse must accept a head that passed validation");
    assert_eq!(parsed, httparse::Status::Complete(framing.head_len));

    let values = |name: &str| {
        let of_name = request.headers.iter().filter(|field| field.name.eq_ignore_ascii_case(name));
        of_name.map(|field| field.value).collect::<Vec<_>>()
    };
    match framing.body {
        BodyFraming::Chunked => assert!(values("content-length").is_empty()),
        BodyFraming::Length(length) => {
            let text = values("content-length");
            assert_eq!(std::str::from_utf8(text[0]).expect("digits").parse(), Ok(length));
            assert!(text.len() == 1 && values("transfer-encoding").is_empty());
        }
        BodyFraming::None => assert!(values("transfer-encoding").is_empty()),
    }
}

/// Scans a chunked body as a whole and in pieces, and compares the result with a simple reader.
pub(crate) fn h1_chunked(input: &[u8]) {
    let (size, body) = pieces(input);
    let (end, done, failed) = scan_chunks(&[body]);
    let cut: Vec<&[u8]> = body.chunks(size).collect();
    let (cut_end, cut_done, cut_failed) = scan_chunks(&cut);
    assert_eq!((done, failed), (cut_done, cut_failed));
    if done {
        assert_eq!(end, cut_end);
        let data = end_of_data(body).expect("httparse must accept a chunked body that the scanner accepted");
        assert!(data < end && body[..end].ends_with(b"\r\n"));
    }
}

/// Returns the length of the body, whether it is complete, and whether it is invalid; the length excludes an invalid
/// part.
fn scan_chunks(pieces: &[&[u8]]) -> (usize, bool, bool) {
    let mut scanner = ChunkScanner::default();
    let mut total = 0;
    for piece in pieces {
        let mut rest = *piece;
        while !rest.is_empty() {
            match scanner.scan(rest) {
                Ok(progress) => {
                    total += progress.consumed;
                    rest = &rest[progress.consumed..];
                    if progress.done {
                        return (total, true, false);
                    }
                }
                Err(_) => return (total, false, true),
            }
        }
    }
    (total, false, false)
}

/// Returns the end of the last chunk's size line according to `httparse`, if all chunks are complete.
fn end_of_data(body: &[u8]) -> Option<usize> {
    let mut at = 0;
    loop {
        // `httparse` reads at most 16 digits, even if they are leading zeros.
        while matches!(body[at..], [b'0', next, ..] if next.is_ascii_hexdigit()) {
            at += 1;
        }
        let httparse::Status::Complete((line, size)) = httparse::parse_chunk_size(&body[at..]).ok()? else {
            return None;
        };
        at += line;
        if size == 0 {
            return Some(at);
        }
        at = at.checked_add(usize::try_from(size).ok()?)?.checked_add(2)?;
        if at > body.len() {
            return None;
        }
    }
}

/// Passes a stream of messages through the guard as a whole and in pieces: the output is the same, and each head in it
/// is unambiguous.
pub(crate) fn h1_guard(input: &[u8]) {
    let (size, stream) = pieces(input);
    let (passed, heads, rest) = scan_requests(stream, stream.len().max(1));
    let (cut_passed, cut_heads, cut_rest) = scan_requests(stream, size);
    assert_eq!(heads, cut_heads);
    assert!(stream.starts_with(&passed) && stream.starts_with(&cut_passed));
    match (rest, cut_rest) {
        // A part of an invalid line in a body may pass, but no byte after it.
        (Rest::BrokenBody(one), Rest::BrokenBody(other)) => assert_eq!(one, other),
        // The end of the last message and the bytes after it may be in the same piece or not.
        (Rest::Ignored, _) | (_, Rest::Ignored) => assert_eq!(passed, cut_passed),
        _ => assert_eq!((passed, rest), (cut_passed, cut_rest)),
    }
}

/// Passes `stream` through the guard in pieces; returns the output, the number of heads, and the final result.
fn scan_requests(stream: &[u8], piece: usize) -> (Vec<u8>, u64, Rest) {
    const LIMITS: HeadLimits = HeadLimits { max_bytes: 1024, max_headers: 20 };
    let mut scanner = RequestScanner::default();
    let (mut passed, mut held, mut heads) = (Vec::new(), Vec::new(), 0);
    let mut rest = Rest::Incomplete;
    for piece in stream.chunks(piece) {
        held.extend_from_slice(piece);
        loop {
            let scan = scanner.scan(&held, &LIMITS);
            assert!(scan.accepted <= held.len());
            passed.extend(held.drain(..scan.accepted));
            heads += scan.heads;
            rest = scan.rest;
            let Rest::Rewrite(length) = rest else { break };
            passed.extend(held.drain(..length));
        }
        match rest {
            Rest::Rewrite(_) => unreachable!("the inner loop never exits on Rewrite"),
            Rest::Incomplete => assert!(held.len() < LIMITS.max_bytes),
            Rest::Held => {}
            Rest::Ignored | Rest::RejectedHead(_) | Rest::BrokenBody(_) => break,
        }
    }
    (passed, heads, rest)
}

/// HTTP/2 frames in both directions: the result does not depend on how they are split, and GOAWAY is only inserted
/// between two frames.
pub(crate) fn h2_frames(input: &[u8]) {
    let (size, stream) = pieces(input);
    for role in [Role::Server, Role::Client] {
        let run = |size: usize| {
            let mut detector = FloodDetector::new(role, Mono::ZERO);
            let (mut received, mut sent) = (Ok(()), Ok(()));
            for piece in stream.chunks(size) {
                received = received.and(detector.received(piece, Mono::ZERO));
            }
            for piece in stream.chunks(size) {
                sent = sent.and(detector.sent(piece, Mono::ZERO));
            }
            (received, sent, detector.goaway_frame())
        };
        assert_eq!(run(stream.len().max(1)), run(size), "{role:?}");
    }
}

/// Protocol detection: once a protocol is detected, more bytes do not change the result.
pub(crate) fn detect(bytes: &[u8]) {
    let mut decided = Sniff::Undecided;
    for end in 0..=bytes.len() {
        let now = sniff(&bytes[..end]);
        assert!(decided == Sniff::Undecided || decided == now, "{decided:?} became {now:?}");
        decided = now;
    }
    assert_eq!(decided == Sniff::Http2, bytes.starts_with(H2_PREFACE));
}

/// Parses a ClientHello as a whole and byte by byte; a server name must be valid.
pub(crate) fn client_hello(bytes: &[u8]) {
    let whole = HelloReader::default().push(bytes);
    let mut reader = HelloReader::default();
    let piecewise = bytes.iter().map(|byte| reader.push(&[*byte])).find(|found| !matches!(found, Ok(None)));
    assert_eq!(whole, piecewise.unwrap_or(Ok(None)));
    if let Ok(Some(hello)) = whole
        && let Some(name) = hello.server_name
    {
        let is_invalid = |byte: u8| byte.is_ascii_uppercase() || byte.is_ascii_control();
        assert!(name.len() <= 253 && !name.bytes().any(is_invalid), "{name:?}");
    }
}

/// Parses a PROXY header as a whole and byte by byte; a valid one can be written and parsed again with the same result.
pub(crate) fn proxy_protocol(bytes: &[u8]) {
    let whole = proxy_protocol::parse(bytes);
    let cut = (0..=bytes.len()).map(|end| proxy_protocol::parse(&bytes[..end]));
    let first = cut.into_iter().find(|found| *found != Ok(Parsed::Incomplete));
    assert_eq!(whole, first.unwrap_or(Ok(Parsed::Incomplete)));
    let Ok(Parsed::Complete { length, addresses }) = whole else { return };
    assert!(length <= MAX_HEADER && length <= bytes.len());
    assert!(addresses.is_some() || !proxy_protocol::announces_tls(&bytes[..length]));
    let Some(addresses) = addresses else { return };
    for version in [ProxyVersion::V1, ProxyVersion::V2] {
        let header = proxy_protocol::write(version, addresses);
        let read = proxy_protocol::parse(&header).expect("an encoded PROXY header must parse");
        let Parsed::Complete { length, addresses: Some(found) } = read else { unreachable!("{read:?}") };
        assert_eq!(length, header.len());
        assert_eq!(found.source.ip().to_canonical(), addresses.source.ip().to_canonical());
        assert_eq!(found.destination.ip().to_canonical(), addresses.destination.ip().to_canonical());
    }
}

/// Parses the first line of a redirected connection: once there is a result, more bytes do not change it. What a
/// screen passes does not depend on how the bytes are split.
pub(crate) fn first_line(bytes: &[u8]) {
    screen(bytes);
    let bytes = &bytes[..bytes.len().min(MAX_LINE_LEN)];
    let is_undecided =
        |result: &FirstLine<'_>| matches!(result, FirstLine::MaybeHttp | FirstLine::MaybeOther);
    let first =
        (0..=bytes.len()).map(|end| first_line::parse(&bytes[..end])).find(|result| !is_undecided(result));
    let whole = first_line::parse(bytes);
    match first {
        Some(first) => assert_eq!(first, whole),
        None => assert!(is_undecided(&whole)),
    }
}

/// What a screen has passed has nothing left to rename, and any bytes pass unchanged as a body.
fn screen(bytes: &[u8]) {
    const HEAD: &str = "POST / HTTP/1.1\r\nhost: a\r\n";
    // Longer names must not take trailers over their limit.
    let bytes = &bytes[..bytes.len().min(8192)];
    let chunked = format!("{HEAD}transfer-encoding: chunked\r\n\r\n");
    let upgrade = |to| format!("{HEAD}connection: upgrade\r\nupgrade: {to}\r\n\r\n").into_bytes();
    let starts: [(&[u8], &[u8]); 9] = [
        (b"CONNECT a:1 HTTP/1.1\r\n\r\n", b"HTTP/1.1 200"),
        (b"", b""),
        (H2_PREFACE, b""),
        (HEAD.as_bytes(), b""),
        (chunked.as_bytes(), b""),
        (&upgrade("websocket"), b"HTTP/1.1 101"),
        (&upgrade("h2c"), b"HTTP/1.1 101"),
        (&upgrade("h2c"), b"HTTP/1.1 200"),
        (&upgrade("h2c"), bytes),
    ];
    for forbidden in [Forbidden::Requests, Forbidden::Identities] {
        for (request, response) in starts {
            let mut start = Screen::new(forbidden);
            if start.pass(request).is_none() {
                continue;
            }
            response.chunks(7).for_each(|piece| start.on_server_data(piece));
            let (whole, mut split) = (start.clone().pass(bytes), start.clone());
            let pieces: Option<Vec<_>> = bytes.chunks(1).map(|byte| split.pass(byte)).collect();
            assert_eq!(pieces.map(|pieces| pieces.concat()).as_deref(), whole.as_deref());
            if let Some(passed) = whole {
                assert_eq!(start.pass(&passed).as_deref(), Some(&*passed));
            }
        }
    }
    for start in [format!("{HEAD}content-length: {}\r\n\r\n", bytes.len()), format!("{chunked}ffff\r\n")] {
        let request = [start.as_bytes(), bytes].concat();
        assert_eq!(Screen::new(Forbidden::Identities).pass(&request).as_deref(), Some(&*request));
    }
}

/// Parses the header of a connection between two sidecars: its length is correct, and a valid one can be written and
/// parsed again with the same result. The same applies to responses.
pub(crate) fn onward(bytes: &[u8]) {
    if let Some(response) = bytes.first_chunk() {
        let response = ForwardResponse::decode(*response);
        assert_eq!(ForwardResponse::decode(response.encode()), response);
    }
    let Some(Ok(length)) = bytes.first_chunk().map(ForwardRequest::length) else { return };
    assert!(length <= MAX_HEADER);
    let Some(Ok(request)) = bytes.get(..length).map(ForwardRequest::decode) else { return };
    let again = ForwardRequest::decode(&request.encode()).expect("an encoded ForwardRequest must decode");
    match (request, again) {
        (ForwardRequest::Query, ForwardRequest::Query) => {}
        (ForwardRequest::Check(addresses), ForwardRequest::Check(again)) => {
            assert_eq!(addresses.destination.port(), again.destination.port());
        }
        (
            ForwardRequest::Connect { addresses, is_http },
            ForwardRequest::Connect { addresses: again, is_http: decoded_is_http },
        ) => {
            assert_eq!(is_http, decoded_is_http);
            assert_eq!(addresses.destination.port(), again.destination.port());
            assert_eq!(addresses.destination.ip().to_canonical(), again.destination.ip().to_canonical());
        }
        other => unreachable!("{other:?}"),
    }
}

/// Parses a response of the kernel about routes and filters: each interface that is found is in it.
pub(crate) fn netlink(bytes: &[u8]) {
    use outrigger::net::route::{parse_filters, parse_interface};
    let mut filters = Vec::new();
    parse_filters(bytes, &mut filters);
    for interface in filters.into_iter().map(|(_, interface)| interface).chain(parse_interface(bytes)) {
        assert!(bytes.windows(4).any(|word| word == interface.to_ne_bytes()));
    }
}

/// Reads the rules of a firewall: one that does not name Outrigger never counts as its own, which it would delete.
pub(crate) fn firewall_listing(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    for rule in outrigger_iptables::listing::read(&text) {
        assert!(rule.contains("OUTRIGGER") && text.lines().any(|line| line == rule), "{rule}");
    }
}

/// Reads a pod's request to the agent of its node: an accepted option has only ports as its value.
pub(crate) fn pod_request(input: &[u8]) {
    let Ok(request) = String::from_utf8_lossy(input).parse::<outrigger_iptables::node::Request>() else {
        return;
    };
    for option in request.options {
        let (name, value) = option.split_once('=').unwrap_or((&option, ""));
        assert!(name.starts_with("--") && name != "--config", "{option}");
        assert!(value.chars().all(|c| c.is_ascii_digit() || ",-+".contains(c)), "{option}");
    }
}

/// Parses a packet on the loopback interface: a SYN stays the same when it is sent again.
pub(crate) fn held_syn(bytes: &[u8]) {
    use outrigger::net::syn::{Seen, parse};
    if let Some(Seen::Syn(syn) | Seen::Answer { original: syn, .. }) = parse(bytes) {
        assert_eq!(parse(&syn.packet()), Some(Seen::Syn(syn)));
    }
}

/// Normalizes a path: an accepted one is normalized, and has no parent segment after decoding it once.
pub(crate) fn path(input: &[u8]) {
    let Some((flags, target)) = input.split_first() else { return };
    let Ok(target) = std::str::from_utf8(target) else { return };
    let Ok(escaped) = path::check(target) else { return };
    let escaped = escaped.map(|escaped| String::from_utf8(escaped.to_vec()).expect("text"));
    let target = escaped.as_deref().unwrap_or(target);
    let slashes = [EscapedSlashes::Keep, EscapedSlashes::Unescape, EscapedSlashes::Reject];
    let options = Normalisation {
        escaped_slashes: slashes[usize::from(flags % 3)],
        merge_slashes: flags & 4 != 0,
        ..Normalisation::default()
    };
    let Ok(normal) = path::normalise(target, &options) else { return };
    let normal =
        normal.map_or_else(|| target.to_owned(), |normal| String::from_utf8(normal.to_vec()).expect("text"));
    assert_eq!(path::check(&normal), Ok(None), "{normal:?}");
    assert_eq!(
        path::normalise(&normal, &options),
        Ok(None),
        "normalization is not idempotent for {normal:?}"
    );
    let (before, after) = (target.split_once('?'), normal.split_once('?'));
    assert_eq!(
        before.map(|(_, query)| query),
        after.map(|(_, query)| query),
        "normalization must not change the query"
    );

    let path_only = normal.split('?').next().unwrap_or_default();
    for reader in [decoded(path_only), decoded(path_only).replace('\\', "/")] {
        let parent = |segment: &str| segment.split(';').next() == Some("..");
        assert!(!reader.split('/').any(parent), "{target:?} became {normal:?}, read as {reader:?}");
    }
    assert!(!options.merge_slashes || !path_only.contains("//"), "{normal:?}");
}

fn decoded(path: &str) -> String {
    let (mut text, mut rest) = (Vec::new(), path.as_bytes());
    while let Some((byte, after)) = rest.split_first() {
        let hex = |digit: u8| char::from(digit).to_digit(16);
        if let (b'%', [high, low, tail @ ..]) = (byte, after)
            && let (Some(high), Some(low)) = (hex(*high), hex(*low))
        {
            text.push(u8::try_from(high * 16 + low).expect("two hex digits fit in a byte"));
            rest = tail;
        } else {
            text.push(*byte);
            rest = after;
        }
    }
    String::from_utf8_lossy(&text).into_owned()
}

/// The parts of a line from `outrigger invite` read back as they are printed.
pub(crate) fn invitation(input: &[u8]) {
    use outrigger::identity::{ServerAddress, ca::JoinToken, tasks::saved_token};
    let text = String::from_utf8_lossy(input);
    if let Ok(token) = text.parse::<JoinToken>() {
        assert_eq!(token.reveal(), text.to_ascii_lowercase());
    }
    if let Ok(token) = saved_token(&text) {
        assert_eq!(saved_token(token.expose()).expect("a token by itself").expose(), token.expose());
    }
    if let Ok(server) = text.parse::<ServerAddress>() {
        assert_eq!(server.to_string().parse(), Ok(server));
    }
}

/// A sidecar takes no version of the record of trust that a root of another mesh has signed, or none.
pub(crate) fn trust_message(input: &[u8]) {
    use outrigger::{
        identity::ca::{Fingerprint, Stamp},
        trust::{Lineage, Message, core::versions::Versions},
    };
    if let Ok(lineage) = serde_json::from_slice::<Lineage>(input) {
        let pins = [Fingerprint::of(b"the own root")];
        assert_eq!(lineage.successors(&pins), pins);
    }
    let Ok(message) = serde_json::from_slice::<Message>(input) else { return };
    let offered: Vec<_> = message.versions.into_iter().map(std::sync::Arc::new).collect();
    let taken = Versions::default().with(&offered, &[Fingerprint::of(b"the own root")], Stamp::from_unix(0));
    assert!(taken.is_none());
}

/// Nothing passes for the signature of a key whose token has signed nothing, and no entry of the record names an operator badly.
pub(crate) fn signed_request(input: &[u8]) {
    use outrigger::{
        identity::ca::Stamp,
        trust::core::{
            operators,
            record::{Record, Removal},
        },
        types::{
            OperatorKey,
            operator::{Challenge, Endorsement, Operator, SignedRequest},
        },
    };
    let key = OperatorKey::from_token(&"5a".repeat(32));
    assert!(Endorsement::verify(input, b"a message", key).is_none_or(|found| Some(found.key()) != key));
    let Ok(text) = std::str::from_utf8(input) else { return };
    for signed in [SignedRequest::verify(text), SignedRequest::verify_login(text)].into_iter().flatten() {
        assert_ne!(Some(signed.key), key);
    }
    if let Some(challenge) = Challenge::parse(text) {
        assert_eq!(challenge.to_string(), text);
    }
    let entry = Removal { at: Stamp::from_unix(0), service: text.to_owned(), node: None, members: [].into() };
    let listed = operators::listed(&Record { removals: [entry].into(), ..Record::default() });
    assert!(listed.iter().all(|operator| Operator::is_name(&operator.name)));
}

/// What `outrigger inject` prints passes it again unchanged.
pub(crate) fn manifest(input: &[u8]) {
    use clap::{Args as _, FromArgMatches as _};
    use outrigger::inject::InjectArgs;
    let matches = InjectArgs::augment_args(clap::Command::new("inject")).get_matches_from(["inject"]);
    let args = InjectArgs::from_arg_matches(&matches).expect("all options have defaults");
    let filter = |input: &[u8]| args.filter("input", input).ok().map(|filtered| filtered.documents.concat());
    // Without the first byte-order mark, these could look like another encoding.
    if let Some(once) = filter(input).filter(|once| !once.contains(['\u{feff}', '\0'])) {
        assert_eq!(filter(once.as_bytes()).as_ref(), Some(&once));
    }
}

/// Bytes from a gRPC server: messages are taken in order and within their limit, and a status is safe for logs.
pub(crate) fn grpc_response(input: &[u8]) {
    use outrigger::peer::grpc::{PREFIX_LEN, Status, fill_prefix, take_message};
    let (mut buffer, mut taken) = (input.into(), Vec::new());
    while let Ok(Some(message)) = take_message(&mut buffer, 64) {
        assert!(message.len() <= 64);
        taken.extend(fill_prefix([&[0; PREFIX_LEN], &*message].concat()));
    }
    assert_eq!([&*taken, &*buffer].concat(), input);
    let Ok(value) = http::HeaderValue::from_bytes(input) else { return };
    let names = ["grpc-status", "grpc-message", "grpc-status-details-bin"].map(http::HeaderName::from_static);
    let status = Status::from_headers(&names.into_iter().map(|name| (name, value.clone())).collect());
    assert!(status.is_none_or(|status| !status.message.contains(char::is_control)));
}

/// Lines `name: value` with trace headers: the next hop finds the trace of this sidecar, and the request has an ID.
pub(crate) fn trace(input: &[u8]) {
    let formats = [Propagation::TraceContext, Propagation::B3];
    let mut headers = read_fields(input);
    let mut rng = fastrand::Rng::with_seed(1);
    let received = trace::TraceContext::extract(&headers, &formats);
    let rules = trace::SpanRules { sample_rate: 1.0, follows_parent: false, slow: None };
    let own = trace::SpanContext::extract_or_start(&mut headers, &formats, &rules, &mut rng);
    assert!(received.is_none_or(|context| context.trace_id == own.trace_id));
    own.next_hop(own.span_id).write(&mut headers);
    let found = trace::TraceContext::extract(&headers, &formats).map(|next| (next.trace_id, next.span_id));
    assert_eq!(found, Some((own.trace_id, own.span_id)), "{headers:?}");
    let id = request_id::ensure(&mut headers, std::time::UNIX_EPOCH, &mut rng);
    assert!((1..=128).contains(&id.as_bytes().len()) && headers.contains_key("x-request-id"));
}

fn read_fields(input: &[u8]) -> HeaderMap {
    let lines = input.split(|byte| *byte == b'\n').take(50);
    let fields = lines.filter_map(|line| {
        let colon = line.iter().position(|byte| *byte == b':')?;
        let name = HeaderName::from_bytes(&line[..colon]).ok()?;
        Some((name, HeaderValue::from_bytes(line[colon + 1..].trim_ascii()).ok()?))
    });
    let mut headers = HeaderMap::new();
    fields.for_each(|(name, value)| {
        headers.append(name, value);
    });
    headers
}

/// Values of header fields that the proxy uses: the parsed values are within their limits.
pub(crate) fn fields(value: &[u8]) {
    let mut rng = fastrand::Rng::with_seed(1);
    let now = Mono::from_nanos(1_000_000_000);
    for left in [deadline::parse_timeout_ms(value), deadline::parse_grpc_timeout(value)].into_iter().flatten()
    {
        assert!(now.after(left) >= now, "{left:?}");
        let millis = u64::try_from(left.as_millis()).unwrap_or(u64::MAX);
        let again = deadline::parse_grpc_timeout(deadline::grpc_timeout(millis).as_bytes())
            .expect("an encoded grpc-timeout must parse");
        assert!(again <= left, "a deadline never grows: {left:?} became {again:?}");
    }
    if let Some(wait) = retry::retry_after(value, &mut rng) {
        assert!(wait <= MAX_RETRY_AFTER.mul_f64(1.5));
    }
    assert!(retry::pushback(value).is_none_or(|wait| wait <= MAX_RETRY_AFTER));
    assert!(fault::parse_delay(value).is_none_or(|delay| delay < Duration::from_secs(1_000_000_000)));
    assert!(
        fault::parse_abort(value).is_none_or(|status| status.is_client_error() || status.is_server_error())
    );
    if let Ok(origin) = HeaderValue::from_bytes(value) {
        let own = origin.to_str().ok().and_then(cors::OriginPattern::parse);
        let is_origin = own.is_some() && !value.contains(&b'*');
        let params = cors::CorsParams {
            allow_origins: own.into_iter().chain(cors::OriginPattern::parse("https://*.a.example")).collect(),
            allow_methods: cors::Names::None,
            allow_headers: cors::Names::None,
            expose_headers: cors::Names::None,
            allow_credentials: false,
            max_age: Duration::ZERO,
        };
        let allowed = params.allowed_origin(&HeaderMap::from_iter([(http::header::ORIGIN, origin)]));
        assert_eq!(
            allowed.is_some(),
            is_origin || value == b"*",
            "an origin matches itself, and nothing else matches"
        );
    }
    let priority = Priority::parse(value);
    assert_eq!(Priority::parse(priority.as_str().as_bytes()), priority);
    if let Ok(text) = std::str::from_utf8(value)
        && let Ok(address) = text.parse::<EndpointAddress>()
    {
        assert_eq!(address.to_string().parse::<EndpointAddress>().ok(), Some(address));
    }
    if let Some(tags) = std::str::from_utf8(value).ok().and_then(VersionTags::parse) {
        assert_eq!(VersionTags::parse(&VersionTags::format(&tags)), Some(tags));
    }
    let Ok(cookie) = HeaderValue::from_bytes(value) else { return };
    let mut headers = HeaderMap::new();
    headers.insert("cookie", cookie);
    let affinity = AffinityParams::named("sid");
    let requested = affinity.requested_sessions(&headers);
    if let Some(session) = requested.iter().next() {
        let set = affinity
            .set_cookie(session, requested.iter().skip(1), false)
            .expect("a hex session ID is a valid cookie value");
        headers.insert("cookie", set);
        assert!(affinity.requested_sessions(&headers).iter().eq(requested.iter()));
    }
    assert_ne!(SessionId::of("a"), SessionId::of("b"));
    let query = std::str::from_utf8(value).ok();
    let request =
        RequestView { host: "h", path: "/", query, method: &Method::GET, headers: &headers, upgrade: None };
    for hash_on in [HashOn::Cookie("sid".to_owned()), HashOn::Query("a".to_owned())] {
        let key = || hash_key(&hash_on, &request, std::net::Ipv4Addr::LOCALHOST.into());
        assert_eq!(key(), key());
    }
}

struct FakeEnvironment;

impl config::Environment for FakeEnvironment {
    fn variable(&self, name: &str) -> Option<String> {
        (name == "SET").then(|| "value".to_owned())
    }

    fn file(&self, _: &Path) -> io::Result<String> {
        Err(io::ErrorKind::NotFound.into())
    }
}

/// Loads a configuration: findings have positions within the text, and the effective configuration of a valid one can
/// be loaded again.
pub(crate) fn configuration(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    settings(text);
    let lines = text.split('\n').count();
    match config::parse("fuzzed.yaml", text, &FakeEnvironment) {
        Ok((bundle, _)) => {
            let effective = config::effective_yaml(&bundle);
            if text.contains("${") || effective.contains("***") {
                // Values from other sources are masked, which may make them invalid.
                return;
            }
            let again = config::parse("effective.yaml", &effective, &FakeEnvironment);
            let (again, _) = again.unwrap_or_else(|findings| {
                unreachable!("{}\n{effective}", findings.render_text(config::Style::Plain))
            });
            assert_eq!(config::Diff::between(&bundle, &again), config::Diff::default(), "{effective}");
        }
        Err(findings) => {
            assert!(!findings.items().is_empty(), "a rejected config must have at least one finding");
            for finding in findings.items() {
                assert!((1..=lines + 1).contains(&finding.line), "{finding:?}");
                assert!(finding.column >= 1 && finding.end_line >= finding.line, "{finding:?}");
            }
            let rendered = findings.render_text(config::Style::Plain);
            assert!(!rendered.is_empty());
        }
    }
}

/// Merges the text over a valid file, as the variable `OUTRIGGER_SETTINGS`.
fn settings(text: &str) {
    struct Variable<'a>(&'a str);
    impl config::Environment for Variable<'_> {
        fn variable(&self, name: &str) -> Option<String> {
            (name == config::SETTINGS_VARIABLE).then(|| self.0.to_owned())
        }

        fn file(&self, _: &std::path::Path) -> std::io::Result<String> {
            Err(std::io::ErrorKind::NotFound.into())
        }
    }
    let file = "version: 1\nservice: { name: web, address: 127.0.0.1:8080 }\n";
    let Ok(file) = config::Text::read("file.yaml", file.as_bytes()) else { return };
    if let Err(findings) = config::load(&file, &Variable(text)) {
        assert!(!findings.is_empty() && !findings.render_text(config::Style::Plain).is_empty());
    }
}

/// Parses a file of `outrigger apply`, and checks its entries.
pub(crate) fn shared_file(bytes: &[u8]) {
    let Ok(text) = config::Text::read("fuzzed.yaml", bytes) else { return };
    let findings = match config::SharedFile::read(&text) {
        Ok(file) => {
            let stored = config::findings_of(&file.records().cloned().collect::<Vec<_>>());
            let located = file.locate(&stored);
            assert_eq!(located.is_empty(), stored.iter().all(|entry| entry.items.is_empty()));
            located
        }
        Err(findings) => {
            assert!(findings.count(config::Severity::Error) > 0, "a rejected file must have an error");
            findings
        }
    };
    let lines = bytes.split(|byte| *byte == b'\n').count();
    assert!(findings.items().iter().all(|finding| (1..=lines).contains(&finding.line)), "{findings:?}");
    assert!(!findings.render_text(config::Style::Plain).is_empty());
}

/// Translates the rules of a route of the Gateway API, and a file in a ConfigMap.
pub(crate) fn gateway(input: &[u8]) {
    let ports = vec![gateway::Port { name: String::new(), number: 80, is_opaque: false }];
    let services = [(
        ("prod".to_owned(), "api".to_owned()),
        gateway::Service { is_headless: false, is_beyond_share: false, ports },
    )]
    .into();
    let objects = ["HTTPRoute", "GRPCRoute"].map(|kind| {
        serde_json::json!({
            "kind": kind,
            "metadata": { "namespace": "prod", "name": "a" },
            "spec": {
                "parentRefs": [{ "group": "", "kind": "Service", "name": "api" }],
                "rules": serde_json::from_slice::<serde_json::Value>(input).ok(),
            },
            "data": { "a.yaml": String::from_utf8_lossy(input) },
        })
    });
    let routes = objects.iter().flat_map(|route| gateway::translate([route], &services).groups.into_values());
    let rules = gateway::rules(&objects[..1], &services, "mesh", &std::collections::BTreeMap::new())
        .into_iter()
        .flat_map(|rules| rules.entries);
    for (key, text) in routes.chain(rules).flatten() {
        let record = config::Record::from_key(&key, text.into()).expect("the key of an entry");
        let entry = record.to_json().expect("valid YAML");
        let subject =
            entry["destination"].as_str().or(entry["match"]["hosts"][0].as_str()).unwrap_or(&record.name);
        assert!(subject.contains(".prod") || subject.contains("_."), "{key}: {entry}");
        assert!(config::findings_of(&[record]).iter().all(|findings| findings.errors == 0), "{key}: {entry}");
    }
}

/// Parses a token before its signature is verified, and a key set as received from a server.
pub(crate) fn jwt(input: &[u8]) {
    if let Ok(token) = Token::read(input) {
        let text = std::str::from_utf8(input).expect("a parsed token is valid UTF-8");
        let parts: Vec<&str> = text.split('.').collect();
        assert_eq!(parts.len(), 3);
        let plain =
            |part: &&str| part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        assert!(parts.iter().all(plain));
        assert!(token.issuer().is_none_or(|issuer| issuer.len() < input.len()));
    }
    if let Ok(keys) = KeySet::from_jwks(input) {
        assert!((1..=64).contains(&keys.len()));
    }
}

/// Reads a record of an idempotency key, and the same bytes as credentials: a changed token never gets the response.
pub(crate) fn idempotency(input: &[u8]) {
    if let Some(record) = Record::decode(input) {
        assert_eq!(Record::decode(&record.encode()), Some(record));
    }
    let user = |name: &'static str, value: &[u8]| {
        let field = (HeaderName::from_static(name), HeaderValue::from_bytes(value).ok()?);
        Some(User::of("key", &HeaderMap::from_iter([field]), None, &[]))
    };
    assert_eq!(user("cookie", input), user("cookie", &[b"; ", input].concat()));
    if let (Some(one), Some(other)) =
        (user("authorization", input), user("authorization", &[input, b"x"].concat()))
    {
        assert_ne!(one.proof, other.proof);
    }
}

/// An accepted block has no field that frames a message or breaks a line, and can be written and parsed again.
pub(crate) fn field_block(input: &[u8]) {
    let Ok(Some(size)) = blocks::size(input) else { return };
    let block = bytes::Bytes::copy_from_slice(&input[..size]);
    let check = |fields: &HeaderMap| {
        assert!(
            !fields.contains_key("transfer-encoding") && fields.get_all("content-length").iter().count() <= 1
        );
        assert!(fields.values().flat_map(HeaderValue::as_bytes).all(|byte| !b"\r\n\0".contains(byte)));
    };
    // A block at the limit may not fit again: the writer keeps room for the number of fields.
    let bytes = |writer: BlockWriter| writer.finish().map(|block| block.with_body(b""));
    if let Ok(head) = blocks::parse_response(&block) {
        check(&head.headers);
        if let Some(again) = bytes(BlockWriter::response(&head)) {
            let again = blocks::parse_response(&again).unwrap();
            assert_eq!((again.status, again.headers), (head.status, head.headers));
        }
    }
    if let Ok(mut head) = blocks::parse_request(&block) {
        check(&head.headers);
        let host = head.headers.remove("host").unwrap();
        if let Some(again) = bytes(BlockWriter::request(&head, host.as_bytes())) {
            let mut again = blocks::parse_request(&again).unwrap();
            assert_eq!(again.headers.remove("host"), Some(host));
            assert_eq!((again.method, again.uri, again.headers), (head.method, head.uri, head.headers));
        }
    }
}
