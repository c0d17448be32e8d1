//! Gives virtual addresses to hosts, and saves them. Clients may keep an address for ever, so none is ever taken back.

use std::{
    fs::{self, OpenOptions},
    io::{self, ErrorKind, Write as _},
    net::Ipv4Addr,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tokio::{sync::Mutex, time::timeout};
use xxhash_rust::xxh64::xxh64;

use outrigger_snapshot::VirtualAddresses;
use outrigger_types::{
    Live,
    virtual_network::{FIRST, SIZE},
};

/// The only writer of the addresses that the workers read.
pub(crate) struct AddressBook {
    given: Arc<Live<VirtualAddresses>>,
    /// Has one JSON array on each line: an address and its host.
    file: PathBuf,
    /// Keeps two hosts from choosing one address.
    turn: Mutex<()>,
}

impl AddressBook {
    /// Fills `given` from the file in `directory`. Skips damaged lines, such as one that a crash has cut short.
    ///
    /// # Errors
    /// If the file exists but cannot be read.
    pub(crate) fn open(directory: &Path, given: Arc<Live<VirtualAddresses>>) -> io::Result<Self> {
        let file = directory.join(FILE);
        let content = match fs::read(&file) {
            Ok(content) => content,
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(io::Error::other(format!("cannot read {}: {error}", file.display()))),
        };
        let mut saved = VirtualAddresses::default();
        for line in content.split(|byte| *byte == b'\n') {
            if let Ok((address, host)) = serde_json::from_slice::<(Ipv4Addr, String)>(line) {
                saved.insert(address, host.into());
            }
        }
        given.swap(Arc::new(saved));
        Ok(Self { given, file, turn: Mutex::default() })
    }

    /// The address of `host`, if it has one.
    pub(crate) fn find(&self, host: &str) -> Option<Ipv4Addr> {
        self.given.peek().address(host)
    }

    /// The address of `host`, which gets one at the first call; `None` if there are too many.
    pub(crate) async fn assign(&self, host: &str) -> Option<Ipv4Addr> {
        if let Some(address) = self.find(host) {
            return Some(address);
        }
        let _turn = self.turn.lock().await;
        let given = self.given.load();
        if let Some(address) = given.address(host) {
            return Some(address);
        }
        if given.count() >= MAX_ADDRESSES {
            return None;
        }
        let address = candidates(host).find(|address| given.host(*address).is_none())?;
        // The line starts with a break, because the one before it may be incomplete.
        let (file, line) = (self.file.clone(), format!("\n{}", serde_json::json!([address, host])));
        let saving = timeout(SAVE_TIMEOUT, outrigger_rt::spawn_blocking(move || append(&file, &line))).await;
        // A full disk must not make services unreachable. Without the file, a host almost always gets the same address.
        if let Ok(Ok(Err(error))) = saving {
            tracing::warn!(host, file = %self.file.display(), %error, "cannot save the virtual address of a service");
        }
        let mut given = Arc::unwrap_or_clone(given);
        given.insert(address, host.into());
        if given.count() == MAX_ADDRESSES {
            tracing::error!(file = %self.file.display(), "no virtual addresses are left; delete the file and reboot");
        }
        self.given.swap(Arc::new(given));
        Some(address)
    }
}

/// The addresses that `host` may get, in order. The first depends only on the host, so it is the same on all machines.
fn candidates(host: &str) -> impl Iterator<Item = Ipv4Addr> {
    let start = (xxh64(host.as_bytes(), 0) % u64::from(SIZE)) as u32;
    let all = (0..SIZE).map(move |step| Ipv4Addr::from_bits(FIRST.to_bits() + (start + step) % SIZE));
    // Some programs take these for the address of a network or for a broadcast.
    all.filter(|address| !matches!(address.octets()[3], 0 | 255))
}

fn append(path: &Path, line: &str) -> io::Result<()> {
    let mut file = OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
    // Not synchronised: no client outlives a crash of the machine.
    file.write_all(line.as_bytes())
}

const FILE: &str = "addresses.jsonl";
/// Limits the file and the table to some megabytes. Only services that programs of this machine have looked up count.
const MAX_ADDRESSES: usize = 100_000;
/// A slow disk delays an answer by less than resolvers wait. The write continues.
const SAVE_TIMEOUT: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;
    use outrigger_types::virtual_network;

    fn directory(name: &str) -> PathBuf {
        let directory = std::env::temp_dir().join(format!("outrigger-dns-{name}-{}", std::process::id()));
        fs::create_dir_all(&directory).unwrap();
        directory
    }

    fn open(directory: &Path) -> AddressBook {
        AddressBook::open(directory, Arc::new(Live::new(Arc::default()))).unwrap()
    }

    /// Two hosts with the same first candidate.
    fn rivals() -> (String, String) {
        let mut seen = HashMap::new();
        let clash = |host: String| {
            let first = candidates(&host).next();
            Some((seen.insert(first, host.clone())?, host))
        };
        (0..).map(|number| format!("s{number}.mesh")).find_map(clash).unwrap()
    }

    #[tokio::test]
    async fn an_address_never_goes_to_another_host_even_after_a_restart_with_a_damaged_line() {
        let (directory, (one, other)) = (directory("rivals"), rivals());
        fs::write(directory.join(FILE), b"\n[\"127.128.0.1\",\"cut\xff").unwrap();
        let first = open(&directory).assign(&one).await.unwrap();
        let second = open(&directory).assign(&other).await.unwrap();
        assert!(first != second && virtual_network::contains(first.into()));
        let restarted = open(&directory);
        assert_eq!((restarted.find(&one), restarted.find(&other)), (Some(first), Some(second)));
        fs::remove_dir_all(directory).unwrap();
    }

    #[test]
    fn the_addresses_of_earlier_releases_are_kept() {
        let all =
            fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/fixtures")).unwrap();
        let fixtures: Vec<_> = all
            .map(|entry| entry.unwrap().path())
            .filter(|path| path.join("addresses.jsonl").exists())
            .collect();
        assert!(fixtures.len() >= 2, "{fixtures:?}");
        for fixture in fixtures {
            let content: serde_json::Value =
                serde_json::from_slice(&fs::read(fixture.join("content.json")).unwrap()).unwrap();
            let address = open(&fixture).find("shop.mesh").unwrap();
            assert_eq!(content["joined"]["virtual_addresses"]["shop.mesh"], address.to_string());
        }
    }

    #[tokio::test]
    async fn hosts_that_are_looked_up_together_get_different_addresses() {
        let (directory, (one, other)) = (directory("together"), rivals());
        let book = open(&directory);
        let (first, second, again) = tokio::join!(book.assign(&one), book.assign(&other), book.assign(&one));
        assert!(first != second && first == again);
        fs::remove_dir_all(directory).unwrap();
    }

    #[tokio::test]
    async fn a_host_gets_its_usual_address_if_the_file_cannot_be_written() {
        let book = open(Path::new("/nonexistent/outrigger"));
        assert_eq!(book.assign("shop.mesh").await, candidates("shop.mesh").next());
    }
}
