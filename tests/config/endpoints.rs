//! Host names and weights in the `endpoints` of a service.

use outrigger::{
    config::Style,
    snapshot::{EndpointSource, UpstreamTlsParams},
};

use super::{findings_of, parse, valid, with};

fn service(keys: &str) -> String {
    with(&format!("services: {{ api: {{ {keys} }} }}"))
}

#[test]
fn names_and_addresses_can_be_in_one_list() {
    let list = "[App1:8080, { address: \"http://app_2.test.:81/\", weight: 3, priority: 1 }, localhost:82, unix:/run/a]";
    let config = valid(&service(&format!("endpoints: {list}, dns_refresh: 1s")));
    let source = &config.directory.clusters[0].source;
    let names: Vec<_> =
        source.names().iter().map(|named| (&*named.host, named.port, named.weight, named.priority)).collect();
    assert_eq!(names, [("app1", 8080, 1, 0), ("app_2.test.", 81, 3, 1)]);
    let addresses: Vec<_> = source.addresses().iter().map(|endpoint| endpoint.address.to_string()).collect();
    assert_eq!(addresses, ["127.0.0.1:82", "unix:/run/a"]);
    assert_eq!(source.addresses()[0].alternate, "[::1]:82".parse().ok());
    assert!(matches!(source, EndpointSource::Named { min_refresh, .. } if min_refresh.as_secs() == 1));
}

#[test]
fn a_mistake_in_an_endpoint_gets_one_error_with_its_remedy() {
    for (keys, remedy) in [
        ("endpoints: [app1]", "for example `app1:8080`"),
        ("endpoints: [app1:0], dns_refresh: 1s", "a port from 1 to 65535"),
        ("endpoints: [app1:8080 weight=3]", "{ address: app1:8080, weight: 3 }"),
        ("endpoints: [_http._tcp.api]", "use `dns`"),
        ("endpoints: [10.0.0.256:80]", "an address to connect to"),
        ("endpoints: [https://app1:443]", "set `tls`"),
        ("endpoints: [app1:80, APP1:80]", "duplicate endpoint"),
        ("dns: [app1:80, app2:80]", "under `endpoints`"),
        ("endpoints: [\"unix:/run/app.sock\"], tls: { mode: simple }", "add `server_name`"),
        ("dns: _https._tcp.api.test, tls: { mode: simple }", "add `server_name`"),
    ] {
        let errors = parse(&service(keys)).map(|_| ()).expect_err(keys);
        let text = errors.render_text(Style::Plain);
        assert!(errors.items().len() == 1 && text.contains(remedy), "{keys}: {text}");
    }
}

#[test]
fn the_only_host_name_is_the_default_server_name() {
    let config = valid(&service("endpoints: [api.test.:443, api.test.:8443], tls: { mode: simple }"));
    let UpstreamTlsParams::External(tls) = &config.directory.clusters[0].tls else { panic!("no TLS") };
    assert_eq!(tls.server_name.as_deref(), Some("api.test"));
}

#[test]
fn a_balancer_that_cannot_heed_weights_says_so() {
    let with_policy = |policy: &str| {
        let balancer = format!("{{ policy: {policy}, hash_on: {{ path: true }} }}");
        findings_of(&service(&format!(
            "endpoints: [{{ address: a:80, weight: 9 }}, 10.0.0.1:80], load_balancer: {balancer}"
        )))
    };
    assert_eq!(with_policy("jump_hash"), ["OR304 4:31"]);
    assert!(with_policy("ring_hash").is_empty());
}
