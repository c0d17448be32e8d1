//! Runs the firewall tools: finds the installed ones, reads and writes the Outrigger rules, and explains errors.

use std::{
    fmt, fs,
    io::{self, Write},
    process::{Command, Stdio},
};

use super::{change::FirewallRules, networks::Family, rules::TABLE};

/// Time to wait for the lock of iptables, in seconds.
const LOCK_WAIT_SECONDS: &str = "5";

/// Place for firewall rules. Each place has its own rules, and the rules of all places are active.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FirewallBackend {
    Iptables(Flavor, Family),
    Nft,
}

/// Variant of iptables. The kernel keeps the rules of both variants separately, and a machine may have both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flavor {
    /// The command `iptables`.
    Default,
    Legacy,
    /// The variant based on nf_tables.
    NfTables,
}

/// Tool for new rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tool {
    /// nft if it works, and otherwise iptables.
    Any,
    Iptables,
    Nft,
}

/// Error of a firewall tool; the rules in its place are unchanged.
#[derive(Debug, thiserror::Error)]
pub(super) enum ToolError {
    #[error("`{0}` is not installed")]
    Missing(&'static str),
    #[error("`{tool}` has no permission to change the firewall: {stderr}")]
    Denied { tool: &'static str, stderr: String },
    #[error("`{tool}` failed: {stderr}")]
    Failed { tool: &'static str, stderr: String },
    #[error("`{tool}` could not be run: {source}")]
    Unusable { tool: &'static str, source: io::Error },
    #[error("the kernel refuses a filter for the loopback interface: {0}")]
    Filters(#[source] io::Error),
}

impl ToolError {
    /// Returns a hint for the user.
    pub(super) fn hint(&self) -> &'static str {
        match self {
            Self::Missing("nft") => "install the package nftables, or remove --nft to use iptables",
            Self::Missing("ip") => "install the package iproute2 or iproute",
            Self::Missing(_) => "install the package iptables, or nftables (--nft)",
            Self::Denied { .. } => {
                "the command needs CAP_NET_ADMIN (and CAP_NET_RAW): run it as root, or as an init container with these \
                 capabilities; `outrigger iptables print` shows the rules without privileges"
            }
            Self::Failed { tool, .. } if tool.starts_with("ip6") => {
                "`outrigger iptables print` shows the rules; `--no-ipv6` skips those for IPv6"
            }
            Self::Failed { .. } => {
                "`outrigger iptables print` shows the rules; `--nft`, `--no-nft` and iptables-legacy use different \
                 interfaces of the same kernel"
            }
            Self::Unusable { .. } => "check that the file is an executable for this machine",
            Self::Filters(_) => {
                "it needs the modules sch_ingress, cls_u32 and act_mirred, and the command CAP_NET_ADMIN"
            }
        }
    }

    /// Returns whether this place cannot have rules: the tool or the table in the kernel does not exist.
    pub(super) fn means_no_rules(&self) -> bool {
        match self {
            Self::Missing(_) => true,
            Self::Failed { stderr, .. } => stderr.contains("Table does not exist"),
            Self::Denied { .. } | Self::Unusable { .. } | Self::Filters(_) => false,
        }
    }
}

impl fmt::Display for FirewallBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Iptables(_, family) => write!(f, "{} for {}", self.name(), family.as_str()),
            Self::Nft => f.write_str(self.name()),
        }
    }
}

impl FirewallBackend {
    /// Returns whether the tool uses this place.
    pub(super) fn belongs_to(self, tool: Tool) -> bool {
        match tool {
            Tool::Any | Tool::Iptables => matches!(self, Self::Iptables(Flavor::Default, _)),
            Tool::Nft => self == Self::Nft,
        }
    }

    /// Returns the IP versions of the rules in this place.
    pub(super) const fn families(self) -> &'static [Family] {
        match self {
            Self::Iptables(_, Family::V4) => &[Family::V4],
            Self::Iptables(_, Family::V6) => &[Family::V6],
            Self::Nft => &Family::ALL,
        }
    }

    /// Returns the name of the tool.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Iptables(Flavor::Default, _) => "iptables",
            Self::Iptables(Flavor::Legacy, _) => "iptables-legacy",
            Self::Iptables(Flavor::NfTables, _) => "iptables-nft",
            Self::Nft => "nft",
        }
    }

    /// Returns the commands that read and write the rules.
    pub(super) const fn commands(self) -> (&'static str, &'static str) {
        match self {
            Self::Iptables(Flavor::Default, Family::V4) => ("iptables-save", "iptables-restore"),
            Self::Iptables(Flavor::Default, Family::V6) => ("ip6tables-save", "ip6tables-restore"),
            Self::Iptables(Flavor::Legacy, Family::V4) => ("iptables-legacy-save", "iptables-legacy-restore"),
            Self::Iptables(Flavor::Legacy, Family::V6) => {
                ("ip6tables-legacy-save", "ip6tables-legacy-restore")
            }
            Self::Iptables(Flavor::NfTables, Family::V4) => ("iptables-nft-save", "iptables-nft-restore"),
            Self::Iptables(Flavor::NfTables, Family::V6) => ("ip6tables-nft-save", "ip6tables-nft-restore"),
            Self::Nft => ("nft", "nft"),
        }
    }

    /// Reads the Outrigger rules in this place.
    ///
    /// # Errors
    /// If the tool fails. [`ToolError::means_no_rules`] returns whether the error means that there are no rules.
    pub(super) fn read(self) -> Result<FirewallRules, ToolError> {
        let (tool, _) = self.commands();
        if let Self::Iptables(..) = self {
            return Ok(FirewallRules::saved(&run(tool, &["-t", "nat"], "")?));
        }
        let own_table = format!("table inet {TABLE}");
        let exists = run(tool, &["list", "tables"], "")?.lines().any(|line| line == own_table);
        let listed = if exists { run(tool, &["list", "table", "inet", TABLE], "")? } else { String::new() };
        Ok(FirewallRules::Table(listed))
    }

    /// Runs a script from [`FirewallRules::script`].
    ///
    /// # Errors
    /// If the tool rejects the script; the rules are then unchanged.
    pub(super) fn write(self, script: &str) -> Result<(), ToolError> {
        let arguments: &[&str] = match self {
            Self::Iptables(..) => &["--noflush", "--wait", LOCK_WAIT_SECONDS],
            Self::Nft => &["-f", "-"],
        };
        run(self.commands().1, arguments, script).map(drop)
    }
}

/// Returns all places that may have Outrigger rules on this machine, the default ones first.
pub(super) fn backends() -> Vec<FirewallBackend> {
    backends_where(|table| table == "nat")
}

/// Returns all places that may have the rules of any program.
pub(super) fn backends_with_rules() -> Vec<FirewallBackend> {
    backends_where(|_| true)
}

/// iptables-legacy is among them if it is the default, or has a table that `is_wanted`.
fn backends_where(is_wanted: fn(&str) -> bool) -> Vec<FirewallBackend> {
    let version = run("iptables-save", &["--version"], "").unwrap_or_default();
    let defaults_to_nft = version.contains("nf_tables");
    let mut backends = Family::ALL.map(|family| FirewallBackend::Iptables(Flavor::Default, family)).to_vec();
    for family in Family::ALL {
        if !defaults_to_nft {
            backends.push(FirewallBackend::Iptables(Flavor::NfTables, family));
        } else if has_legacy_table(family, is_wanted) {
            backends.push(FirewallBackend::Iptables(Flavor::Legacy, family));
        }
    }
    backends.push(FirewallBackend::Nft);
    backends
}

/// Listing the rules of iptables-legacy would create its table, which then processes every connection. So they are only
/// listed if the table exists.
fn has_legacy_table(family: Family, is_wanted: fn(&str) -> bool) -> bool {
    let tables = match family {
        Family::V4 => "/proc/net/ip_tables_names",
        Family::V6 => "/proc/net/ip6_tables_names",
    };
    fs::read_to_string(tables).is_ok_and(|names| names.lines().any(is_wanted))
}

/// Runs `tool` with arguments that are separated by spaces.
pub(super) fn run_words(tool: &'static str, arguments: &str) -> Result<String, ToolError> {
    run(tool, &arguments.split_whitespace().collect::<Vec<_>>(), "")
}

pub(super) fn run(tool: &'static str, arguments: &[&str], input: &str) -> Result<String, ToolError> {
    let unusable = |source| ToolError::Unusable { tool, source };
    let started = Command::new(tool)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut child = match started {
        Ok(child) => child,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(ToolError::Missing(tool)),
        Err(error) => return Err(unusable(error)),
    };
    let mut write_error = None;
    if let Some(mut stdin) = child.stdin.take() {
        // If the tool exits before it has read everything, its own error message explains why.
        write_error = stdin.write_all(input.as_bytes()).err();
    }
    let output = child.wait_with_output().map_err(unusable)?;
    if output.status.success() && write_error.is_none() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(classify_error(tool, stderr.trim()))
}

/// Classifies the error message of a tool.
fn classify_error(tool: &'static str, stderr: &str) -> ToolError {
    let stderr = if stderr.is_empty() {
        "no error message".to_owned()
    } else {
        stderr.lines().collect::<Vec<_>>().join("; ")
    };
    let denied_markers = ["Permission denied", "Operation not permitted", "you must be root"];
    if denied_markers.iter().any(|words| stderr.contains(words)) {
        ToolError::Denied { tool, stderr }
    } else {
        ToolError::Failed { tool, stderr }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_tool_is_named_with_the_package_that_has_it() {
        let error = run("outrigger-no-such-tool", &[], "").unwrap_err();
        assert!(matches!(error, ToolError::Missing(_)), "{error}");
        assert!(error.means_no_rules());
        assert!(ToolError::Missing("nft").hint().contains("nftables"));
        assert!(ToolError::Missing("iptables-save").hint().contains("--nft"));
    }

    #[test]
    fn a_permission_error_is_distinguished_from_other_failures() {
        for stderr in [
            "iptables-restore v1.8.9 (nf_tables): Could not fetch rule set generation id: Permission denied (you must be root)",
            "netlink: Error: cache initialization failed: Operation not permitted",
        ] {
            let error = classify_error("iptables-restore", stderr);
            assert!(matches!(error, ToolError::Denied { .. }), "{error}");
            assert!(error.hint().contains("CAP_NET_ADMIN"));
        }
        let error = classify_error("iptables-restore", "line 3 failed\nline 4 failed");
        assert_eq!(error.to_string(), "`iptables-restore` failed: line 3 failed; line 4 failed");
    }

    #[test]
    fn the_output_of_a_tool_is_returned_and_its_failure_is_an_error() {
        assert_eq!(run("cat", &[], "through").unwrap(), "through");
        assert!(matches!(run("false", &[], ""), Err(ToolError::Failed { .. })));
    }
}
