//! Both ends of the validity of certificates: the earliest end in a chain counts, and a start before the beginning waits.

use std::{
    fs,
    os::unix::fs::symlink,
    time::{Duration, SystemTime},
};

use serde_json::{Value, json};

use crate::{
    mesh::certificate_files::caller_config,
    sidecar::conditions::until_condition,
    support::{
        Sidecar,
        authority::{Authority, CertDir, CertSpec, Credentials, HOUR},
        eventually,
        machine::Machine,
        sidecar::{Directory, free_address, run, with},
    },
};

const EXPIRY: &str = "outrigger_tls_certificate_expiry_timestamp_seconds";
const EXPIRING: &str = "outrigger_expiring_timestamp_seconds";
const SOON: Duration = Duration::from_secs(600);

/// A certificate for 30 days, with an intermediate that ends at `end`.
fn short_chain(root: &Authority, spec: CertSpec, end: SystemTime) -> Credentials {
    let intermediate = root.intermediate("short", end);
    let leaf = intermediate.issue(&CertSpec { not_after: SystemTime::now() + 720 * HOUR, ..spec });
    Credentials { chain: leaf.chain.clone() + &intermediate.root(), ..leaf }
}

fn long_root() -> Authority {
    Authority::until("root", SystemTime::now() + 10_000 * HOUR)
}

fn api_config(files: &CertDir) -> Value {
    json!({ "service": { "name": "api" }, "mtls": files.mtls("strict") })
}

async fn assert_expiry(sidecar: &Sidecar, kind: &str, end: SystemTime) {
    let seconds = end.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
    assert_eq!(sidecar.metric(EXPIRY, &[&format!("kind=\"{kind}\"")]).await.to_string(), seconds.to_string());
}

/// The subjects of the conditions with this name.
async fn subjects(sidecar: &Sidecar, name: &str) -> Vec<Value> {
    let status = sidecar.status().await;
    let all = status["conditions"].as_array().unwrap().iter();
    all.filter(|one| one["name"] == name).map(|one| one["subject"].clone()).collect()
}

fn status_code(sidecar: &Sidecar, options: &[&str]) -> Option<i32> {
    run(&[&["status", "--admin", &sidecar.admin().to_string()], options].concat()).status.code()
}

#[tokio::test]
async fn an_intermediate_that_ends_before_the_leaf_is_announced_and_then_ends_the_readiness() {
    let (root, end) = (long_root(), SystemTime::now() + SOON);
    let files = CertDir::new(&short_chain(&root, CertSpec::for_service("api"), end), &root.root());
    let sidecar = Sidecar::start(api_config(&files)).await;
    assert!(sidecar.status().await["identity"]["remaining_seconds"].as_u64().unwrap() <= SOON.as_secs());
    assert_eq!(subjects(&sidecar, "certificate-expiring").await, ["mtls CN=short"]);
    assert_expiry(&sidecar, "leaf", end).await;
    assert_expiry(&sidecar, "ca", end).await;

    eventually("a chain for two seconds is taken", async || {
        files.put(&short_chain(
            &root,
            CertSpec::for_service("api"),
            SystemTime::now() + Duration::from_secs(2),
        ));
        (sidecar.admin_request("POST", "/v1/certificates/renew", "").await?.status == 200).then_some(())
    })
    .await;
    let (condition, _) = until_condition(&sidecar, "certificate-invalid").await;
    assert!(condition["text"].as_str().unwrap().contains("intermediate"), "{condition}");
    assert_eq!(
        (sidecar.admin_get("/readyz").await.status, status_code(&sidecar, &["--fail"])),
        (503, Some(9))
    );
}

#[tokio::test]
async fn certificates_that_the_chain_does_not_need_may_end() {
    let (root, now) = (long_root(), SystemTime::now());
    let mut own = root.service("api");
    own.chain += &root.intermediate("spare", now + SOON).root();
    let files = CertDir::new(&own, &(Authority::until("retired", now - HOUR).root() + &root.root()));
    let sidecar = Sidecar::start(api_config(&files)).await;
    assert!(sidecar.status().await["identity"]["remaining_seconds"].as_u64().unwrap() > SOON.as_secs());
    assert_eq!(subjects(&sidecar, "certificate-expiring").await, [""; 0]);
}

#[tokio::test]
async fn the_end_of_the_own_root_and_of_that_of_another_domain_is_announced() {
    let end = SystemTime::now() + SOON;
    let files = CertDir::for_service(&Authority::until("own", end + SOON), "api");
    files.write("other.pem", &Authority::until("other", end).root());
    let federation = json!({ "mtls": { "federates_with": { "other.local": files.path("other.pem") } } });
    let sidecar = Sidecar::start(with(api_config(&files), federation)).await;
    assert_eq!(subjects(&sidecar, "certificate-expiring").await, ["mtls CN=other", "mtls CN=own"]);
    assert_expiry(&sidecar, "ca", end).await;
}

#[tokio::test]
async fn the_ends_of_chains_and_roots_for_the_outside_are_reported() {
    let (root, end) = (long_root(), SystemTime::now() + SOON);
    let chain = |end| short_chain(&root, CertSpec::for_dns_name("shop.example"), end);
    let client = CertDir::new(&chain(end), &Authority::until("public", end + SOON).root());
    let edge = CertDir::new(&chain(end + SOON), "");
    let certificates = json!([{ "cert_file": edge.path("tls.pem"), "key_file": edge.path("tls.key") }]);
    let listener = json!({ "listeners": { "outbound": { "tls": { "certificates": certificates } } } });
    let sidecar =
        Sidecar::start(with(caller_config(free_address().to_string(), &client.path("")), listener)).await;
    until_condition(&sidecar, "certificate-expiring").await;
    let reported = subjects(&sidecar, "certificate-expiring").await;
    for subject in
        ["services.api.tls CN=short", "services.api.tls CN=public", "listeners.outbound.tls CN=short"]
    {
        assert!(reported.contains(&json!(subject)), "{reported:?}");
    }
    assert_expiry(&sidecar, "external", end).await;
    assert_expiry(&sidecar, "external_ca", end + SOON).await;

    edge.put(&chain(SystemTime::now() - HOUR));
    let (condition, _) = until_condition(&sidecar, "certificate-file-expired").await;
    assert_eq!(condition["subject"], "listeners.outbound.tls CN=short");
}

#[tokio::test]
async fn a_revocation_list_warns_until_a_fresh_one_is_beside_it() {
    let (root, end) = (long_root(), SystemTime::now() + SOON / 2);
    let files = CertDir::for_service(&root, "api");
    files.revoke(&root.revoke_until(&[], end));
    let sidecar = Sidecar::start(api_config(&files)).await;
    let (condition, _) = until_condition(&sidecar, "certificate-expiring").await;
    assert!(condition["text"].as_str().unwrap().contains("the revocation list of `CN=root`"), "{condition}");
    let first_end = async || sidecar.metric(EXPIRING, &["kind=\"revocation_list\""]).await.to_string();
    let seconds = end.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs().to_string();
    eventually("the metric has the end", async || (first_end().await == seconds).then_some(())).await;

    files.revoke(&(root.revoke_until(&[], end) + &root.revoke(&[])));
    eventually("the warning ends", async || (first_end().await == "0").then_some(())).await;
    assert_eq!(subjects(&sidecar, "certificate-expiring").await, [""; 0]);
}

#[tokio::test]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn an_invitation_warns_when_its_uses_run_out_until_the_group_has_another() {
    let server = Machine::init("s1", &[]).await;
    let invitation = ["web", "--uses", "10", "--ttl", "90d"];
    let (token, address) = (server.invite(&invitation).await, server.address(15012).to_string());
    for number in 0..8 {
        Machine::empty(&format!("web-{number}")).set_up(&["join", &address, "--token", &token], &[]).await;
    }
    let text = eventually("the server warns", async || server.condition("invitation-expiring").await).await;
    assert!(text.contains("for `web` has 2 of its 10 uses left"), "{text}");
    server.invite(&invitation).await;
    eventually("the warning ends", async || {
        server.condition("invitation-expiring").await.is_none().then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_sidecar_whose_clock_is_late_says_so_and_starts_when_the_time_has_come() {
    let root = long_root();
    let valid_in =
        |time| root.issue(&CertSpec { not_before: SystemTime::now() + time, ..CertSpec::for_service("api") });
    let (files, stored) = (CertDir::new(&valid_in(SOON), &root.root()), Directory::new());
    fs::create_dir(stored.0.join("current")).unwrap();
    fs::write(stored.0.join("current/crl.pem"), "").unwrap();
    for (file, link) in [("tls.pem", "tls.crt"), ("tls.key", "tls.key"), ("ca.pem", "ca.crt")] {
        symlink(files.path(file), stored.0.join("current").join(link)).unwrap();
    }
    let builtin = json!({ "mode": "builtin", "dir": stored.0, "servers": [free_address().to_string()] });
    let member = json!({ "service": { "name": "api" }, "mtls": { "mode": "strict", "ca": builtin } });
    let mut sidecars = [member, api_config(&files)].map(Sidecar::launch);
    for sidecar in &sidecars {
        let reason = eventually("the sidecar says what it waits for", async || {
            tokio::net::TcpStream::connect(sidecar.admin()).await.ok()?;
            Some(sidecar.status().await["reason"].as_str()?.to_owned()).filter(|reason| reason.contains(':'))
        })
        .await;
        assert!(reason.contains("clock") && !reason.contains("token") && !reason.contains('{'), "{reason}");
        assert_eq!(status_code(sidecar, &[]), Some(9));
    }
    // The certificate last, since the wait ends with it.
    let next = valid_in(Duration::from_secs(2));
    files.write("tls.key", &next.key);
    files.write("tls.pem", &next.chain);
    for sidecar in &mut sidecars {
        sidecar.until_ready().await;
    }
}

#[test]
fn errors_about_certificates_are_words() {
    let (root, now, spec) = (long_root(), SystemTime::now(), || CertSpec::for_service("api"));
    for (credentials, words) in [
        (
            root.issue(&CertSpec { not_before: now - 2 * HOUR, not_after: now - HOUR, ..spec() }),
            "expired at 2",
        ),
        (root.issue(&CertSpec { not_before: now + SOON, ..spec() }), "the clock of this machine is before 2"),
        (
            root.issue(&CertSpec { usages: vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth], ..spec() }),
            "key usage",
        ),
        (root.issue(&CertSpec { is_ca: true, ..spec() }), "the certificate of an authority"),
        (Authority::new("other").service("api"), "no trusted root has signed it"),
    ] {
        let files = CertDir::new(&credentials, &root.root());
        let config =
            with(api_config(&files), json!({ "version": 1, "service": { "address": "127.0.0.1:8080" } }));
        files.write("outrigger.yaml", &config.to_string());
        let output = run(&["check", &files.path("outrigger.yaml").display().to_string()]);
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(text.contains(words) && !text.contains('{'), "{text}");
    }
}
