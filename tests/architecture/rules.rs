//! The architecture rules, as functions from source files to violations. Each violation names file and line and
//! says what to do. Their tables are the constants at the end; a change to them needs an ADR.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    path::Path,
};

use regex::Regex;

use crate::source::SourceFile;

/// Imports between modules follow [`MODULES`].
pub(crate) fn imports(files: &[SourceFile]) -> Vec<String> {
    let mut violations = Vec::new();
    for file in files.iter().filter(|file| file.path != "src/lib.rs") {
        let module = file.module();
        let Some((_, allowed)) = MODULES.iter().find(|(name, _)| *name == module) else {
            violations.push(format!(
                "{}:1: module `{module}` has no row in the import table; add it to MODULES and to ARCHITECTURE.md",
                file.path
            ));
            continue;
        };
        for reference in file.references() {
            let Some(target) = file.target(&reference) else { continue };
            let is_known = MODULES.iter().any(|(name, _)| *name == target);
            // In an inline module, `super` can stay within the file, so an unknown name is not a module.
            let is_local_super = reference.path[0] == "super" && !is_known && target != "*";
            if target == module || allowed.contains(&target) || is_local_super {
                continue;
            }
            let written = reference.path.join("::");
            violations.push(if is_known {
                format!(
                    "{}:{}: `{module}` must not import `{target}` ({written}); take a type of its own as argument, \
                     move the code to a module that both may import, or justify the import in an ADR",
                    file.path, reference.line
                )
            } else {
                format!(
                    "{}:{}: `{written}` names no module of the import table; write the path through the module \
                     that owns the item",
                    file.path, reference.line
                )
            });
        }
    }
    violations
}

/// Inside `proxy`, imports follow [`LAYERS`].
pub(crate) fn layers(files: &[SourceFile]) -> Vec<String> {
    let mut violations = Vec::new();
    for file in files.iter().filter(|file| file.module() == "proxy" && file.path != "src/proxy/mod.rs") {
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

/// Files and folders, as `src/proxy/request/retry`, with the siblings that they import.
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
            found.push((own.clone(), path));
        }
    }
    let mut imports = SiblingImports::new();
    for (own, path) in found {
        let path = resolve_reexports(path, &modules, &exports);
        let shared = own.iter().zip(&path).take_while(|(one, other)| one == other).count();
        // The crate root has a table of its own.
        if shared == 0 || shared == own.len() || shared == path.len() || !modules.contains(&path[..=shared]) {
            continue;
        }
        let place = |module: &[String]| format!("src/{}", module[..=shared].join("/"));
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

/// Only `rt` reads clocks and seeds random generators.
pub(crate) fn clocks_and_randomness(files: &[SourceFile]) -> Vec<String> {
    let mut violations = Vec::new();
    for file in files.iter().filter(|file| !file.path.starts_with("src/rt/")) {
        for reference in file.references() {
            let advice = if reference.calls("Instant", "now") || reference.calls("SystemTime", "now") {
                "only `rt` reads a clock; take `now` as an argument or ask `rt`"
            } else if uses_unseeded_rng(&reference.path) {
                "only `rt` seeds a generator; take it as an argument"
            } else {
                continue;
            };
            violations.push(format!(
                "{}:{}: `{}`: {advice}",
                file.path,
                reference.line,
                reference.path.join("::")
            ));
        }
    }
    violations
}

/// Tasks and threads start in `rt`, which gives them a name and an owner, unless `exceptions` says for a file who
/// joins what it starts.
pub(crate) fn spawns(files: &[SourceFile], exceptions: &[Exception]) -> Vec<String> {
    let mut violations = Vec::new();
    let mut spawning = Vec::new();
    for file in files.iter().filter(|file| !file.path.starts_with("src/rt/")) {
        for reference in file.references() {
            if !SPAWNS.iter().any(|(kind, function)| reference.calls(kind, function)) {
                continue;
            }
            spawning.push(file.path.as_str());
            if !exceptions.iter().any(|exception| exception.place == file.path) {
                violations.push(format!(
                    "{}:{}: `{}`: start it through `rt`, with a name and an owner who joins it, or name the owner in \
                     SPAWNING_FILES",
                    file.path,
                    reference.line,
                    reference.path.join("::")
                ));
            }
        }
    }
    violations.extend(invalid_exceptions(exceptions, |place| spawning.contains(&place)));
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

/// No file has more than [`MAX_FILE_LINES`] lines that are not test code, unless `exceptions` says why.
pub(crate) fn file_length(files: &[SourceFile], exceptions: &[Exception]) -> Vec<String> {
    let long: Vec<_> = files.iter().filter(|file| file.code_lines() > MAX_FILE_LINES).collect();
    let mut violations: Vec<_> = long
        .iter()
        .filter(|file| !exceptions.iter().any(|exception| exception.place == file.path))
        .map(|file| {
            format!(
                "{}:{MAX_FILE_LINES}: {} lines that are not tests, at most {MAX_FILE_LINES}; split it by subject, or \
                 give a reason in LONG_FILES",
                file.path,
                file.code_lines()
            )
        })
        .collect();
    violations.extend(invalid_exceptions(exceptions, |place| long.iter().any(|file| file.path == place)));
    violations
}

/// No function has more than [`MAX_FUNCTION_LINES`] lines of code, unless `exceptions` says why.
pub(crate) fn function_length(files: &[SourceFile], exceptions: &[Exception]) -> Vec<String> {
    let mut violations = Vec::new();
    let mut long = Vec::new();
    for file in files {
        for function in file.functions().into_iter().filter(|f| f.body_lines > MAX_FUNCTION_LINES) {
            let place = format!("{} {}", file.path, function.name);
            if !exceptions.iter().any(|exception| exception.place == place) {
                violations.push(format!(
                    "{}:{}: `{}` has {} lines, at most {MAX_FUNCTION_LINES}; name its steps as functions, or give a \
                     reason in LONG_FUNCTIONS",
                    file.path, function.line, function.name, function.body_lines
                ));
            }
            long.push(place);
        }
    }
    violations.extend(invalid_exceptions(exceptions, |place| long.iter().any(|known| known == place)));
    violations
}

/// Reports exceptions that have no reason, or are unused and would hide the next violation.
fn invalid_exceptions(exceptions: &[Exception], is_needed: impl Fn(&str) -> bool) -> Vec<String> {
    let mut violations = Vec::new();
    for exception in exceptions {
        if !is_needed(exception.place) {
            violations.push(format!("exception for `{}`: no longer needed; remove it", exception.place));
        }
        if exception.reason.trim().is_empty() {
            violations.push(format!("exception for `{}`: has no reason; give one", exception.place));
        }
    }
    violations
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
    let top = ["src/", "tests/", "benches/", "examples/", "docs/", "config/", ".ci/"];
    let at_top = !name.contains('/') && [".md", ".toml"].iter().any(|end| name.ends_with(end));
    at_top || top.iter().any(|folder| name.starts_with(folder))
}

/// A file or function that is exempt from a rule.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Exception {
    /// `src/file.rs`, or for functions `src/file.rs function`.
    pub(crate) place: &'static str,
    /// Why it is exempt.
    pub(crate) reason: &'static str,
}

/// What each module may import. Modules of one rank never import each other; `types` is open to all.
pub(crate) const MODULES: &[(&str, &[&str])] = &[
    // rank 0
    ("types", &[]),
    // rank 1
    ("rt", &["types"]),
    ("policy", &["types"]),
    ("telemetry", &["types"]),
    // rank 2
    ("identity", &["types", "rt", "telemetry"]),
    // Metric handles are resolved when a snapshot is built, so that requests look nothing up: ADR 0004. The expected
    // identity is a property of the service: ADR 0020.
    ("snapshot", &["types", "policy", "telemetry", "identity"]),
    // rank 3
    ("net", &["types", "rt", "telemetry", "identity"]),
    // rank 4
    ("peer", &["types", "rt", "telemetry", "identity", "net"]),
    // rank 5
    ("membership", &["types", "rt", "telemetry", "identity", "net"]),
    ("proxy", &["types", "rt", "policy", "telemetry", "identity", "snapshot", "net"]),
    ("store", &["types", "rt", "telemetry", "identity", "net", "peer"]),
    // rank 6
    ("directory", &["types", "rt", "policy", "telemetry", "identity", "snapshot", "membership"]),
    // rank 7
    (
        "admin",
        &[
            "types",
            "rt",
            "policy",
            "telemetry",
            "identity",
            "snapshot",
            "net",
            "membership",
            "proxy",
            "store",
            "directory",
        ],
    ),
    // rank 8
    (
        "config",
        &[
            "types",
            "rt",
            "policy",
            "telemetry",
            "identity",
            "snapshot",
            "net",
            "membership",
            "proxy",
            "store",
            "directory",
            "admin",
        ],
    ),
    // rank 9
    (
        "app",
        &[
            "types",
            "rt",
            "policy",
            "telemetry",
            "identity",
            "snapshot",
            "net",
            "peer",
            "membership",
            "proxy",
            "store",
            "directory",
            "admin",
            "config",
        ],
    ),
    // rank 10
    ("cli", &["types", "rt", "telemetry", "identity", "membership", "store", "admin", "config", "app"]),
    ("main", &["telemetry", "config", "app", "cli"]),
];

/// What each layer of `proxy` may import: those above it here, if they are named.
pub(crate) const LAYERS: &[(&str, &[&str])] = &[
    ("message", &[]),
    ("params", &["message"]),
    ("upstream", &["message", "params"]),
    ("context", &["message", "params", "upstream"]),
    ("stream", &["message", "params", "upstream", "context"]),
    ("request", &["message", "params", "upstream", "context", "stream"]),
    ("listener", &["message", "params", "upstream", "context", "stream", "request"]),
];

/// Pure code: time and randomness are arguments.
const PURE: &[&str] = &[
    "src/types/",
    "src/policy/",
    "src/membership/core/",
    "src/store/core/",
    "src/store/quorum/core/",
    "src/store/etcd/plan",
    "src/directory/build.rs",
    "src/directory/build/",
    "src/directory/inputs.rs",
    "src/directory/reuse.rs",
    "src/config/diff.rs",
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

const SPAWNS: &[(&str, &str)] = &[
    ("tokio", "spawn"),
    ("task", "spawn"),
    ("task", "spawn_local"),
    ("task", "spawn_blocking"),
    ("thread", "spawn"),
    ("thread", "Builder"),
];

/// Crates that must stay replaceable, and the paths that may name them.
const EXTERNAL_CRATES: &[(&str, &[&str])] = &[
    ("arc_swap", &["src/types/live.rs"]),
    // The demo has its own application and client, which are not part of the sidecar.
    ("hyper", &["src/proxy/", "src/admin/", "src/peer/", "src/app/demo/application.rs"]),
    ("hyper_util", &["src/proxy/", "src/admin/", "src/peer/", "src/app/demo/application.rs"]),
    ("h2", &["src/proxy/", "src/peer/rpc/", "src/peer/grpc"]),
    (
        "prost",
        &[
            "src/peer/agent.rs",
            "src/peer/collector/",
            "src/peer/grpc",
            "src/store/etcd/proto.rs",
            "src/telemetry/spans/encode.rs",
            "src/proxy/upstream/health/grpc.rs",
        ],
    ),
    ("httparse", &["src/proxy/", "src/app/demo/client.rs"]),
    ("serde_yaml", &["src/config/"]),
    ("saphyr_parser", &["src/config/"]),
    ("governor", &["src/policy/limit"]),
    ("hashring", &["src/policy/balance"]),
    ("hickory_resolver", &["src/directory/dns"]),
    ("socket2", &["src/net/"]),
    ("rustls", &["src/identity/", "src/net/"]),
    ("tokio_rustls", &["src/identity/", "src/net/"]),
    ("webpki", &["src/identity/"]),
    // Outside of the CA only where a test needs certificates.
    (
        "rcgen",
        &[
            "src/identity/ca/",
            "src/identity/external/tests.rs",
            "src/identity/tests.rs",
            "src/identity/test_authority.rs",
        ],
    ),
    ("x509_parser", &["src/identity/"]),
    ("jsonwebtoken", &["src/identity/jwt/"]),
    (
        "aws_lc_rs",
        &[
            "src/identity/",
            "src/types/secret.rs",
            "src/types/operator.rs",
            "src/membership/core/encryption.rs",
            "src/store/backend/seal.rs",
            "src/proxy/message/upgrade/handshake.rs",
        ],
    ),
    ("foca", &["src/membership/core/machine"]),
    ("postcard", &["src/membership/core/", "src/store/"]),
    ("openraft", &["src/store/raft/"]),
    ("redb", &["src/store/backend/"]),
    ("metrics_exporter_prometheus", &["src/telemetry/"]),
    ("tracing_subscriber", &["src/telemetry/"]),
    ("clap", &["src/cli/", "src/main.rs"]),
    ("anyhow", &["src/cli/", "src/main.rs"]),
];

const GENERIC_NAMES: &[&str] =
    &["util", "utils", "helper", "helpers", "common", "misc", "manager", "managers"];

/// A file is split when it gets a second job. One that does not fit here surely has one.
const MAX_FILE_LINES: usize = 800;

/// The same number as clippy's `too-many-lines-threshold`.
const MAX_FUNCTION_LINES: usize = 80;

/// Longer tests hide the code above them.
const MAX_INLINE_TEST_LINES: usize = 150;

/// Files that may be longer, with the reason.
pub(crate) const LONG_FILES: &[Exception] = &[];

/// Functions that may be longer, with the reason.
pub(crate) const LONG_FUNCTIONS: &[Exception] = &[];

/// Files that start tasks or threads directly, and what ends those.
pub(crate) const SPAWNING_FILES: &[Exception] = &[
    Exception {
        place: "src/admin/author.rs",
        reason: "reads the names of users on the blocking pool and waits for it",
    },
    Exception {
        place: "src/admin/dispatch.rs",
        reason: "rendering and reloads that must continue if the client disconnects; the control runtime ends them",
    },
    Exception {
        place: "src/app/certificates/builtin.rs",
        reason: "reads and writes the stored certificate on the blocking pool and waits for it",
    },
    Exception {
        place: "src/app/certificates/copy.rs",
        reason: "makes a copy of the authority on the blocking pool and waits for it",
    },
    Exception {
        place: "src/app/certificates/files.rs",
        reason: "reads certificates on the blocking pool and waits for it",
    },
    Exception {
        place: "src/app/conditions/disk.rs",
        reason: "measures disks on the blocking pool, one measurement at a time, and collects the result at a later check",
    },
    Exception { place: "src/app/edge.rs", reason: "reads files on the blocking pool and waits for them" },
    Exception { place: "src/app/reload.rs", reason: "reads a file on the blocking pool and waits for it" },
    Exception {
        place: "src/app/shared/local_copy.rs",
        reason: "writes a file on the blocking pool and waits for it",
    },
    Exception {
        place: "src/app/run.rs",
        reason: "reads keys of token issuers on the blocking pool and waits for it",
    },
    Exception {
        place: "src/app/signals.rs",
        reason: "reloads while it handles signals, and waits for the workers on the blocking pool",
    },
    Exception {
        place: "src/directory/publish.rs",
        reason: "one look-up task per name, aborted when the name leaves or the directory is dropped",
    },
    Exception {
        place: "src/membership/driver.rs",
        reason: "opens the data directory on the blocking pool; the caller waits for it",
    },
    Exception {
        place: "src/peer/collector/connection.rs",
        reason: "reads certificates on the blocking pool and waits for it",
    },
    Exception {
        place: "src/peer/server.rs",
        reason: "reads the authority on the blocking pool and waits for it",
    },
    Exception {
        place: "src/peer/server/handlers.rs",
        reason: "signs on the blocking pool: one at a time, in a bounded queue",
    },
    Exception {
        place: "src/peer/source.rs",
        reason: "calls the local CA on the blocking pool and waits for it",
    },
    Exception {
        place: "src/store/bootstrap_file.rs",
        reason: "writes promises on the blocking pool and waits for it",
    },
    Exception {
        place: "src/store/bootstrap_runner.rs",
        reason: "labels the log on the blocking pool and waits for it; its calls end with its loop",
    },
    Exception {
        place: "src/store/etcd/connection.rs",
        reason: "reads certificates on the blocking pool and waits for it",
    },
    Exception {
        place: "src/store/embedded/long_history.rs",
        reason: "writes changes on the blocking pool and waits for it",
    },
    Exception {
        place: "src/store/quorum/driver.rs",
        reason: "writes batches on the blocking pool, one at a time, and waits for each",
    },
    Exception {
        place: "src/store/raft/node.rs",
        reason: "opens the log on the blocking pool and waits for it",
    },
    Exception {
        place: "src/store/service/disk.rs",
        reason: "opens and closes the files on the blocking pool and waits for it",
    },
    Exception {
        place: "src/store/raft/log/writer.rs",
        reason: "the thread that writes the log; LogStore joins it",
    },
    Exception {
        place: "src/store/raft/machine.rs",
        reason: "writes and reads snapshots on the blocking pool and waits for it",
    },
    Exception {
        place: "src/store/resealing.rs",
        reason: "re-encrypts records on the blocking pool and waits for it",
    },
    Exception {
        place: "src/telemetry/access_log/sink.rs",
        reason: "the writer thread; AccessLogOwner stops it",
    },
    Exception {
        place: "src/proxy/message/client_body.rs",
        reason: "discards the rest of a body on the worker's runtime, bounded in size and time",
    },
    Exception {
        place: "src/proxy/listener/http2_server.rs",
        reason: "one for each request of a client's connection; ends with its stream",
    },
    Exception {
        place: "src/proxy/request/idempotency.rs",
        reason: "requests with an idempotency key, on the worker's runtime; they complete even without a client",
    },
    Exception {
        place: "src/proxy/request/mirror.rs",
        reason: "mirrored requests on the worker's runtime, bounded in number and time",
    },
    Exception {
        place: "src/proxy/listener/reject.rs",
        reason: "refusals on the worker's runtime, bounded in number and time",
    },
    Exception {
        place: "src/proxy/upstream/http2_client.rs",
        reason: "sends the body of a request; ends with the wait for the response, or with its stream",
    },
    Exception {
        place: "src/proxy/listener/worker.rs",
        reason: "the worker threads, joined by DataPlane; a worker waits for its listeners and connections",
    },
    Exception {
        place: "src/proxy/upstream/health/runner.rs",
        reason: "one task per checked endpoint, aborted when it leaves or the runner is dropped",
    },
    Exception {
        place: "src/proxy/upstream/jwks.rs",
        reason: "one refresh task per issuer, aborted when it leaves or the runner is dropped; files are read on the \
                 blocking pool",
    },
    Exception {
        place: "src/proxy/upstream/jwks/fetch.rs",
        reason: "reads certificates on the blocking pool and waits for it",
    },
    Exception {
        place: "src/proxy/upstream/pool/mod.rs",
        reason: "handshakes with a new certificate on the worker's runtime, bounded in number and time",
    },
    Exception {
        place: "src/proxy/upstream/pool/h1.rs",
        reason: "drivers of connections on the worker's runtime, which drops them when it ends",
    },
    Exception {
        place: "src/proxy/upstream/pool/h2.rs",
        reason: "drivers of connections on the worker's runtime, which drops them when it ends",
    },
];

/// The tests that the last column of a table names: a file of the repository with the name of a function in it, or
/// without, where the file as a whole is the test.
pub(crate) fn named_tests(text: &str) -> Vec<(String, Option<String>)> {
    let last_columns = text.lines().filter(|line| line.starts_with('|')).filter_map(|line| {
        let line = line.trim_end().strip_suffix('|')?;
        line.rsplit_once(" | ").map(|(_, last)| last)
    });
    let names = last_columns.flat_map(|column| column.split('`').skip(1).step_by(2));
    names
        .map(|name| match name.split_once("::") {
            Some((module, test)) if module.contains('/') => (module.to_owned(), Some(test.to_owned())),
            Some((module, test)) => (format!("tests/process/{module}.rs"), Some(test.to_owned())),
            None => (name.to_owned(), None),
        })
        .collect()
}

/// Returns the named tests that do not exist.
pub(crate) fn missing_tests(
    named: &[(String, Option<String>)],
    read: impl Fn(&str) -> Option<String>,
) -> Vec<String> {
    let exists = |(file, test): &&(String, Option<String>)| {
        read(file).is_some_and(|text| test.as_ref().is_none_or(|test| text.contains(&format!("fn {test}()"))))
    };
    let missing = named.iter().filter(|one| !exists(one));
    missing.map(|(file, test)| format!("{file}: no test `{}`", test.as_deref().unwrap_or_default())).collect()
}
