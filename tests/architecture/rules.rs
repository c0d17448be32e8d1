//! The architecture rules, as functions from source files to violations. Each violation names file and line and
//! says what to do. Their tables are the constants at the end; a change to them needs an ADR.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    path::Path,
};

use regex::Regex;

use crate::source::{Crate, SourceFile};

/// Each crate is in one of [`GROUPS`], and depends only on crates of that group and of those before it.
pub(crate) fn groups(crates: &[Crate]) -> Vec<String> {
    let position = |one: &Crate| GROUPS.iter().position(|group| *group == one.group());
    let mut violations = Vec::new();
    for one in crates {
        let Some(own) = position(one) else {
            violations.push(format!(
                "{}: is in no group; move it into one of {}",
                one.folder,
                GROUPS.join(", ")
            ));
            continue;
        };
        let imported = crates.iter().filter(|other| one.dependencies().any(|name| name == other.name()));
        violations.extend(imported.filter(|other| position(other) > Some(own)).map(|other| {
            format!(
                "{}/Cargo.toml: `{}` must not import `{}` of `{}`; move what both need to the earlier group",
                one.folder,
                one.group(),
                other.name(),
                other.group()
            )
        }));
    }
    violations
}

/// Each crate has a row in a table of `text`, which begins with a link to its folder.
pub(crate) fn described_crates(crates: &[Crate], text: &str) -> Vec<String> {
    let violation = |one: &Crate| {
        let start = format!("| [`{}`]({}) |", one.name(), one.folder);
        let is_described = text.lines().any(|line| line.starts_with(&start));
        (!is_described).then(|| format!("{}: add the row `{start}` to ARCHITECTURE.md", one.folder))
    };
    crates.iter().filter_map(violation).collect()
}

/// Inside `proxy`, imports follow [`LAYERS`].
pub(crate) fn layers(files: &[SourceFile]) -> Vec<String> {
    let mut violations = Vec::new();
    for file in
        files.iter().filter(|file| file.module() == "proxy" && file.path != "src/dataplane/proxy/lib.rs")
    {
        let layer = file.module_path().get(1).cloned().unwrap_or_default();
        let Some((_, allowed)) = LAYERS.iter().find(|(name, _)| *name == layer) else {
            violations.push(format!(
                "{}:1: `{layer}` is no layer of `proxy`; move the file into one, or add it to LAYERS",
                file.path
            ));
            continue;
        };
        for reference in file.references() {
            let Some(path) = file.absolute(&reference, &[]) else { continue };
            let ("proxy", Some(target)) = (path[0].as_str(), path.get(1)) else { continue };
            if *target == layer || allowed.contains(&target.as_str()) {
                continue;
            }
            let written = reference.path.join("::");
            let is_known = LAYERS.iter().any(|(name, _)| name == target);
            violations.push(if is_known {
                format!(
                    "{}:{}: `{layer}` must not import `{target}` ({written}); take the value as an argument, or move \
                     the code to a layer that both may import",
                    file.path, reference.line
                )
            } else {
                format!(
                    "{}:{}: `{written}` names no layer of `proxy`; write the path through the layer that owns the item",
                    file.path, reference.line
                )
            });
        }
    }
    violations
}

/// Files and folders with the same parent do not import each other in a cycle. A parent and its children may import
/// each other.
pub(crate) fn import_cycles(files: &[SourceFile]) -> Vec<String> {
    let imports = sibling_imports(files);
    let violation = |place: &String| {
        let cycle = shortest_cycle(place, &imports)?.join(" → ");
        Some(format!(
            "{place}: is part of an import cycle ({cycle}); move what they share to a file of its own, or below both"
        ))
    };
    imports.keys().filter_map(violation).collect()
}

/// Files and folders, as `src/dataplane/proxy/request/retry`, with the siblings that they import.
type SiblingImports = BTreeMap<String, BTreeSet<String>>;

fn sibling_imports(files: &[SourceFile]) -> SiblingImports {
    let modules: BTreeSet<_> = files.iter().map(SourceFile::module_path).collect();
    let mut found = Vec::new();
    let mut exports = BTreeMap::new();
    for file in files {
        let own = file.module_path();
        let is_child = |module: &&Vec<String>| module.len() == own.len() + 1 && module.starts_with(&own);
        let children: Vec<_> =
            modules.iter().filter(is_child).map(|child| child[own.len()].as_str()).collect();
        for reference in file.references() {
            let Some(path) = file.absolute(&reference, &children) else { continue };
            if let (true, Some(name)) = (reference.is_import, path.last()) {
                exports.insert([own.as_slice(), std::slice::from_ref(name)].concat(), path.clone());
            }
            found.push((file.group_folder(), own.clone(), path));
        }
    }
    let mut imports = SiblingImports::new();
    for (group, own, path) in found {
        let path = resolve_reexports(path, &modules, &exports);
        let shared = own.iter().zip(&path).take_while(|(one, other)| one == other).count();
        // Cargo rules out cycles between crates.
        if shared == 0 || shared == own.len() || shared == path.len() || !modules.contains(&path[..=shared]) {
            continue;
        }
        let place = |module: &[String]| format!("{group}/{}", module[..=shared].join("/"));
        imports.entry(place(&own)).or_default().insert(place(&path));
    }
    imports
}

/// Follows re-exports to the module that defines the item.
fn resolve_reexports(
    mut path: Vec<String>,
    modules: &BTreeSet<Vec<String>>,
    exports: &BTreeMap<Vec<String>, Vec<String>>,
) -> Vec<String> {
    // Some items are re-exported more than once. Bounded, because two modules could re-export each other's item.
    for _ in 0..4 {
        let module = (0..=path.len()).rev().find(|end| modules.contains(&path[..*end])).unwrap_or(path.len());
        let Some(target) = path.get(..=module).and_then(|item| exports.get(item)) else { break };
        path = target.iter().chain(&path[module + 1..]).cloned().collect();
    }
    path
}

/// Returns the shortest import chain from `place` back to itself.
fn shortest_cycle(place: &str, imports: &SiblingImports) -> Option<Vec<String>> {
    let mut queue = VecDeque::from([vec![place.to_owned()]]);
    let mut seen = BTreeSet::new();
    while let Some(chain) = queue.pop_front() {
        for next in chain.last().and_then(|last| imports.get(last)).into_iter().flatten() {
            let chain = [chain.as_slice(), std::slice::from_ref(next)].concat();
            if next == place {
                return Some(chain);
            }
            if seen.insert(next) {
                queue.push_back(chain);
            }
        }
    }
    None
}

/// Pure code names no task, file, socket, lock, clock or source of randomness.
pub(crate) fn purity(files: &[SourceFile]) -> Vec<String> {
    let mut violations = Vec::new();
    for file in files.iter().filter(|file| PURE.iter().any(|pure| file.path.starts_with(pure))) {
        for word in ["async", "await"] {
            for line in file.lines_with(word) {
                violations.push(format!(
                    "{}:{line}: `{word}` in pure code; decide here, wait in the caller",
                    file.path
                ));
            }
        }
        for reference in file.references() {
            let impure = IMPURE_PATHS.iter().any(|path| reference.starts_with(path))
                || IMPURE_NAMES.iter().any(|name| reference.mentions(name))
                || uses_unseeded_rng(&reference.path);
            if impure {
                violations.push(format!(
                    "{}:{}: `{}` in pure code; take the time (`now: Mono`), the generator or the data as an \
                     argument",
                    file.path,
                    reference.line,
                    reference.path.join("::")
                ));
            }
        }
    }
    violations
}

/// A generator that seeds itself, or the global one of `fastrand`. One made from a seed is as good as an
/// argument: the seed has to come from somewhere, and `rt` is the only place it can come from.
fn uses_unseeded_rng(path: &[String]) -> bool {
    let is_function = |name: &str| name.starts_with(|first: char| first.is_ascii_lowercase());
    path.windows(2).any(|pair| {
        (pair[0] == "fastrand" && is_function(&pair[1]))
            || (pair[0] == "Rng" && matches!(pair[1].as_str(), "new" | "default"))
    })
}

/// Each crate of [`EXTERNAL_CRATES`] is named only where it belongs.
pub(crate) fn external_crates(files: &[SourceFile]) -> Vec<String> {
    let mut violations = Vec::new();
    for file in files {
        for reference in file.references() {
            let Some((name, allowed_paths)) =
                EXTERNAL_CRATES.iter().find(|(name, _)| reference.path[0] == *name)
            else {
                continue;
            };
            if !allowed_paths.iter().any(|prefix| file.path.starts_with(prefix)) {
                violations.push(format!(
                    "{}:{}: `{name}` belongs to {}; use what that module offers",
                    file.path,
                    reference.line,
                    allowed_paths.join(", ")
                ));
            }
        }
    }
    violations
}

/// No file has more than [`MAX_FILE_LINES`] lines that are not test code.
pub(crate) fn file_length(files: &[SourceFile]) -> Vec<String> {
    let violation = |file: &SourceFile| {
        let (path, lines) = (&file.path, file.code_lines());
        format!(
            "{path}:{MAX_FILE_LINES}: {lines} lines that are not tests, at most {MAX_FILE_LINES}; split it by subject"
        )
    };
    files.iter().filter(|file| file.code_lines() > MAX_FILE_LINES).map(violation).collect()
}

/// Tests of more than [`MAX_INLINE_TEST_LINES`] lines are in a file of their own.
pub(crate) fn inline_tests(files: &[SourceFile]) -> Vec<String> {
    files
        .iter()
        .filter(|file| !file.is_test && file.test_lines > MAX_INLINE_TEST_LINES)
        .map(|file| {
            format!(
                "{}:{}: {} lines of tests, at most {MAX_INLINE_TEST_LINES}; move them to a child file tests.rs",
                file.path,
                file.code_lines(),
                file.test_lines
            )
        })
        .collect()
}

/// Every file begins with a `//!` comment.
pub(crate) fn headers(files: &[SourceFile]) -> Vec<String> {
    files
        .iter()
        .filter(|file| {
            let header = file.raw.lines().next().and_then(|line| line.strip_prefix("//!"));
            header.is_none_or(|text| text.trim().is_empty())
        })
        .map(|file| format!("{}:1: begin with `//!` and a sentence on what the file is for", file.path))
        .collect()
}

/// No file or folder has a generic name, such as `util`.
pub(crate) fn file_names(files: &[SourceFile]) -> Vec<String> {
    files
        .iter()
        .filter_map(|file| {
            let words = file.path.trim_end_matches(".rs").split(['/', '_', '-']);
            let empty = words.into_iter().find(|word| GENERIC_NAMES.contains(word))?;
            Some(format!("{}:1: `{empty}` is too generic; name the file after its subject", file.path))
        })
        .collect()
}

/// Every path of the repository that `text` names in backticks or as the target of a link exists.
pub(crate) fn named_paths(document: &str, text: &str, exists: impl Fn(&Path) -> bool) -> Vec<String> {
    let (Ok(quoted), Ok(linked)) =
        (Regex::new(r"`([A-Za-z.][\w./-]*)`"), Regex::new(r"\]\(([\w.][\w./-]*)(?:#[\w-]*)?\)"))
    else {
        return vec![format!("{document}: the patterns of this rule do not compile")];
    };
    let folder = Path::new(document).parent().unwrap_or(Path::new(""));
    let mut violations = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let at_root =
            quoted.captures_iter(line).map(|found| found[1].to_owned()).filter(|name| is_repo_path(name));
        let link_targets =
            linked.captures_iter(line).map(|found| folder.join(&found[1]).to_string_lossy().into_owned());
        for name in at_root.chain(link_targets).filter(|name| !exists(Path::new(name))) {
            violations.push(format!(
                "{document}:{}: `{name}` does not exist; correct the path, or write the module's name without a path",
                index + 1
            ));
        }
    }
    violations
}

/// A path below one of our top folders, or a file at the top.
fn is_repo_path(name: &str) -> bool {
    let top = ["src/", "tests/", "benches/", "examples/", "docs/", "config/", "deploy/", ".ci/"];
    let at_top = !name.contains('/') && [".md", ".toml"].iter().any(|end| name.ends_with(end));
    at_top || top.iter().any(|folder| name.starts_with(folder))
}

/// The folders of `src`, in the order in which they may import each other.
const GROUPS: [&str; 5] = ["base", "dataplane", "mesh", "sidecar", "tools"];

/// What each layer of `proxy` may import: those above it here, if they are named.
pub(crate) const LAYERS: &[(&str, &[&str])] = &[
    ("message", &[]),
    ("upstream", &["message"]),
    ("context", &["message", "upstream"]),
    ("stream", &["message", "upstream", "context"]),
    ("request", &["message", "upstream", "context", "stream"]),
    ("listener", &["message", "upstream", "context", "stream", "request"]),
];

/// Pure code: time and randomness are arguments.
const PURE: &[&str] = &[
    "src/base/types/",
    "src/dataplane/policy/",
    "src/sidecar/kubernetes/gateway/",
    "src/mesh/membership/core/",
    "src/mesh/store_core/",
    "src/mesh/trust/core/",
    "src/sidecar/changes/core/",
    "src/sidecar/diagnostics/diagnosis/",
    "src/mesh/rate_limits/core/",
    "src/mesh/store/etcd/plan",
    "src/mesh/directory/build.rs",
    "src/mesh/directory/build/",
    "src/mesh/directory/inputs.rs",
    "src/mesh/directory/reuse.rs",
    "src/sidecar/config/diff.rs",
];

const IMPURE_PATHS: &[&[&str]] = &[
    &["tokio"],
    &["socket2"],
    &["std", "fs"],
    &["std", "thread"],
    &["std", "process"],
    &["std", "env"],
    &["std", "os"],
    &["std", "time", "*"],
    &["std", "net", "*"],
];

/// Sockets, clocks and locks, whatever path leads to them. Addresses are data and may be named.
const IMPURE_NAMES: &[&str] = &[
    "TcpStream",
    "TcpListener",
    "UdpSocket",
    "UnixStream",
    "UnixListener",
    "UnixDatagram",
    "ToSocketAddrs",
    "Instant",
    "SystemTime",
    "Mutex",
    "RwLock",
    "Condvar",
];

/// Libraries that only a part of the crate that depends on them may name, so that they stay replaceable.
const EXTERNAL_CRATES: &[(&str, &[&str])] = &[
    ("arc_swap", &["src/base/types/live.rs"]),
    ("clap", &["src/tools/"]),
    ("governor", &["src/dataplane/policy/limit"]),
    ("hashring", &["src/dataplane/policy/balance"]),
    ("hickory_proto", &["src/sidecar/dns/"]),
    ("hickory_resolver", &["src/mesh/directory/dns"]),
    ("rcgen", &["src/base/identity/ca/"]),
    ("jsonwebtoken", &["src/base/identity/jwt/"]),
    ("foca", &["src/mesh/membership/core/machine"]),
    ("openraft", &["src/mesh/store/raft/"]),
    ("kube", &["src/sidecar/kubernetes/client.rs"]),
    ("redb", &["src/mesh/store/backend/"]),
];

const GENERIC_NAMES: &[&str] =
    &["util", "utils", "helper", "helpers", "common", "misc", "manager", "managers"];

/// A file is split when it gets a second job. One that does not fit here surely has one.
const MAX_FILE_LINES: usize = 800;

/// Longer tests hide the code above them.
const MAX_INLINE_TEST_LINES: usize = 150;
