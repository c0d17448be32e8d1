//! Files with secrets are read as editors save them.

use std::{io, path::Path};

use outrigger::config::{self, Config, Diff, Environment, Findings};

use super::with;

/// Every file has the same 64 digits, followed by this.
struct Ending(&'static str);

impl Environment for Ending {
    fn variable(&self, _: &str) -> Option<String> {
        None
    }

    fn file(&self, _: &Path) -> io::Result<String> {
        Ok("0123456789abcdef".repeat(4) + self.0)
    }
}

fn parse(more: &str, ending: &'static str) -> (Config, Findings) {
    config::parse("outrigger.yaml", &with(more), &Ending(ending)).unwrap()
}

#[test]
fn spaces_and_blank_lines_after_a_token_or_a_key_are_ignored() {
    let more = "admin: { token: '${file:/a}' }
mesh: { node: a, data_dir: none, gossip_key: '${file:/a}' }
store: { encryption_key: '${file:/a}' }
telemetry: { tracing: { export: { endpoint: 'http://10.0.0.1:4318', headers: { authorization: 'Bearer ${file:/a}' } } } }";
    let (expected, _) = parse(more, "");
    for ending in ["\n", "\n\n", " \r\n\r\n", "\n \t\n"] {
        let (bundle, _) = parse(more, ending);
        assert_eq!(Diff::between(&expected, &bundle), Diff::default(), "{ending:?}");
    }
    let admin = "admin: { token: '${file:/a}' }";
    assert!(Diff::between(&parse(admin, "").0, &parse(admin, " \n").0).is_empty());
}

#[test]
fn a_space_after_a_password_stays_and_gets_a_warning() {
    let more =
        "store: { etcd: { endpoints: ['http://10.0.0.1:2379'], username: me, password: '${file:/a}' } }";
    let (exact, warnings) = parse(more, "\r\n\r\n");
    assert!(warnings.is_empty());
    let (spaced, warnings) = parse(more, " \n");
    assert_eq!(warnings.items()[0].message, "the password begins or ends with a space");
    assert!(!Diff::between(&exact, &spaced).is_empty());
}
