//! Findings name the cause of a mistake, show no secret, and limits are above what users bring.

use std::{io, path::Path};

use outrigger::config::{self, Environment, Style};

use super::{REFERENCE, findings_of, parse, valid, with};

const MESH: &str = "mesh: { gossip_key: '0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef', \
                    node: web-1, data_dir: none }\n";

fn route(matcher: &str) -> String {
    with(&format!("routes:\n- direct_response: {{ status: 200 }}\n  match:\n    {matcher}\n"))
}

fn codes(text: &str) -> Vec<String> {
    findings_of(text).iter().map(|finding| finding[..5].to_owned()).collect()
}

#[test]
fn the_only_finding_for_a_common_mistake_names_its_cause() {
    let mtls = |mode: &str| with("").replace("disabled", mode);
    for (text, help) in [
        (with("\t\nworkers: 1"), "only a tab"),
        (with("admin:\n\taddress: 127.0.0.1:1"), "indented with a tab"),
        (with("routes:\n-\tservice: x"), "replace the tab"),
        (mtls("false"), "did you mean `disabled`?"),
        (mtls("false"), "Helm"),
        (mtls("'off'"), "did you mean `disabled`?"),
        (with("defaults: { circuit_breaker: false }"), "Helm"),
        (with("listeners: { max_connections: 1e+06 }"), "write `1000000`"),
        (with("overload: { max_memory: 10Mi }"), "did you mean `10MiB`?"),
        (with("overload: { max_memory: 1.5Gi }"), "did you mean `1536MiB`?"),
        (with("admin:\n  address: [::1]:80"), "is a list in YAML"),
        (route("hosts:\n    - *.example.com"), "is an alias in YAML"),
        (route("hosts: [*]"), "is an alias in YAML"),
        (route("path_regex: \"/\\d+\""), "between `'`"),
        (route("path: {{ .Values.path }}"), "render the file first"),
        (route("path: /a: b"), "contains `: `"),
        (route("path: /a\u{1b}b"), "remove the control character"),
    ] {
        let findings = parse(&text).expect_err(&text);
        let output = findings.render_text(Style::Plain);
        assert!(findings.items().len() == 1 && output.contains(help), "{output}");
    }
}

#[test]
fn an_empty_list_that_restricts_nothing_is_an_error() {
    for text in ["hosts: []", "methods: []", "headers: []", "query: []"].map(route) {
        assert!(parse(&text).is_err());
        assert_eq!(codes(&text), ["OR242"], "{text}");
    }
}

#[test]
fn a_pattern_of_a_route_that_ends_in_a_line_break_is_an_error() {
    assert_eq!(codes(&route("path_regex: >\n      /a/.*")), ["OR242"]);
    valid(&route("path_regex: >-\n      /a/.*"));
}

#[test]
fn large_sizes_and_long_repetitions_are_accepted_and_shown_as_written() {
    let text =
        route(r"path_regex: '/[\w-]{36}'") + "  max_request_size: 10GiB\noverload: { max_memory: 8192MiB }";
    let shown = config::effective_json(&valid(&text));
    assert_eq!(shown["overload"]["max_memory"], "8192MiB");
    assert_eq!(shown["routes"][0]["max_request_size"], "10240MiB");
    assert_eq!(shown["routes"][0]["match"]["path_regex"], r"/[\w-]{36}");
}

#[test]
fn tags_that_cannot_be_announced_are_an_error() {
    let tagged = |count: usize, length: usize, more: &str| {
        let tags: String =
            (0..count).map(|number| format!("t{number:02}: {}, ", "x".repeat(length))).collect();
        with(&format!("{MESH}{more}")).replace("name: web,", &format!("name: web, tags: {{ {tags} }},"))
    };
    let store = "store: { mode: client, bind: 127.0.0.1:7947 }";
    for text in [tagged(16, 1, ""), tagged(15, 1, store), tagged(10, 45, store)] {
        valid(&text);
    }
    for text in [tagged(17, 1, ""), tagged(16, 1, store), tagged(10, 60, "")] {
        let errors = parse(&text).expect_err(&text);
        assert!(errors.items().iter().any(|item| item.message.contains("cannot be announced")), "{text}");
    }
}

#[test]
fn the_list_of_routes_escapes_control_characters() {
    let output = config::routes_in_order(&valid(&route(r#"query: [{ name: "a\e[2J", exact: "b\u202e" }]"#)));
    assert!(output.contains(r"query a\u{1b}[2J = b\u{202e}"), "{output:?}");
}

/// Has the same value for every variable.
struct Everywhere(&'static str);

impl Environment for Everywhere {
    fn variable(&self, name: &str) -> Option<String> {
        (name == "SECRET").then(|| self.0.to_owned())
    }

    fn file(&self, _: &Path) -> io::Result<String> {
        Ok("web-1".to_owned())
    }
}

/// Collects the JSON pointers of all single values.
fn pointers(value: &serde_json::Value, at: &str, all: &mut Vec<String>) {
    match value {
        serde_json::Value::Array(items) => {
            items.iter().enumerate().for_each(|(index, item)| pointers(item, &format!("{at}/{index}"), all));
        }
        serde_json::Value::Object(fields) => {
            for (key, item) in fields {
                pointers(item, &format!("{at}/{}", key.replace('/', "~1")), all);
            }
        }
        _ => all.push(at.to_owned()),
    }
}

#[test]
fn a_finding_does_not_repeat_a_substituted_value() {
    let text = with("").replace("mode: disabled", "mode: disabled, trust_domain: '${env:SECRET}'");
    let findings = config::parse("outrigger.yaml", &text, &Everywhere("hush hush")).unwrap_err();
    let output = findings.render_text(Style::Plain);
    assert!(output.contains("*** is not a valid trust domain") && !output.contains("hush"), "{output}");
}

#[test]
#[ignore = "full level: parses the reference file twice for each of its values"]
fn a_substituted_value_is_shown_nowhere_whatever_its_key() {
    let reference: serde_json::Value = serde_yaml::from_str(REFERENCE).unwrap();
    let (mut all, mut leaks) = (Vec::new(), Vec::new());
    pointers(&reference, "", &mut all);
    for pointer in all {
        let mut document = reference.clone();
        *document.pointer_mut(&pointer).unwrap() = "${env:SECRET}".into();
        let text = format!("{document:#}");
        for secret in ["hush", "hush hush"] {
            let output = match config::parse("outrigger.yaml", &text, &Everywhere(secret)) {
                Ok((bundle, findings)) => {
                    let shown =
                        config::effective_json(&bundle).to_string() + &config::routes_in_order(&bundle);
                    shown + &findings.render_text(Style::Plain)
                }
                Err(findings) => findings.render_text(Style::Plain),
            };
            if output.to_lowercase().contains("hush") {
                leaks.push(format!("{pointer}: {secret}"));
            }
        }
    }
    assert!(leaks.is_empty(), "{leaks:#?}");
}
