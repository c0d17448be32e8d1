//! The two files through which a sidecar and `outrigger iptables` agree on the destinations to capture (ADR 0014). The sidecar
//! knows the members but may not change the firewall, so it writes a [`Request`]. The command answers with [`Applied`].

pub mod gate;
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
    /// What holds a list of hosts back, or has appeared beside one that is enforced.
    #[serde(default)]
    pub missed_rule: Option<MissedRule>,
}

/// A rule of the machine's firewall that tells users apart, and that the calls which a list of hosts redirects would miss.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MissedRule {
    /// As its tool lists it. There may be more such rules.
    pub rule: String,
    /// The users whom such rules restrict. While a list is enforced, they can call only the mesh.
    pub stopped_users: BTreeSet<u32>,
}

impl MissedRule {
    /// What to do about it.
    pub const REMEDY: &str = "restrict users only by filter rules at the hook `output`, with no rule for the state DNAT or for marks \
        in the same chain, and then run `outrigger iptables apply`; or remove the list of allowed hosts";

    /// Says what follows for a list that is not enforced yet.
    pub fn describe_held_list(&self) -> String {
        format!(
            "the list of allowed hosts is held back, because it would take calls past the firewall's rule `{}`",
            self.rule
        )
    }

    /// Says what follows beside a list that is enforced.
    pub fn describe_enforced_list(&self) -> String {
        let text = format!("the list of allowed hosts takes calls past the firewall's rule `{}`", self.rule);
        if self.stopped_users.is_empty() {
            return text;
        }
        let users: Vec<String> = self.stopped_users.iter().map(u32::to_string).collect();
        format!("{text}, so the calls of user {} to hosts outside the mesh are dropped", users.join(", "))
    }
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
    /// They would not see calls to other hosts as those were made: the kernel has refused to show them the destinations, or there
    /// is a [`MissedRule`]. To capture those calls would bypass them.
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
