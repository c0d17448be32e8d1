//! The record of trust in a running sidecar: takes new versions, stores them, and applies them to the TLS of the mesh.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use tokio::sync::watch;

use crate::{
    core::{
        keys,
        meetings::{Meetings, Now, Peer, Verdict},
        operators,
        record::Record,
        versions::{Version as _, Versions},
    },
    gossip_keys::GossipKeys,
    signed::{self, Signed, root_certificate},
};
use outrigger_identity::{
    Banned, CertificateDer, CertificateInfo, CertificateStatus, MeshTls, UnverifiedTls,
    ca::{Fingerprint, MachineId, NodeName, Stamp},
    once_valid,
    operators::Operators,
};
use outrigger_rt::clock;
use outrigger_types::{Live, Secret};

/// The record of one sidecar; clones share it.
#[derive(Clone, Debug)]
pub struct Trust(Arc<Shared>);

/// Who decides which roots a sidecar trusts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Roots {
    /// The record.
    Recorded,
    /// The operator, in a file. Only the bans of the record apply.
    Given,
}

/// The versions that a sidecar holds at one moment.
#[derive(Debug, Default)]
pub struct Held {
    /// The versions.
    pub versions: Versions<Signed>,
    /// The same on two sidecars with the same versions; 0 without any.
    pub digest: u64,
    /// The same for what every member must know at once. Used invitations are left out: each join would make all members fetch the
    /// record, and only a restored server needs them.
    pub urgent_digest: u64,
}

/// What a certificate is worth.
#[derive(Clone, Debug)]
pub struct Standing {
    /// Its content.
    pub certificate: CertificateInfo,
    /// Whether its root is still trusted.
    pub is_root_trusted: bool,
    /// Whether it would pass a handshake now.
    pub is_valid: bool,
}

#[derive(Debug)]
struct Shared {
    directory: Option<PathBuf>,
    roots: Roots,
    held: watch::Sender<Arc<Held>>,
    /// Held during a change, so that an earlier one is never stored or applied after a later one.
    changing: Mutex<()>,
    is_unsaved: AtomicBool,
    tls: Live<Option<(Arc<MeshTls>, UnverifiedTls)>>,
    operators: Live<Operators>,
    /// Serial numbers from the file `removals`.
    further_bans: Live<BTreeSet<String>>,
    keys: watch::Sender<Arc<GossipKeys>>,
    hears_nobody: AtomicBool,
    offered_keys: Mutex<Vec<Secret>>,
    has_asked: watch::Sender<bool>,
    meetings: Mutex<Meetings>,
}

impl Trust {
    /// Reads the record in `directory`. Without one, nothing is stored. Blocks.
    pub fn open(directory: Option<&Path>, roots: Roots) -> Self {
        let stored = directory.map(signed::read_file).transpose().unwrap_or_else(|error| {
            let directory = directory.map(|directory| tracing::field::display(directory.display()));
            tracing::error!(directory, %error, "cannot read trust.json; bans apply again once a member has sent them");
            None
        });
        Self(Arc::new(Shared {
            directory: directory.map(Path::to_owned),
            roots,
            held: watch::Sender::new(Arc::new(Held::of(Versions::of(stored.unwrap_or_default())))),
            changing: Mutex::default(),
            is_unsaved: AtomicBool::new(false),
            tls: Live::new(Arc::new(None)),
            operators: Live::new(Arc::default()),
            further_bans: Live::new(Arc::default()),
            keys: watch::Sender::default(),
            hears_nobody: AtomicBool::new(false),
            offered_keys: Mutex::default(),
            has_asked: watch::Sender::new(false),
            meetings: Mutex::default(),
        }))
    }

    /// The versions now.
    pub fn held(&self) -> Arc<Held> {
        Arc::clone(&self.0.held.borrow())
    }

    /// Their changes. Each is applied and stored before it is sent here.
    pub fn changes(&self) -> watch::Receiver<Arc<Held>> {
        self.0.held.subscribe()
    }

    /// Whether this sidecar has a record, or gets its certificates from an authority that makes one.
    pub fn is_expected(&self) -> bool {
        self.0.roots == Roots::Recorded || !self.held().is_empty()
    }

    /// Applies the record to `mesh` from now on, and exchanges it with that certificate. Blocks.
    pub fn attach(&self, mesh: &Arc<MeshTls>) {
        let roots: Vec<Fingerprint> = mesh.material().roots().map(Fingerprint::of).collect();
        self.forget_unless_about(&roots);
        let _changing = self.lock();
        let unverified = mesh.unverified().ok();
        drop(self.0.tls.swap(Arc::new(unverified.map(|unverified| (Arc::clone(mesh), unverified)))));
        self.apply(&self.held());
    }

    /// Keeps `operators` up to the record from now on. Blocks.
    pub fn inform(&self, operators: Operators) {
        let _changing = self.lock();
        drop(self.0.operators.swap(Arc::new(operators)));
        self.apply(&self.held());
    }

    /// Forgets a record that names none of `roots`: the operator has given this sidecar another authority. Blocks.
    pub fn forget_unless_about(&self, roots: &[Fingerprint]) {
        let _changing = self.lock();
        let held = self.held();
        if !held.is_empty() && !roots.iter().any(|root| held.record().roots.contains_key(root)) {
            tracing::warn!("trust.json is of another certificate authority, and is replaced");
            self.replace(Held::default());
        }
    }

    /// Takes the authentic ones of `offered`. `roots` are trusted besides those in use. Blocks.
    pub fn learn(&self, offered: Vec<Signed>, roots: &[Fingerprint]) {
        let offered: Vec<Arc<Signed>> = offered.into_iter().map(Arc::new).collect();
        let mut roots = roots.to_vec();
        if let Some(mesh) = self.mesh() {
            roots.extend(mesh.material().roots().map(Fingerprint::of));
        }
        let _changing = self.lock();
        let before = self.held();
        let Some(versions) = before.versions.with(&offered, &roots, clock::wall().into()) else { return };
        let record = versions.record();
        let new = record.removals.difference(&before.record().removals);
        for removal in new.filter(|entry| !operators::is_entry(entry)).take(MAX_LOGGED) {
            let node = removal.node.as_ref().map(NodeName::as_str);
            tracing::warn!(
                node,
                service = removal.service,
                "the operator has removed a machine from the mesh"
            );
        }
        tracing::info!(version = record.version, "record of trust updated");
        self.replace(Held::of(versions));
    }

    /// Applies the record again, after the certificate was replaced, and stores it if that has failed before. Blocks.
    pub fn refresh(&self) {
        let _changing = self.lock();
        let held = self.held();
        self.apply(&held);
        if self.is_unsaved() {
            self.save(&held);
        }
    }

    /// Whether the file lacks the latest versions.
    pub fn is_unsaved(&self) -> bool {
        self.0.is_unsaved.load(Relaxed)
    }

    /// Refuses these certificates too.
    pub fn ban_also(&self, serials: BTreeSet<String>) {
        drop(self.0.further_bans.swap(Arc::new(serials)));
        let _changing = self.lock();
        self.apply(&self.held());
    }

    /// Judges a chain that no handshake has verified; `None` unless a root of this mesh has issued it.
    pub fn standing(&self, chain: &[CertificateDer<'_>]) -> Option<Standing> {
        let mesh = self.mesh()?;
        let now = clock::wall();
        let material = mesh.material();
        let trusted = material.roots().map(|root| CertificateDer::from(root.to_vec())).collect();
        if let Some(certificate) = once_valid(chain, trusted, mesh.domain(), now) {
            let is_valid = mesh.verify_client(chain, now) == CertificateStatus::Good;
            return Some(Standing { certificate, is_root_trusted: true, is_valid });
        }
        let held = self.held();
        let all = held.record().roots.keys().filter_map(|root| root_certificate(held.record(), *root));
        let certificate = once_valid(chain, all.collect(), mesh.domain(), now)?;
        Some(Standing { certificate, is_root_trusted: false, is_valid: false })
    }

    /// What recent exchanges have shown about clocks and expired certificates.
    pub fn verdict(&self) -> Verdict {
        let is_server = self.is_server(self.mesh().and_then(|mesh| mesh.material().leaf.info.machine));
        self.0.meetings.lock().unwrap_or_else(PoisonError::into_inner).verdict(is_server, both_clocks())
    }

    /// Notes an exchange with the holder of `certificate`, whose clock shows `time`.
    pub(crate) fn note_meeting(
        &self,
        certificate: &CertificateInfo,
        time: Option<Stamp>,
        doubts_clock: bool,
    ) {
        let Some((node, service)) = certificate.node.as_ref().zip(certificate.id.service()) else { return };
        let own = self.mesh().and_then(|mesh| mesh.material().leaf.info.machine);
        if self.held().bans(certificate) || (own.is_some() && own == certificate.machine) {
            return;
        }
        let peer = Peer {
            machine: certificate.machine,
            node: node.to_string(),
            service: service.to_owned(),
            is_server: self.is_server(certificate.machine),
            not_after: certificate.disposable.is_none().then(|| certificate.not_after.into()),
            time,
            doubts_clock,
        };
        self.0.meetings.lock().unwrap_or_else(PoisonError::into_inner).note(peer, both_clocks());
    }

    fn is_server(&self, machine: Option<MachineId>) -> bool {
        machine.is_some_and(|machine| self.held().record().servers.contains_key(&machine))
    }

    /// The gossip keys of this member, and their changes.
    pub fn gossip_keys(&self) -> watch::Receiver<Arc<GossipKeys>> {
        self.0.keys.subscribe()
    }

    /// Replaces them.
    pub fn hold_keys(&self, keys: GossipKeys) {
        self.0.keys.send_replace(Arc::new(keys));
    }

    /// Whether the record names a gossip key that this member needs and lacks.
    pub fn lacks_keys(&self) -> bool {
        let held = self.held();
        // Gossip asks after each change of members, and most meshes have one key.
        held.record().gossip_keys.len() > 1 && keys::lacks(held.record(), &self.0.keys.borrow().hashes())
    }

    /// While a member hears nobody, it asks for keys even if the record gives no reason.
    pub fn note_silence(&self, hears_nobody: bool) {
        self.0.hears_nobody.store(hears_nobody, Relaxed);
    }

    /// Takes the keys that a peer has last handed over. [`GossipKeys::follow`] decides which of them count.
    pub fn take_offered_keys(&self) -> Vec<Secret> {
        std::mem::take(&mut self.0.offered_keys.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Notes that this sidecar has asked others for the record since its start.
    pub fn note_asked(&self) {
        self.0.has_asked.send_replace(true);
    }

    /// Waits for [`Self::note_asked`]. Cancel-safe.
    pub async fn until_asked(&self) {
        // Cannot fail: `self` has the sender.
        let _ = self.0.has_asked.subscribe().wait_for(|has_asked| *has_asked).await;
    }

    pub(crate) fn wants_keys(&self) -> bool {
        self.0.hears_nobody.load(Relaxed) || self.lacks_keys()
    }

    pub(crate) fn receive_keys(&self, keys: Vec<Secret>) {
        *self.0.offered_keys.lock().unwrap_or_else(PoisonError::into_inner) = keys;
    }

    pub(crate) fn unverified_tls(&self) -> Option<UnverifiedTls> {
        Option::as_ref(&self.0.tls.load()).map(|(_, unverified)| unverified.clone())
    }

    fn mesh(&self) -> Option<Arc<MeshTls>> {
        Option::as_ref(&self.0.tls.load()).map(|(mesh, _)| Arc::clone(mesh))
    }

    fn lock(&self) -> MutexGuard<'_, ()> {
        self.0.changing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stores first: whoever sees a machine refused may rely on that after a crash.
    fn replace(&self, held: Held) {
        self.save(&held);
        self.apply(&held);
        self.0.held.send_replace(Arc::new(held));
    }

    fn apply(&self, held: &Held) {
        let record = held.record();
        self.0.operators.load().follow(operators::listed(record));
        let Some(mesh) = self.mesh() else { return };
        let mut banned =
            Banned { serials: BTreeSet::clone(&self.0.further_bans.load()), ..Banned::default() };
        banned.serials.extend(record.certificates.keys().map(ToString::to_string));
        banned.machines.extend(record.machines.keys());
        mesh.ban(banned);
        if self.0.roots == Roots::Recorded && !held.is_empty() {
            let in_use = mesh.material().roots().map(|root| CertificateDer::from(root.to_vec())).collect();
            mesh.replace_roots(held.roots_with(in_use));
        }
    }

    fn save(&self, held: &Held) {
        let Some(directory) = &self.0.directory else { return };
        let written = signed::write_file(directory, held.to_list());
        let has_failed_before = self.0.is_unsaved.swap(written.is_err(), Relaxed);
        if let Err(error) = written
            && !has_failed_before
        {
            tracing::error!(directory = %directory.display(), %error, "cannot write trust.json; retrying");
        }
    }
}

impl Held {
    fn of(versions: Versions<Signed>) -> Self {
        let ids: String = versions.list().iter().map(|version| version.id().to_string()).collect();
        let digest_of = |bytes: &[u8]| {
            let hash = outrigger_identity::sha256(bytes);
            if ids.is_empty() {
                0
            } else {
                hash.iter().take(8).fold(0, |digest, byte| digest << 8 | u64::from(*byte))
            }
        };
        let digest = digest_of(ids.as_bytes());
        let urgent = Record { version: 0, used_invitations: BTreeMap::new(), ..versions.record().clone() };
        let urgent_digest = serde_json::to_vec(&urgent).map_or(digest, |json| digest_of(&json));
        Self { versions, digest, urgent_digest }
    }

    /// All that the versions say together.
    pub fn record(&self) -> &Record {
        self.versions.record()
    }

    /// Whether there is no version.
    pub fn is_empty(&self) -> bool {
        self.versions.list().is_empty()
    }

    /// The versions, to send them.
    pub fn to_list(&self) -> Vec<Signed> {
        self.versions.list().iter().map(|version| Signed::clone(version)).collect()
    }

    /// The trusted roots, and those of `given` that the record does not know yet.
    pub fn roots_with(&self, mut given: Vec<CertificateDer<'static>>) -> Vec<CertificateDer<'static>> {
        let record = self.record();
        given.retain(|root| !record.roots.contains_key(&Fingerprint::of(root)));
        let trusted = record.trusted_roots().into_iter();
        trusted.filter_map(|(root, _)| root_certificate(record, root)).chain(given).collect()
    }

    /// Whether `certificate` or its machine is banned.
    pub fn bans(&self, certificate: &CertificateInfo) -> bool {
        self.record().ban_of(certificate.serial.parse().ok(), certificate.machine).is_some()
    }
}

/// A sidecar that was away for long learns of many removals at once.
const MAX_LOGGED: usize = 10;

/// Reads the clocks of this machine.
pub fn both_clocks() -> Now {
    Now { wall: clock::wall().into(), mono: clock::now() }
}
