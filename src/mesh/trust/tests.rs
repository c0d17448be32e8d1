//! Sidecars exchange records with real signatures, over loopback.

use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use crate::{
    GossipKeys, Lineage, Roots, Signed, Trust,
    core::{
        record::Record,
        update::{self, Observed},
        versions::Version as _,
    },
};
use outrigger_identity::{
    CertificateStatus, MachineKey, Material, MeshTls, PemFiles, TlsVersion,
    ca::{
        Authority, CertificateSpec, Fingerprint, Force, MachineId, MasterKey, Params, Reason, Revocation,
        Terms,
    },
};
use outrigger_net::{Stream, tls::Hello};
use outrigger_types::{Secret, TrustDomain};

const DAY: Duration = Duration::from_secs(24 * 3600);

/// An authority, and the directories of its sidecars.
struct Mesh {
    directory: PathBuf,
    authority: Authority,
}

struct Sidecar {
    machine: MachineId,
    tls: Arc<MeshTls>,
    trust: Trust,
}

impl Mesh {
    fn new() -> Self {
        let directory = std::env::temp_dir().join(format!("outrigger-trust-{:x}", fastrand::u64(..)));
        let params =
            Params { trust_domain: TrustDomain::default(), leaf_ttl: DAY, root_ttl: 99 * DAY, crl_ttl: DAY };
        let key = MasterKey::random().unwrap();
        let authority = Authority::init(&directory.join("ca"), &key, &params, SystemTime::now()).unwrap();
        Self { directory, authority }
    }

    fn sidecar(&self, keys: &[&str]) -> Sidecar {
        let machine = MachineKey::random().unwrap().id();
        self.authority.apply_terms(Terms { machine: Some(machine), ..Terms::default() });
        let domain = TrustDomain::default();
        let spec = CertificateSpec { identity: domain.service("web").unwrap(), node: None, ttl: None };
        let issued = self.authority.issue_own(&spec, SystemTime::now()).unwrap();
        let files = PemFiles {
            chain: issued.signed.certificate.into_bytes(),
            key: issued.key.reveal().into(),
            roots: issued.signed.bundle.into_bytes(),
            ..PemFiles::default()
        };
        let material = Material::read(&files, &domain, &spec.identity, SystemTime::now()).unwrap();
        let tls = Arc::new(MeshTls::new(material, TlsVersion::V13).unwrap());
        let sidecar = Sidecar { machine, trust: self.open(machine), tls };
        sidecar.trust.attach(&sidecar.tls);
        sidecar.hold(keys);
        sidecar
    }

    fn open(&self, machine: MachineId) -> Trust {
        Trust::open(Some(&self.directory.join(machine.to_string())), Roots::Recorded)
    }

    fn roots(&self) -> Vec<Fingerprint> {
        self.authority.decisions(SystemTime::now()).unwrap().roots.iter().map(|root| root.1).collect()
    }

    /// The next version of `server`, which it does not take yet.
    fn version(&self, server: &Sidecar, change: impl FnOnce(&mut Record)) -> Signed {
        let observed = Observed {
            machine: server.machine,
            decisions: &self.authority.decisions(SystemTime::now()).unwrap(),
            entry: None,
            keys: &server.trust.gossip_keys().borrow().hashes(),
            removed_keys: &[],
            hears_others: true,
        };
        let mut record =
            update::next(server.trust.held().record(), &observed, SystemTime::now().into()).unwrap();
        change(&mut record);
        Signed::new(record, &self.authority, &self.roots()).unwrap()
    }

    fn sign(&self, server: &Sidecar, change: impl FnOnce(&mut Record)) {
        server.trust.learn(vec![self.version(server, change)], &self.roots());
    }
}

impl Drop for Mesh {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

impl Sidecar {
    fn hold(&self, keys: &[&str]) {
        self.trust.hold_keys(GossipKeys {
            cluster: "mesh".to_owned(),
            keys: keys.iter().map(|key| Secret::new(key)).collect(),
        });
    }

    async fn call(&self, other: &Self) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let answering = async {
            let hello = Hello::read(Stream::Tcp(listener.accept().await.unwrap().0), DAY).await.unwrap();
            other.trust.answer(hello).await.unwrap();
        };
        tokio::join!(answering, self.trust.exchange_with(listener.local_addr().unwrap(), DAY)).1.unwrap();
    }

    fn judge(&self, other: &Self) -> CertificateStatus {
        let chain: Vec<_> = other.tls.material().leaf.chain().map(|der| der.to_vec().into()).collect();
        self.tls.verify_client(&chain, SystemTime::now())
    }
}

fn ban(sidecar: &Sidecar) -> impl FnOnce(&mut Record) {
    |record| {
        _ = record.machines.insert(
            sidecar.machine,
            Revocation { at: SystemTime::now().into(), reason: Reason::Unspecified },
        );
    }
}

#[tokio::test]
async fn a_ban_passes_from_member_to_member_and_outlives_a_restart_and_a_later_version_without_it() {
    let mesh = Mesh::new();
    let [server, restored, first, second, removed] = [(); 5].map(|()| mesh.sidecar(&["key"]));
    mesh.sign(&server, ban(&removed));
    server.call(&first).await;
    second.call(&first).await;
    mesh.sign(&restored, |record| record.version = 1000);
    restored.call(&second).await;
    let restarted = Sidecar { trust: mesh.open(second.machine), ..mesh.sidecar(&["key"]) };
    restarted.trust.attach(&restarted.tls);
    for sidecar in [&first, &second, &restored, &restarted] {
        assert_eq!(sidecar.judge(&removed), CertificateStatus::Revoked);
        assert_eq!(sidecar.judge(&server), CertificateStatus::Good);
    }
}

#[tokio::test]
async fn the_gossip_key_goes_only_to_an_unbanned_holder_of_an_earlier_key() {
    let mesh = Mesh::new();
    let [server, calling, called, removed] = [(); 4].map(|()| mesh.sidecar(&["old"]));
    let without_key = mesh.sidecar(&["other"]);
    without_key.trust.note_silence(true);
    mesh.sign(&server, ban(&removed));
    server.hold(&["new"]);
    mesh.sign(&server, |_| {});
    server.call(&called).await;
    for sidecar in [&calling, &removed, &without_key] {
        sidecar.call(&server).await;
    }
    for sidecar in [&calling, &called] {
        assert_eq!(sidecar.trust.take_offered_keys(), [Secret::new("new")]);
    }
    for sidecar in [&removed, &without_key] {
        assert_eq!(sidecar.trust.take_offered_keys(), []);
        assert_eq!(sidecar.judge(&removed), CertificateStatus::Revoked);
    }
}

#[tokio::test]
async fn another_mesh_neither_reads_nor_changes_the_record() {
    let [mesh, other] = [Mesh::new(), Mesh::new()];
    let server = mesh.sidecar(&["key"]);
    let outsider = other.sidecar(&["key"]);
    mesh.sign(&server, |_| {});
    let before = server.trust.held();
    // With the root of the mesh among its own, it would take any version that it is sent.
    other.sign(&outsider, |record| record.roots.extend(before.record().roots.clone()));
    let own = outsider.trust.held().digest;
    outsider.call(&server).await;
    server.call(&outsider).await;
    assert_eq!([server.trust.held().digest, outsider.trust.held().digest], [before.digest, own]);
}

#[tokio::test]
async fn a_member_follows_two_missed_rotations_and_then_ignores_the_dropped_root() {
    let mesh = Mesh::new();
    let [server, away] = [(); 2].map(|()| mesh.sidecar(&["key"]));
    let by_old_root = mesh.version(&server, ban(&away));
    for _ in 0..6 {
        mesh.authority.rotate(Force::Yes, SystemTime::now()).unwrap();
        mesh.sign(&server, |_| {});
    }
    let newcomer = mesh.sidecar(&["key"]);
    server.call(&newcomer).await;
    away.call(&newcomer).await;
    assert_eq!(away.judge(&newcomer), CertificateStatus::Good);
    assert_eq!(away.judge(&away), CertificateStatus::Untrusted);
    away.trust.learn(vec![by_old_root], &[]);
    assert!(away.trust.held().record().machines.is_empty());
}

#[test]
fn a_rotation_after_a_restore_also_drops_the_root_that_the_lost_servers_had_added() {
    let [first, lost, new] = [b"first".as_slice(), b"lost", b"new"].map(Fingerprint::of);
    let step = |record: &Record, roots: &[(u32, Fingerprint)]| {
        let roots = roots.iter().map(|&(generation, root)| (generation, root, String::new())).collect();
        let observed = update::Observed {
            machine: MachineKey::random().unwrap().id(),
            decisions: &outrigger_identity::ca::Decisions { roots, ..Default::default() },
            entry: None,
            keys: &[],
            removed_keys: &[],
            hears_others: false,
        };
        update::next(record, &observed, SystemTime::now().into())
    };
    let mut record = step(&Record::default(), &[(1, first), (2, lost)]).unwrap();
    update::expose_roots(&mut record);
    record = step(&record, &[(1, first), (2, new)]).unwrap();
    assert!(record.has_exposed_root());
    record = step(&record, &[(2, new)]).unwrap();
    assert_eq!([first, lost, new].map(|root| record.has_dropped(root)), [true, true, false]);
    assert!(!record.has_exposed_root());
    assert_eq!(step(&record, &[(2, lost)]), Err(update::Unable::LacksRoot));
}

#[test]
fn a_changed_version_has_no_signer() {
    let mesh = Mesh::new();
    let signed = mesh.version(&mesh.sidecar(&["key"]), |record| record.version = 41);
    let text = serde_json::to_string(&signed).unwrap();
    let read = |text: &str| serde_json::from_str::<Signed>(text).unwrap().signer();
    assert_eq!(read(&text), Some(mesh.roots()[0]));
    assert_eq!(read(&text.replace(r#"version\":41"#, r#"version\":42"#)), None);
}

#[test]
fn a_pin_leads_to_the_later_roots_of_its_mesh_and_to_no_root_that_only_claims_so() {
    let (mesh, other) = (Mesh::new(), Mesh::new());
    let (server, mut roots) = (mesh.sidecar(&[]), mesh.roots());
    for _ in 0..9 {
        mesh.authority.rotate(Force::Yes, SystemTime::now()).unwrap();
        mesh.sign(&server, |_| {});
        roots.extend(mesh.roots());
    }
    let mut record = server.trust.held().record().clone();
    let mut forged = other.version(&other.sidecar(&[]), |_| {}).record().roots.clone();
    for root in forged.values_mut() {
        root.endorsement = record.roots.values().find_map(|real| real.endorsement.clone());
    }
    record.roots.extend(forged);
    let mut seen = std::collections::BTreeSet::new();
    roots.retain(|root| seen.insert(*root));
    assert_eq!(roots.len(), 4);
    assert_eq!(Lineage::of(&record).successors(&roots[..1]), roots);
    assert_eq!(Lineage::of(&record).successors(&roots[2..3]), roots[2..]);
}
