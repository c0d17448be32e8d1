//! Finds all routes, calls, requests and kinds of keys in the source, like a careful grep.

use std::{collections::BTreeSet, fs, path::Path};

use regex::Regex;
use serde_json::Value;

/// The routes of the OpenAPI document, which a test of `admin` compares with those that are served.
pub(super) fn admin_routes() -> BTreeSet<String> {
    let document: Value = serde_json::from_str(&source("base/api/openapi.json")).expect("JSON");
    let paths = document["paths"].as_object().expect("paths").iter();
    let routes = paths.flat_map(|(path, methods)| {
        methods.as_object().into_iter().flatten().map(move |(method, _)| (method, path))
    });
    routes
        .filter(|(method, _)| *method != "parameters")
        .map(|(method, path)| format!("{} {path}", method.to_uppercase()))
        .collect()
}

pub(super) fn kinds_of_keys() -> BTreeSet<String> {
    let own = matches(r#"const \w+: &str = "(outrigger/[a-z/]+)";"#, &source(""));
    let shared = outrigger::store::core::area::SHARED_PREFIXES.into_iter().chain([
        "SERVICE/",
        "KEYSPACE/",
        "routes/PRIVATE",
    ]);
    own.into_iter().chain(shared.map(str::to_owned)).collect()
}

/// The constants with a name in the store's families, and the greeting.
pub(super) fn calls() -> BTreeSet<String> {
    let all = source("");
    let of_store = matches(r#"const \w+: &str = "((?:store|raft|quorum)/[a-z_]+)";"#, &all);
    let greeting = matches(r#"const HELLO: &str = "(\w+)";"#, &all);
    of_store.into_iter().chain(greeting).collect()
}

pub(super) fn gossip_requests() -> BTreeSet<String> {
    let file = source("mesh/membership/core/message.rs");
    let variants = file.split("pub enum SyncRequest {").nth(1).and_then(|rest| rest.split("\n}").next());
    matches(r"(?m)^    ([A-Z]\w+)", variants.expect("the enum SyncRequest"))
}

pub(super) fn questions() -> BTreeSet<String> {
    // Each arm that is registered must be one of the constants that are found.
    let registry = source("sidecar/app/rpc_methods.rs");
    for arm in matches(r#"(?m)^ +([\w:"/| ]+) => "#, &registry) {
        assert!(arm == "_" || arm.ends_with("METHOD"), "name the constant of the question `{arm}` …_METHOD");
    }
    let pattern =
        r#"(?:const TOPIC: &(?:'static )?str =|const \w*METHOD: &str =|Topic \{\s+name:) "([^"]+)""#;
    let mut topics = matches(pattern, &source(""));
    // The third is a method of HTTP.
    topics.retain(|topic| {
        !topic.starts_with("store/") && !topic.starts_with("raft/") && topic != "OUTRIGGER-REJECT"
    });
    topics
}

pub(super) fn authority_routes() -> BTreeSet<String> {
    let (paths, handlers) =
        (source("mesh/authority/protocol.rs"), source("mesh/authority/server/handlers.rs"));
    let route = |arm: String| {
        let (method, constant) = arm.split_once(", ").expect("a method and a path");
        let path = matches(&format!(r#"const {constant}: &str = "([^"]+)""#), &paths).pop_first();
        format!("{method} {}", path.unwrap_or_else(|| constant.to_owned()))
    };
    matches(r"\(&Method::(\w+, [^)]+)\) =>", &handlers).into_iter().map(route).collect()
}

fn matches(pattern: &str, text: &str) -> BTreeSet<String> {
    Regex::new(pattern).expect("a pattern").captures_iter(text).map(|found| found[1].to_owned()).collect()
}

/// A file below `src`, or all Rust files of a directory there, without their tests.
fn source(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src").join(name);
    let Ok(entries) = fs::read_dir(&path) else {
        let text = fs::read_to_string(&path).expect("read a source file");
        return text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default().to_owned();
    };
    let names =
        entries.map(|entry| entry.expect("read a directory").file_name().to_string_lossy().into_owned());
    let is_source =
        |file: &String| !file.starts_with("test") && (file.ends_with(".rs") || path.join(file).is_dir());
    names.filter(is_source).map(|file| source(&Path::new(name).join(file).to_string_lossy())).collect()
}
