//! What the variable changes, and where its errors are reported.

use std::{io, path::Path};

use super::*;
use crate::{Base, Config, Environment, Record, RecordStatus, Style, Text, load, load_ports};

const FILE: &str = "version: 1
service:
  name: web
  address: 192.0.2.1:8080
  tags: { team: a, zone: old }
admin: { token: the-secret-of-the-file }
listeners:
  outbound: { address: 127.0.0.1:15001 }
mtls: { mode: disabled }
";
const POD: &str = "version: 1
service: { name: web.shop, address: 192.0.2.1:8080 }
mtls: { ca: { mode: builtin, servers: [10.0.0.1], pod_volume: /var/run/outrigger } }
";

struct Variable<'a>(&'a str);

impl Environment for Variable<'_> {
    fn variable(&self, name: &str) -> Option<String> {
        [(SETTINGS_VARIABLE, self.0), ("ZONE", "b")]
            .iter()
            .find(|one| one.0 == name)
            .map(|one| one.1.to_owned())
    }

    fn file(&self, _: &Path) -> io::Result<String> {
        Err(io::ErrorKind::NotFound.into())
    }
}

fn text(file: &str) -> Text {
    Text::read("outrigger.yaml", file.as_bytes()).unwrap()
}

fn merged(file: &str, settings: &str) -> Result<Config, Findings> {
    load(&text(file), &Variable(settings)).map(|(config, _)| config)
}

fn tags(settings: &str) -> String {
    let config = merged(FILE, settings).unwrap();
    config.directory.local.tags.iter().map(|(name, value)| format!("{name}={value} ")).collect()
}

fn errors(file: &str, settings: &str) -> Vec<String> {
    let findings = merged(file, settings).unwrap_err();
    let place =
        |one: &crate::Diagnostic| format!("{} {}:{}:{}", one.code.id(), one.file, one.line, one.column);
    findings.items().iter().map(place).collect()
}

#[test]
fn mappings_are_merged_null_removes_and_later_documents_win() {
    assert_eq!(tags(""), "team=a zone=old ");
    assert_eq!(tags("# nothing\n---\n{}\n"), "team=a zone=old ");
    assert_eq!(tags("service: { tags: { zone: '${env:ZONE}' } }"), "team=a zone=b ");
    assert_eq!(tags("  service:\n    tags: { team: null, absent: null }\n"), "zone=old ");
    assert_eq!(
        tags("{\"service\":{\"tags\":{\"zone\":\"x\",\"é\":null}}}\r\n---\r\nservice: {tags: {zone: z}}"),
        "team=a zone=z "
    );
}

#[test]
fn an_error_is_reported_at_its_place_in_the_variable() {
    assert_eq!(errors(FILE, "workers: 1\nservice:\n  tgas: {}\n"), ["OR104 OUTRIGGER_SETTINGS:3:3"]);
    assert_eq!(
        errors(FILE, "workers: 1 # é\n---\nservice: { timeout: 5 }"),
        ["OR108 OUTRIGGER_SETTINGS:3:21"]
    );
    assert_eq!(errors(FILE, "workers: 1\n---\nworkers: 1\nworkers: 2"), ["OR103 OUTRIGGER_SETTINGS:4:1"]);
    assert_eq!(errors(FILE, "/etc/more.yaml"), ["OR107 OUTRIGGER_SETTINGS:1:1"]);
    assert_eq!(errors(FILE, "service: { name: null }"), ["OR106 OUTRIGGER_SETTINGS:1:10"]);
    assert!(errors(FILE, "workers: 1\n---\nservice: { a")[0].starts_with("OR101 OUTRIGGER_SETTINGS:"));
    assert_eq!(merged(FILE, "service:\n  tgas: {}\n").unwrap_err().items()[0].path, "service.tgas");
}

#[test]
fn a_conflict_with_the_file_is_reported_in_the_variable() {
    for settings in
        ["listeners: { inbound: { address: 127.0.0.1:15001 } }", "admin: { address: 127.0.0.1:15001 }"]
    {
        let findings = merged(FILE, settings).unwrap_err();
        let shown = findings.render_text(Style::Plain);
        assert_eq!(findings.items()[0].file, SETTINGS_VARIABLE, "{shown}");
        assert!(shown.contains(settings) && shown.contains("outrigger.yaml:8"), "{shown}");
    }
}

#[test]
fn errors_show_no_secret_of_either_text() {
    let file = FILE.replace("admin: {", "admin: { typo: 1,");
    let findings = merged(&file, "admin: { token: the-secret-of-the-variable, other: 1 }").unwrap_err();
    let shown = findings.render_text(Style::Plain);
    assert!(
        shown.contains("typo: 1") && shown.contains("other: 1") && !shown.contains("the-secret"),
        "{shown}"
    );
}

#[test]
fn a_pod_cannot_change_its_identity_its_role_or_its_ports() {
    for settings in [
        "service: { name: pay.bank }",
        "store: { mode: server }",
        "mtls: { ca: { authority: { dir: /tmp } } }",
        "mtls: null",
        "workers: 1\n---\nmtls: { ca: { pod_volume: null } }",
        "admin: { address: 127.0.0.1:15000 }",
    ] {
        let errors = errors(POD, settings);
        assert!(
            errors.len() == 1 && errors[0].starts_with("OR219 OUTRIGGER_SETTINGS:"),
            "{settings}: {errors:?}"
        );
    }
    merged(POD, "service: { tags: { zone: a } }\nmtls: { ca: { leaf_ttl: 1h } }").unwrap();
    merged(FILE, "service: { name: other }").unwrap();
}

#[test]
fn shared_entries_and_the_firewall_see_the_merged_configuration() {
    let settings = Variable(
        "listeners: { outbound: { address: 127.0.0.1:16001 } }\nservices: { db: { endpoints: [10.0.0.1:80] } }",
    );
    let ports = load_ports(&text(FILE), &settings).unwrap();
    assert_eq!(ports.listeners.outbound.unwrap().address.port(), 16001);
    let base = Base::load(&text(FILE), &settings).unwrap();
    assert_eq!(base.place(&["services", "db"]).unwrap().text, "OUTRIGGER_SETTINGS:2");
    assert_eq!(base.place(&["service", "name"]).unwrap().text, "outrigger.yaml:3");
    let route = Record::from_key("routes/db", "{ service: db }".into()).unwrap();
    assert!(matches!(base.overlay(&[route]).statuses[..], [RecordStatus::Applied(_)]));
}

#[test]
fn the_annotation_of_a_pod_overrides_the_mode_for_all_sidecars() {
    struct Pod(Option<&'static str>);
    impl Environment for Pod {
        fn variable(&self, name: &str) -> Option<String> {
            match name {
                SETTINGS_VARIABLE => Some("mtls: { mode: permissive }".to_owned()),
                "OUTRIGGER_KUBERNETES" => Some("pod".to_owned()),
                "OUTRIGGER_MTLS" => self.0.map(str::to_owned),
                _ => None,
            }
        }

        fn file(&self, _: &Path) -> io::Result<String> {
            Err(io::ErrorKind::NotFound.into())
        }
    }
    let is_strict = |pod| load(&text(POD), &pod).unwrap().0.listeners.mtls.is_strict();
    assert_eq!([None, Some("strict")].map(Pod).map(is_strict), [false, true]);
}
