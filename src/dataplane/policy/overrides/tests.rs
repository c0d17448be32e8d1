//! Each text that names a method here does so for some server. The trial `judged_requests` shows that with real ones.

use http::{Method, Request};

use super::*;

const FORM: &str = "application/x-www-form-urlencoded";
const MULTIPART: &str = "multipart/form-data; boundary=b";

fn head(method: &str, target: &str, fields: &[(&str, &str)]) -> Parts {
    let mut request = Request::builder().method(method).uri(target);
    for (name, value) in fields {
        request = request.header(*name, *value);
    }
    request.body(()).unwrap().into_parts().0
}

fn names(methods: MethodSet) -> String {
    methods.methods().map(|method| method.to_string()).collect::<Vec<_>>().join(" ")
}

/// Returns what a body names, if it arrives in pieces of this size.
fn named_in_pieces(content_type: &str, body: &str, size: usize) -> String {
    let head = head("POST", "/", &[("content-type", content_type)]);
    let Some(mut scanner) = FormScanner::for_request(&head) else { return String::new() };

    let mut named = MethodSet::default();
    for piece in body.as_bytes().chunks(size) {
        named |= scanner.feed(piece);
    }
    names(named)
}

#[track_caller]
fn assert_names(content_type: &str, body: &str, expected: &str) {
    for size in 1..=body.len() {
        assert_eq!(named_in_pieces(content_type, body, size), expected, "{body:?} in pieces of {size}");
    }
}

fn part(head: &str, value: &str) -> String {
    format!("--b\r\n{head}\r\n\r\n{value}\r\n--b--\r\n")
}

#[test]
fn only_the_fields_of_proxies_are_known_as_such() {
    for name in ["script_name", "x.original.url", "x_forwarded_protocol", "true-client-ip", "proxy"] {
        assert!(is_for_proxies(name), "{name}");
    }
    for name in ["api_key", "x_api_key", "script", "x-forwarder", "x-http-method-override", "x-real"] {
        assert!(!is_for_proxies(name), "{name}");
    }
}

#[test]
fn a_head_names_the_methods_in_its_headers_and_its_query() {
    let fields = [("x_http_method_override", "put , post"), ("x-method", "PURGE")];
    assert_eq!(names(methods_in_head(&head("POST", "/?a=1&_method=delete", &fields))), "PUT DELETE");
    assert!(methods_in_head(&head("GET", "/_method=DELETE?method=DELETE", &[])).is_empty());
}

#[test]
fn a_form_names_a_method_in_each_spelling_that_a_server_reads() {
    for body in [
        "_method=DELETE",
        "a=1&_method=delete&b=2",
        "a=1;_METHOD=delete",
        "%5Fmetho%64=%44ELETE",
        "+.method=DELETE",
        "_method%00x=DELETE",
        "[_method]=DELETE",
        "_method[;]=DELETE",
        "_method=+DELETE\0",
        "a=%&_method=DELETE",
        "X-HTTP-Method-Override=DELETE",
    ] {
        assert_names(FORM, body, "DELETE");
    }
    assert_names(FORM, "_method=opt%C4%B1ons", "OPTIONS");
    assert_names(FORM, "_method=put&_method=delete", "PUT DELETE");
}

#[test]
fn other_parameters_of_a_form_name_no_method() {
    for body in [
        "method=DELETE",
        "payment_method=post",
        "order[_method]=DELETE",
        "_method_name=DELETE",
        "_method=card",
        "text=_method%3DDELETE",
        "text=a%26_method=DELETE",
    ] {
        assert_names(FORM, body, "");
    }
    assert_eq!(named_in_pieces(FORM, "_method=getUser", 100), "");
}

#[test]
fn a_multipart_form_names_a_method_in_each_spelling_that_a_server_reads() {
    for head in [
        "Content-Disposition: form-data; name=\"_method\"",
        "content-disposition: form-data; NAME='.method'\r\nContent-Type: text/plain",
        "Content-Disposition: form-data; name==_method",
        "Content-Disposition: form-data; name=\"[_me\\thod]\"",
        "Content-Disposition: form-data; name=\"_me\r\nthod\"",
        "Content-Disposition: form-data; name=\"_method\"\n\nx",
        "Content-Disposition: form-data; name*=UTF-8''%5Fmethod",
        "Content-ID: _method",
    ] {
        assert_names(MULTIPART, &part(head, "delete"), "DELETE");
    }
    assert_names(MULTIPART, "--b\nContent-Disposition: form-data; name=_method\n\nPUT\n--b--", "PUT");
    assert_names(MULTIPART, "--b\r\nContent-ID: _method\r\n\r\nPUT--b--", "PUT");
}

#[test]
fn other_parts_of_a_multipart_form_name_no_method() {
    let named = |name: &str, value| part(&format!("Content-Disposition: form-data; name=\"{name}\""), value);

    assert_names(MULTIPART, &named("payment_method", "post"), "");
    assert_names(MULTIPART, &named("log", "GET /?a=1&_method=DELETE"), "");
    assert_names(MULTIPART, &(named("_method", "put") + &named("action", "delete")), "PUT");
}

#[test]
fn only_a_key_of_the_outermost_json_object_names_a_method() {
    for body in [
        r#"{"_method":"DELETE"}"#,
        r#"{"a": {"b": ["\"}"]}, "\u005fmethod" : "d\u0065lete"}"#,
        r#"{"_method":["DELETE"],"next":"PUT"}"#,
    ] {
        assert_names("application/json", body, "DELETE");
    }
    for body in [r#"{"a":{"_method":"DELETE"}}"#, r#"["_method","DELETE"]"#, r#"{"a":"_method","b":"PUT"}"#] {
        assert_names("application/json", body, "");
    }
}

#[test]
fn a_body_is_read_in_each_syntax_that_a_server_takes_from_its_type() {
    for content_type in ["", "multipart/form-data", "multipart/mixed; boundary=\"\""] {
        assert_names(content_type, "_method=PUT", "PUT");
    }
    assert_names("text/plain; a=/json", r#"{"_method":"PUT"}"#, "PUT");
    assert_names("application/octet-stream", "_method=PUT", "");

    assert!(FormScanner::for_request(&head("POST", "/", &[])).is_some());
    assert!(FormScanner::for_request(&head("PUT", "/", &[("content-type", FORM)])).is_none());
}

#[test]
fn a_compressed_form_counts_as_naming_each_method_that_changes_something() {
    let head = head("POST", "/", &[("content-type", FORM), ("content-encoding", "gzip")]);
    let named = FormScanner::for_request(&head).unwrap().feed(b"\x1f\x8b");
    assert!(named.methods().eq([Method::PUT, Method::PATCH, Method::DELETE]));
}

#[test]
fn a_body_is_a_request_if_it_begins_with_a_method_and_white_space() {
    for (body, expected) in [
        (&b"GET /admin HTTP/1.1\r\n"[..], Some(true)),
        (b"\r\n delete\xa0admin", Some(true)),
        (b"{\"GET \": 1}", Some(false)),
        (b"hello world", Some(false)),
        (b"get=1", Some(false)),
        (&[b'a'; 100], Some(false)),
        (b"GE", None),
    ] {
        assert_eq!(RequestLine::default().feed(body), expected, "{body:?}");
    }
}
