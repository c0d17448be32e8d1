//! Tests of the authority at fixed times, each in a directory of its own.

mod copies;
mod disposable;
mod machines;
mod names;
mod pins;
mod replicas;
mod tasks;

use std::{
    collections::HashSet,
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
    sync::{
        atomic::{AtomicU32, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use rcgen::{BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair, SanType};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, pem::PemObject as _};
use x509_parser::{
    certificate::X509Certificate, prelude::FromDer as _, revocation_list::CertificateRevocationList,
};

use super::*;
use outrigger_types::{SpiffeId, TrustDomain};

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// A directory with an authority, removed after the test.
struct CaDirectory(PathBuf);

impl CaDirectory {
    fn new() -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        Self(std::env::temp_dir().join(format!("outrigger-ca-{}-{number}", std::process::id())))
    }

    fn init(&self) -> Authority {
        Authority::init(&self.0, &key(), &params(), start()).unwrap()
    }

    fn open(&self) -> Result<Authority, CaError> {
        Authority::open(&self.0, &key())
    }

    fn file(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    fn names(&self) -> HashSet<String> {
        let entries = fs::read_dir(&self.0).unwrap();
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }
}

impl Drop for CaDirectory {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn key() -> MasterKey {
    MasterKey::from_hex(&"07".repeat(32), "test").unwrap()
}

fn start() -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(1_800_000_000)
}

fn params() -> Params {
    Params {
        trust_domain: "mesh.local".parse::<TrustDomain>().unwrap(),
        leaf_ttl: DAY,
        root_ttl: 3650 * DAY,
        crl_ttl: 7 * DAY,
    }
}

fn identity(service: &str) -> SpiffeId {
    params().trust_domain.service(service).unwrap()
}

fn spec(service: &str, node: &str) -> CertificateSpec {
    CertificateSpec { identity: identity(service), node: Some(node.parse().unwrap()), ttl: None }
}

/// A request with a new key and with `params`.
fn request(params: &CertificateParams) -> String {
    params.serialize_request(&KeyPair::generate().unwrap()).unwrap().pem().unwrap()
}

fn certificate(pem: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
}

/// Returns the number and the serial numbers of each list.
fn lists(pem: &str) -> Vec<(u64, Vec<String>)> {
    let list = |der: Result<CertificateRevocationListDer<'_>, _>| {
        let der = der.unwrap();
        let (_, list) = CertificateRevocationList::from_der(&der).unwrap();
        let number = list.crl_number().unwrap().iter_u64_digits().next().unwrap_or(0);
        let serials =
            list.iter_revoked_certificates().map(|entry| data_encoding::HEXLOWER.encode(entry.raw_serial()));
        (number, serials.collect())
    };
    CertificateRevocationListDer::pem_slice_iter(pem.as_bytes()).map(list).collect()
}

#[test]
fn a_leaf_certificate_carries_only_its_identity() {
    let dir = CaDirectory::new();
    let issued = dir.init().issue(&spec("web", "web-1"), start()).unwrap();
    let der = certificate(&issued.signed.certificate);
    let (_, leaf) = X509Certificate::from_der(&der).unwrap();
    let root_der = certificate(&issued.signed.bundle);
    let (_, root) = X509Certificate::from_der(&root_der).unwrap();
    leaf.verify_signature(Some(root.public_key())).unwrap();
    assert_eq!(leaf.issuer(), root.subject());
    assert_eq!(root.subject().to_string(), "CN=Outrigger CA mesh.local 1");

    let described = crate::inspect::describe(issued.signed.certificate.as_bytes(), start().into());
    let [described] = &described.unwrap()[..] else { panic!("expected exactly one certificate") };
    assert_eq!(described.identity, Some(identity("web")));
    assert_eq!(described.uris, ["spiffe://mesh.local/service/web"]);
    assert_eq!((described.problems.as_slice(), described.is_ca), (&[][..], false));
    assert_eq!(described.key, "ECDSA P-256");
    assert_eq!(described.serial, issued.signed.leaf.serial.to_string());
    assert_eq!(described.not_before, Stamp::from(start() - Duration::from_secs(300)));
    assert_eq!(described.not_after, Stamp::from(start() + DAY));

    let names = leaf.subject_alternative_name().unwrap().unwrap();
    assert_eq!(names.value.general_names.len(), 1);
    let constraints = leaf.basic_constraints().unwrap().unwrap();
    assert!(!constraints.value.ca && constraints.critical);
    let usage = leaf.key_usage().unwrap().unwrap().value;
    assert_eq!(usage.flags, 1, "the key usage must be digitalSignature only");
    let constraints = root.basic_constraints().unwrap().unwrap().value;
    assert_eq!((constraints.ca, constraints.path_len_constraint), (true, Some(0)));
    let usage = root.key_usage().unwrap().unwrap().value;
    assert_eq!((usage.key_cert_sign(), usage.crl_sign(), usage.digital_signature()), (true, true, false));
}

#[test]
fn only_the_public_key_of_a_csr_is_copied_to_the_certificate() {
    let dir = CaDirectory::new();
    let mut forged = CertificateParams::new(vec!["admin.mesh.local".to_owned()]).unwrap();
    forged.subject_alt_names.push(SanType::URI("spiffe://mesh.local/service/admin".try_into().unwrap()));
    forged.distinguished_name.push(DnType::CommonName, "admin");
    forged.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    forged.key_usages = vec![rcgen::KeyUsagePurpose::KeyCertSign];
    forged.extended_key_usages = vec![ExtendedKeyUsagePurpose::CodeSigning];
    let signed = dir.init().sign(&request(&forged), &spec("web", "1"), start()).unwrap();
    let der = certificate(&signed.certificate);
    let (_, leaf) = X509Certificate::from_der(&der).unwrap();
    assert_eq!(leaf.subject().to_string(), "CN=web, OID(0.9.2342.19200300.100.1.9)=1");
    assert!(!leaf.is_ca() && !leaf.key_usage().unwrap().unwrap().value.key_cert_sign());
    let usage = leaf.extended_key_usage().unwrap().unwrap().value;
    assert!(usage.server_auth && usage.client_auth && !usage.code_signing);
    let described = crate::inspect::describe(signed.certificate.as_bytes(), start().into()).unwrap();
    assert_eq!(described[0].uris, ["spiffe://mesh.local/service/web"]);
    assert!(!signed.certificate.contains("admin"));
    assert_eq!(leaf.subject_alternative_name().unwrap().unwrap().value.general_names.len(), 1);
}

#[test]
fn invalid_csrs_and_weak_keys_are_rejected() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    let refusal = |pem: &str| match authority.sign(pem, &spec("web", "1"), start()) {
        Err(CaError::Request(why)) => why,
        other => panic!("{other:?}"),
    };
    let good = request(&CertificateParams::default());
    assert_eq!(refusal(""), RequestError::Malformed);
    assert_eq!(refusal(&good.repeat(2)), RequestError::Malformed);
    assert_eq!(refusal(&good.replace("REQUEST", "THING")), RequestError::Malformed);
    assert_eq!(refusal(&format!("{good}{}", " ".repeat(16 * 1024))), RequestError::TooLong);
    let with = |algorithm| {
        let key = KeyPair::generate_for(algorithm).unwrap();
        CertificateParams::default().serialize_request(&key).unwrap()
    };
    let p521 = with(&rcgen::PKCS_ECDSA_P521_SHA512);
    assert_eq!(refusal(&p521.pem().unwrap()), RequestError::Key);

    // The last byte belongs to the signature.
    let der = with(&rcgen::PKCS_ED25519).der().to_vec();
    let (last, rest) = der.split_last().unwrap();
    let forged = [rest, &[last ^ 1]].concat();

    assert_eq!(csr::public_key(&armored(&forged), None).err(), Some(RequestError::Signature));
    for algorithm in [&rcgen::PKCS_ED25519, &rcgen::PKCS_ECDSA_P384_SHA384, &rcgen::PKCS_ECDSA_P256_SHA256] {
        authority.sign(&with(algorithm).pem().unwrap(), &spec("web", "1"), start()).unwrap();
    }
    assert_eq!(
        authority.status(start()).unwrap().leaves.len(),
        3,
        "rejected CSRs must not be recorded as certificates"
    );
}

/// Encodes PEM with content that no library would write.
fn armored(der: &[u8]) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = String::new();
    for chunk in der.chunks(3) {
        let bits =
            chunk.iter().fold(0_u32, |bits, byte| bits << 8 | u32::from(*byte)) << (8 * (3 - chunk.len()));
        for index in 0..4 {
            let digit = DIGITS[(bits >> (18 - 6 * index) & 63) as usize];
            text.push(if index > chunk.len() { '=' } else { char::from(digit) });
        }
    }
    let lines: Vec<&str> =
        text.as_bytes().chunks(64).map(|line| std::str::from_utf8(line).unwrap()).collect();
    format!("-----BEGIN CERTIFICATE REQUEST-----\n{}\n-----END CERTIFICATE REQUEST-----\n", lines.join("\n"))
}

#[test]
fn identities_of_other_meshes_are_not_signed() {
    let dir = CaDirectory::new();
    let foreign =
        CertificateSpec { identity: "spiffe://other/service/web".parse().unwrap(), node: None, ttl: None };
    let refused = dir.init().issue(&foreign, start()).unwrap_err();
    assert!(matches!(refused, CaError::ForeignIdentity { .. }), "{refused}");
}

#[test]
fn no_leaf_outlives_its_root_and_an_expired_root_does_not_sign() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    let late = start() + 3650 * DAY - HOUR;
    let issued = authority.issue(&spec("web", "1"), late).unwrap();
    assert_eq!(issued.signed.leaf.not_after, Stamp::from(start() + 3650 * DAY));
    let refused = authority.issue(&spec("web", "1"), start() + 3650 * DAY).unwrap_err();
    assert!(matches!(refused, CaError::RootExpired { generation: 1, .. }), "{refused}");
    let short = CertificateSpec { ttl: Some(Duration::from_secs(59)), ..spec("web", "1") };
    assert!(matches!(authority.issue(&short, start()), Err(CaError::Lifetime { .. })));
}

#[test]
fn files_are_for_their_owner_only() {
    let dir = CaDirectory::new();
    dir.init().issue(&spec("web", "1"), start()).unwrap();
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&dir.0), 0o700);
    let names = dir.names();
    let expected = ["ca.state", "root-1.key", "root-1.pem", "bundle.pem", "crl.pem", "lock"];
    assert_eq!(names, expected.map(str::to_owned).into());
    for name in names {
        assert_eq!(mode(&dir.file(&name)), 0o600, "{name}");
    }
    let sealed = fs::read(dir.file("root-1.key")).unwrap();
    assert!(sealed.starts_with(b"outrgcak") && !sealed.windows(4).any(|window| window == b"BEGI"));
}

#[test]
fn a_modified_or_truncated_file_is_rejected_and_named() {
    for name in ["ca.state", "root-1.key"] {
        let dir = CaDirectory::new();
        dir.init();
        let whole = fs::read(dir.file(name)).unwrap();
        let mut changed = whole.clone();
        *changed.last_mut().unwrap() ^= 1;
        for broken in [&changed[..], &whole[..whole.len() / 2], &[]] {
            fs::write(dir.file(name), broken).unwrap();
            let refused = dir.open().and_then(|authority| authority.status(start())).unwrap_err();
            assert!(matches!(refused, CaError::Damaged { .. }), "{refused}");
            assert!(refused.to_string().contains(name), "{refused}");
        }
        fs::write(dir.file(name), whole).unwrap();
        dir.open().unwrap().status(start()).unwrap();
    }
}

#[test]
fn an_intact_key_of_another_root_is_rejected() {
    let (dir, other) = (CaDirectory::new(), CaDirectory::new());
    dir.init();
    other.init();
    fs::copy(other.file("root-1.key"), dir.file("root-1.key")).unwrap();
    let refused = dir.open().unwrap().issue(&spec("web", "1"), start()).unwrap_err();
    assert!(refused.to_string().contains("the key does not match its certificate"), "{refused}");
}

#[test]
fn a_wrong_key_is_distinguished_from_a_damaged_file() {
    let dir = CaDirectory::new();
    dir.init();
    let wrong = MasterKey::from_hex(&"08".repeat(32), "test").unwrap();
    let refused = Authority::open(&dir.0, &wrong).err().unwrap();
    assert!(matches!(refused, CaError::WrongKey { .. }), "{refused}");
    assert!(refused.to_string().contains("ca.state"), "{refused}");
}

#[test]
fn each_encryption_of_a_root_has_a_nonce_of_its_own() {
    let nonces: HashSet<Vec<u8>> = (0..16)
        .map(|_| {
            let dir = CaDirectory::new();
            dir.init();
            // Magic, version, algorithm, length, `private key of root 1`, key ID; then the nonce.
            fs::read(dir.file("root-1.key")).unwrap()[11 + 21 + 8..][..12].to_vec()
        })
        .collect();
    assert_eq!(nonces.len(), 16);
}

#[test]
fn init_rejects_an_existing_authority_or_a_non_empty_directory() {
    let dir = CaDirectory::new();
    dir.init();
    let again = Authority::init(&dir.0, &key(), &params(), start()).err().unwrap();
    assert!(matches!(again, CaError::Exists(_)), "{again}");
    let other = CaDirectory::new();
    fs::create_dir(&other.0).unwrap();
    fs::write(other.file("notes.txt"), "mine").unwrap();
    let refused = Authority::init(&other.0, &key(), &params(), start()).err().unwrap();
    assert!(matches!(refused, CaError::NotEmpty(_)), "{refused}");
    assert!(matches!(other.open(), Err(CaError::Absent(_))));
}

#[test]
fn init_succeeds_after_an_interrupted_init() {
    let dir = CaDirectory::new();
    dir.init();
    fs::remove_file(dir.file("ca.state")).unwrap();
    fs::write(dir.file(".ca.state.draft"), "half").unwrap();
    dir.init();
    dir.open().unwrap().issue(&spec("web", "1"), start()).unwrap();
    assert!(!dir.names().contains(".ca.state.draft"));
}

#[test]
fn a_key_file_of_ours_that_others_can_read_is_refused() {
    let dir = CaDirectory::new();
    fs::create_dir(&dir.0).unwrap();
    let file = dir.file("ca.key");
    key().write(&file).unwrap();
    MasterKey::read(&file).unwrap();
    assert!(
        matches!(key().write(&file), Err(CaError::File { .. })),
        "an existing key file must not be overwritten"
    );
    fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
    let refused = MasterKey::read(&file).unwrap_err();
    assert!(matches!(refused, CaError::KeyExposed { mode: 0o640, .. }), "{refused}");
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    fs::write(&file, "07").unwrap();
    assert!(matches!(MasterKey::read(&file), Err(CaError::InvalidKey { .. })));
}

#[test]
fn a_key_file_that_a_platform_mounted_may_be_readable_and_not_writable() {
    let dir = CaDirectory::new();
    fs::create_dir(&dir.0).unwrap();
    let file = dir.file("ca.key");
    key().write(&file).unwrap();
    if !outrigger_testkit::has(outrigger_testkit::Need::Root) {
        return;
    }
    std::os::unix::fs::chown(&file, Some(65_534), None).unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
    MasterKey::read(&file).unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o646)).unwrap();
    assert!(matches!(MasterKey::read(&file), Err(CaError::KeyExposed { mode: 0o646, .. })));
}

#[test]
fn a_pipe_in_the_place_of_the_key_file_is_refused_and_not_waited_for() {
    let dir = CaDirectory::new();
    fs::create_dir(&dir.0).unwrap();
    let pipe = dir.file("ca.key");
    assert!(Command::new("mkfifo").args(["-m", "600"]).arg(&pipe).status().unwrap().success());
    let (send, receive) = mpsc::channel();
    // Outlives the test if it blocks after all.
    thread::spawn(move || send.send(MasterKey::read(&pipe).map(|_| ())));
    let refused = receive.recv_timeout(Duration::from_secs(30)).unwrap().unwrap_err();
    assert!(matches!(refused, CaError::File { .. }), "{refused}");
}

#[test]
fn modified_exports_are_detected_and_rewritten() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    fs::write(dir.file("bundle.pem"), "forged").unwrap();
    assert_eq!(authority.status(start()).unwrap().stale_exports, [dir.file("bundle.pem")]);
    assert!(authority.bundle().unwrap().starts_with("-----BEGIN CERTIFICATE"));
    authority.issue(&spec("web", "1"), start()).unwrap();
    assert!(authority.status(start()).unwrap().stale_exports.is_empty());
    assert_eq!(fs::read_to_string(dir.file("bundle.pem")).unwrap(), authority.bundle().unwrap());
}

#[test]
fn a_revoked_certificate_stays_in_the_crl_until_long_after_it_expires() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    let serial = authority.issue(&spec("web", "1"), start()).unwrap().signed.leaf.serial;
    let other = authority.issue(&spec("web", "2"), start()).unwrap().signed;
    let before = lists(&other.crl);
    assert_eq!(before.len(), 1);
    assert!(before[0].1.is_empty());
    let revoked = authority.revoke(serial, Reason::KeyCompromise, start() + HOUR).unwrap();
    assert_eq!(revoked.revoked.unwrap().at, Stamp::from(start() + HOUR));
    let listed = lists(&authority.crl(start() + HOUR).unwrap());
    assert_eq!(listed[0].1, [serial.to_string()]);
    assert!(listed[0].0 > before[0].0, "{listed:?} after {before:?}");

    let again = authority.revoke(serial, Reason::Superseded, start() + 2 * HOUR).unwrap();
    assert_eq!(again.revoked, revoked.revoked, "revoking again must not change the first revocation");
    assert_eq!(lists(&authority.crl(start() + 2 * HOUR).unwrap()), listed);
    assert_eq!(lists(&authority.crl(start() + 2 * DAY).unwrap()), listed);
    let expired = lists(&authority.crl(start() + 32 * DAY).unwrap());
    assert!(expired[0].1.is_empty() && expired[0].0 > listed[0].0);
    let unknown = "40".repeat(16).parse().unwrap();
    assert!(matches!(
        authority.revoke(unknown, Reason::Unspecified, start()),
        Err(CaError::UnknownSerial(_))
    ));
}

#[test]
fn a_clock_that_was_ahead_makes_no_revoked_certificate_valid_again() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    let issue = |node: &str, at| authority.issue(&spec("web", node), at).unwrap().signed.leaf.serial;
    let (revoked, other) = (issue("1", start()), issue("2", start()));
    authority.revoke(revoked, Reason::KeyCompromise, start()).unwrap();
    let listed = |at| lists(&authority.crl(at).unwrap())[0].1.clone();
    // Peers with a correct clock read the lists from that time.
    assert_eq!(listed(start() + 3 * DAY), [revoked.to_string()]);
    issue("3", start() + 3 * DAY);
    authority.revoke(other, Reason::Superseded, start() + HOUR).unwrap();
    assert_eq!(listed(start() + HOUR), [revoked.to_string(), other.to_string()]);
    // Even if the clock was ahead for a long time.
    for hours in 0..5 {
        issue("4", start() + 90 * DAY + hours * HOUR);
    }
    assert_eq!(listed(start() + 2 * HOUR), [revoked.to_string(), other.to_string()]);
}

#[test]
fn revoking_a_certificate_also_revokes_earlier_ones_of_its_instance() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    let leaf = |order: &CertificateSpec| authority.issue(order, start()).unwrap().signed.leaf.serial;
    let unnamed = CertificateSpec { node: None, ..spec("web", "1") };
    let (first, other, colleague) = (leaf(&spec("web", "1")), leaf(&spec("web", "2")), leaf(&unnamed));
    let (current, later, another) = (leaf(&spec("web", "1")), leaf(&spec("web", "1")), leaf(&unnamed));
    let revoke = |serial| authority.revoke_with_earlier(serial, Reason::KeyCompromise, start()).unwrap().1;
    assert_eq!((revoke(current), revoke(current), revoke(another)), (1, 0, 0));
    let leaves = authority.status(start()).unwrap().leaves;
    let live = |serial| leaves.iter().any(|leaf| leaf.serial == serial && leaf.revoked.is_none());
    assert_eq!([first, current, another].map(live), [false; 3]);
    assert_eq!([other, colleague, later].map(live), [true; 3]);
}

#[test]
fn a_crl_is_reissued_at_half_its_lifetime_and_its_number_never_decreases() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    let number = |at: SystemTime| lists(&authority.crl(at).unwrap())[0].0;
    let first = number(start());
    assert_eq!(number(start() + 3 * DAY), first);
    let second = number(start() + 4 * DAY);
    assert!(second > first);
    // The clock was wrong and has been corrected.
    let third = number(start());
    assert!(third > second, "{third} after {second}");
    let pem = authority.crl(start()).unwrap();
    let der = CertificateRevocationListDer::from_pem_slice(pem.as_bytes()).unwrap();
    let (_, list) = CertificateRevocationList::from_der(&der).unwrap();
    let next = list.next_update().unwrap().timestamp();
    assert_eq!(next, i64::try_from(Stamp::from(start() + 7 * DAY).unix()).unwrap());
}

#[test]
fn root_rotation_takes_three_steps() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    let old = authority.issue(&spec("web", "1"), start()).unwrap().signed;
    assert_eq!(authority.rotation(start()).unwrap().step, RotationStep::Trust);

    authority.rotate(Force::No, start() + HOUR).unwrap();
    let status = authority.status(start()).unwrap();
    assert_eq!(status.phase, Phase::Trust);
    assert_eq!(status.roots.iter().map(|root| root.is_signing).collect::<Vec<_>>(), [true, false]);
    assert_eq!(CertificateDer::pem_slice_iter(authority.bundle().unwrap().as_bytes()).count(), 2);
    assert_eq!(lists(&authority.crl(start() + HOUR).unwrap()).len(), 2, "there must be one CRL per root");
    let next = authority.rotation(start() + HOUR).unwrap();
    assert_eq!(next.step, RotationStep::Reissue);
    assert_eq!(
        next.without_new_root,
        std::slice::from_ref(&old.leaf),
        "a certificate issued before the rotation must lack the new root"
    );
    match authority.rotate(Force::No, start() + HOUR) {
        Err(CaError::NewRootNotFetched(leaves)) => assert_eq!(leaves, [old.leaf]),
        other => panic!("{other:?}"),
    }
    let aware = authority.issue(&spec("web", "1"), start() + HOUR).unwrap().signed;
    assert_eq!(aware.leaf.root, 1, "the old root must still sign in the trust phase");
    assert!(authority.rotation(start() + HOUR).unwrap().without_new_root.is_empty());

    authority.rotate(Force::No, start() + 2 * HOUR).unwrap();
    assert_eq!(authority.status(start()).unwrap().phase, Phase::Reissue);
    let new = authority.issue(&spec("web", "1"), start() + 2 * HOUR).unwrap().signed;
    assert_eq!(new.leaf.root, 2);
    let roots: Vec<CertificateDer<'_>> =
        CertificateDer::pem_slice_iter(new.bundle.as_bytes()).map(Result::unwrap).collect();
    let leaf = certificate(&new.certificate);
    let (_, leaf) = X509Certificate::from_der(&leaf).unwrap();
    let verified = roots.iter().map(|root| {
        let (_, root) = X509Certificate::from_der(root).unwrap();
        leaf.verify_signature(Some(root.public_key())).is_ok()
    });
    assert_eq!(verified.collect::<Vec<_>>(), [false, true]);

    let dropped = authority.rotate(Force::No, start() + 3 * HOUR).unwrap();
    assert_eq!((dropped.step, dropped.old, dropped.new), (RotationStep::Drop, 1, 2));
    let status = authority.status(start() + 3 * HOUR).unwrap();
    assert_eq!((status.phase, status.roots.len(), status.roots[0].generation), (Phase::Steady, 1, 2));
    let names = dir.names();
    assert!(!names.contains("root-1.key") && !names.contains("root-1.pem") && names.contains("root-2.key"));
    assert_eq!(lists(&authority.crl(start() + 3 * HOUR).unwrap()).len(), 1);
    assert_eq!(authority.rotation(start()).unwrap().new, 3);
}

#[test]
fn an_old_root_stays_while_an_instance_uses_one_of_its_certificates() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    let leaf = |service, node, at| authority.issue(&spec(service, node), at).unwrap().signed.leaf;
    let blocking = leaf("web", "1", start());
    let expiring = {
        let short_lived = CertificateSpec { ttl: Some(HOUR), ..spec("web", "2") };
        authority.issue(&short_lived, start()).unwrap().signed.leaf
    };
    let revoked = leaf("web", "3", start());
    leaf("web", "4", start());
    authority.rotate(Force::No, start()).unwrap();
    authority.rotate(Force::Yes, start()).unwrap();
    leaf("web", "4", start());
    // The same node name in another service is another instance.
    leaf("api", "1", start());
    let blockers = |at| match authority.rotate(Force::No, at) {
        Err(CaError::OldRootInUse(leaves)) => leaves,
        other => panic!("{other:?}"),
    };
    assert_eq!(blockers(start()), [blocking.clone(), expiring, revoked.clone()]);
    authority.revoke(revoked.serial, Reason::CessationOfOperation, start()).unwrap();
    assert_eq!(blockers(start() + HOUR), [blocking]);
    assert_eq!(
        authority.status(start()).unwrap().phase,
        Phase::Reissue,
        "a rejected rotation step must not change the phase"
    );
    let forced = authority.rotate(Force::Yes, start() + HOUR).unwrap();
    assert_eq!((forced.step, forced.on_old_root.len()), (RotationStep::Drop, 1));
    assert_eq!(authority.status(start()).unwrap().roots.len(), 1);
}

#[test]
fn a_revoked_replacement_certificate_does_not_unblock_rotation() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    authority.issue(&spec("web", "1"), start()).unwrap();
    authority.rotate(Force::No, start()).unwrap();
    authority.rotate(Force::Yes, start()).unwrap();
    let successor = authority.issue(&spec("web", "1"), start()).unwrap().signed.leaf;
    authority.revoke(successor.serial, Reason::KeyCompromise, start()).unwrap();
    assert!(matches!(authority.rotate(Force::No, start()), Err(CaError::OldRootInUse(_))));
    authority.rotate(Force::No, start() + DAY).unwrap();
}

#[test]
fn a_step_that_was_interrupted_before_its_state_was_written_is_taken_again() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    // The state after a crash between writing the key of root 2 and the state.
    fs::write(dir.file("root-2.key"), "half").unwrap();
    authority.rotate(Force::No, start()).unwrap();
    authority.rotate(Force::No, start()).unwrap();
    assert_eq!(authority.issue(&spec("web", "1"), start()).unwrap().signed.leaf.root, 2);
    // The state after a crash between writing the state without root 1 and deleting its key.
    let key = fs::read(dir.file("root-1.key")).unwrap();
    authority.rotate(Force::No, start()).unwrap();
    fs::write(dir.file("root-1.key"), key).unwrap();
    authority.issue(&spec("web", "1"), start()).unwrap();
    assert!(!dir.names().contains("root-1.key"));
}

#[test]
fn a_token_lets_its_service_join_once() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    let (bearer, token) = authority.create_token(&identity("api"), HOUR, start()).unwrap();
    let bearer: JoinToken = bearer.reveal().parse().unwrap();
    assert_eq!(bearer.pins(), [Fingerprint::of(&certificate(&authority.bundle().unwrap()))]);
    let csr = request(&CertificateParams::default());
    let join = |at| authority.join(&csr, &bearer, None, None, at);
    assert!(matches!(
        authority.join("no request", &bearer, None, None, start()),
        Err(CaError::Request(RequestError::Malformed))
    ));
    assert!(
        authority.tokens().unwrap()[0].is_usable(start().into()),
        "a rejected CSR must not consume the token"
    );
    assert_eq!(join(start()).unwrap().leaf.identity, identity("api"));
    assert!(matches!(join(start()), Err(CaError::Token(TokenError::Spent))));
    assert_eq!(authority.tokens().unwrap()[0].spent_at, Some(start().into()));
    assert_eq!(authority.status(start()).unwrap().usable_tokens, 0);
    assert_eq!(token.id, bearer.id());
}

#[test]
fn expired_forged_and_removed_tokens_are_rejected() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    let (bearer, _) = authority.create_token(&identity("api"), HOUR, start()).unwrap();
    let csr = request(&CertificateParams::default());
    let refusal = |bearer: &JoinToken, at| match authority.join(&csr, bearer, None, None, at) {
        Err(CaError::Token(why)) => why,
        other => panic!("{other:?}"),
    };
    assert_eq!(refusal(&bearer, start() + HOUR), TokenError::Expired);
    let text = bearer.reveal();
    let secret = text.split('.').nth(2).unwrap();
    let forged: JoinToken = text.replace(secret, &"00".repeat(32)).parse().unwrap();
    assert_eq!(refusal(&forged, start()), TokenError::Unknown);
    assert_eq!(
        refusal(&forged, start() + HOUR),
        TokenError::Unknown,
        "the secret must be checked before the expiry"
    );
    assert!(authority.remove_token(bearer.id(), start()).unwrap());
    assert!(!authority.remove_token(bearer.id(), start()).unwrap());
    assert_eq!(refusal(&bearer, start()), TokenError::Unknown);
    let too_long = authority.create_token(&identity("api"), 31 * DAY, start());
    assert!(matches!(too_long, Err(CaError::Lifetime { .. })));
}

#[test]
fn the_secret_of_a_token_is_in_no_file_and_no_debug_output() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    let (bearer, _) = authority.create_token(&identity("api"), HOUR, start()).unwrap();
    let text = bearer.reveal();
    let secret = text.split('.').nth(2).unwrap();
    assert_eq!(secret.len(), 64);
    for name in dir.names() {
        let content = fs::read(dir.file(&name)).unwrap();
        assert!(!String::from_utf8_lossy(&content).contains(secret), "{name}");
    }
    assert!(!format!("{bearer:?}").contains(secret));
    for wrong in ["", "ort1", "ort2.a.b.c", &text.replace("ort1", "ort2"), &format!("{text}.x"), &text[..90]]
    {
        assert_eq!(wrong.parse::<JoinToken>().err(), Some(TokenError::Malformed), "{wrong:?}");
    }
}

#[test]
fn a_token_created_during_rotation_pins_both_roots_and_an_older_one_is_reported() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    authority.create_token(&identity("api"), HOUR, start()).unwrap();
    authority.rotate(Force::No, start()).unwrap();
    let (bearer, _) = authority.create_token(&identity("api"), HOUR, start()).unwrap();
    assert_eq!(bearer.pins().len(), 2);
    assert_eq!(bearer.reveal().parse::<JoinToken>().unwrap(), bearer);
    assert_eq!(authority.rotation(start()).unwrap().older_tokens.len(), 1);
    assert_eq!(authority.rotation(start() + HOUR).unwrap().older_tokens, []);
}

#[test]
fn a_csr_for_another_identity_does_not_consume_the_token() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    let (bearer, _) = authority.create_token(&identity("api"), HOUR, start()).unwrap();
    let join = |service: &str| {
        let key_request = KeyRequest::new(&identity(service)).unwrap();
        authority.join(&key_request.request, &bearer, None, None, start())
    };
    assert!(matches!(join("web"), Err(CaError::Request(RequestError::Identity))));
    assert!(authority.tokens().unwrap()[0].is_usable(start().into()));
    assert_eq!(join("api").unwrap().leaf.identity, identity("api"));
}

/// A certificate whose possession a client has proved.
fn presented(leaf: &Leaf) -> Presented {
    Presented::of(&crate::CertificateInfo {
        disposable: None,
        machine: None,
        node: None,
        id: leaf.identity.clone(),
        serial: leaf.serial.to_string(),
        not_before: start(),
        not_after: leaf.not_after.system_time(),
    })
    .unwrap()
}

#[test]
fn a_certificate_is_renewed_for_its_own_identity_and_instance_while_valid() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    let first = authority.issue(&spec("web", "1"), start()).unwrap().signed.leaf;
    let csr = KeyRequest::new(&identity("web")).unwrap().request;
    let renew = |leaf: &Leaf, at| authority.renew(&csr, &presented(leaf), Some(HOUR), at);
    let why = |outcome| match outcome {
        Err(CaError::Renewal(why)) => why,
        other => panic!("{other:?}"),
    };
    let second = renew(&first, start()).unwrap().leaf;
    assert_eq!((&second.identity, &second.node), (&first.identity, &first.node));
    assert_eq!(second.not_after, Stamp::from(start() + HOUR));
    assert_eq!(why(renew(&second, start() + HOUR)), RenewalError::Expired);
    let other = KeyRequest::new(&identity("api")).unwrap().request;
    let stolen = authority.renew(&other, &presented(&first), None, start());
    assert!(matches!(stolen, Err(CaError::Request(RequestError::Identity))));
    let renamed = Leaf { identity: identity("api"), ..first.clone() };
    assert_eq!(why(authority.renew(&other, &presented(&renamed), None, start())), RenewalError::Unknown);
    authority.revoke(first.serial, Reason::KeyCompromise, start()).unwrap();
    assert_eq!(why(renew(&first, start())), RenewalError::Revoked);
    let mut last = second;
    let refused = loop {
        match renew(&last, start()) {
            Ok(signed) => last = signed.leaf,
            Err(error) => break why(Err(error)),
        }
    };
    assert_eq!(refused, RenewalError::TooMany, "the renewals of one instance must be limited");
}

#[test]
fn a_rotation_waits_until_peers_confirm_the_new_root_and_certificate() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    let first = authority.issue(&spec("web", "1"), start()).unwrap().signed.leaf;
    let csr = KeyRequest::new(&identity("web")).unwrap().request;
    authority.rotate(Force::No, start()).unwrap();
    let lost = authority.renew(&csr, &presented(&first), None, start()).unwrap().leaf;
    assert_eq!(lost.newest_root, 2);
    let unaware = authority.rotation(start()).unwrap().without_new_root;
    assert_eq!(
        unaware,
        std::slice::from_ref(&first),
        "a renewal must not count as delivered until acknowledged"
    );
    authority.acknowledge(&presented(&first), start()).unwrap();
    assert!(authority.rotation(start()).unwrap().without_new_root.is_empty());

    authority.rotate(Force::No, start()).unwrap();
    let arrived = authority.renew(&csr, &presented(&first), None, start()).unwrap().leaf;
    assert_eq!(arrived.root, 2);
    assert!(matches!(authority.rotate(Force::No, start()), Err(CaError::OldRootInUse(_))));
    authority.acknowledge(&presented(&arrived), start()).unwrap();
    authority.rotate(Force::No, start()).unwrap();
    assert_eq!(authority.published(start()).unwrap().phase, Phase::Steady);
}

#[test]
fn an_invitation_is_called_expired_for_a_year_but_is_neither_listed_nor_in_the_record() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    let terms = Invitation { uses: 1, used: 0, is_server: false, is_disposable: false };
    let (token, _) = authority.invite(&identity("api"), terms, HOUR, start()).unwrap();
    let (revoked, _) = authority.invite(&identity("api"), terms, HOUR, start()).unwrap();
    authority.remove_token(revoked.id(), start()).unwrap();
    let request = KeyRequest::new(&identity("api")).unwrap().request;
    for (days, expected) in [(4, TokenError::Expired), (360, TokenError::Expired), (370, TokenError::Unknown)]
    {
        let now = start() + days * DAY;
        (0..2).for_each(|_| drop(authority.create_token(&identity("web"), HOUR, now).unwrap()));
        let refusal = authority.join(&request, &token, None, None, now).unwrap_err();
        assert!(matches!(refusal, CaError::Token(error) if error == expected), "{days}: {refusal}");
        assert_eq!(authority.token_states(now).unwrap().len(), 2);
        assert_eq!(authority.decisions(now).unwrap().tokens, []);
    }
}

#[test]
fn records_are_pruned_a_day_after_they_expire() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    let first = authority.issue(&spec("web", "1"), start()).unwrap().signed.leaf;
    authority.create_token(&identity("api"), HOUR, start()).unwrap();
    for _ in 0..2 {
        authority.issue(&spec("web", "2"), start() + 2 * DAY).unwrap();
    }
    assert!(matches!(
        authority.revoke(first.serial, Reason::Unspecified, start() + 2 * DAY),
        Err(CaError::UnknownSerial(_))
    ));
    assert!(authority.tokens().unwrap().is_empty());
}

#[test]
fn two_processes_that_issue_at_once_lose_nothing() {
    let dir = CaDirectory::new();
    dir.init();
    std::thread::scope(|scope| {
        for worker in 0..4 {
            let dir = &dir;
            scope.spawn(move || {
                let authority = dir.open().unwrap();
                for number in 0..8 {
                    let node = format!("{worker}-{number}");
                    authority.issue(&spec("web", &node), start()).unwrap();
                }
            });
        }
    });
    assert_eq!(dir.open().unwrap().status(start()).unwrap().leaves.len(), 32);
}

#[test]
fn inspect_reports_the_problems_for_which_a_sidecar_rejects_a_certificate() {
    use crate::inspect::{InspectError, Problem, describe};
    let now = Stamp::from(start());
    let key = KeyPair::generate().unwrap();
    let problems = |uris: &[&str], usages: &[ExtendedKeyUsagePurpose], days: [i64; 2]| {
        let at = |days: i64| Stamp::from_unix(now.unix().saturating_add_signed(days * 86_400)).system_time();
        let mut params = CertificateParams::default();
        let uri = |uri: &&str| SanType::URI((*uri).try_into().unwrap());
        params.subject_alt_names = uris.iter().map(uri).collect();
        params.extended_key_usages = usages.to_vec();
        (params.not_before, params.not_after) = (at(days[0]).into(), at(days[1]).into());
        let pem = params.self_signed(&key).unwrap().pem();
        describe(pem.as_bytes(), now).unwrap().remove(0).problems
    };
    let (server, client) = (ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth);
    let both = [server.clone(), client.clone()];
    let web = "spiffe://mesh.local/service/web";
    assert_eq!(problems(&[web], &both, [-1, 1]), []);
    assert_eq!(
        problems(&[web], &[], [-1, 1]),
        [],
        "a certificate without extended key usages must allow all"
    );
    assert_eq!(problems(&[web], &both, [-2, -1]), [Problem::Expired]);
    assert_eq!(problems(&[web], &both, [1, 2]), [Problem::NotYetValid]);
    assert_eq!(problems(&[], &both, [-1, 1]), [Problem::NoUri]);
    assert_eq!(problems(&[web, web], &both, [-1, 1]), [Problem::SeveralUris(2)]);
    assert!(matches!(problems(&["https://web"], &both, [-1, 1])[..], [Problem::NoIdentity { .. }]));
    assert_eq!(problems(&[web], &[server], [-1, 1]), [Problem::NoClientAuth]);
    assert_eq!(problems(&[web], &[client], [-1, 1]), [Problem::NoServerAuth]);
    assert_eq!(describe(b"nothing", now), Err(InspectError::Empty));
    let half = "-----BEGIN CERTIFICATE-----\nMAAA\n-----END CERTIFICATE-----\n";
    assert_eq!(describe(half.as_bytes(), now), Err(InspectError::Malformed(1)));
}

#[test]
fn inspect_strips_control_characters_from_the_subject() {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "web\u{1b}[2J\nfake");
    let pem = params.self_signed(&KeyPair::generate().unwrap()).unwrap().pem();
    let described = crate::inspect::describe(pem.as_bytes(), start().into()).unwrap();
    assert!(!described[0].subject.contains(char::is_control), "{:?}", described[0].subject);
}
