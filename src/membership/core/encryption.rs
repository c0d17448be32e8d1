//! Encrypts and authenticates gossip packets with a key of the mesh, and rejects replays. AES-256-GCM. Each sender has
//! a key derived from the mesh's, so that a counter can be the nonce without ever repeating.

use std::collections::BTreeMap;

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, Nonce},
    digest::{SHA256, digest},
    hkdf::{HKDF_SHA256, Salt},
};

use super::{packet::MAX_LIFE, view::MemberId};
use crate::membership::{GossipKey, GossipKeyId};

/// Version of the packet format.
const VERSION: u8 = 1;
/// Version, key ID, sender, start time, random number, counter.
const HEAD: usize = 1 + 4 + 8 + 8 + 4 + 8;
/// Length of AES-GCM's authentication tag.
const TAG: usize = 16;
/// Bytes that encryption adds to a packet.
pub const OVERHEAD: usize = HEAD + TAG;
/// Maximum size of an encrypted packet; larger ones are dropped.
pub const MAX_SEALED: usize = super::tuning::MAX_PACKET + OVERHEAD;
/// Maximum number of senders in the replay protection: the members of a mesh, and some that are gone.
const MAX_SENDERS: usize = 8192;
/// Size of the replay window: packets may be reordered by so many.
const WINDOW: u64 = 64;
/// Maximum number of keys in a keyring.
pub const MAX_KEYS: usize = super::fact::MAX_KEYS;

/// Reason why a packet was dropped. The sender is not notified.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// The packet is too short or too long.
    #[error("invalid message")]
    Size,
    /// Unknown format version, or an impossible start time.
    #[error("invalid message")]
    Version,
    /// The key is not in the keyring.
    #[error("the member uses a gossip key that this node does not have")]
    Key,
    /// Authentication failed: the packet belongs to another mesh, or was modified.
    #[error("the member belongs to another mesh (mesh.cluster), or its message was modified in transit")]
    Seal,
    /// The packet is a duplicate, or too old to check.
    #[error("invalid message")]
    Replay,
}

/// The gossip keys of a mesh; the first one encrypts.
#[derive(Clone, Debug)]
pub struct Keyring(Vec<(GossipKeyId, GossipKey)>);

impl GossipKeyId {
    /// Computes the ID of `key`.
    pub fn of(key: &GossipKey) -> Self {
        let digest = digest(&SHA256, &key.bytes());
        Self(digest.as_ref().iter().take(4).fold(0, |mark, byte| mark << 8 | u32::from(*byte)))
    }
}

impl Keyring {
    /// Creates a keyring with one key.
    pub fn new(key: GossipKey) -> Self {
        Self(vec![(GossipKeyId::of(&key), key)])
    }

    /// Returns the keys; the first one encrypts.
    pub fn keys(&self) -> impl Iterator<Item = (GossipKeyId, &GossipKey)> {
        self.0.iter().map(|(mark, key)| (*mark, key))
    }

    /// The ID of the key that encrypts.
    pub fn primary(&self) -> GossipKeyId {
        self.0[0].0
    }

    /// Returns the key with the ID `mark`.
    pub fn find(&self, mark: GossipKeyId) -> Option<&GossipKey> {
        self.keys().find(|(own, _)| *own == mark).map(|(_, key)| key)
    }

    /// Adds `key` unless it is present; returns `false` if the keyring is full.
    pub fn install(&mut self, key: &GossipKey) -> bool {
        let mark = GossipKeyId::of(key);
        if self.find(mark).is_some() {
            return true;
        }
        if self.0.len() >= MAX_KEYS {
            return false;
        }
        self.0.push((mark, key.clone()));
        true
    }

    /// Makes the key with the ID `mark` the one that encrypts; returns whether it is present.
    pub fn promote(&mut self, mark: GossipKeyId) -> bool {
        let Some(at) = self.0.iter().position(|(own, _)| *own == mark) else { return false };
        self.0[..=at].rotate_right(1);
        true
    }

    /// Removes the key with the ID `mark`; returns `false` if it is the one that encrypts.
    pub fn remove(&mut self, mark: GossipKeyId) -> bool {
        if self.primary() == mark {
            return false;
        }
        self.0.retain(|(own, _)| *own != mark);
        true
    }
}

/// Encrypts the packets of one member, for one start of its process.
#[derive(Debug)]
pub struct Sealer {
    cluster: Vec<u8>,
    /// The header of the last packet.
    head: PacketHeader,
    /// Belongs to the header.
    key: Option<LessSafeKey>,
}

/// Decrypts packets of other members and keeps track of them.
#[derive(Debug)]
pub struct Opener {
    cluster: Vec<u8>,
    /// One replay window per sender and key. Windows of removed keys are ignored: otherwise an attacker with an old key
    /// could block a sender forever. This allows no replays, since packets under a removed key are rejected anyway.
    senders: BTreeMap<MemberId, Vec<Window>>,
}

/// The header of a packet.
#[derive(Clone, Copy, Debug)]
struct PacketHeader {
    mark: GossipKeyId,
    sender: MemberId,
    started: u64,
    chance: u32,
    counter: u64,
}

/// Replay window for the latest start of one sender under one key.
#[derive(Debug)]
struct Window {
    /// The header with the highest counter.
    head: PacketHeader,
    key: LessSafeKey,
    /// Bit n: the packet with the highest counter − n was received.
    seen: u64,
}

impl Sealer {
    /// Creates an encryptor for the member `sender` of the mesh `cluster`. `started` increases with each start. The
    /// random number `chance` makes the key unique even if `started` repeats, as after data loss.
    pub fn new(cluster: &str, sender: MemberId, started: u64, chance: u32) -> Self {
        let head = PacketHeader { mark: GossipKeyId(0), sender, started, chance, counter: 0 };
        Self { cluster: cluster.as_bytes().to_vec(), head, key: None }
    }

    /// Encrypts `packet` with the first key of `keyring`.
    pub fn seal(&mut self, packet: &[u8], keyring: &Keyring) -> Vec<u8> {
        self.head.counter += 1;
        if self.key.is_none() || self.head.mark != keyring.primary() {
            self.head.mark = keyring.primary();
            self.key = self.head.key(&keyring.0[0].1);
        }
        let head = self.head.write();
        let context = [&head[..], &self.cluster].concat();
        let body = self.key.as_ref().and_then(|key| encrypt(key, self.head.counter, &context, packet));
        // Encryption cannot fail with keys and packets of these lengths. An empty packet is better than plaintext.
        body.map(|body| [head, body].concat()).unwrap_or_default()
    }
}

impl Opener {
    /// Creates a decryptor for the mesh `cluster`.
    pub fn new(cluster: &str) -> Self {
        Self { cluster: cluster.as_bytes().to_vec(), senders: BTreeMap::new() }
    }

    /// Decrypts a packet, once, and returns its sender and content. Ignores state under keys that are no longer in
    /// `keyring`.
    ///
    /// # Errors
    /// The reason why the packet was dropped. No state has changed then.
    pub fn open(&mut self, sealed: &[u8], keyring: &Keyring) -> Result<(MemberId, Vec<u8>), Refused> {
        if sealed.len() < OVERHEAD || sealed.len() > MAX_SEALED {
            return Err(Refused::Size);
        }
        let (start, body) = sealed.split_at(HEAD);
        if start[0] != VERSION {
            return Err(Refused::Version);
        }
        let head = PacketHeader::read(start);
        if head.started > MAX_LIFE {
            return Err(Refused::Version);
        }
        let master = keyring.find(head.mark).ok_or(Refused::Key)?;
        let windows = self.senders.get_mut(&head.sender).map(Vec::as_mut_slice).unwrap_or_default();
        if windows.iter().any(|window| keyring.find(window.head.mark).is_some() && window.is_past(&head)) {
            return Err(Refused::Replay);
        }
        let context = [start, &self.cluster].concat();
        let is_own = |window: &&mut Window| window.head.mark == head.mark && window.is_of(&head);
        if let Some(window) = windows.iter_mut().find(is_own) {
            let packet = decrypt(&window.key, head.counter, &context, body)?;
            window.note(head.counter);
            return Ok((head.sender, packet));
        }
        let key = head.key(master).ok_or(Refused::Seal)?;
        let packet = decrypt(&key, head.counter, &context, body)?;
        self.remember(head, key, keyring);
        Ok((head.sender, packet))
    }

    /// Starts the replay window of a sender that was not known, has restarted or uses another key.
    fn remember(&mut self, head: PacketHeader, key: LessSafeKey, keyring: &Keyring) {
        if self.senders.len() >= MAX_SENDERS && !self.senders.contains_key(&head.sender) {
            // The sender that started longest ago is the most likely to be gone. Senders without a current key are
            // removed first.
            let oldest = self.senders.iter().min_by_key(|(_, windows)| latest_start(windows, keyring));
            let oldest = oldest.map(|(id, _)| *id);
            oldest.map(|oldest| self.senders.remove(&oldest));
        }
        let windows = self.senders.entry(head.sender).or_default();
        // Limits the number of windows to the number of keys.
        windows.retain(|window| window.head.mark != head.mark && keyring.find(window.head.mark).is_some());
        windows.push(Window { head, key, seen: 1 });
    }
}

/// The latest start of a sender, considering only keys in `keyring`.
fn latest_start(windows: &[Window], keyring: &Keyring) -> Option<u64> {
    let counting = windows.iter().filter(|window| keyring.find(window.head.mark).is_some());
    counting.map(|window| window.head.started).max()
}

impl PacketHeader {
    /// Parses the first [`HEAD`] bytes of a packet.
    fn read(head: &[u8]) -> Self {
        let number = |from: usize, length: usize| {
            head[from..from + length].iter().fold(0_u64, |number, byte| number << 8 | u64::from(*byte))
        };
        Self {
            mark: GossipKeyId(number(1, 4) as u32),
            sender: MemberId(number(5, 8)),
            started: number(13, 8),
            chance: number(21, 4) as u32,
            counter: number(25, 8),
        }
    }

    fn write(&self) -> Vec<u8> {
        let Self { mark, sender, started, chance, counter } = self;
        let (key, sender) = (mark.0.to_be_bytes(), sender.0.to_be_bytes());
        let (chance, counter) = (chance.to_be_bytes(), counter.to_be_bytes());
        [&[VERSION][..], &key, &sender, &started.to_be_bytes(), &chance, &counter].concat()
    }

    /// Derives the key of the sender for this start of its process.
    fn key(&self, master: &GossipKey) -> Option<LessSafeKey> {
        let (sender, started) = (self.sender.0.to_be_bytes(), self.started.to_be_bytes());
        expand(master, &[b"packet", &sender, &started, &self.chance.to_be_bytes()])
    }
}

impl Window {
    fn is_of(&self, head: &PacketHeader) -> bool {
        (self.head.started, self.head.chance) == (head.started, head.chance)
    }

    /// Whether a packet of this sender is from an earlier start, under any key; or, under the same key, is a duplicate
    /// or too old to check.
    fn is_past(&self, head: &PacketHeader) -> bool {
        if !self.is_of(head) {
            return head.started <= self.head.started;
        }
        let behind = self.head.counter.checked_sub(head.counter).filter(|_| self.head.mark == head.mark);
        behind.is_some_and(|behind| behind >= WINDOW || self.seen >> behind & 1 == 1)
    }

    fn note(&mut self, counter: u64) {
        match counter.checked_sub(self.head.counter) {
            Some(ahead) => {
                self.seen = if ahead >= WINDOW { 0 } else { self.seen << ahead } | 1;
                self.head.counter = counter;
            }
            None => self.seen |= 1 << (self.head.counter - counter).min(WINDOW - 1),
        }
    }
}

/// Derives an independent key for `purpose`.
fn expand(master: &GossipKey, purpose: &[&[u8]]) -> Option<LessSafeKey> {
    let prk = Salt::new(HKDF_SHA256, b"outrigger gossip").extract(&master.bytes());
    Some(LessSafeKey::new(prk.expand(purpose, &AES_256_GCM).ok()?.into()))
}

/// Encrypts `content`; `context` is authenticated with it. `None` only for impossible lengths.
fn encrypt(key: &LessSafeKey, counter: u64, context: &[u8], content: &[u8]) -> Option<Vec<u8>> {
    let mut sealed = content.to_vec();
    key.seal_in_place_append_tag(nonce(counter), Aad::from(context), &mut sealed).ok()?;
    Some(sealed)
}

fn decrypt(key: &LessSafeKey, counter: u64, context: &[u8], sealed: &[u8]) -> Result<Vec<u8>, Refused> {
    let mut content = sealed.to_vec();
    let opened = key.open_in_place(nonce(counter), Aad::from(context), &mut content);
    let length = opened.map_err(|_| Refused::Seal)?.len();
    content.truncate(length);
    Ok(content)
}

fn nonce(counter: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[4..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// Direction of a message on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// From client to server.
    Question,
    /// From server to client.
    Answer,
}

/// Position of a message on a connection, which determines its key. Each side has chosen half of `chance`.
#[derive(Clone, Copy, Debug)]
pub struct StreamPosition<'a> {
    /// Random bytes from both sides.
    pub chance: &'a [u8],
    /// The direction.
    pub way: Way,
    /// The number of the message in its direction.
    pub number: u8,
    /// Name of the mesh.
    pub cluster: &'a str,
}

impl StreamPosition<'_> {
    fn key(&self, master: &GossipKey) -> Option<LessSafeKey> {
        let way: &[u8] = match self.way {
            Way::Question => b"question",
            Way::Answer => b"answer",
        };
        expand(master, &[way, &[self.number], self.chance])
    }
}

/// Encrypts a message for its position; `None` only for impossible lengths.
pub fn seal_message(message: &[u8], place: StreamPosition<'_>, keyring: &Keyring) -> Option<Vec<u8>> {
    let key = place.key(&keyring.0[0].1)?;
    let sealed = encrypt(&key, 0, place.cluster.as_bytes(), message)?;
    Some([&keyring.primary().0.to_be_bytes()[..], &sealed].concat())
}

/// Decrypts a message of [`seal_message`] for the same position, with any key of `keyring`.
///
/// # Errors
/// As [`Opener::open`].
pub fn open_message(sealed: &[u8], place: StreamPosition<'_>, keyring: &Keyring) -> Result<Vec<u8>, Refused> {
    let (mark, body) = sealed.split_first_chunk::<4>().ok_or(Refused::Size)?;
    let master = keyring.find(GossipKeyId(u32::from_be_bytes(*mark))).ok_or(Refused::Key)?;
    let key = place.key(master).ok_or(Refused::Seal)?;
    decrypt(&key, 0, place.cluster.as_bytes(), body)
}

#[cfg(test)]
mod tests;
