//! Tests of the screen, for each way in which a server may come to read HTTP.

use super::*;

const SETTINGS: &[u8] = b"\0\0\0\x04\0\0\0\0\0";
const UPGRADE: &[u8] =
    b"GET / HTTP/1.1\r\nConnection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings:\r\n\r\n";
const PROXY_V1: &[u8] = b"PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\n";
const PROXY_V2: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\xc0\0\x02\x01\xc0\0\x02\x02\0\x01\0\x02";
/// A change of the table's size, and fields by index, with an indexed name, and with a name of their own (RFC 7541 C.4.3).
const HONEST: &[u8] =
    b"\x3f\xe1\x1f\x82\xff\x01\x41\x03api\x0f\x10\0\x40\x88\x25\xa8\x49\xe9\x5b\xa9\x7d\x7f\x01a";
const FORGED: &[u8] = b"\0\x12x-outrigger-source";

const CONNECT: &[u8] = b"CONNECT a:1 HTTP/1.1\r\n\r\n";
const POST: &str = "POST / HTTP/1.1\r\nhost: a\r\n";
const LOG: &str = "a log:\r\n\r\nGET / HTTP/1.1\r\nhost: a\r\nx-outrigger-source: a\r\n\r\n";
const WEBSOCKET: &[u8] = b"GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n";
const SWITCHED: &[u8] = b"HTTP/1.1 101 Switching Protocols\r\n\r\n";
const OK: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";

/// What the server gets of `parts` after the `exchanges`, which is the same at once and in single bytes.
fn pass(exchanges: &[(&[u8], &[u8])], parts: &[&[u8]]) -> Option<Vec<u8>> {
    let (mut split, bytes) = (Screen::new(Forbidden::Identities), parts.concat());
    for (request, response) in exchanges {
        assert_eq!(split.pass(request).as_deref(), Some(*request));
        response.chunks(5).for_each(|piece| split.on_server_data(piece));
    }
    let result = split.clone().pass(&bytes).map(Cow::into_owned);
    let pieces: Option<Vec<_>> = bytes.chunks(1).map(|byte| split.pass(byte)).collect();
    assert_eq!(pieces.map(|pieces| pieces.concat()), result, "{}", bytes.escape_ascii());
    result
}

fn is_unchanged(exchanges: &[(&[u8], &[u8])], parts: &[&[u8]]) -> bool {
    pass(exchanges, parts) == Some(parts.concat())
}

fn upload(fields: &str, body: &[u8]) -> Vec<u8> {
    [format!("{POST}{fields}content-length: {}\r\n\r\n", body.len()).as_bytes(), body].concat()
}

fn frame(kind: u8, flags: u8, parts: &[&[u8]]) -> Vec<u8> {
    let payload = parts.concat();
    [&payload.len().to_be_bytes()[size_of::<usize>() - 3..], &[kind, flags, 0, 0, 0, 1], &payload].concat()
}

#[test]
fn a_field_that_names_a_caller_is_renamed_in_every_spelling_and_every_request() {
    let chunked = format!("{POST}transfer-encoding: chunked\r\n\r\n{:x};a\r\n{LOG}\r\n0\r\n", LOG.len());
    for text in [
        "GET / HTTP/1.1\r\nx-outrigger-source@:a\r\nX.Outrigger_Source@ :",
        "GET / HTTP/1.1\r\nhost: a\r x-forwarded-client-cert@:",
        "GET / HTTP/1.1\r\nhost: a\r\n\r\n\r\nGET / HTTP/1.1\r\nX-Forwarded-Client-Cert@:",
        "PRI /a HTTP/1.1\r\nx-outrigger-source@:",
        &format!("{POST}content-length: {}\r\n\r\n{LOG}{POST}x-outrigger-source@:", LOG.len()),
        &format!("{chunked}x-outrigger-source@: a\r\n\r\n{POST}x-outrigger-source@:"),
    ] {
        for header in [b"", PROXY_V1, PROXY_V2, CONNECT] {
            let renamed = [header, text.replace('@', "-untrusted").as_bytes()].concat();
            assert_eq!(pass(&[], &[header, text.replace('@', "").as_bytes()]), Some(renamed), "{text:?}");
        }
    }
}

#[test]
fn where_servers_may_disagree_about_the_framing_such_a_line_ends_the_connection() {
    for text in [
        "GET /\nX.Outrigger_Source :",
        "GET\t/\tHTTP/1.1\r\nhost: a\r x-forwarded-client-cert:",
        "POST / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n0\r\nx-outrigger-source:",
        "GET / HTTP/1.1\r\nSM\r\nx-outrigger-source:",
        "PROXY lenient\nGET / HTTP/1.1\r\nx-outrigger-source:",
        &format!("{POST}\r\nx-outrigger-source:"),
        &format!("{POST}content-length: 0\r\ncontent-length: 99\r\n\r\n{LOG}"),
        &format!("{POST}content-length: 99\r\ntransfer-encoding: chunked\r\n\r\n{LOG}"),
        &format!("{POST}\ncontent-length: 99\r\n\r\n{LOG}"),
        &format!("{POST}transfer-encoding: chunked\r\n\r\n99;\n\r\n{LOG}"),
        &format!("{POST}a: {}\r\ncontent-length: 99\r\n\r\n{LOG}", "a".repeat(128 * 1024)),
        &format!("CONNECT a:1 HTTP/1.1\r\ncontent-length: 6\r\n\r\nPING\r\n{LOG}"),
    ] {
        for header in [b"", PROXY_V1, PROXY_V2, CONNECT] {
            assert_eq!(pass(&[], &[header, text.as_bytes()]), None, "{text:?}");
        }
    }
}

#[test]
fn only_a_certain_switch_of_protocols_ends_the_search() {
    let (log, request) = (LOG.as_bytes(), b"GET / HTTP/1.1\r\nx-outrigger-source:");
    assert!(is_unchanged(&[(WEBSOCKET, SWITCHED)], &[request, log]));
    assert!(is_unchanged(&[(WEBSOCKET, OK)], &[&upload("", log)]));
    assert!(pass(&[(WEBSOCKET, OK)], &[request]).unwrap().ends_with(b"-untrusted:"));
    let h2c = upload("connection: upgrade\r\nupgrade: h2c\r\n", log);
    for exchanges in [
        &[(WEBSOCKET, &b""[..])][..],
        &[(&h2c, SWITCHED)],
        &[(&h2c, OK), (WEBSOCKET, SWITCHED)],
        &[(CONNECT, b""), (WEBSOCKET, SWITCHED)],
    ] {
        assert_eq!(pass(exchanges, &[request]), None);
    }
}

#[test]
fn other_fields_and_other_protocols_pass() {
    for text in [
        "GET / HTTP/1.1\r\nx-outrigger-sources: a\r\nvary: x-outrigger-source: a\r\n\r\n",
        "GET / HTTP/1.1\r\nx-forwarded-client-certificate: a\r\n\r\n",
        "GET key\r\nSET key value\r\n",
        "*1\r\n$4\r\nx-outrigger-source: a",
        "EHLO mail\r\nx-outrigger-source: a",
    ] {
        for header in [b"", PROXY_V1, PROXY_V2, CONNECT] {
            assert!(is_unchanged(&[], &[header, text.as_bytes()]), "{text:?}");
        }
    }
}

#[test]
fn such_a_field_is_found_in_every_encoding_of_http2() {
    let long_value = [&b"\x01\x7f\x81\x80\x80\x80\x80\x80\x80\x80\x80\x80\0"[..], &[0; 128]].concat();
    for frames in [
        frame(1, 4, &[HONEST, FORGED]),
        frame(1, 4, &[&long_value, b"\x10\x17x-forwarded-client-cert"]),
        // `x-outrigger-source` and `X~Forwarded\xffClient_Cert` in the Huffman code.
        frame(1, 4, &[b"\x40\x8d\xf2\xb1\xed\x4d\x86\x9a\x62\xd8\xb2\x0f\x6d\x84\x2f"]),
        frame(
            1,
            4,
            &[b"\0\x95\xfc\xff\xee\x13\xd9\xe0\x76\x48\x59\x3f\xff\xfe\xeb\xd4\x18\xb5\x26\x2b\xc5\xb1\x3f"],
        ),
        [frame(1, 0x28, &[b"\x02\0\0\0\0\x7f", &FORGED[..9], b"\0\0"]), frame(9, 0x28, &[&FORGED[9..]])]
            .concat(),
        [frame(1, 4, &[HONEST]), frame(0, 0, &[H2_PREFACE, b"\xff"]), frame(1, 5, &[FORGED])].concat(),
        frame(5, 4, &[b"\0\0\0\x02", FORGED]),
    ] {
        let (sent, fields) = ([H2_PREFACE, SETTINGS, &frames].concat(), "upgrade: h2c\r\n");
        let h2c = upload(&format!("connection: upgrade\r\n{fields}"), b"");
        for start in [&[][..], &[(PROXY_V1, &b""[..])], &[(&h2c, SWITCHED)]] {
            let renamed = pass(start, &[&sent]).unwrap();
            assert_eq!(renamed.len(), sent.len());
            assert_eq!(renamed.iter().zip(&sent).filter(|(new, old)| new != old).count(), 1);
            assert!(is_unchanged(start, &[&renamed]), "{}", frames.escape_ascii());
        }
        assert!(is_unchanged(&[], &[&upload("", &sent)]));
        for start in [UPGRADE, &h2c] {
            assert_eq!(pass(&[], &[start, &sent]), None, "{}", frames.escape_ascii());
        }
        assert_eq!(pass(&[], &[&upload(fields, &sent)]), None, "a server may switch before the body");
    }
}

#[test]
fn a_preface_in_a_body_does_not_hide_a_later_one() {
    let (decoy, request) =
        ([&H2_PREFACE[..], SETTINGS, b"\xff\xff\xff\0\0\0\0\0\x01"].concat(), frame(1, 4, &[FORGED]));
    for count in [1, MAX_PREFACES + 1] {
        assert_eq!(
            pass(&[], &[UPGRADE, &decoy.repeat(count), b"PRI * HTTP/2.0\n\nSM\r\n\r\n", &request]),
            None
        );
    }
}

#[test]
fn honest_http2_passes() {
    let longer = b"\x40\x8e\xf2\xb1\xed\x4d\x86\x9a\x62\xd8\xb2\x0f\x6d\x84\x2a\x3f\x12x-outrigger-source";
    let request = [frame(1, 4, &[HONEST, longer]), frame(0, 0, &[&frame(1, 4, &[FORGED])])].concat();
    for start in [b"", PROXY_V2, UPGRADE] {
        assert!(is_unchanged(&[], &[start, H2_PREFACE, SETTINGS, &request.repeat(3)]));
    }
    assert!(is_unchanged(&[], &[H2_PREFACE, SETTINGS, &frame(0, 0, &[b"\nx-outrigger-source: a"])]));
}

#[test]
fn an_upload_of_programs_that_contain_the_preface_passes() {
    let programs =
        [&H2_PREFACE[..], b"some other text", H2_PREFACE, &[0; 16]].concat().repeat(2 * MAX_PREFACES);
    assert!(is_unchanged(&[], &[b"PUT /image.tar HTTP/1.1\r\n\r\n", &programs]));
}
