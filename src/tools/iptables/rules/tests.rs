//! Tests of the generated rules, compared as complete texts.

use super::*;

fn lines(interception: &RedirectRules, family: Family) -> String {
    let lines: Vec<String> =
        Chain::ALL.iter().flat_map(|chain| interception.iptables(*chain, family)).collect();
    lines.join("\n")
}

#[test]
fn ipv4_rules_redirect_all_traffic_except_the_exclusions() {
    let expected = "\
-A OUTRIGGER_INBOUND -p tcp -m multiport --dports 22,7946:7947,15000:15020 -j RETURN
-A OUTRIGGER_INBOUND -p tcp -j REDIRECT --to-ports 15006
-A OUTRIGGER_OUTBOUND -p tcp -m owner --uid-owner 1337 -o lo --sport 61000:65535 -j RETURN
-A OUTRIGGER_OUTBOUND -p tcp -m owner --uid-owner 1337 -o lo ! -d 127.0.0.0/8 -j OUTRIGGER_INBOUND
-A OUTRIGGER_OUTBOUND -p tcp -d 192.0.0.170/32 -j REDIRECT --to-ports 15001
-A OUTRIGGER_OUTBOUND -p tcp -o lo -j RETURN
-A OUTRIGGER_OUTBOUND -p tcp -m owner --uid-owner 1337 -j RETURN
-A OUTRIGGER_OUTBOUND -p tcp -d 127.0.0.0/8 -j RETURN
-A OUTRIGGER_OUTBOUND -p tcp -d 169.254.0.0/16 -j RETURN
-A OUTRIGGER_OUTBOUND -p tcp -d 168.63.129.16/32 -j RETURN
-A OUTRIGGER_OUTBOUND -p tcp -m multiport --dports 22,53,7946:7947,15000:15020 -j RETURN
-A OUTRIGGER_OUTBOUND -p tcp -j REDIRECT --to-ports 15001";
    assert_eq!(lines(&RedirectRules::everything(), Family::V4), expected);
}

#[test]
fn ipv6_rules_redirect_all_traffic_except_the_exclusions() {
    let expected = "\
-A OUTRIGGER_INBOUND -p tcp -m multiport --dports 22,7946:7947,15000:15020 -j RETURN
-A OUTRIGGER_INBOUND -p tcp -j REDIRECT --to-ports 15006
-A OUTRIGGER_OUTBOUND -p tcp -m owner --uid-owner 1337 -o lo --sport 61000:65535 -j RETURN
-A OUTRIGGER_OUTBOUND -p tcp -m owner --uid-owner 1337 -o lo ! -d ::1/128 -j OUTRIGGER_INBOUND
-A OUTRIGGER_OUTBOUND -p tcp -d 100::2/128 -j REDIRECT --to-ports 15001
-A OUTRIGGER_OUTBOUND -p tcp -o lo -j RETURN
-A OUTRIGGER_OUTBOUND -p tcp -m owner --uid-owner 1337 -j RETURN
-A OUTRIGGER_OUTBOUND -p tcp -d ::1/128 -j RETURN
-A OUTRIGGER_OUTBOUND -p tcp -d fe80::/10 -j RETURN
-A OUTRIGGER_OUTBOUND -p tcp -d fd00:ec2::254/128 -j RETURN
-A OUTRIGGER_OUTBOUND -p tcp -m multiport --dports 22,53,7946:7947,15000:15020 -j RETURN
-A OUTRIGGER_OUTBOUND -p tcp -j REDIRECT --to-ports 15001";
    assert_eq!(lines(&RedirectRules::everything(), Family::V6), expected);
}

#[test]
fn nft_rules_redirect_all_traffic_except_the_exclusions() {
    let expected = r#"table inet outrigger {
  chain inbound {
    tcp dport { 22, 7946-7947, 15000-15020 } return comment "own ports, SSH, --skip-inbound"
    meta l4proto tcp redirect to :15006 comment "redirect to the inbound listener"
  }
  chain guard_inbound {
    meta mark & 0x000000ff == 0x0000009f return comment "from the sidecar, for a member"
    tcp dport { 22, 7946-7947, 15000-15020 } return comment "own ports, SSH, --skip-inbound"
    drop comment "cannot be redirected"
  }
  chain outbound {
    meta skuid 1337 oifname "lo" tcp sport 61000-65535 return comment "already passed the inbound listener"
    meta skuid 1337 oifname "lo" ip daddr != 127.0.0.0/8 jump inbound comment "calls of a service to itself pass the inbound listener"
    meta skuid 1337 oifname "lo" ip6 daddr != ::1/128 jump inbound comment "calls of a service to itself pass the inbound listener"
    ip daddr 192.0.0.170/32 meta l4proto tcp redirect to :15001 comment "test calls of outrigger iptables"
    ip6 daddr 100::2/128 meta l4proto tcp redirect to :15001 comment "test calls of outrigger iptables"
    oifname "lo" return comment "local connections"
    meta skuid 1337 return comment "connections from the sidecar"
    ip daddr 127.0.0.0/8 return comment "loopback, link-local addresses, metadata services"
    ip daddr 169.254.0.0/16 return comment "loopback, link-local addresses, metadata services"
    ip daddr 168.63.129.16/32 return comment "loopback, link-local addresses, metadata services"
    ip6 daddr ::1/128 return comment "loopback, link-local addresses, metadata services"
    ip6 daddr fe80::/10 return comment "loopback, link-local addresses, metadata services"
    ip6 daddr fd00:ec2::254/128 return comment "loopback, link-local addresses, metadata services"
    tcp dport { 22, 53, 7946-7947, 15000-15020 } return comment "own ports, SSH, DNS, --skip-outbound"
    meta l4proto tcp redirect to :15001 comment "redirect to the outbound listener"
  }
  chain guard_outbound {
    ip daddr 192.0.0.170/32 drop comment "cannot be redirected"
    ip6 daddr 100::2/128 drop comment "cannot be redirected"
    oifname "lo" return comment "local connections"
    meta skuid 1337 return comment "connections from the sidecar"
    ip daddr 127.0.0.0/8 return comment "loopback, link-local addresses, metadata services"
    ip daddr 169.254.0.0/16 return comment "loopback, link-local addresses, metadata services"
    ip daddr 168.63.129.16/32 return comment "loopback, link-local addresses, metadata services"
    ip6 daddr ::1/128 return comment "loopback, link-local addresses, metadata services"
    ip6 daddr fe80::/10 return comment "loopback, link-local addresses, metadata services"
    ip6 daddr fd00:ec2::254/128 return comment "loopback, link-local addresses, metadata services"
    tcp dport { 22, 53, 7946-7947, 15000-15020 } return comment "own ports, SSH, DNS, --skip-outbound"
    drop comment "cannot be redirected"
  }
  chain prerouting {
    type nat hook prerouting priority -110; policy accept;
    fib daddr type local tcp flags & (fin | syn | rst | ack) == syn jump inbound
  }
  chain guard_prerouting {
    type filter hook prerouting priority -150; policy accept;
    iifname != "lo" ct state invalid,untracked fib daddr type local tcp flags & (fin | syn | rst | ack) == syn jump guard_inbound
  }
  chain output {
    type nat hook output priority -110; policy accept;
    tcp flags & (fin | syn | rst | ack) == syn jump outbound
  }
  chain guard_output {
    type filter hook output priority -150; policy accept;
    ct state invalid,untracked tcp flags & (fin | syn | rst | ack) == syn jump guard_outbound
  }
}
"#;
    assert_eq!(RedirectRules::everything().nft(true), expected);
}

#[test]
fn nft_rules_skip_ipv6_when_it_is_disabled() {
    let script = RedirectRules::everything().nft(false);
    assert_eq!(script.matches("meta nfproto ipv6 return").count(), 4, "{script}");
    assert!(!script.contains("ip6 "), "{script}");
}

#[test]
fn only_the_listed_inbound_ports_are_redirected() {
    let ports = InboundPorts::Only("8080,9000-9010".parse().unwrap());
    let only = RedirectRules { inbound: Some((15006, ports)), ..RedirectRules::everything() };
    let text = lines(&only, Family::V4);
    assert!(
        text.contains("--dports 8080,9000:9010 -j REDIRECT --to-ports 15006\n")
            && !text.contains("-A OUTRIGGER_INBOUND -p tcp -j REDIRECT"),
        "{text}"
    );
    let script = only.nft(true);
    assert!(script.contains("tcp dport { 8080, 9000-9010 } redirect to :15006 comment"), "{script}");
}

#[test]
fn skipped_ports_apply_only_to_their_direction() {
    let skipping = RedirectRules {
        skip_inbound: "9090".parse().unwrap(),
        skip_outbound: "3306,5432".parse().unwrap(),
        ..RedirectRules::everything()
    };
    let text = lines(&skipping, Family::V4);
    assert!(
        text.contains(
            "-A OUTRIGGER_INBOUND -p tcp -m multiport --dports 22,7946:7947,9090,15000:15020 -j RETURN"
        ),
        "{text}"
    );
    assert!(text.contains("--dports 22,53,3306,5432,7946:7947,15000:15020 -j RETURN"), "{text}");
}

#[test]
fn a_direction_without_a_listener_gets_no_rules() {
    let outbound_only = RedirectRules { inbound: None, ..RedirectRules::everything() };
    assert_eq!(outbound_only.chains(), [Chain::Outbound]);
    assert!(
        !lines(&outbound_only, Family::V4).contains("INBOUND"),
        "no rule may refer to the missing inbound chain"
    );
    assert!(!outbound_only.nft(true).contains("inbound {"));
    let inbound_only = RedirectRules { outbound: None, ..RedirectRules::everything() };
    assert_eq!(inbound_only.chains(), [Chain::Inbound]);
    assert!(!inbound_only.nft(true).contains("hook output"));
}

#[test]
fn traffic_to_a_non_loopback_application_is_not_redirected_inbound_again() {
    let application = non_loopback("10.0.0.5:8080".parse().unwrap());
    let text = lines(&RedirectRules { application, ..RedirectRules::everything() }, Family::V4);
    let past = "-m owner --uid-owner 1337 -d 10.0.0.5/32 -m multiport --dports 8080 -j RETURN";
    assert!(text.find(past) < text.find("! -d 127.0.0.0/8 -j OUTRIGGER_INBOUND"), "{text}");
    assert!(text.contains(past), "{text}");
    let v6 = non_loopback("[fd00::5]:8080".parse().unwrap());
    assert!(
        lines(&RedirectRules { application: v6, ..RedirectRules::everything() }, Family::V6)
            .contains("-d fd00::5/128")
    );
    assert!(
        !lines(&RedirectRules { application: v6, ..RedirectRules::everything() }, Family::V4)
            .contains("fd00")
    );
    assert_eq!(non_loopback("127.0.0.1:8080".parse().unwrap()), None);
}

#[test]
fn more_ports_than_one_rule_takes_go_into_several() {
    let ports: Ports =
        (0..20).map(|n| format!("{}", 100 + 2 * n)).collect::<Vec<_>>().join(",").parse().unwrap();
    let lists = multiports(&ports);
    assert_eq!(lists.iter().map(|list| list.split(',').count()).collect::<Vec<_>>(), [15, 5]);
    let ranges: Ports = (0..8)
        .map(|n| format!("{}-{}", 100 + 10 * n, 105 + 10 * n))
        .collect::<Vec<_>>()
        .join(",")
        .parse()
        .unwrap();
    assert_eq!(multiports(&ranges).iter().map(|list| list.split(',').count()).collect::<Vec<_>>(), [7, 1]);
}

#[test]
fn skipped_networks_apply_only_to_their_direction_and_ip_version() {
    let networks = |text: &str| text.split(',').map(|network| network.parse().unwrap()).collect();
    let skipping = RedirectRules {
        skip_networks: networks("10.8.0.0/16,2001:db8::/32"),
        skip_inbound_networks: networks("10.9.0.1"),
        ..RedirectRules::everything()
    };
    let (v4, v6) = (lines(&skipping, Family::V4), lines(&skipping, Family::V6));
    assert!(v4.contains("-A OUTRIGGER_OUTBOUND -p tcp -d 10.8.0.0/16 -j RETURN\n"), "{v4}");
    assert!(v4.contains("-A OUTRIGGER_INBOUND -p tcp -s 10.9.0.1/32 -j RETURN\n"), "{v4}");
    assert!(v6.contains("-d 2001:db8::/32 -j RETURN\n") && !v6.contains("10."), "{v6}");
    assert!(!v4.contains("2001"), "{v4}");
    let script = skipping.nft(true);
    for rule in
        ["ip daddr 10.8.0.0/16 return", "ip6 daddr 2001:db8::/32 return", "ip saddr 10.9.0.1/32 return"]
    {
        assert!(script.contains(rule), "{script}");
    }
}

#[test]
fn each_exempt_user_appears_in_every_owner_rule() {
    let two = RedirectRules { users: vec![User(998), User(1337)], ..RedirectRules::everything() };
    let (one, both) = (lines(&RedirectRules::everything(), Family::V4), lines(&two, Family::V4));
    let of = |text: &str, user: &str| text.matches(&format!("--uid-owner {user} ")).count();
    assert_eq!((of(&both, "998"), of(&both, "1337")), (of(&one, "1337"), of(&one, "1337")));
    assert!(two.nft(true).contains("meta skuid { 998, 1337 } return"), "{}", two.nft(true));
}

#[test]
fn a_listener_of_one_ip_version_does_not_leave_the_other_open() {
    let only = RedirectRules { inbound_only: Some(Family::V4), ..RedirectRules::everything() };
    assert_eq!(lines(&only, Family::V6), lines(&RedirectRules::everything(), Family::V6));
    assert_eq!(only.nft(true), RedirectRules::everything().nft(true));
}

#[test]
fn virtual_addresses_are_redirected_before_every_exception() {
    let desired = RedirectRules { has_virtual_addresses: true, ..RedirectRules::everything() };
    let first = "-A OUTRIGGER_OUTBOUND -p tcp -d 127.128.0.0/10 -j REDIRECT --to-ports 15001";
    assert_eq!(desired.iptables(Chain::Outbound, Family::V4)[0], first);
    assert!(!lines(&desired, Family::V6).contains("127.128"));
    assert!(!lines(&RedirectRules::everything(), Family::V4).contains("127.128"));
}
