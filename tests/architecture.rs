//! The rules of ARCHITECTURE.md and CONTRIBUTING.md that Cargo and clippy cannot check. Each rule is one test; what it
//! checks is in `architecture/rules.rs`. That each rule can fail is shown in `architecture/self_tests.rs`.

#[path = "architecture/expiring.rs"]
mod expiring;
#[path = "architecture/released_paths.rs"]
mod released_paths;
#[path = "architecture/rules.rs"]
mod rules;
#[cfg(test)]
#[path = "architecture/self_tests.rs"]
mod self_tests;
#[path = "architecture/source.rs"]
mod source;

use std::{fs, path::Path};

use source::{Crate, SourceFile};

#[test]
fn the_scanner_sees_the_whole_tree() {
    let files = sources();
    for path in ["src/lib.rs", "src/main.rs", "src/base/types/lib.rs", "src/dataplane/proxy/lib.rs"] {
        assert!(files.iter().any(|file| file.path == path), "{path} was not read");
    }
    let is_proxy = |one: &Crate| one.name() == "proxy" && one.dependencies().any(|name| name == "policy");
    assert!(crates().iter().any(is_proxy), "the manifests were not read");
}

#[test]
fn layers_of_the_proxy_import_only_those_below_them() {
    assert_clean(&rules::layers(&sources()));
}

#[test]
fn there_are_no_import_cycles_between_files() {
    assert_clean(&rules::import_cycles(&sources()));
}

#[test]
fn pure_code_uses_no_tasks_files_sockets_locks_clocks_or_randomness() {
    assert_clean(&rules::purity(&sources()));
}

#[test]
fn external_crates_are_used_only_in_their_allowed_modules() {
    assert_clean(&rules::external_crates(&sources()));
}

#[test]
fn no_file_is_longer_than_its_cap() {
    assert_clean(&rules::file_length(&sources()));
}

#[test]
fn long_test_modules_are_in_their_own_files() {
    assert_clean(&rules::inline_tests(&sources()));
}

#[test]
fn every_file_begins_with_a_header() {
    assert_clean(&rules::headers(&all_rust()));
}

#[test]
fn no_file_has_a_generic_name() {
    assert_clean(&rules::file_names(&all_rust()));
}

#[test]
fn every_path_named_in_the_documents_exists() {
    let mut violations = Vec::new();
    for document in
        ["ARCHITECTURE.md", "CONTRIBUTING.md", "README.md", "tests/README.md", "docs/internals/adr/README.md"]
    {
        let path = root().join(document);
        // ARCHITECTURE.md is a must; the others are held to the rule as soon as they are there.
        if document == "ARCHITECTURE.md" || path.exists() {
            let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{document}: {error}"));
            violations.extend(rules::named_paths(document, &text, |name| root().join(name).exists()));
        }
    }
    assert_clean(&violations);
}

#[test]
fn no_default_or_other_feature_enables_planted_bugs() {
    let workspace =
        Crate { folder: ".".to_owned(), manifest: fs::read_to_string(root().join("Cargo.toml")).unwrap() };
    for Crate { folder, manifest } in crates().into_iter().chain([workspace]) {
        for line in manifest.lines().filter(|line| line.contains("planted-bugs")) {
            assert!(
                line.starts_with("planted-bugs = "),
                "{folder}: only `planted-bugs` may enable itself: {line}"
            );
        }
    }
}

#[test]
fn each_group_imports_only_the_groups_before_it() {
    assert_clean(&rules::groups(&crates()));
}

#[test]
fn the_data_plane_has_the_lints_of_all_crates() {
    let read = |path: &str| std::fs::read_to_string(root().join(path)).expect("read a clippy.toml");
    let (common, own) = (read("src/clippy.toml"), read("src/dataplane/clippy.toml"));
    let missing = common.lines().filter(|line| !line.starts_with('#') && !own.contains(line));
    assert_clean(&missing.map(|line| format!("src/dataplane/clippy.toml lacks {line}")).collect::<Vec<_>>());
}

#[test]
fn every_crate_has_its_row_in_the_architecture() {
    let text = fs::read_to_string(root().join("ARCHITECTURE.md")).unwrap();
    assert_clean(&rules::described_crates(&crates(), &text));
}

/// Sidecars of other versions call these methods by name.
#[test]
fn rpc_methods_of_released_versions_keep_their_names() {
    const RELEASED: &str = "canary/numbers canary/progress health raft/append raft/pre_vote raft/snapshot raft/transfer \
        raft/vote rules/try shared/standing shared/vote store/command store/founding store/order store/position \
        store/pulse store/query store/quorum store/quorum_ask store/renew";
    let files = sources();
    let is_declared = |method: &str| {
        let declaration = format!(": &str = \"{method}\";");
        let declares = |file: &&SourceFile| !file.is_test && file.raw.contains(&declaration);
        files.iter().filter(declares).any(|file| ["changes", "diagnostics", "store"].contains(&file.module()))
    };
    let missing: Vec<_> = RELEASED.split_whitespace().filter(|method| !is_declared(method)).collect();
    assert!(missing.is_empty(), "released RPC method names are no longer declared: {missing:?}");
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The crates below `src`: each folder there that has a `lib.rs`.
fn crates() -> Vec<Crate> {
    let folders =
        sources().into_iter().filter_map(|file| Some(file.path.strip_suffix("/lib.rs")?.to_owned()));
    let read = |folder: String| {
        let manifest = fs::read_to_string(root().join(&folder).join("Cargo.toml"));
        assert!(manifest.is_ok(), "cannot read the manifest of {folder}: {manifest:?}");
        Crate { folder, manifest: manifest.unwrap_or_default() }
    };
    folders.filter(|folder| folder != "src").map(read).collect()
}

/// What the binary is made of.
fn sources() -> Vec<SourceFile> {
    read(&["src"])
}

/// All Rust of the repository.
fn all_rust() -> Vec<SourceFile> {
    read(&["build", "src", "tests", "benches", "examples"])
}

fn read(folders: &[&str]) -> Vec<SourceFile> {
    let files = source::load(root(), folders);
    assert!(files.is_ok(), "cannot read the tree: {files:?}");
    files.unwrap_or_default()
}

fn assert_clean(violations: &[String]) {
    assert!(violations.is_empty(), "{} violation(s):\n{}\n", violations.len(), violations.join("\n"));
}
