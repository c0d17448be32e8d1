//! Whole files through the filter.

use std::{fs, path::Path};

use clap::{Args as _, FromArgMatches as _};
use serde_json::{Value, json};

use super::*;
use crate::node::Node;

const WITHOUT_CAPTURE: &str = "--without-capture";

fn run(content: impl AsRef<[u8]>, options: &str) -> Result<String, String> {
    filter(content, options).map(|filtered| filtered.documents.concat())
}

fn filter(content: impl AsRef<[u8]>, options: &str) -> Result<Filtered, String> {
    let command = InjectArgs::augment_args(clap::Command::new("inject").no_binary_name(true));
    let args = InjectArgs::from_arg_matches(&command.get_matches_from(options.split_whitespace())).unwrap();
    args.filter("in", content.as_ref()).map_err(|failure| failure.text)
}

fn fixtures(folder: &str) -> Vec<String> {
    let folder =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/fixtures/kubernetes").join(folder);
    let read = |entry: std::io::Result<fs::DirEntry>| fs::read_to_string(entry.unwrap().path()).unwrap();
    let texts: Vec<_> = fs::read_dir(folder).unwrap().map(read).collect();
    assert!(!texts.is_empty());
    texts
}

const BARE: &str = include_str!("../../../tests/fixtures/kubernetes/injected/bare.yaml");
const PROBES: &str = include_str!("../../../tests/fixtures/kubernetes/injected/probes.yaml");
const SPELLINGS: &str = include_str!("../../../tests/fixtures/kubernetes/injected/spellings.yaml");

fn spec(text: &str, options: &str) -> Node {
    read::yaml(&run(text, options).unwrap()).unwrap()["spec"].clone()
}

fn names(list: &Node) -> Vec<&str> {
    list.items().iter().map(|item| item["name"].as_str()).collect()
}

fn as_json(node: &Node) -> Value {
    serde_json::to_value(node).unwrap()
}

#[test]
fn a_second_run_changes_nothing() {
    for text in fixtures("injected") {
        for options in ["", WITHOUT_CAPTURE] {
            let once = format!("{}# a comment\n", run(&text, options).unwrap());
            assert!(once.contains("outrigger.dev/sidecar: \"true\""));
            assert_eq!(run(&once, options).unwrap(), once);
        }
    }
}

#[test]
fn the_annotation_follows_the_settings_for_all_sidecars_and_reaches_no_other_container() {
    let pod = include_str!("../../../tests/fixtures/kubernetes/injected/settings.yaml");
    let containers = spec(pod, r#"--settings {"workers":1}"#)["initContainers"].clone();
    let value = |name| containers.named(name)["env"].named("OUTRIGGER_SETTINGS")["value"].as_str();
    let expected = "{\"workers\":1}\n---\nservice:\n  tags: { zone: \"$${env:ZONE}\" } # $$(POD)\n";
    assert_eq!((value("outrigger"), value("outrigger-rules")), (expected, ""));
    let injected = run(BARE, "--settings {}").unwrap();
    assert!(!run(injected, "").unwrap().contains("OUTRIGGER_SETTINGS"));
}

#[test]
fn other_options_replace_the_earlier_injection() {
    let new = "--image other:2 --join mesh.example";
    for text in fixtures("injected") {
        assert_eq!(run(run(&text, "").unwrap(), new), run(&text, new));
    }
    let there_and_back = |text, there, back| run(run(run(text, back).unwrap(), there).unwrap(), back);
    assert_eq!(there_and_back(PROBES, WITHOUT_CAPTURE, ""), run(PROBES, ""));
    assert!(!run(run(PROBES, "").unwrap(), WITHOUT_CAPTURE).unwrap().contains("/probes/"));
}

#[test]
fn an_update_keeps_what_the_user_gave_the_sidecar() {
    let edited =
        run(BARE, "").unwrap().replace("resources: {}", "resources: { requests: { memory: \"64Mi\" } }");
    let edited =
        edited.replace("      env:\n", "      stdin: true\n      env:\n        - { name: OTEL, value: x }\n");
    let updated = spec(&edited, "--image other:2");
    let sidecar = as_json(updated["initContainers"].named("outrigger"));
    assert_eq!((&sidecar["image"], &sidecar["stdin"]), (&json!("other:2"), &json!(true)));
    assert_eq!(sidecar["resources"]["requests"]["memory"], "64Mi");
    assert_eq!(sidecar["env"].as_array().unwrap().last().unwrap()["name"], "OTEL");
}

#[test]
fn a_pod_that_cannot_be_injected_is_skipped_with_its_cause_and_its_neighbours_are_not() {
    let neighbour = run(BARE, "").unwrap();
    for text in fixtures("rejected") {
        let cause = text.lines().next().unwrap().strip_prefix("# cause: ").unwrap();
        let file = format!("{BARE}---\n{text}");
        let Filtered { documents, warnings, .. } = filter(&file, "").unwrap();
        assert!(
            warnings[0].starts_with("warning: in:11: Pod `") && warnings[0].contains(cause),
            "{warnings:?}"
        );
        assert_eq!(documents[0], neighbour);
        let (pod, comment) = documents[1].split_once("# outrigger inject: ").unwrap();
        assert!(comment.contains(cause), "{comment}");
        // A mistake in an annotation must not open the pod.
        assert_eq!(pod == format!("---\n{text}"), !cause.contains("annotation"), "{pod}");
        assert_eq!(run(documents.concat(), ""), Ok(documents.concat()));
        assert!(run(&file, "--strict").unwrap_err().starts_with("error: in:11: Pod `"));
        assert_eq!(run(&text, "--without-capture --strict").is_ok(), cause.contains("runs as user"));
    }
    let skipped = filter(format!("{BARE}  volumes: {{ name: a }}\n"), "").unwrap();
    assert!(skipped.warnings[0].contains("`volumes` is no list"));
}

#[test]
fn a_pod_that_has_moved_to_the_network_of_its_node_loses_its_sidecar() {
    for options in ["", WITHOUT_CAPTURE] {
        let text = run(run(PROBES, options).unwrap() + "  hostNetwork: true\n", options).unwrap();
        for trace in ["outrigger:latest", "outrigger.dev/sidecar", "outrigger-state", "15020", "15001"] {
            assert!(!text.contains(trace), "{trace} in {text}");
        }
    }
}

#[test]
fn the_sidecar_leaves_a_declared_port_to_the_application() {
    for (ports, expected) in [
        ("{ containerPort: 7946 }", "15007"),
        ("{ containerPort: 7947, protocol: UDP }", "15007"),
        (
            "{ containerPort: 15000 }, { containerPort: 15007 }, { containerPort: 15020, protocol: UDP }",
            "7946",
        ),
        ("{ containerPort: 7946 }, { containerPort: 15008 }", ""),
    ] {
        let added = spec(&format!("{BARE}      ports: [{ports}]\n"), "")["initContainers"].clone();
        let port = |name| added.named(name)["env"].named("OUTRIGGER_MESH_PORT")["value"].as_str();
        assert_eq!([port("outrigger-rules"), port("outrigger")], [expected; 2], "{ports}");
    }
}

#[test]
fn a_pod_keeps_its_class_of_service_also_after_an_earlier_injection() {
    let usual = json!({ "requests": { "cpu": "10m", "memory": "32Mi" } });
    let limits = json!({ "cpu": "250m", "memory": "128Mi" });
    let (fixed, none) = (json!({ "requests": limits, "limits": limits }), json!({}));
    let limited = |limits: Value| json!({ "requests": usual["requests"], "limits": limits });
    let earlier = run(format!("{BARE}      resources: {{ requests: {{ cpu: 1 }} }}\n"), "").unwrap();
    for (resources, expected) in [
        ("{}", &none),
        ("{ requests: { cpu: 0, ephemeral-storage: 1Gi } }", &none),
        ("{ limits: { cpu: 1, memory: 1Gi } }", &fixed),
        ("{ limits: { cpu: 0.1, memory: 1Gi }, requests: { cpu: 100m, memory: 1024Mi } }", &fixed),
        (
            "{ limits: { cpu: 1, memory: 1Gi }, requests: { memory: 1G } }",
            &limited(json!({ "cpu": "1", "memory": "512Mi" })),
        ),
        ("{ limits: { memory: 500Mi } }", &limited(json!({ "memory": "128Mi" }))),
        ("{ limits: { memory: 1Gi } }\n    - { name: unlimited }", &usual),
        ("{ requests: { cpu: 1 } }\n  resources: { limits: { cpu: 1 } }", &none),
    ] {
        let new = format!("{BARE}      resources: {resources}\n");
        let added = &earlier[earlier.find("  initContainers:").unwrap()..];
        for text in [new.clone(), new + added] {
            for container in spec(&text, "--strict")["initContainers"].items() {
                assert_eq!(as_json(&container["resources"]), *expected, "{text}");
            }
        }
    }
}

fn annotated(annotation: &str) -> String {
    BARE.replace(
        "metadata:\n",
        &format!("metadata:\n  labels: {{ app: a }}\n  annotations: {{ {annotation} }}\n"),
    )
}

#[test]
fn an_annotation_sets_resources_and_the_other_amount_follows_where_it_must() {
    for (own, chosen, expected) in [
        ("{}", "requests.cpu=50m", ["50m", ""]),
        ("{ limits: { cpu: 500m } }", "requests.cpu=50m", ["50m", "250m"]),
        ("{ limits: { cpu: 500m } }", "requests.cpu=0.3", ["0.3", "0.3"]),
        ("{ limits: { cpu: 500m } }", "limits.cpu=5m", ["5m", "5m"]),
        ("{ limits: { cpu: 1, memory: 1Gi } }", "limits.cpu=2", ["2", "2"]),
        ("{ limits: { cpu: 1, memory: 1Gi } }", "limits.cpu=2, requests.cpu=1", ["1", "2"]),
    ] {
        let pod = annotated(&format!("outrigger.dev/resources: '{chosen}'"));
        for container in spec(&format!("{pod}      resources: {own}\n"), "--strict")["initContainers"].items()
        {
            assert_eq!(
                ["requests", "limits"].map(|kind| container["resources"][kind]["cpu"].as_str()),
                expected,
                "{chosen}"
            );
        }
    }
}

#[test]
fn the_capability_for_source_addresses_ends_with_its_annotation() {
    let with = run(annotated("outrigger.dev/preserve-source: 'true'"), "").unwrap();
    assert!(with.contains("setpriv") && with.contains("--preserve-source"));
    let without = with.replace("preserve-source: \"true\"", "preserve-source: \"false\"");
    assert_eq!(run(without, ""), run(annotated("outrigger.dev/preserve-source: 'false'"), ""));
}

#[test]
fn the_state_is_evictable_beside_the_volumes_of_the_application() {
    let pod = annotated("cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: cache");
    assert!(run(pod, "").unwrap().contains("cache,outrigger-state"));
}

#[test]
fn a_network_policy_that_closes_a_port_of_the_mesh_gets_advice() {
    for (spec, expected) in [
        ("ingress: [{ ports: [{ port: 8080 }] }]", Some("no ingress on port 15006")),
        ("ingress: [{ ports: [{ port: 15006, protocol: UDP }] }]", Some("no ingress on port 15006")),
        ("ingress: [{ ports: [{ port: 15006 }] }]", Some("no ingress on port 7946")),
        ("policyTypes: [Egress], podSelector: { matchLabels: { app: a } }", Some("no egress on port 15006")),
        ("ingress: [{ ports: [{ port: 7000, endPort: 16000 }] }]", None),
        ("ingress: [{ from: [{ podSelector: {} }] }]", None),
        ("podSelector: { matchLabels: { app: b } }", None),
        ("podSelector: { matchExpressions: [{ key: app, operator: NotIn, values: [a] }] }", None),
    ] {
        let policy =
            format!("---\napiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nspec: {{ {spec} }}\n");
        let Filtered { documents, advice, .. } = filter(annotated("") + &policy, "--strict").unwrap();
        assert_eq!(advice.len(), expected.iter().len(), "{spec}");
        assert!(
            expected.is_none_or(|text| advice[0].contains(text) && documents[0].contains(text)),
            "{advice:?}"
        );
        assert_eq!(run(documents.concat(), ""), Ok(documents[0].clone() + &policy));
    }
}

#[test]
fn a_port_that_the_api_server_calls_gets_advice_until_it_is_skipped() {
    let service = "kind: Service\nmetadata: { name: s }\nspec: { selector: { app: a }, ports: [{ port: 443, targetPort: tls }] }";
    for caller in [
        "ValidatingWebhookConfiguration\nwebhooks: [{ clientConfig: { service: { name: s } } }]",
        "APIService\nspec: { service: { name: s, port: 443 } }",
        "CustomResourceDefinition\nspec: { conversion: { strategy: Webhook, webhook: { clientConfig: { service: { name: s } } } } }",
    ] {
        let rest = format!(
            "      ports: [{{ name: tls, containerPort: 9443 }}]\n---\n{service}\n---\nkind: {caller}\n"
        );
        let advice =
            |annotation, options| filter(annotated(annotation) + &rest, options).unwrap().advice.concat();
        let remedy = "outrigger.dev/skip-inbound: \"9443\"";
        assert!(advice("", "").contains(remedy), "{caller}");
        assert_eq!([advice(remedy, ""), advice("", WITHOUT_CAPTURE)], ["", ""]);
    }
}

#[test]
fn the_kubelet_probes_a_skipped_port_itself() {
    let spec = spec(&PROBES.replace("9100-9110", "8400-8500"), "");
    assert_eq!(spec["containers"].named("web")["livenessProbe"]["httpGet"]["port"].as_str(), "8443");
}

#[test]
fn a_document_that_is_too_large_is_not_read_and_does_not_fail_its_neighbours() {
    let data = format!("data: [{}]\n", "a,".repeat(500_000));
    let file = format!("kind: ConfigMap\n{data}---\n{BARE}{data}---\n{BARE}");
    let Filtered { documents, warnings, pods, .. } = filter(&file, "").unwrap();
    assert!(file.starts_with(&documents[..2].concat()) && documents[2].contains("outrigger-rules"));
    assert!(pods == 1 && warnings.len() == 1 && warnings[0].contains("too large"), "{warnings:?}");
    for many in ["---\n", "{}"] {
        assert!(run(many.repeat(100_002), "").unwrap_err().contains("more than 100000 documents"));
    }
}

#[test]
fn other_documents_stay_byte_for_byte() {
    let others = [
        "# only a comment\n",
        "--- # settings\r\nkind:   ConfigMap\r\ndata: {a: yes}\r\n...\r\n",
        "---\napiVersion: batch.example/v1\nkind: Job\nspec: {template: {spec: {containers: []}}}\n",
        "---\nkind: ConfigMap\ndata: {a: [}\n---\n",
    ];
    let others = others.concat() + &fixtures("ignored").join("---\n");
    assert_eq!(
        run(format!("{others}---\n{BARE}"), ""),
        Ok(format!("{others}---\n{}", run(BARE, "").unwrap()))
    );
    assert_eq!(run("", ""), Ok(String::new()));
}

#[test]
fn every_kind_of_workload_is_injected_in_json_and_in_yaml() {
    let pod = json!({ "spec": { "containers": [{ "name": "\u{1f980}", "args": ["yes", "10"] }], "x": [1.5, -1, null] } });
    let kinds = ["Deployment", "StatefulSet", "DaemonSet", "ReplicaSet"].map(|kind| ("apps/v1", kind));
    let kinds = kinds.into_iter().chain([("v1", "ReplicationController"), ("batch/v1", "Job")]);
    let mut objects: Vec<_> = kinds
        .map(|(version, kind)| json!({ "apiVersion": version, "kind": kind, "spec": { "template": pod } }))
        .collect();
    let job = json!({ "spec": { "template": pod } });
    objects.push(json!({ "apiVersion": "batch/v1", "kind": "CronJob", "spec": { "jobTemplate": job } }));
    objects.push(json!({ "apiVersion": "v1", "kind": "PodList", "items": [pod] }));
    let list = json!({ "apiVersion": "v1", "kind": "List", "items": objects });
    let injected: Value = run(list.to_string(), "").unwrap().parse().unwrap();
    assert_eq!(injected.to_string().matches("outrigger-rules").count(), objects.len());
    assert_eq!(injected["items"][0]["spec"]["template"]["spec"]["x"], pod["spec"]["x"]);
    assert_eq!(as_json(&read::yaml(&run(format!("--- {list}"), "").unwrap()).unwrap()), injected);
    let stream = run(objects.iter().map(Value::to_string).collect::<String>(), "").unwrap();
    let stream = serde_json::Deserializer::from_str(&stream).into_iter().map(Result::unwrap);
    assert_eq!(Value::Array(stream.collect()), injected["items"]);
}

#[test]
fn encodings_and_line_ends_do_not_matter() {
    let (windows, expected) =
        (format!("\u{feff}{}", SPELLINGS.replace('\n', "\r\n")), run(SPELLINGS, "").unwrap());
    assert_eq!(run(&windows, ""), Ok(expected.replace('\n', "\r\n")));
    assert_eq!(
        run(windows.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>(), ""),
        run(&windows, "")
    );
}

#[test]
fn values_keep_the_meaning_that_they_have_for_kubectl() {
    let text = run(SPELLINGS, "").unwrap();
    for kept in
        ["# Kubernetes reads", "stdin: yes", "Mode: 0440", "quoted: \"yes\"", "tagged: \"1e3\"", "!!binary"]
    {
        assert!(text.contains(kept), "{kept} in {text}");
    }
    let spec = spec(SPELLINGS, "");
    let second = spec["containers"].named("two");
    assert_eq!((second["image"].as_str(), second["workingDir"].as_str()), ("app:2", "/one"));
    assert_eq!(second["args"].items()[0].as_str(), "echo \"a: b\" # c\n  exit 0\n");
    assert_eq!(second["livenessProbe"]["httpGet"]["path"].as_str(), "/probes/two/livenessProbe");
    assert_eq!(as_json(&second["lifecycle"]), json!({ "preStop": { "sleep": { "seconds": 4 } } }));
}

#[test]
fn any_string_reads_back() {
    let pieces = [
        "", "a", " ", "\n", "\t", "\r", "'", "\"", "\\", "#", ": ", "- ", "---", "no", "1", "\u{85}",
        "\u{2028}",
    ];
    for text in
        pieces.iter().flat_map(|a| pieces.iter().flat_map(move |b| pieces.map(|c| format!("{a}{b}{c}"))))
    {
        let root = Node::map([(&text, Node::List(vec![Node::text(&text), Node::pair("a", &text)]))]);
        assert_eq!(read::yaml(&write::yaml(&root)).unwrap(), root, "{text:?}");
    }
}

#[test]
fn probes_and_hooks_of_the_pod_go_to_the_sidecar() {
    let spec = spec(PROBES, "");
    assert_eq!(names(&spec["initContainers"]), ["outrigger-rules", "outrigger", "migrate", "logs"]);
    let [rules, sidecar, ..] = spec["initContainers"].items() else { panic!() };
    assert_eq!(
        as_json(&rules["args"]),
        json!([
            "iptables",
            "apply",
            &format!("--uid={}", outrigger_types::kubernetes::SIDECAR_USER),
            "--redirect-ssh",
            "--redirect-dns",
            "--skip-inbound=9090,9100-9110",
            "--skip-outbound=5432"
        ])
    );
    assert_eq!(
        sidecar["securityContext"]["runAsUser"].as_number(),
        Some(outrigger_types::kubernetes::SIDECAR_USER)
    );
    let list = sidecar["env"].named("OUTRIGGER_PROBES")["value"].as_str();
    assert!(!list.contains('$'));
    let probes: Vec<outrigger_probes::Probe> = serde_json::from_str(list).unwrap();
    let summary = |one: &outrigger_probes::Probe| {
        format!("{} {:?} {} {} {}s", one.name, one.protocol, one.port, one.target, one.timeout_seconds)
    };
    let expected = [
        "logs/startupProbe Tcp 2020  1s",
        "web/startupProbe Tcp 8080  1s",
        "web/readinessProbe Http 8080 /ready?full=1&cost=$$(MODE) 4s",
        "rpc/readinessProbe Grpc 9000 shop.Cart 1s",
        "web/livenessProbe Https 8443 / 1s",
        "rpc/livenessProbe Grpc 9000  1s",
        "web/postStart Http 8080 warm 300s",
        "rpc/preStop Http 9001 /quit 300s",
    ];
    assert_eq!(probes.iter().map(summary).collect::<Vec<_>>(), expected);
    assert_eq!(
        as_json(&spec["containers"].named("web")["readinessProbe"]),
        json!({ "httpGet": { "path": "/probes/web/readinessProbe", "port": 15020 }, "timeoutSeconds": 4 })
    );
}

#[test]
fn with_the_node_agent_the_sidecar_asks_for_what_the_init_container_would_do() {
    for text in fixtures("injected") {
        let by_container = run(&text, "").unwrap();
        let by_agent = run(&text, "--node-agent").unwrap();
        assert!(!by_agent.contains("NET_ADMIN") && !by_agent.contains("outrigger-rules"), "{by_agent}");
        let (rules, sidecar) = (spec(&text, ""), spec(&text, "--node-agent"));
        let words = |container: &Node| {
            container["args"].items().iter().map(Node::as_str).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(
            words(sidecar["initContainers"].named("outrigger")).replace("run --ask-node=", "iptables apply "),
            words(rules["initContainers"].named("outrigger-rules"))
        );
        assert_eq!(rules["containers"], sidecar["containers"]);
        let has_hook =
            |spec: &Node| !spec["initContainers"].named("outrigger")["lifecycle"]["postStart"].is_null();
        assert_eq!([&rules, &sidecar].map(has_hook), [true, true]);
        assert_eq!(run(&by_agent, "--node-agent").unwrap(), by_agent);
        assert_eq!(spec(&by_container, "--node-agent")["containers"], sidecar["containers"]);
        assert_eq!(
            names(&spec(&by_container, "--node-agent")["initContainers"]),
            names(&sidecar["initContainers"])
        );
        assert!(!run(&by_agent, "").unwrap().contains("--ask-node"));
    }
}

#[test]
fn only_a_captured_pod_has_a_gate_in_each_container_of_the_application() {
    for text in fixtures("injected") {
        let captured = run(&text, "").unwrap();
        let pod = spec(&text, "");
        let all = pod["initContainers"].items().iter().chain(pod["containers"].items());
        for container in all.filter(|container| !container["name"].as_str().starts_with("outrigger")) {
            assert_eq!(container["volumeMounts"].items()[0]["subPath"].as_str(), "waits-for-capture");
        }

        let uncaptured = run(&captured, WITHOUT_CAPTURE).unwrap();
        assert!(!uncaptured.contains("waits-for-capture") && !uncaptured.contains("--hold-pod"));
        assert!(uncaptured.contains("OUTRIGGER_WITHOUT_CAPTURE"));
        assert!(!run(&uncaptured, "").unwrap().contains("OUTRIGGER_WITHOUT_CAPTURE"));
    }
}

#[test]
fn without_capture_the_application_gets_a_proxy_unless_it_has_one() {
    let spec = spec(PROBES, WITHOUT_CAPTURE);
    assert_eq!(names(&spec["initContainers"]), ["outrigger", "migrate", "logs"]);
    assert!(
        spec["containers"].named("web")["env"].named("no_proxy")["value"].as_str().starts_with("localhost,")
    );
    let proxy = |list, name| spec[list].named(name)["env"].named("http_proxy")["value"].as_str();
    assert_eq!(
        [proxy("initContainers", "migrate"), proxy("containers", "web")],
        ["http://127.0.0.1:15001"; 2]
    );
    assert_eq!(
        [proxy("initContainers", "outrigger"), proxy("containers", "rpc")],
        ["", "http://proxy.example:3128"]
    );
}

#[test]
fn invalid_and_excessive_yaml_is_an_error_with_its_line() {
    let doubling: String = (1..40).map(|n| format!("a{n}: &a{n} [*a{0}, *a{0}]\n", n - 1)).collect();
    let nesting: String = (1..200).map(|n| format!("a{n}: &a{n} [*a{}]\n", n - 1)).collect();
    for (text, expected) in [
        ("a: 1\n---\nkind: Pod\na: b: c\n".to_owned(), "in:4: invalid YAML"),
        (format!("a0: &a0 {}\n{doubling}", "x".repeat(9999)), "too large"),
        (format!("a0: &a0 x\n{nesting}"), "too large"),
        ("- ".repeat(200), "too deeply nested"),
        ("a: &a [*a]".to_owned(), "inside its anchor"),
        ("a: 1\n...\nb: 2\n".to_owned(), "second document"),
    ] {
        let error = run(text, "").unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn documents_of_several_files_stay_apart() {
    let documents = ["a: 1", "", "---\nb: 2\n", "{}\n"].map(str::to_owned);
    assert_eq!(stream::join(&documents), "---\na: 1\n---\nb: 2\n---\n{}\n");
}
