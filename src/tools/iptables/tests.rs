//! Tests of the parts of `iptables` that change nothing: printed rules, values from a configuration, errors.

use clap::Parser;

use super::*;

#[derive(Debug, Parser)]
struct Line {
    #[command(subcommand)]
    command: IptablesCommand,
}

/// Output or error of the command, and its warnings.
fn outcome(line: &str) -> (Result<String, String>, Vec<String>) {
    let command = match Line::try_parse_from(std::iter::once("iptables").chain(line.split_whitespace())) {
        Ok(line) => line.command,
        Err(error) => return (Err(error.to_string()), Vec::new()),
    };
    let mut warnings = Vec::new();
    let result = run(&command, &mut warnings)
        .map(|(text, _)| text)
        .map_err(|failure| format!("{}: {}", failure.code, failure.text));
    (result, warnings)
}

fn printed(line: &str) -> String {
    outcome(&format!("print {line}")).0.unwrap()
}

/// Like [`outcome`], with a configuration file that has these listeners.
fn with_config(listeners: &str, line: &str) -> (Result<String, String>, Vec<String>) {
    with_mtls("{ mode: disabled }", listeners, line)
}

fn with_mtls(mtls: &str, listeners: &str, line: &str) -> (Result<String, String>, Vec<String>) {
    static NEXT: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
    let number = NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    let file = std::env::temp_dir().join(format!("outrigger-iptables-{}-{number}.yaml", std::process::id()));
    let text =
        format!("version: 1\nservice: {{ name: web, address: 127.0.0.1:8080 }}\nmtls: {mtls}\n{listeners}\n");
    std::fs::write(&file, text).unwrap();
    let result = outcome(&format!("print {line} -c {}", file.display()));
    std::fs::remove_file(&file).unwrap();
    result
}

#[test]
fn both_families_are_printed_each_with_its_tool() {
    let text = printed("");
    let heads: Vec<&str> = text.lines().filter(|line| line.starts_with('#')).collect();
    assert_eq!(heads, ["# IPv4: iptables-restore --noflush", "# IPv6: ip6tables-restore --noflush"]);
    assert_eq!(
        text.matches("*nat\n:OUTRIGGER_INBOUND - [0:0]\n:OUTRIGGER_OUTBOUND - [0:0]\n").count(),
        2,
        "{text}"
    );
    assert_eq!(text.matches("SYN -j OUTRIGGER_OUTBOUND\nCOMMIT\n").count(), 2, "{text}");
    assert!(!printed("--no-ipv6").contains("ip6tables"));
}

#[test]
fn nft_is_printed_on_request() {
    assert!(printed("--nft").starts_with("table inet outrigger {}\ndelete table inet outrigger\n"));
}

#[test]
fn flags_change_the_rules() {
    let text = printed("--uid 4242 --inbound-ports 8080 --skip-outbound 3306 --skip-inbound 9090");
    assert!(text.contains("--uid-owner 4242") && !text.contains("1337"), "{text}");
    assert!(
        text.contains("--dports 8080 -j REDIRECT") && text.contains("3306") && text.contains("9090"),
        "{text}"
    );
}

#[test]
fn listener_ports_come_from_the_configuration_and_are_not_redirected() {
    let listeners = "listeners: { transparent: true, inbound: { address: \"0.0.0.0:6\" }, outbound: { address: 127.0.0.1:1 }, tcp: [{ name: db, address: 127.0.0.1:5, service: db }] }\n\
                     services: { db: { protocol: tcp, endpoints: [10.0.0.9:5432] } }\n\
                     admin: { address: 127.0.0.1:3, metrics_address: \"0.0.0.0:4\" }";
    let (result, warnings) = with_config(listeners, "--no-ipv6");
    let text = result.unwrap();
    assert!(
        text.contains("-j REDIRECT --to-ports 6\n") && text.contains("-j REDIRECT --to-ports 1\n"),
        "{text}"
    );
    assert!(text.contains("--dports 1,3:6,22,"), "{text}");
    assert_eq!(warnings, Vec::<String>::new());
}

#[test]
fn the_ports_of_gossip_store_and_authority_are_not_redirected() {
    let mtls = "{ ca: { mode: builtin, dir: /d, authority: { dir: /ca, address: \"0.0.0.0:11\" } } }";
    let sections = "listeners: { transparent: true }\nstore: { mode: client, bind: \"0.0.0.0:9\" }\n\
                    mesh: { bind: \"0.0.0.0:7\", gossip_key: \"${UNSET_GOSSIP_KEY}\" }";
    let text = with_mtls(mtls, sections, "--no-ipv6").0.unwrap();
    assert!(text.contains("--dports 7,9,11,22,"), "{text}");
}

#[test]
fn with_passthrough_only_the_application_port_is_redirected_by_default() {
    let inbound = |line: &str, passthrough: bool| {
        let listener = format!("inbound: {{ address: \"0.0.0.0:15006\", passthrough: {passthrough} }}");
        let (result, _) = with_config(&format!("listeners: {{ transparent: true, {listener} }}"), line);
        let text = result.unwrap();
        let redirected = text.lines().find(|line| line.ends_with("--to-ports 15006")).unwrap();
        redirected.strip_prefix("-A OUTRIGGER_INBOUND -p tcp ").unwrap().to_owned()
    };
    assert_eq!(inbound("", true), "-m multiport --dports 8080 -j REDIRECT --to-ports 15006");
    assert_eq!(
        inbound("", false),
        "-j REDIRECT --to-ports 15006",
        "without passthrough, all ports must be redirected"
    );
    assert_eq!(inbound("--inbound-ports all", true), "-j REDIRECT --to-ports 15006");
}

#[test]
fn no_chain_has_a_name_that_nft_0_9_takes_for_a_keyword() {
    // `nft --check` of version 0.9.8 has accepted these.
    const TRIED: &str = "inbound outbound prerouting output source replies hold held leaving arriving arrived published unmoved";
    let rules = with_config("listeners: { transparent: true, preserve_source: true }", "--nft").0.unwrap();
    let names: Vec<&str> =
        rules.lines().filter_map(|line| line.strip_prefix("  chain ")?.strip_suffix(" {")).collect();
    let untried: Vec<_> = names
        .iter()
        .filter(|name| !name.contains('_') && !TRIED.split(' ').any(|one| one == **name))
        .collect();
    assert!(names.len() > 13 && untried.is_empty(), "{untried:?}");
}

#[test]
fn a_blocked_test_call_holds_a_list_of_hosts_back_but_never_ends_it() {
    use outrigger_net::capture::{OutputFilter::*, report::*};
    let after = |members, output_filter, fate| {
        let rules = RedirectRules { members, ..RedirectRules::everything() };
        let mut record = record::Record {
            stopped_addresses: Vec::new(),
            missed_rule: None,
            args: RuleArgs::default(),
            rules,
            modified: None,
            output_filter,
            container_stopped_at: None,
        };
        record.follow(&Report {
            outbound: vec![Outbound { to: (STRANGERS[0], USUAL_PORT).into(), fate }],
            ..Report::default()
        });
        record.output_filter
    };
    let narrow = || Some(std::collections::BTreeSet::new());
    assert_eq!(after(narrow(), Compatible, OutboundFate::Blocked), Blocking);
    assert_eq!(after(None, Compatible, OutboundFate::Blocked), Compatible);
    assert_eq!(after(narrow(), Compatible, OutboundFate::Unanswered), Compatible);
    assert_eq!(after(narrow(), Blocking, OutboundFate::Connected), Compatible);
}

#[test]
fn a_non_transparent_sidecar_causes_a_warning() {
    let (result, warnings) = with_config("", "");
    assert!(result.is_ok());
    assert!(warnings[0].contains("`listeners.transparent` is false"), "{warnings:?}");
}

#[test]
fn a_disabled_listener_gets_no_rules() {
    let (result, _) = with_config("listeners: { transparent: true, inbound: { enabled: false } }", "");
    assert!(!result.unwrap().contains("PREROUTING"));
}

#[test]
fn a_listener_that_redirected_connections_do_not_reach_is_refused() {
    for (listeners, expected) in [
        (
            "inbound: { address: 127.0.0.1:15006 }",
            "do not reach `listeners.inbound.address`, 127.0.0.1:15006",
        ),
        (
            "outbound: { address: 10.0.0.5:15001 }",
            "do not reach `listeners.outbound.address`, 10.0.0.5:15001",
        ),
        ("inbound: { address: \"0.0.0.0:0\" }", "has port 0"),
    ] {
        let (refused, _) = with_config(&format!("listeners: {{ transparent: true, {listeners} }}"), "");
        let text = refused.unwrap_err();
        assert!(
            text.starts_with("1: error: ") && text.contains(expected) && text.contains("\nhint: "),
            "{text}"
        );
    }
}

#[test]
fn an_invalid_configuration_and_a_missing_one_have_codes_of_their_own() {
    let (result, _) = with_config("nonsense: 1", "");
    let text = result.unwrap_err();
    assert!(text.starts_with("3: ") && text.contains("error[OR104]") && text.contains("\nhint: "), "{text}");
    let (result, _) = outcome("print -c /nowhere/outrigger.yaml");
    assert!(result.unwrap_err().starts_with("1: error: cannot read /nowhere/outrigger.yaml"));
}

#[test]
fn invalid_ports_and_conflicting_flags_are_usage_errors() {
    let (result, _) = outcome("print --skip-outbound http");
    assert!(result.unwrap_err().contains("invalid port `http`"));
    assert!(outcome("apply --ipv6 --no-ipv6").0.unwrap_err().contains("cannot be used with"));
}

#[test]
fn unknown_users_and_invalid_networks_are_usage_errors_that_name_them() {
    for (line, expected) in [
        ("--uid no-such-user", "unknown user `no-such-user`"),
        ("--skip-networks 10.0.0.0/8,db", "invalid network `db`"),
        ("--skip-inbound-networks 10.0.0.0/64", "invalid network `10.0.0.0/64`"),
    ] {
        let text = outcome(&format!("print {line}")).0.unwrap_err();
        assert!(text.contains(expected), "{text}");
    }
    let text = printed("--uid root,1337 --uid 1338 --skip-networks 10.0.0.0/8,2001:db8::/32");
    for line in
        ["--uid-owner 0 -j RETURN", "--uid-owner 1338 -j RETURN", "-d 10.0.0.0/8 -j", "-d 2001:db8::/32 -j"]
    {
        assert!(text.contains(line), "{line}: {text}");
    }
}

#[test]
fn a_listener_with_one_address_takes_one_ip_version() {
    let listeners = "listeners: { transparent: true, inbound: { address: 10.0.0.5:15006 } }";
    let (result, warnings) = with_config(listeners, "");
    assert!(result.unwrap().contains("# IPv6: ip6tables-restore --noflush\n*nat\n:OUTRIGGER_INBOUND"));
    assert!(warnings[0].starts_with("inbound IPv6 connections are refused"), "{warnings:?}");
    assert_eq!(with_config(listeners, "--no-ipv6").1, Vec::<String>::new());
    assert!(with_config(listeners, "--ipv6").0.unwrap_err().contains("\nhint: set"));
    let unreached = "listeners: { transparent: true, outbound: { address: 127.0.0.2:15001 } }";
    assert!(with_config(unreached, "").0.unwrap_err().contains("do not reach `listeners.outbound.address`"));
}

#[test]
fn strict_mtls_redirects_all_inbound_ports_by_default() {
    let redirected = |mode: &str, line: &str| {
        let mtls = format!("{{ mode: {mode}, ca: {{ cert_file: /c, key_file: /k, ca_file: /a }} }}");
        let (result, _) = with_mtls(&mtls, "listeners: { transparent: true }", line);
        let text = result.unwrap();
        let rule = text.lines().find(|line| line.ends_with("--to-ports 15006")).unwrap();
        rule.strip_prefix("-A OUTRIGGER_INBOUND -p tcp ").unwrap().to_owned()
    };
    let only = |ports| format!("-m multiport --dports {ports} -j REDIRECT --to-ports 15006");
    assert_eq!(redirected("strict", ""), "-j REDIRECT --to-ports 15006");
    assert_eq!(redirected("permissive", ""), only("8080"));
    assert_eq!(redirected("strict", "--inbound-ports 8080,9090"), only("8080,9090"));
}

#[test]
fn inbound_tcp_dns_bypasses_a_strict_sidecar_unless_other_ports_are_closed() {
    let mtls = "{ ca: { cert_file: /c, key_file: /k, ca_file: /a } }";
    let is_bypassed = |listener: &str, line: &str| {
        let listeners = format!("listeners: {{ transparent: true, inbound: {{ {listener} }} }}");
        let text = with_mtls(mtls, &listeners, line).0.unwrap();
        text.contains(
            "-A OUTRIGGER_INBOUND -p tcp -m multiport --dports 22,53,7946:7947,15000:15020 -j RETURN",
        )
    };
    assert!(is_bypassed("", ""));
    assert!(!is_bypassed("passthrough: false", ""));
    assert!(
        !is_bypassed("", "--inbound-ports 53,8080"),
        "port 53 must be redirected if --inbound-ports lists it"
    );
}

const ONLY_FOR_THE_SIDECAR: &str = r#"
mesh: { node: "${env:OUTRIGGER_UNSET}", advertise: "${env:OUTRIGGER_UNSET}:7946", gossip_key: "${file:/none}" }
store: { mode: server, encryption_key: "${file:/none}", bootstrap_expect: "${env:OUTRIGGER_UNSET}" }
admin: { address: 127.0.0.1:19000, token: "${file:/none}" }
"#;

#[test]
fn the_rules_need_neither_the_secrets_nor_the_variables_of_the_sidecar() {
    let mtls = "{ ca: { mode: spiffe }, open_ports: [9100] }";
    let tcp = |name: &str| {
        format!("listeners: {{ tcp: [{{ name: '{name}', address: 127.0.0.1:15432, service: '{name}' }}] }}")
    };
    let plain =
        "\nadmin: { address: 127.0.0.1:19000 }\nservices: { db: { protocol: tcp, endpoints: [10.0.0.1:1] } }";
    let expected = with_mtls(mtls, &(tcp("db") + plain), "").0.unwrap();
    assert!(["19000", "15432", "9100"].iter().all(|port| expected.contains(port)), "{expected}");
    assert_eq!(with_mtls(mtls, &(tcp("${env:OUTRIGGER_UNSET}") + ONLY_FOR_THE_SIDECAR), "").0, Ok(expected));
}

#[test]
fn a_mistake_that_could_change_the_rules_is_an_error_also_beside_unread_secrets() {
    for (listeners, message) in [
        ("{ inbound: { address: '${env:OUTRIGGER_UNSET}' } }", "`OUTRIGGER_UNSET` is not set"),
        ("{ inbound: { address: nowhere } }", "not an address"),
        ("{ inbound: { adress: '0.0.0.0:1' } }", "unknown key"),
        ("{ inbound: 5 }", "is a mapping"),
    ] {
        let error = with_config(&format!("listeners: {listeners}{ONLY_FOR_THE_SIDECAR}"), "").0.unwrap_err();
        assert!(error.starts_with("3: ") && error.contains(message), "{error}");
    }
}

#[test]
fn in_a_pod_only_inbound_calls_to_the_ports_of_its_sidecar_are_left_out() {
    let rules = printed("--nft --redirect-ssh --redirect-dns --mesh-port 15007");
    let by_port: Vec<&str> = rules.lines().filter(|line| line.contains("dport")).collect();
    assert!(
        matches!(by_port[..], [one, guard] if one == guard && one.contains("{ 15001, 15006-15008, 15020 } return")),
        "{rules}"
    );
    assert!(!rules.contains("7946"), "{rules}");
}
