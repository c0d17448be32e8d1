//! Shows for each rule that it can fail, and that the scanner is not fooled by comments, strings and tests.

use std::path::Path;

use crate::{
    rules,
    source::{Crate, SourceFile},
};

fn file(path: &str, text: &str) -> Vec<SourceFile> {
    vec![SourceFile::parse(path, text)]
}

/// One violation, which begins with `start`.
#[track_caller]
fn assert_one(violations: &[String], start: &str) {
    assert!(
        violations.len() == 1 && violations[0].starts_with(start),
        "expected one `{start}…`: {violations:#?}"
    );
}

#[track_caller]
fn assert_none(violations: &[String]) {
    assert!(violations.is_empty(), "{violations:#?}");
}

fn crate_in(folder: &str, manifest: &str) -> Crate {
    Crate { folder: folder.to_owned(), manifest: manifest.to_owned() }
}

#[test]
fn an_import_of_a_later_group_is_found() {
    for manifest in [
        "[dependencies]\noutrigger-store-core.workspace = true",
        "[dev-dependencies]\noutrigger-store-core = { workspace = true }",
    ] {
        let check =
            |folder| rules::groups(&[crate_in(folder, manifest), crate_in("src/mesh/store_core", "")]);
        assert_one(
            &check("src/dataplane/x"),
            "src/dataplane/x/Cargo.toml: `dataplane` must not import `store_core`",
        );
        assert_none(&check("src/mesh/x"));
        assert_none(&check("src/sidecar/x"));
    }
}

#[test]
fn a_crate_outside_the_groups_is_found() {
    for folder in ["src/x", "src/extras/x", "src/mesh/store/x"] {
        assert_one(&rules::groups(&[crate_in(folder, "")]), &format!("{folder}: is in no group"));
    }
}

#[test]
fn a_crate_without_its_row_is_found() {
    let check = |text| rules::described_crates(&[crate_in("src/base/net", "")], text);
    assert_none(&check("| [`net`](src/base/net) | sockets |"));
    for text in ["see [`net`](src/base/net)", "| [`net`](src/mesh/net) | sockets |"] {
        assert_one(&check(text), "src/base/net: add the row");
    }
}

#[test]
fn an_import_of_a_layer_above_is_found_in_every_spelling() {
    for text in [
        "use crate::request::retry;",
        "use crate::{message::body, request::retry};",
        "use super::super::request::retry;",
        "fn f(_: &crate::request::Record) {}",
    ] {
        let violations = rules::layers(&file("src/dataplane/proxy/upstream/attempt.rs", text));
        assert_one(
            &violations,
            "src/dataplane/proxy/upstream/attempt.rs:1: `upstream` must not import `request`",
        );
        assert_none(&rules::layers(&file("src/dataplane/proxy/listener/connection.rs", text)));
    }
    assert_none(&rules::layers(&file(
        "src/dataplane/proxy/upstream/attempt.rs",
        "use super::super::message::body;",
    )));
    assert_none(&rules::layers(&file(
        "src/dataplane/proxy/upstream/pool/h1.rs",
        "use super::super::request;",
    )));
}

#[test]
fn every_item_and_file_of_the_proxy_has_a_layer() {
    let via_reexport = file("src/dataplane/proxy/upstream/attempt.rs", "use crate::Recent;");
    assert_one(
        &rules::layers(&via_reexport),
        "src/dataplane/proxy/upstream/attempt.rs:1: `crate::Recent` names no layer",
    );
    assert_one(
        &rules::layers(&file("src/dataplane/proxy/retry.rs", "")),
        "src/dataplane/proxy/retry.rs:1: `retry` is no layer",
    );
    for (index, (layer, allowed)) in rules::LAYERS.iter().enumerate() {
        let is_above = |target: &&str| rules::LAYERS[..index].iter().any(|(name, _)| name == target);
        assert!(allowed.iter().all(is_above), "`{layer}` may import a layer that is not earlier in LAYERS");
    }
}

#[test]
fn import_cycles_between_files_are_found() {
    let files = |last: &str| -> Vec<SourceFile> {
        [
            ("src/base/net/lib.rs", "mod dial;\nmod tls;\nmod bind;\npub use tls::accept;"),
            ("src/base/net/dial.rs", "use super::tls::Tls;"),
            ("src/base/net/tls/mod.rs", "mod cipher;"),
            ("src/base/net/tls/cipher.rs", "use super::Tls;\nuse crate::bind;"),
            ("src/base/net/bind.rs", last),
        ]
        .map(|(path, text)| SourceFile::parse(path, text))
        .into()
    };
    assert_none(&rules::import_cycles(&files("use outrigger_types::Mono;")));
    for back_edge in ["use super::tls::Tls;", "use crate::{tls::Tls};", "use super::accept;"] {
        let violations = rules::import_cycles(&files(back_edge));
        assert_eq!(violations.len(), 2, "{violations:#?}");
        assert!(
            violations[0].contains("src/base/net/bind → src/base/net/tls → src/base/net/bind"),
            "{violations:#?}"
        );
    }
}

#[test]
fn each_kind_of_impurity_is_found() {
    for text in [
        "async fn f() {}",
        "use tokio::sync::mpsc;",
        "use std::{fmt, fs::File};",
        "use std::net::TcpStream;",
        "use std::time::{Duration, Instant};",
        "fn f() { std::time::SystemTime::now(); }",
        "fn f() { fastrand::u32(..); }",
        "fn f() { let rng = Rng::new(); }",
        "use std::sync::Mutex;",
        "use std::thread;",
    ] {
        for path in [
            "src/dataplane/policy/x.rs",
            "src/base/types/x.rs",
            "src/mesh/directory/build.rs",
            "src/sidecar/config/diff.rs",
        ] {
            assert_one(&rules::purity(&file(path, text)), &format!("{path}:1:"));
        }
        assert_none(&rules::purity(&file("src/dataplane/proxy/x.rs", text)));
    }
}

#[test]
fn data_and_arguments_are_pure() {
    let text = "use std::{net::{IpAddr, SocketAddr}, path::PathBuf, sync::{Arc, atomic::AtomicU32}, time::Duration};\n\
                use fastrand::Rng;\n\
                fn pick(rng: &mut fastrand::Rng) -> u32 { rng.u32(0..4) }\n\
                fn start(seed: u64) -> Rng { fastrand::Rng::with_seed(seed) }";
    assert_none(&rules::purity(&file("src/dataplane/policy/x.rs", text)));
}

#[test]
fn an_external_crate_outside_its_allowed_modules_is_found() {
    for (krate, allowed_path) in [
        ("arc_swap", "src/base/types/live.rs"),
        ("hashring", "src/dataplane/policy/balance/ring.rs"),
        ("hickory_resolver", "src/mesh/directory/dns.rs"),
    ] {
        let text = format!("use {krate}::Something;");
        assert_none(&rules::external_crates(&file(allowed_path, &text)));
        assert_one(
            &rules::external_crates(&file("src/dataplane/snapshot/mod.rs", &text)),
            "src/dataplane/snapshot/mod.rs:1:",
        );
    }
}

#[test]
fn a_long_file_is_reported_and_its_tests_do_not_count() {
    let path = "src/dataplane/proxy/x.rs";
    let fits = "//! x\n".repeat(800);
    let tests = format!("#[cfg(test)]\nmod tests {{\n{}}}\n", "    fn f() {}\n".repeat(100));
    assert_none(&rules::file_length(&file(path, &(fits.clone() + &tests))));
    assert_none(&rules::file_length(&file("src/dataplane/proxy/tests.rs", &"fn f() {}\n".repeat(1900))));

    let too_long = file(path, &(fits + "const X: u8 = 0;\n"));
    assert_one(&rules::file_length(&too_long), "src/dataplane/proxy/x.rs:800: 801 lines");
}

#[test]
fn long_inline_tests_are_reported() {
    let tests = |lines: usize| format!("//! x\n#[cfg(test)]\nmod tests {{\n{}}}\n", "\n".repeat(lines));
    assert_none(&rules::inline_tests(&file("src/base/net/x.rs", &tests(147))));
    assert_one(
        &rules::inline_tests(&file("src/base/net/x.rs", &tests(148))),
        "src/base/net/x.rs:1: 151 lines of tests",
    );
}

#[test]
fn a_missing_or_empty_header_is_reported() {
    assert_none(&rules::headers(&file("src/base/net/x.rs", "//! Dials.\n")));
    for text in ["", "use std::fmt;\n", "\n//! Late.\n", "//!\n", "// Dials.\n"] {
        assert_one(&rules::headers(&file("src/base/net/x.rs", text)), "src/base/net/x.rs:1:");
    }
}

#[test]
fn generic_file_names_are_reported() {
    for path in [
        "src/util.rs",
        "src/base/net/helpers/mod.rs",
        "tests/common/mod.rs",
        "src/pool_manager.rs",
        "src/misc.rs",
    ] {
        assert_one(&rules::file_names(&file(path, "//! x")), &format!("{path}:1:"));
    }
    assert_none(&rules::file_names(&file("src/dataplane/proxy/utilisation.rs", "//! x")));
}

#[test]
fn a_document_that_names_a_missing_path_is_reported() {
    let exists =
        |path: &Path| path == Path::new("src/base/net/") || path == Path::new("docs/internals/adr/0001.md");
    assert_none(&rules::named_paths(
        "ARCHITECTURE.md",
        "`src/base/net/` and `policy::route` and `GET /livez`",
        exists,
    ));
    assert_one(
        &rules::named_paths("ARCHITECTURE.md", "a\nsee `src/gossip.rs`", exists),
        "ARCHITECTURE.md:2: `src/gossip.rs`",
    );
    assert_one(&rules::named_paths("ARCHITECTURE.md", "`GONE.md`", exists), "ARCHITECTURE.md:1: `GONE.md`");
    assert_none(&rules::named_paths(
        "docs/internals/adr/README.md",
        "[one](0001.md#why) [web](https://example.org/x)",
        exists,
    ));
    assert_one(
        &rules::named_paths("docs/internals/adr/README.md", "[two](0002.md)", exists),
        "docs/internals/adr/README.md:1:",
    );
}

#[test]
fn comments_strings_and_tests_are_not_code() {
    let text = r####"//! Not tokio::task.
/* nor /* nested */ tokio::task */
const A: &str = "tokio::task \" tokio::task";
const B: &str = r#"tokio::task " tokio::task"#;
const C: &[u8] = b"tokio::task";
const D: (char, char, char) = ('"', '\'', 'é');
fn lifetime<'a>(x: &'a str) -> &'a str { x } // tokio::task
#[cfg(test)]
use tokio::{task, time};
#[cfg(test)]
mod tests {
    use tokio::task::*;
    const BRACE: &str = "}";
    fn f() { tokio::task::start() }
}
#[cfg(all(test, unix))]
fn g(list: [u8; 3]) { tokio::task::start() }
fn after() { tokio::net::dial() }
"####;
    assert_one(
        &rules::purity(&file("src/dataplane/policy/x.rs", text)),
        "src/dataplane/policy/x.rs:18: `tokio::net::dial` in pure code",
    );
}

#[test]
fn code_after_every_kind_of_literal_is_still_seen() {
    for literal in [r##"r#"x"#"##, r#""\\""#, r"'\\'", r"'\u{7f}'", "b'x'", "'\"'", "br\"x\\\"", "r#type"] {
        let text = format!("fn f() {{ let x = {literal}; tokio::task::start() }}");
        assert_one(&rules::purity(&file("src/dataplane/policy/x.rs", &text)), "src/dataplane/policy/x.rs:1:");
    }
}
