//! The admin API: sockets, tokens, the audit log and certificates; and the CLI commands that use it.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::{Command, Output},
    time::{Duration, SystemTime},
};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair, SanType,
};
use serde_json::{Value, json};

use crate::support::{
    App, Sidecar, eventually, ok,
    sidecar::{Directory, binary_path, free_address, run, with},
};

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// Returns standard output or standard error as text.
fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("UTF-8")
}

fn path_str(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// Runs `outrigger` with these arguments; returns the exit code and the output or the error.
fn cli(arguments: &[&str]) -> (Option<i32>, String) {
    let Output { status, stdout, stderr } = run(arguments);
    (status.code(), text(if status.success() { &stdout } else { &stderr }))
}

/// Starts a sidecar with its admin API on this socket.
async fn start_on_socket(socket: &Path) -> Sidecar {
    let metrics = free_address().to_string();
    let address = format!("unix:{}", socket.display());
    Sidecar::start(json!({ "admin": { "address": address, "metrics_address": metrics } })).await
}

/// Returns the lines of the audit log.
fn audit_log(sidecar: &Sidecar) -> Vec<Value> {
    let log = sidecar.log();
    let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    lines.filter(|line| line["target"] == "outrigger::audit").collect()
}

#[tokio::test]
async fn the_admin_socket_is_owner_only_and_is_removed_on_exit() {
    let folder = Directory::new();
    let socket = folder.0.join("admin.sock");
    let mut sidecar = start_on_socket(&socket).await;
    assert_eq!(fs::metadata(&socket).expect("a socket").permissions().mode() & 0o777, 0o600);
    let admin_addr = format!("unix:{}", socket.display());
    let (code, status) = cli(&["status", "-a", &admin_addr, "--fail"]);
    assert_eq!(code, Some(0), "{status}");
    assert!(status.contains("state        ready"), "{status}");
    assert!(status.contains("identity     none (mTLS is disabled)"), "{status}");
    sidecar.signal("TERM");
    assert!(sidecar.wait_for_exit().await.success());
    assert!(!socket.exists());
    let (code, stderr) = cli(&["status", "-a", &admin_addr]);
    assert_eq!(code, Some(4), "{stderr}");
    assert!(stderr.contains("hint: is the sidecar running?"), "{stderr}");
}

#[tokio::test]
async fn the_socket_of_a_process_that_was_killed_is_replaced_and_a_live_one_is_not() {
    let folder = Directory::new();
    let socket = folder.0.join("admin.sock");
    // Dropping kills the process.
    drop(start_on_socket(&socket).await);
    assert!(socket.exists());
    let sidecar = start_on_socket(&socket).await;

    let file = folder.0.join("second.yaml");
    let config = json!({
        "version": 1,
        "service": { "name": "second", "address": "127.0.0.1:9" },
        "listeners": { "inbound": { "address": "127.0.0.1:0" }, "outbound": { "address": "127.0.0.1:0" } },
        "mtls": { "mode": "disabled" },
        "admin": { "address": format!("unix:{}", socket.display()), "metrics_address": "none" },
    });
    fs::write(&file, config.to_string()).expect("the config file is writable");
    let (code, stderr) = cli(&["run", "--config", path_str(&file)]);
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains("another process listens on"), "{stderr}");

    let (code, _) = cli(&["status", "--fail", "-a", &format!("unix:{}", socket.display())]);
    assert_eq!(code, Some(0), "{}", sidecar.log());
}

#[tokio::test]
async fn a_change_through_the_admin_socket_is_logged_with_its_uid() {
    let folder = Directory::new();
    let socket = folder.0.join("admin.sock");
    let sidecar = start_on_socket(&socket).await;
    let mut stream =
        tokio::net::UnixStream::connect(&socket).await.expect("the admin socket accepts connections");
    let request =
        b"POST /v1/reload?dry_run HTTP/1.1\r\nhost: any\r\nx-outrigger: 1\r\nconnection: close\r\n\r\n";
    tokio::io::AsyncWriteExt::write_all(&mut stream, request)
        .await
        .expect("the request is written to the admin socket");
    let mut answer = String::new();
    tokio::io::AsyncReadExt::read_to_string(&mut stream, &mut answer).await.expect("a response");
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    let line = eventually("a line of the audit log", async || audit_log(&sidecar).first().cloned()).await;
    assert_eq!((&line["what"], &line["outcome"]), (&json!("/v1/reload?dry_run"), &json!("ok")));
    let who = line["who"].as_str().expect("text");
    assert!(who.starts_with("unix socket, uid "), "{who}");
}

#[tokio::test]
async fn the_cli_is_authorized_only_with_the_configured_token() {
    let folder = Directory::new();
    let (right, wrong) = (folder.0.join("token"), folder.0.join("wrong"));
    fs::write(&right, format!("{TOKEN}\n")).expect("the token file is writable");
    fs::write(&wrong, "another-token-of-the-length\n").expect("the token file is writable");
    let sidecar =
        Sidecar::start(json!({ "admin": { "token": format!("${{file:{}}}", right.display()) } })).await;
    let admin_addr = format!("http://{}", sidecar.admin());

    assert_eq!(cli(&["status", "--fail", "-q", "-a", &admin_addr]).0, Some(0), "a probe has no token");
    assert_eq!(cli(&["status", "--fail", "-a", &admin_addr, "--token-file", path_str(&right)]).0, Some(0));
    let output = Command::new(binary_path())
        .args(["status", "--fail", "-o", "json"])
        .envs([("OUTRIGGER_ADMIN", admin_addr.as_str()), ("OUTRIGGER_TOKEN_FILE", path_str(&right))])
        .output()
        .expect("the binary can be run");
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    let status: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!((&status["state"], &status["identity"]), (&json!("ready"), &Value::Null));

    for denied in [
        &["status", "-a", &admin_addr][..],
        &["status", "-a", &admin_addr, "--token-file", path_str(&wrong)],
        &["cert", "show", "-a", &admin_addr],
    ] {
        let (code, stderr) = cli(denied);
        assert_eq!(code, Some(6), "{stderr}");
        assert!(stderr.contains("hint: pass a file with the admin token"), "{stderr}");
    }
    let missing = folder.0.join("none");
    assert_eq!(cli(&["status", "-a", &admin_addr, "--token-file", path_str(&missing)]).0, Some(1));

    // Neither the effective configuration nor the log contains the token.
    let bearer = format!("authorization: Bearer {TOKEN}\r\n");
    let config = sidecar.admin_with_headers("GET", "/v1/config", &bearer).await.text();
    assert!(config.contains("\"token\": \"***\"") && !config.contains(TOKEN), "{config}");
    assert!(!sidecar.log().contains(TOKEN));
}

#[tokio::test]
async fn a_change_without_the_token_is_rejected_logged_and_counted() {
    let sidecar = Sidecar::start(json!({ "admin": { "token": TOKEN } })).await;
    let bearer = format!("authorization: Bearer {TOKEN}\r\n");
    let wrong_bearer = "authorization: Bearer aaaaaaaaaaaaaaaaaaaaaaaa\r\n";
    let refused = sidecar.admin_with_headers("POST", "/v1/reload", wrong_bearer).await;
    assert_eq!(refused.status, 401);
    let challenge = "Bearer realm=\"outrigger\", error=\"invalid_token\"";
    assert_eq!(refused.field("www-authenticate"), Some(challenge));
    assert_eq!(sidecar.admin_with_headers("POST", "/v1/reload?dry_run", &bearer).await.status, 200);
    assert_eq!(sidecar.admin_with_headers("POST", "/v1/nothing", &bearer).await.status, 404);

    let lines = eventually("three lines of the audit log", async || {
        Some(audit_log(&sidecar)).filter(|lines| lines.len() == 3)
    })
    .await;
    let outcomes: Vec<&str> = lines.iter().filter_map(|line| line["outcome"].as_str()).collect();
    assert_eq!(outcomes, ["unauthenticated", "ok", "refused"]);
    assert!(lines.iter().all(|line| line["who"].as_str().is_some_and(|who| who.starts_with("127."))));
    let metrics = sidecar.admin_with_headers("GET", "/metrics", &bearer).await.text();
    let counted = metrics.lines().find(|line| {
        line.starts_with("outrigger_admin_requests_total") && line.contains("result=\"unauthenticated\"")
    });
    // The test harness has requested the status without a token.
    assert!(counted.is_some_and(|line| line.ends_with(" 2")), "{counted:?}");
    let log = sidecar.log();
    assert!(log.contains("admin request rejected") && !log.contains("aaaaaaaa"), "{log}");
}

#[test]
fn an_address_that_others_can_reach_is_refused_without_a_token_and_warned_of_with_one() {
    let folder = Directory::new();
    let file = folder.0.join("outrigger.yaml");
    let check = |admin: Value| {
        let config = json!({
            "version": 1,
            "service": { "name": "web", "address": "127.0.0.1:9" },
            "listeners": { "inbound": { "address": "127.0.0.1:0" } },
            "mtls": { "mode": "disabled" },
            "admin": admin,
        });
        fs::write(&file, format!("{config:#}")).expect("the config file is writable");
        let output = run(&["check", path_str(&file)]);
        (output.status.code(), text(&output.stdout))
    };
    let (code, findings) = check(json!({ "address": "0.0.0.0:15000" }));
    assert!(code == Some(3) && findings.contains("error[OR208]"), "{findings}");
    let (code, findings) = check(json!({ "address": "0.0.0.0:15000", "token": "short" }));
    assert!(code == Some(3) && findings.contains("16 to 1024 bytes"), "{findings}");
    let (code, findings) = check(json!({ "address": "0.0.0.0:15000", "token": TOKEN }));
    assert!(code == Some(0) && findings.contains("warning[OR306]"), "{findings}");
    let (code, findings) = check(json!({ "address": "unix:/run/outrigger/admin.sock" }));
    assert!(code == Some(0) && findings.ends_with("ok\n"), "{findings}");
}

/// Creates certificates of `web` that are valid for a day; returns the configuration with them.
fn mtls_config(folder: &Directory) -> Value {
    let (ca, tls) = (folder.0.join("ca"), folder.0.join("tls"));
    for arguments in [
        &["ca", "init", "--dir", path_str(&ca), "--trust-domain", "mesh.test"][..],
        &["ca", "issue", "--dir", path_str(&ca), "web", "--out", path_str(&tls)],
    ] {
        let (code, output) = cli(arguments);
        assert_eq!(code, Some(0), "{output}");
    }
    cert_files_config(&tls)
}

/// The same with a certificate that expires after `lifetime`, which is shorter than the authority permits.
fn expiring_config(folder: &Directory, lifetime: Duration) -> Value {
    let now = SystemTime::now();
    let mut root = CertificateParams::default();
    root.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    root.not_after = (now + 10 * lifetime).into();
    let root = CertifiedIssuer::self_signed(root, KeyPair::generate().expect("a key")).expect("a root");
    let mut leaf = CertificateParams::default();
    let id = "spiffe://mesh.test/service/web".try_into().expect("a URI");
    leaf.subject_alt_names = vec![SanType::URI(id)];
    leaf.not_after = (now + lifetime).into();
    leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let key = KeyPair::generate().expect("a key");
    let leaf = leaf.signed_by(&key, &root).expect("a certificate");
    for (name, text) in [("tls.crt", leaf.pem()), ("tls.key", key.serialize_pem()), ("ca.crt", root.pem())] {
        let path = folder.0.join(name);
        fs::write(&path, text).expect("the PEM file is writable");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("the file mode can be set");
    }
    cert_files_config(&folder.0)
}

fn cert_files_config(tls: &Path) -> Value {
    json!({
        "service": { "name": "web" },
        "intentions": { "rules": [] },
        "mtls": {
            "mode": "strict",
            "trust_domain": "mesh.test",
            "ca": {
                "mode": "files",
                "cert_file": tls.join("tls.crt"),
                "key_file": tls.join("tls.key"),
                "ca_file": tls.join("ca.crt"),
            },
        },
    })
}

#[tokio::test]
async fn the_identity_is_reported_with_its_certificates_and_never_with_its_key() {
    let folder = Directory::new();
    let sidecar = Sidecar::start(mtls_config(&folder)).await;
    let admin_addr = sidecar.admin().to_string();
    let identity = sidecar.status().await["identity"].clone();
    assert_eq!(identity["spiffe_id"], "spiffe://mesh.test/service/web");
    assert_eq!((&identity["mode"], &identity["trust_domain"]), (&json!("strict"), &json!("mesh.test")));
    assert_eq!((&identity["roots"], &identity["trust_epoch"]), (&json!(1), &json!(0)));
    assert_eq!(identity["problem"], Value::Null);
    let remaining = identity["remaining_seconds"].as_u64().expect("a number");
    assert!((80_000..=86_400).contains(&remaining), "{remaining}");
    let (_, status) = cli(&["status", "--fail", "-a", &admin_addr]);
    assert!(status.contains("spiffe://mesh.test/service/web (expires in 23h)"), "{status}");

    let (code, cert_json) = cli(&["cert", "show", "-a", &admin_addr, "-o", "json"]);
    assert_eq!(code, Some(0), "{cert_json}");
    let list: Value = serde_json::from_str(&cert_json).expect("JSON");
    let items = list["items"].as_array().expect("a list");
    assert_eq!((items.len(), &items[0]["identity"]), (2, &identity["spiffe_id"]));
    assert_eq!(items[0]["serial"], identity["serial"]);
    assert_eq!(items[1]["fingerprint_sha256"], identity["root_fingerprints_sha256"][0]);
    let body = sidecar.admin_get("/v1/certificates").await.text();
    assert!(body.contains("BEGIN CERTIFICATE") && !body.contains("PRIVATE KEY"), "{body}");

    // Invalid files are reported, and not used.
    fs::write(folder.0.join("tls").join("tls.crt"), "half a file").expect("the certificate file is writable");
    let problem = eventually("the status reports the invalid certificate file", async || {
        let status = sidecar.status().await;
        status["identity"]["problem"]["text"].as_str().map(str::to_owned)
    })
    .await;
    assert!(problem.contains("certificate file"), "{problem}");
    let (_, status) = cli(&["status", "--fail", "-a", &admin_addr]);
    assert!(status.contains("(certificate-renewal-failed)"), "{status}");
}

#[tokio::test]
async fn without_mtls_there_are_no_certificates_to_show() {
    let sidecar = Sidecar::start(json!({})).await;
    let (code, stderr) = cli(&["cert", "show", "-a", &sidecar.admin().to_string()]);
    assert_eq!(code, Some(5), "{stderr}");
    assert!(stderr.contains("mTLS is disabled"), "{stderr}");
}

#[tokio::test]
async fn a_sidecar_whose_certificate_has_expired_is_not_ready_and_says_why() {
    let folder = Directory::new();
    let metrics = free_address();
    let admin = json!({ "admin": { "metrics_address": metrics.to_string() } });
    let sidecar = Sidecar::start(with(expiring_config(&folder, Duration::from_secs(6)), admin)).await;
    let answer = eventually("/readyz returns 503", async || {
        let answer = sidecar.admin_get("/readyz").await;
        (answer.status == 503).then(|| answer.text())
    })
    .await;
    assert!(answer.contains("the certificate expired at"), "{answer}");
    assert_eq!(sidecar.status().await["state"], "certificate_invalid");
    assert_eq!(crate::support::get(metrics, "any", "/readyz").await.status, 503);
    let admin_addr = sidecar.admin().to_string();
    let output = run(&["status", "-a", &admin_addr]);
    let (code, status) = (output.status.code(), text(&output.stdout));
    assert!(code == Some(9) && status.contains("(EXPIRED)"), "{status}");
    assert!(status.starts_with("can the application be called?  NO\n"), "{status}");
    assert_eq!(cli(&["status", "-a", &admin_addr, "--fail", "-q"]).0, Some(9));
}

#[tokio::test]
async fn a_sidecar_in_no_mesh_says_so() {
    let sidecar = Sidecar::start(json!({})).await;
    let admin_addr = sidecar.admin().to_string();
    for verb in
        [&["members"][..], &["members", "--watch"], &["keyring", "ls"], &["keyring", "use", "0a1b2c3d"]]
    {
        let (code, stderr) = cli(&[verb, &["-a", &admin_addr]].concat());
        assert_eq!(code, Some(5), "{verb:?}: {stderr}");
        assert!(stderr.contains("has no mesh"), "{verb:?}: {stderr}");
    }
    assert_eq!(sidecar.status().await["members"], Value::Null);
}

#[tokio::test]
async fn a_status_with_control_characters_cannot_send_commands_to_the_terminal() {
    let mut status = Sidecar::start(json!({})).await.status().await;
    status["answers"]["inbound"] = json!("before\u{1b}[2J\rafter");
    let admin = App::script(move |mut connection| {
        let response = ok(&status.to_string());
        async move {
            connection.request().await;
            connection.send(response).await;
        }
    })
    .await;
    let address = admin.endpoint();
    let printed = tokio::task::spawn_blocking(move || run(&["status", "--admin", &address]).stdout);
    let printed = text(&printed.await.expect("the command runs"));
    assert!(printed.contains("before") && printed.contains("after"), "{printed:?}");
    assert!(!printed.contains(['\u{1b}', '\r']), "{printed:?}");
}

#[tokio::test]
async fn a_gossip_key_is_never_logged() {
    let sidecar = Sidecar::start(json!({})).await;
    let (code, key) = cli(&["keyring", "generate"]);
    let key = key.trim();
    assert!(code == Some(0) && key.len() == 64 && key.bytes().all(|byte| byte.is_ascii_hexdigit()), "{key}");
    let folder = Directory::new();
    let file = folder.0.join("key");
    fs::write(&file, key).expect("the key file is writable");
    let admin_addr = sidecar.admin().to_string();
    let (code, stderr) = cli(&["keyring", "install", "--file", path_str(&file), "-a", &admin_addr]);
    assert_eq!(code, Some(5), "{stderr}");
    // A key in the query is rejected.
    let target = format!("/v1/keyring?install={key}");
    assert_eq!(
        sidecar.admin_request("POST", &target, &json!(key).to_string()).await.expect("a response").status,
        400
    );
    let lines = eventually("both keyring requests are in the audit log", async || {
        let lines = audit_log(&sidecar);
        (lines.len() == 2).then_some(lines)
    })
    .await;
    assert_eq!((&lines[0]["what"], &lines[1]["what"]), (&json!("/v1/keyring"), &json!("/v1/keyring")));
    let detail = lines[0]["detail"].as_str().expect("text");
    assert!(detail.starts_with("install ") && detail.ends_with("no `mesh`"), "{detail}");
    assert!(!sidecar.log().contains(key));

    fs::write(&file, "no key").expect("the key file is writable");
    let (code, stderr) = cli(&["keyring", "install", "--file", path_str(&file), "-a", &admin_addr]);
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains("64 hexadecimal digits"), "{stderr}");
}
