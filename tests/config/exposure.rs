//! A file opens nothing to the network without saying so.

use outrigger::config::Style;

use super::{parse, valid};

const PLAINTEXT: &str = "mtls: { mode: disabled }";
const STRICT: &str = "mtls: { ca: { cert_file: /a, key_file: /b, ca_file: /c } }\nintentions: { rules: [] }";

fn file(application: &str, mtls: &str, listeners: &str) -> String {
    format!(
        "service: {{ name: web, address: '{application}' }}\n{mtls}\nlisteners: {{ {listeners} }}\n\
         routes: [{{ service: api }}]\nservices: {{ api: {{ endpoints: [10.0.0.1:80] }}, db: {{ endpoints: [10.0.0.2:5432] }} }}"
    )
}

/// The errors of an invalid file, with single spaces between the words.
fn errors(text: &str) -> String {
    let findings = parse(text).map(drop).expect_err(text);
    findings.render_text(Style::Plain).split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn an_outbound_listener_with_visitors_is_an_error_that_shows_its_entry_point() {
    for (keys, form) in [
        ("address: '0.0.0.0:80'", "[{ name: public, address: \"0.0.0.0:80\" }]"),
        ("address: '[::]:80'", "[{ name: public, address: \"[::]:80\" }]"),
        ("address: 10.0.0.7:80", "[{ name: public, address: \"10.0.0.7:80\" }]"),
        ("trusted_hops: 2", "address: \"127.0.0.1:15001\", trusted_hops: 2 }]"),
        ("proxy_protocol: required", "proxy_protocol: required }]"),
        ("tls: { certificates: [{ cert_file: /a, key_file: /b }] }", "tls: … }]"),
    ] {
        for capture in ["transparent: false", "transparent: true"] {
            let with =
                |keys: &str| file("127.0.0.1:8080", STRICT, &format!("{capture}, outbound: {{ {keys} }}"));

            let text = errors(&with(keys));
            assert!(text.contains("OR220") && text.contains(form), "{text}");
            assert!(errors(&with(&format!("{keys}, clients: any"))).contains("OR220"));
            valid(&with(&format!("{keys}, clients: trusted")));
        }
    }
}

#[test]
fn a_tcp_listener_lends_the_identity_to_other_machines_only_if_they_are_trusted() {
    let listeners =
        |keys: &str| format!("inbound: {{ enabled: false }}, tcp: [{{ name: db, service: db, {keys} }}]");
    let member = |keys: &str| file("127.0.0.1:8080", STRICT, &listeners(keys));

    assert!(parse(&member("address: 127.0.0.1:5432")).is_ok());
    for keys in ["address: '0.0.0.0:5432'", "address: 127.0.0.1:5432, proxy_protocol: required"] {
        let text = errors(&member(keys));
        assert!(text.contains("OR220") && text.contains("`clients: trusted`"), "{text}");

        assert!(parse(&member(&format!("{keys}, clients: trusted"))).is_ok(), "{keys}");
        assert!(parse(&file("127.0.0.1:8080", PLAINTEXT, &listeners(keys))).is_ok(), "{keys}");
    }
}

#[test]
fn without_strict_mtls_an_application_is_published_only_at_a_written_address() {
    let permissive = STRICT.replace("{ ca:", "{ mode: permissive, ca:");
    for application in ["127.0.0.1:8080", "[::1]:8080", "unix:/run/web.sock", "172.17.0.2:8080"] {
        for mtls in [PLAINTEXT, &permissive] {
            for listeners in ["", "inbound: { enabled: true }", "transparent: true"] {
                let text = errors(&file(application, mtls, listeners));
                let form = "`listeners: { inbound: { address: \"0.0.0.0:15006\" } }`";
                assert!(text.contains("OR221") && text.contains(form), "{text}");
            }
            for listeners in ["inbound: { address: '0.0.0.0:15006' }", "inbound: { enabled: false }"] {
                assert!(parse(&file(application, mtls, listeners)).is_ok(), "{application} {listeners}");
            }
        }
        valid(&file(application, STRICT, ""));
    }
}

#[test]
fn the_first_file_of_the_manual_publishes_nothing() {
    let page = include_str!("../../docs/reference/configuration.md");
    let first = page.split("```yaml\n").nth(1).and_then(|block| block.split("```").next()).unwrap();
    assert_eq!(valid(first).listeners.inbound, None);
}

#[test]
fn only_pods_show_their_metrics_to_all_addresses_by_default() {
    let clients = |more: &str| {
        let (config, _) = parse(&format!("{}\n{more}", file("127.0.0.1:8080", STRICT, ""))).unwrap();
        config.admin.access.metrics_clients.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
    };
    let pod = format!(
        "mesh: {{ node: a, data_dir: none, route_by_name: true, namespace: prod, gossip_key: '{}' }}",
        "0123456789abcdef".repeat(4)
    );

    assert_eq!(clients(""), "");
    assert_eq!(clients(&pod), "0.0.0.0/0 ::/0");
    assert_eq!(clients(&format!("{pod}\nadmin: {{ metrics_clients: [] }}")), "");
    assert_eq!(
        clients("admin: { metrics_clients: [203.0.113.7, '2001:db8::/32'] }"),
        "203.0.113.7/32 2001:db8::/32"
    );
}

#[test]
fn a_client_of_the_metrics_is_an_address_or_a_network() {
    for client in ["prometheus.example", "203.0.113.0/33", "203.0.113.7:9090"] {
        let text =
            format!("{}\nadmin: {{ metrics_clients: [{client}] }}", file("127.0.0.1:8080", STRICT, ""));
        assert!(errors(&text).contains("is not an IP address or a network"), "{client}");
    }
}
