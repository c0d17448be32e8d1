//! Tests of the arguments, input files and output of `kv`.

use std::io;

use clap::Parser as _;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{
    StoredValue,
    copy::{CopiedValue, CopyWrite, ExtraKeys, Keys, plan_writes},
    encode_value, path,
    read::{format_table, row, text},
    transfer::{Imported, export_line, put_all},
    watch::format_change,
    write::{format_transaction, read_value},
};
use crate::Cli;
use outrigger_console::{
    admin::{AdminError, percent_encode},
    exit,
    output::Output,
};

fn typed<T: DeserializeOwned>(json: &Value) -> T {
    T::deserialize(json).unwrap()
}

fn parses(arguments: &[&str]) -> bool {
    Cli::try_parse_from([&["outrigger", "kv"], arguments].concat()).is_ok()
}

#[test]
fn subcommands_accept_valid_arguments_and_reject_invalid_ones() {
    for arguments in [
        &["get", "a"][..],
        &["get", "a", "--raw", "--consistency", "eventual"],
        &["get", "a", "-o", "json", "-a", "127.0.0.1:1"],
        &["put", "a", "1", "--cas", "17", "--ttl", "30s"],
        &["put", "--ttl", "30s", "a", "-"],
        &["put", "a", "-5"],
        &["put", "--", "-a", "--b"],
        &["put", "a", "@file"],
        &["put", "a", "1", "--ttl", "30"],
        &["lease", "grant", "60"],
        &["rm", "a", "--cas", "3"],
        &["rm", "a/", "--prefix"],
        &["ls"],
        &["ls", "p/", "--keys-only", "--consistency", "lease"],
        &["get", "a", "--consistency", "within:1m30s"],
        &["watch", "p/", "--after", "7"],
        &["watch", ""],
        &["txn", "-f", "-"],
        &["export"],
        &["export", "p/"],
        &["import"],
        &["import", "file"],
        &["import", "--from", "10.0.0.1:15000", "--delete", "--prefix", "p/"],
    ] {
        assert!(parses(arguments), "{arguments:?}");
    }
    for arguments in [
        &[][..],
        &["get"],
        &["get", "a", "b"],
        &["get", "a", "--raw", "-o", "json"],
        &["get", "a", "--consistency", "weak"],
        &["get", "a", "--consistency", "within:soon"],
        &["put", "a"],
        &["put", "a", "1", "--cas", "-1"],
        &["put", "a", "1", "--ttl", "soon"],
        &["put", "a", "1", "--ttl", "-1"],
        &["rm", "a/", "--prefix", "--cas", "3"],
        &["ls", "--keys-only", "-o", "json"],
        &["watch"],
        &["watch", "p", "--after", "now"],
        &["txn"],
    ] {
        assert!(!parses(arguments), "{arguments:?}");
    }
}

#[test]
fn keys_are_percent_encoded_in_a_query() {
    assert_eq!(percent_encode("routes/web-1.2_~"), "routes/web-1.2_~");
    assert_eq!(percent_encode("a b&c=d+%ü"), "a%20b%26c%3Dd%2B%25%C3%BC");
    assert_eq!(path(&[("key", "a?"), ("level", "strong")]), "/v1/kv?key=a%3F&level=strong");
}

#[test]
fn a_value_is_an_argument_or_a_file() {
    assert_eq!(read_value("text").unwrap(), b"text");
    assert_eq!(read_value("").unwrap(), b"");
    let file = std::env::temp_dir().join(format!("outrigger-kv-value-{}", std::process::id()));
    std::fs::write(&file, [0, 255, 10]).unwrap();
    assert_eq!(read_value(&format!("@{}", file.display())).unwrap(), [0, 255, 10]);
    std::fs::write(&file, vec![0; (8 << 20) + 1]).unwrap();
    assert_eq!(read_value(&format!("@{}", file.display())).unwrap_err().code, exit::FAILED);
    std::fs::remove_file(&file).unwrap();
    assert_eq!(read_value(&format!("@{}", file.display())).unwrap_err().code, exit::FAILED);
}

#[test]
fn a_value_is_sent_as_text_unless_that_is_much_longer_than_base64() {
    let body = |bytes: &[u8]| json!(encode_value(bytes));
    assert_eq!(body(b"a\nb"), json!({ "value": "a\nb" }));
    assert_eq!(body(b""), json!({ "value": "" }));
    assert_eq!(body(&[0xff]), json!({ "value_base64": "/w==" }));
    // The largest value fits in a request, whatever its bytes.
    for byte in [0, 0xff, b'"', b'a'] {
        let body = body(&vec![byte; 512 * 1024]);
        assert!(body.to_string().len() < 900_000, "{byte}");
        assert_eq!(StoredValue::from_item(&typed(&body)).map(|held| held.preview(0).is_empty()), Some(false));
    }
}

#[test]
fn control_characters_in_a_value_are_replaced_on_a_terminal() {
    let held = || StoredValue::Text("a\u{1b}[2J\n\tb".to_owned());
    assert_eq!(text(held(), true).unwrap(), "a\u{fffd}[2J\n\tb\n");
    assert_eq!(text(held(), false).unwrap(), "a\u{1b}[2J\n\tb\n");
    assert_eq!(text(StoredValue::Bytes(vec![255]), false).unwrap_err().code, exit::FAILED);
    assert_eq!(held().preview(9), "a [2J  b");
    assert_eq!(held().preview(2), "a …");
    assert_eq!(StoredValue::Bytes(vec![1, 2]).preview(60), "(2 bytes)");
}

#[test]
fn keys_are_printed_as_a_table() {
    let items = [
        json!({ "key": "a", "revision": 7, "created": 7, "version": 1, "value": "x y" }),
        json!({ "key": "routes/web\u{1b}", "revision": 12, "created": 2, "version": 30, "value_base64": "////" }),
    ];
    let expected = "\
KEY          REVISION  VERSION  VALUE
a            7         1        x y
routes/web   12        30       (3 bytes)
";
    assert_eq!(format_table(items.iter().map(|item| row(&typed(item))).collect()), expected);
}

#[test]
fn a_change_is_printed_on_one_line() {
    let put = json!({ "change": "put", "key": "a b", "revision": 7, "value": "x\ny" });
    assert_eq!(format_change(&typed(&put), Output::Text), "7 put a b x y");
    let removed = json!({ "change": "delete", "key": "a", "revision": 8 });
    assert_eq!(format_change(&typed(&removed), Output::Text), "8 delete a");
    let mut by = removed.clone();
    by["author"] = "user/alice via\u{1b} node/web-1".into();
    assert_eq!(format_change(&typed(&by), Output::Text), "8 delete a  by user/alice via  node/web-1");
    assert_eq!(serde_json::from_str::<Value>(&format_change(&typed(&put), Output::Json)).unwrap(), put);
    assert!(!format_change(&typed(&put), Output::Json).contains('\n'));
}

#[test]
fn a_watch_retries_only_transient_errors() {
    let unreachable = AdminError::Unreachable("h:1".to_owned(), io::ErrorKind::ConnectionRefused.into());
    assert!(unreachable.is_retryable());
    let refused = |status| AdminError::Rejected(status, String::new());
    assert!(refused(503).is_retryable() && refused(504).is_retryable());
    assert!(!refused(410).is_retryable() && !refused(401).is_retryable() && !refused(404).is_retryable());
}

#[test]
fn a_transaction_prints_its_branch_and_results() {
    let done = json!({ "held": true, "revision": 9, "results": [
        { "put": "a" },
        { "get": "a", "found": { "value": "1" } },
        { "get": "b", "found": null },
        { "delete": "c", "deleted": 1 },
        { "delete_prefix": "d/", "deleted": 0 },
    ] });
    let expected = "\
comparisons succeeded: `then` was executed, revision 9
put a
get a: 1
get b: not found
delete c: 1 removed
delete_prefix d/: 0 removed
";
    assert_eq!(format_transaction(&typed(&done)), expected);
    let other = json!({ "held": false, "revision": 9, "results": [] });
    assert_eq!(format_transaction(&typed(&other)), "comparisons failed: `else` was executed, revision 9\n");
}

/// Imports `lines`. The write of the key `bad` fails.
fn imported(lines: &str) -> (Vec<Value>, Imported, Option<String>) {
    let mut put = Vec::new();
    let mut counts = Imported::default();
    let done = put_all(&mut lines.as_bytes(), &mut counts, |body| {
        let body = json!(body);
        if body["key"] == "bad" {
            return Err(AdminError::Rejected(422, "no".to_owned()));
        }
        put.push(body);
        Ok(())
    });
    let failure = done.err().map(|failure| failure.text.strip_prefix("error: ").unwrap().to_owned());
    (put, counts, failure)
}

#[test]
fn an_export_is_imported_except_for_leased_keys() {
    let items = [
        json!({ "key": "a", "value": "1\n", "revision": 4, "created": 4, "version": 1, "lease": null }),
        json!({ "key": "b", "value_base64": "/w==", "revision": 5, "created": 5, "version": 1, "lease": null }),
        json!({ "key": "c", "value": "x", "revision": 6, "created": 6, "version": 1, "lease": 6 }),
    ];
    let lines: String = items.iter().map(|item| export_line(&typed(item)) + "\n").collect();
    assert_eq!(lines.lines().count(), 3);
    let (put, counts, failure) = imported(&lines);
    assert_eq!(put, [json!({ "key": "a", "value": "1\n" }), json!({ "key": "b", "value_base64": "/w==" })]);
    assert_eq!((counts, failure), (Imported { put: 2, leased: 1 }, None));
}

#[test]
fn a_copy_writes_differing_keys_and_skips_leased_ones() {
    let found = |value: &str, revision, is_leased| CopiedValue { value: value.into(), revision, is_leased };
    let keys = |all: &[(&str, CopiedValue)]| {
        all.iter().map(|(key, found)| ((*key).to_owned(), found.clone())).collect::<Keys>()
    };
    let there = keys(&[
        ("changed", found("new", 90, false)),
        ("held", found("x", 91, true)),
        ("new", found("1", 92, false)),
        ("same", found("s", 93, false)),
    ]);
    let here = keys(&[
        ("changed", found("old", 4, false)),
        ("own", found("y", 5, true)),
        ("same", found("s", 6, false)),
        ("surplus", found("z", 7, false)),
    ]);
    let put = [CopyWrite::Put("changed", b"new", 4), CopyWrite::Put("new", b"1", 0)];
    assert_eq!(plan_writes(&there, &here, ExtraKeys::Keep), put);
    let [changed, new] = put;
    assert_eq!(
        plan_writes(&there, &here, ExtraKeys::Delete),
        [changed, new, CopyWrite::Remove("surplus", 7)]
    );
    assert_eq!(plan_writes(&there, &there, ExtraKeys::Delete), []);
}

#[test]
fn an_import_ends_at_the_first_line_that_fails_and_says_which() {
    let good = "{\"key\":\"a\",\"value\":\"1\"}\n";
    for bad in [
        "{",
        "[]",
        "{\"key\":\"a\"}",
        "{\"key\":\"a\",\"value\":1}",
        "{\"key\":\"a\",\"value_base64\":\"?\"}",
        "{\"key\":\"a\",\"value\":\"1\",\"if_revision\":0}",
    ] {
        let (put, counts, failure) = imported(&format!("{good}\n{bad}\n{good}"));
        assert_eq!((put.len(), counts.put), (1, 1), "{bad}");
        assert!(failure.unwrap().starts_with("line 3: "), "{bad}");
    }
    let (_, counts, failure) = imported(&format!("{good}{{\"key\":\"bad\",\"value\":\"1\"}}\n{good}"));
    assert_eq!(
        (counts.put, failure.as_deref()),
        (1, Some("line 2: the sidecar rejected the request (422): no"))
    );
    let long = format!("{{\"key\":\"a\",\"value\":\"{}\"}}", "x".repeat(5 << 20));
    assert_eq!(
        imported(&long).2.as_deref(),
        Some("line 1: the line is longer than the maximum size of a key and a value")
    );
    assert_eq!(Imported { put: 1, leased: 0 }.summary(), "1 key imported");
    assert_eq!(Imported { put: 2, leased: 3 }.summary(), "2 keys imported, 3 with a lease skipped");
}

#[test]
fn an_import_accepts_a_bom_and_crlf_line_ends() {
    let (put, counts, failure) = imported(
        "\u{feff}{\"key\": \"a\", \"value\": \"\\ud83d\\ude00\"}\r\n{\"key\": \"b\", \"value\": \"2\"}\r\n",
    );
    assert_eq!((counts.put, failure), (2, None));
    assert_eq!((&put[0]["key"], &put[0]["value"]), (&json!("a"), &json!("\u{1f600}")));
}
