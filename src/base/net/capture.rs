//! The two files through which a sidecar and `outrigger iptables` agree on the destinations to capture (ADR 0014). The sidecar
//! knows the members but may not change the firewall, so it writes a [`Request`]. The command answers with [`Applied`].

pub mod report;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, ErrorKind, Read as _},
    net::IpAddr,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// The name of the [`Request`] in `mesh.data_dir`.
pub const REQUEST_FILE: &str = "capture";
/// Only root can write here.
pub const APPLIED_DIRECTORY: &str = "/run/outrigger-capture";
/// Enough for 10,000 members with ten addresses each.
const MAX_FILE_SIZE: u64 = 16 << 20;

/// Destinations of outbound connections, besides the names of the mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    /// Whether every address belongs to it.
    pub everything: bool,
    /// The addresses of members.
    pub members: BTreeSet<IpAddr>,
}

impl Scope {
    /// Every address.
    pub const EVERYTHING: Self = Self { everything: true, members: BTreeSet::new() };
}

/// What the sidecar wants to be captured. It outlasts the sidecar and a boot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The destinations.
    pub scope: Scope,
    /// When the addresses that no known member has leave the scope, in seconds since 1970.
    pub expiring: BTreeMap<IpAddr, u64>,
    /// The addresses of members that reject plaintext, each with the ports that are exempt besides the usual ones.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub strict: BTreeMap<IpAddr, Vec<u16>>,
}

/// What the firewall's rules capture.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// The destinations.
    pub scope: Scope,
    /// How the machine's own firewall treats them.
    pub output_filter: OutputFilter,
    /// The local ports that are not redirected, besides those that never are. `None` if no short list can say that.
    #[serde(default)]
    pub open_ports: Option<Vec<u16>>,
    /// When the call of a container to a member was last stopped, in seconds since 1970.
    #[serde(default)]
    pub container_stopped_at: Option<u64>,
    /// The addresses that were called then.
    #[serde(default)]
    pub stopped_addresses: Vec<IpAddr>,
}

/// The machine's own rules for outbound connections. They see a call to a member as a connection to the outbound listener.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutputFilter {
    /// No test has found that they block it, or they began to while all destinations were captured.
    #[default]
    #[serde(alias = "bypassed")]
    Compatible,
    /// They have blocked a test call. To capture further destinations would cut the machine off from them.
    Blocking,
    /// The kernel has refused to show them the destinations of calls to other hosts. To capture those would bypass them.
    Blind,
}

/// The file that has [`Applied`] among its fields. Each network namespace has its own rules, and so its own file.
pub fn applied_file() -> PathBuf {
    let namespace = fs::metadata("/proc/self/ns/net").map_or(0, |namespace| namespace.ino());
    Path::new(APPLIED_DIRECTORY).join(format!("{namespace}.json"))
}

/// Reads one of the files; `None` if it does not exist. Root reads what the sidecar's user has written, so this follows no link,
/// waits for no pipe, and quotes no content. Blocks.
///
/// # Errors
/// If the file cannot be read, or is damaged.
pub fn read<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = match rustix::fs::open(path, flags, Mode::empty()) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => File::from(opened?),
    };
    let mut content = Vec::new();
    file.take(MAX_FILE_SIZE).read_to_end(&mut content)?;
    serde_json::from_slice(&content)
        .map(Some)
        .map_err(|_| io::Error::new(ErrorKind::InvalidData, "it is damaged"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_read_but_neither_a_link_nor_other_text() {
        let file = std::env::temp_dir().join(format!("outrigger-request-{}", std::process::id()));
        let link = file.with_extension("link");
        assert_eq!(read::<Request>(&file).unwrap(), None);
        let text =
            r#"{"scope":{"everything":false,"members":["10.0.0.1","fd00::1"]},"expiring":{"fd00::1":9}}"#;
        fs::write(&file, text).unwrap();
        assert_eq!(serde_json::to_string(&read::<Request>(&file).unwrap()).unwrap(), text);
        std::os::unix::fs::symlink(&file, &link).unwrap();
        assert!(read::<Request>(&link).is_err());
        fs::write(&file, text.replace("10.0.0.1", "10.0.0.1 }; flush ruleset")).unwrap();
        assert_eq!(read::<Request>(&file).unwrap_err().to_string(), "it is damaged");
        fs::remove_file(file).and_then(|()| fs::remove_file(link)).unwrap();
    }
}
