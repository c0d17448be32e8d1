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

/// The same at once and in single bytes.
fn admits(parts: &[&[u8]]) -> bool {
    let (mut split, bytes) = (Screen::new(Forbidden::Identities), parts.concat());
    let result = split.clone().admits(&bytes);
    assert_eq!(bytes.chunks(1).all(|byte| split.admits(byte)), result, "{}", bytes.escape_ascii());
    result
}

fn frame(kind: u8, flags: u8, parts: &[&[u8]]) -> Vec<u8> {
    let payload = parts.concat();
    [&payload.len().to_be_bytes()[size_of::<usize>() - 3..], &[kind, flags, 0, 0, 0, 1], &payload].concat()
}

#[test]
fn a_field_that_names_a_caller_is_found_in_every_spelling_and_every_request() {
    for text in [
        "GET / HTTP/1.1\r\nx-outrigger-source:",
        "GET /\nX.Outrigger_Source :",
        "GET\t/\tHTTP/1.1\r\nhost: a\r x-forwarded-client-cert:",
        "GET / HTTP/1.1\r\nhost: a\r\n\r\nGET / HTTP/1.1\r\nX-Forwarded-Client-Cert:",
        "POST / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n0\r\nx-outrigger-source:",
        "PRI /a HTTP/1.1\r\nx-outrigger-source:",
        "GET / HTTP/1.1\r\nSM\r\nx-outrigger-source:",
        "PROXY lenient\nGET / HTTP/1.1\r\nx-outrigger-source:",
    ] {
        for header in [b"", PROXY_V1, PROXY_V2] {
            assert!(!admits(&[header, text.as_bytes()]), "{text:?}");
        }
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
        for header in [b"", PROXY_V1, PROXY_V2] {
            assert!(admits(&[header, text.as_bytes()]), "{text:?}");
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
        for start in [b"", PROXY_V1, UPGRADE] {
            assert!(!admits(&[start, H2_PREFACE, SETTINGS, &frames]), "{}", frames.escape_ascii());
        }
    }
}

#[test]
fn a_preface_in_a_body_does_not_hide_a_later_one() {
    let (decoy, request) =
        ([&H2_PREFACE[..], SETTINGS, b"\xff\xff\xff\0\0\0\0\0\x01"].concat(), frame(1, 4, &[FORGED]));
    for count in [1, MAX_PREFACES + 1] {
        assert!(!admits(&[UPGRADE, &decoy.repeat(count), b"PRI * HTTP/2.0\n\nSM\r\n\r\n", &request]));
    }
}

#[test]
fn honest_http2_passes() {
    let longer = b"\x40\x8e\xf2\xb1\xed\x4d\x86\x9a\x62\xd8\xb2\x0f\x6d\x84\x2a\x3f\x12x-outrigger-source";
    let request = [frame(1, 4, &[HONEST, longer]), frame(0, 0, &[&frame(1, 4, &[FORGED])])].concat();
    for start in [b"", PROXY_V2, UPGRADE] {
        assert!(admits(&[start, H2_PREFACE, SETTINGS, &request.repeat(3)]));
    }
    assert!(admits(&[H2_PREFACE, SETTINGS, &frame(0, 0, &[b"\nx-outrigger-source: a"])]));
}

#[test]
fn an_upload_of_programs_that_contain_the_preface_passes() {
    let programs =
        [&H2_PREFACE[..], b"some other text", H2_PREFACE, &[0; 16]].concat().repeat(2 * MAX_PREFACES);
    assert!(admits(&[b"PUT /image.tar HTTP/1.1\r\n\r\n", &programs]));
}
