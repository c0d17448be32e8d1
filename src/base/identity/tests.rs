//! Verification and replacement of certificates, with certificates created for the purpose and a fixed time.

use rcgen::ExtendedKeyUsagePurpose as Usage;
use rustls::pki_types::{CertificateDer, pem::PemObject};

use super::{
    material::unix_time,
    refusal::to_tls,
    test_authority::{Authority, HOUR, LeafParams, now},
    trust::{Purpose, Trust},
    *,
};
use outrigger_types::{SpiffeId, TrustDomain};

const WEB: &str = "spiffe://mesh.local/service/web";
const SHOP: &str = "spiffe://mesh.local/service/shop";

fn domain() -> TrustDomain {
    "mesh.local".parse().unwrap()
}

fn web() -> SpiffeId {
    WEB.parse().unwrap()
}

fn read(files: &PemFiles) -> Result<Material, MaterialError> {
    Material::read(files, &domain(), &web(), now())
}

/// Returns the reason why a client with this certificate is rejected by a server that trusts `trusted`.
fn refusal(trusted: &Authority, shown: &PemFiles, lists: &[u8], purpose: Purpose) -> Option<TlsRefusal> {
    let certificates = |pem: &[u8]| {
        CertificateDer::pem_slice_iter(pem).map(|one| one.unwrap().into_owned()).collect::<Vec<_>>()
    };
    let lists: Vec<_> = rustls::pki_types::CertificateRevocationListDer::pem_slice_iter(lists)
        .map(|one| one.unwrap())
        .collect();
    let trust = Trust::new(domain(), certificates(&trusted.root()), &lists).unwrap();
    let leaf = &certificates(&shown.chain)[0];
    let distrust = trust.check_chain(leaf, &[], unix_time(now()), purpose).err()?;
    let error = std::io::Error::new(std::io::ErrorKind::InvalidData, to_tls(&distrust));
    Some(TlsRefusal::from_io_error(&error))
}

#[test]
fn each_bad_certificate_is_refused_for_its_own_reason() {
    let (ours, theirs) = (Authority::new("ours"), Authority::new("theirs"));
    let good = || LeafParams::good(SHOP);
    let cases = [
        ("good", good(), None),
        (
            "expired",
            LeafParams { from: now() - 3 * HOUR, until: now() - HOUR, ..good() },
            Some(TlsRefusal::Expired),
        ),
        (
            "early",
            LeafParams { from: now() + HOUR, until: now() + 2 * HOUR, ..good() },
            Some(TlsRefusal::NotYetValid),
        ),
        (
            "other domain",
            LeafParams { uris: vec!["spiffe://other/service/shop"], ..good() },
            Some(TlsRefusal::Identity),
        ),
        ("nobody", LeafParams { uris: vec![], ..good() }, Some(TlsRefusal::Identity)),
        ("two", LeafParams { uris: vec![SHOP, WEB], ..good() }, Some(TlsRefusal::Identity)),
        (
            "no spiffe",
            LeafParams { uris: vec!["https://mesh.local/service/shop"], ..good() },
            Some(TlsRefusal::Identity),
        ),
        (
            "dots",
            LeafParams { uris: vec!["spiffe://mesh.local/service/x/../web"], ..good() },
            Some(TlsRefusal::Identity),
        ),
        (
            "server only",
            LeafParams { usages: vec![Usage::ServerAuth], ..good() },
            Some(TlsRefusal::WrongUsage),
        ),
        ("authority", LeafParams { is_ca: true, ..good() }, Some(TlsRefusal::WrongUsage)),
    ];
    for (name, leaf_params, expected) in cases {
        assert_eq!(refusal(&ours, &ours.issue(&leaf_params), b"", Purpose::Client), expected, "{name}");
    }
    let foreign = theirs.issue(&good());
    assert_eq!(refusal(&ours, &foreign, b"", Purpose::Client), Some(TlsRefusal::UnknownIssuer));
    // An authority with the same name is not the same authority.
    let twin = Authority::new("ours").issue(&good());
    assert_eq!(refusal(&ours, &twin, b"", Purpose::Client), Some(TlsRefusal::UnknownIssuer));
}

#[test]
fn a_client_certificate_is_rejected_as_a_server_certificate() {
    let ours = Authority::new("ours");
    let client = ours.issue(&LeafParams { usages: vec![Usage::ClientAuth], ..LeafParams::good(SHOP) });
    assert_eq!(refusal(&ours, &client, b"", Purpose::Client), None);
    assert_eq!(refusal(&ours, &client, b"", Purpose::Server), Some(TlsRefusal::WrongUsage));
}

#[test]
fn a_revoked_certificate_is_refused_and_others_of_the_same_authority_are_not() {
    let ours = Authority::new("ours");
    let list = ours.revoke(7);
    let revoked = ours.issue(&LeafParams::good(SHOP));
    let other = ours.issue(&LeafParams { serial: 8, ..LeafParams::good(SHOP) });
    assert_eq!(refusal(&ours, &revoked, &list, Purpose::Client), Some(TlsRefusal::Revoked));
    assert_eq!(refusal(&ours, &other, &list, Purpose::Client), None);
    // The revocation list of another authority has no effect.
    let elsewhere = Authority::new("theirs").revoke(7);
    assert_eq!(refusal(&ours, &revoked, &elsewhere, Purpose::Client), None);
}

#[test]
fn valid_files_load_as_tls_material() {
    let ours = Authority::new("ours");
    let material = read(&ours.issue(&LeafParams::good(WEB))).unwrap();
    assert_eq!(material.leaf.info.id, web());
    assert_eq!(material.leaf.info.not_after, now() + HOUR);
    assert_eq!((material.leaf.info.serial.as_str(), material.roots().count()), ("07", 1));
}

#[test]
fn mismatched_files_are_rejected_with_the_reason() {
    let ours = Authority::new("ours");
    let good = ours.issue(&LeafParams::good(WEB));
    let other = ours.issue(&LeafParams::good(WEB));
    let cut = |text: &[u8]| text[..text.len() / 2].to_vec();
    let read_error = |files: PemFiles| read(&files).unwrap_err().to_string();
    let cases = [
        (PemFiles { key: other.key.clone(), ..good.clone() }, "does not match the certificate"),
        (PemFiles { key: b"nonsense".to_vec(), ..good.clone() }, "no usable private key"),
        (PemFiles { key: cut(&good.key), ..good.clone() }, "no usable private key"),
        (PemFiles { chain: Vec::new(), ..good.clone() }, "the certificate file contains no complete"),
        (PemFiles { chain: cut(&good.chain), ..good.clone() }, "the certificate file contains no complete"),
        (PemFiles { roots: cut(&good.roots), ..good.clone() }, "the CA file contains no complete"),
        (
            PemFiles { roots: Authority::new("theirs").root(), ..good.clone() },
            "no trusted root has signed it",
        ),
        (PemFiles { crls: b"nonsense".to_vec(), ..good.clone() }, "the CRL file"),
        (ours.issue(&LeafParams::good(SHOP)), "but this sidecar is spiffe://mesh.local/service/web"),
        (
            ours.issue(&LeafParams { until: now() - HOUR / 2, ..LeafParams::good(WEB) }),
            "expired at 2027-01-15T07:30:00Z",
        ),
        (
            ours.issue(&LeafParams { usages: vec![Usage::ServerAuth], ..LeafParams::good(WEB) }),
            "invalid certificate",
        ),
    ];
    for (files, expected) in cases {
        let message = read_error(files);
        assert!(message.contains(expected), "{message:?} does not contain {expected:?}");
    }
    let many = good.roots.repeat(65);
    assert!(read_error(PemFiles { roots: many, ..good.clone() }).contains("more than 64"));
}

#[test]
fn the_private_key_is_not_in_debug_output() {
    let files = Authority::new("ours").issue(&LeafParams::good(WEB));
    let output = format!("{files:?} {:?}", read(&files).unwrap());
    assert!(!output.contains("PRIVATE"), "{output}");
    let key = String::from_utf8(files.key).unwrap();
    let secret = key.lines().nth(1).unwrap();
    assert!(!output.contains(secret), "{output}");
}

#[test]
fn no_session_outlives_the_material_that_it_was_made_with() {
    let (ours, theirs) = (Authority::new("ours"), Authority::new("theirs"));
    let mesh = MeshTls::new(read(&ours.issue(&LeafParams::good(WEB))).unwrap(), TlsVersion::V13).unwrap();
    let peer = mesh.peer("shop").unwrap();
    let (before, called) = (mesh.inbound().config(), peer.config(Alpn::Http2));
    let ticket = before.ticketer.encrypt(b"a session").unwrap();
    assert!(std::sync::Arc::ptr_eq(&called, &peer.config(Alpn::Http2)));
    // A new certificate of the same authority: the trusted roots are unchanged, but the old certificate must not be
    // presented any more.
    assert!(!mesh.replace(read(&ours.issue(&LeafParams::good(WEB))).unwrap()));
    assert_eq!((mesh.epoch(), peer.epoch()), (0, 1));
    assert_eq!(mesh.inbound().config().ticketer.decrypt(&ticket), None);
    // A handshake that is in progress meanwhile issues invalid tickets.
    let late = before.ticketer.encrypt(b"a late one").unwrap();
    assert_eq!(mesh.inbound().config().ticketer.decrypt(&late), None);
    assert!(!std::sync::Arc::ptr_eq(&called, &peer.config(Alpn::Http2)));
    // Another root, then a revocation list.
    let mut both = ours.issue(&LeafParams::good(WEB));
    both.roots.extend(theirs.root());
    assert!(mesh.replace(read(&both).unwrap()));
    both.crls = ours.revoke(9);
    assert!(mesh.replace(read(&both).unwrap()));
    assert_eq!((mesh.epoch(), peer.epoch()), (2, 3));
}

#[test]
fn a_crl_that_revokes_the_own_certificate_still_applies_to_peers() {
    let ours = Authority::new("ours");
    let mesh = MeshTls::new(read(&ours.issue(&LeafParams::good(WEB))).unwrap(), TlsVersion::V13).unwrap();
    let other = ours.issue(&LeafParams::good(SHOP));
    let presented: Vec<_> = CertificateDer::pem_slice_iter(&other.chain).map(Result::unwrap).collect();
    assert!(mesh.accepts_client(&presented, now()) && !mesh.accepts_client(&presented, now() + 2 * HOUR));
    assert!(!mesh.accepts_client(&[], now()));
    // Both have the serial number 7.
    let files = PemFiles { crls: ours.revoke(7), ..ours.issue(&LeafParams::good(WEB)) };
    assert!(matches!(read(&files), Err(MaterialError::NoLongerValid(_))));
    assert!(mesh.replace_trust(NewTrust::read(&files, &domain()).unwrap()));
    assert!(!mesh.accepts_client(&presented, now()));
    assert_eq!(mesh.material().leaf.info.id, web());
}

#[test]
fn the_server_name_is_the_service_name_in_the_trust_domain() {
    let ours = Authority::new("ours");
    let mesh = MeshTls::new(read(&ours.issue(&LeafParams::good(WEB))).unwrap(), TlsVersion::V13).unwrap();
    let name = |service: &str| mesh.peer(service).unwrap().server_name().to_str().into_owned();
    assert_eq!(name("shop"), "shop.mesh.local");
    // Not a valid DNS name: no server name is sent, and only the identity is checked, as always.
    assert_eq!(name("shop..x"), "0.0.0.0");
    assert!(mesh.peer("..").is_err());
}
