//! Tests that need something of the machine. Without it they print `SKIPPED <test>: needs <name>`, or fail if the
//! comma-separated variable `OUTRIGGER_REQUIRE` has the name.

use std::{
    env, fs,
    io::{self, Write as _},
    net::{Ipv6Addr, TcpListener},
    os::unix::fs::MetadataExt as _,
    process::Command,
    thread,
};

/// Something that not every machine has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// The program `etcd`.
    Etcd,
    /// The program `openssl`.
    Openssl,
    /// The program `promtool`.
    Promtool,
    /// The test runs as root.
    Root,
    /// The loopback address of IPv6.
    Ipv6,
    /// An address that is not a loopback address. Only for [`has_if`].
    LocalAddress,
    /// A kernel that responds to sock_diag(7). Only for [`has_if`].
    SockDiag,
    /// The right to create network namespaces, and `ip`. Only for [`has_if`].
    Namespaces,
}

/// Whether the machine has `need`. If not, reports that the calling test skips all or some of its checks.
///
/// # Panics
/// If it is missing and required.
#[must_use]
pub fn has(need: Need) -> bool {
    let runs = |argument| Command::new(need.name()).arg(argument).output().is_ok();
    let is_there = match need {
        Need::Etcd | Need::Promtool => runs("--version"),
        Need::Openssl => runs("version"),
        Need::Root => fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0),
        Need::Ipv6 => TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_ok(),
        Need::LocalAddress | Need::SockDiag | Need::Namespaces => {
            unreachable!("the test finds {need:?} and calls `has_if`")
        }
    };
    has_if(need, is_there.then_some(())).is_some()
}

/// Like [`has`], for a test that has looked for `need` itself. Returns `found`.
#[must_use]
pub fn has_if<T>(need: Need, found: Option<T>) -> Option<T> {
    if found.is_none() {
        let required = env::var("OUTRIGGER_REQUIRE").unwrap_or_default();
        let line = skip_line(thread::current().name().unwrap_or("a test"), need, &required);
        // Not `eprintln!`, whose output the test harness hides if the test passes.
        let _ = io::stderr().write_all(line.as_bytes());
    }
    found
}

fn skip_line(test: &str, need: Need, required: &str) -> String {
    let name = need.name();
    let is_required = required.split(',').any(|one| one.trim() == name);
    assert!(!is_required, "{test} needs {name}, which is missing although OUTRIGGER_REQUIRE names it");
    format!("SKIPPED {test}: needs {name}\n")
}

impl Need {
    fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::Openssl => "openssl",
            Self::Promtool => "promtool",
            Self::Root => "root",
            Self::Ipv6 => "ipv6",
            Self::LocalAddress => "local-address",
            Self::SockDiag => "sock-diag",
            Self::Namespaces => "namespaces",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_skip_names_the_test_and_what_it_needs() {
        assert_eq!(skip_line("a::b", Need::Etcd, "root,etcdctl"), "SKIPPED a::b: needs etcd\n");
    }

    #[test]
    #[should_panic(expected = "a::b needs sock-diag, which is missing")]
    fn a_missing_need_that_is_required_fails_the_test() {
        skip_line("a::b", Need::SockDiag, "root, sock-diag");
    }
}
