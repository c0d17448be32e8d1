//! Where the files of the sidecar on this machine are.

use std::path::{Path, PathBuf};

/// The directories of a sidecar.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    /// For the configuration and its secrets.
    pub config: PathBuf,
    /// For what the sidecar writes.
    pub state: PathBuf,
}

/// Variable with the default of `--dir`.
pub const DIR_VARIABLE: &str = "OUTRIGGER_DIR";

impl Layout {
    /// As the package has it.
    pub fn system() -> Self {
        Self { config: "/etc/outrigger".into(), state: "/var/lib/outrigger".into() }
    }

    /// Everything in one directory.
    pub fn below(dir: &Path) -> Self {
        // The configuration names its files, and is used from any working directory.
        let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
        Self { config: dir.clone(), state: dir }
    }

    /// Of a sidecar that is set up from variables: a container can write nowhere else.
    pub fn container() -> Self {
        Self::below(&Self::system().state)
    }

    /// The parent of the directories of the sidecars `outrigger@NAME`. Their systemd unit has the same path.
    pub fn instances_dir() -> PathBuf {
        Self::system().state.join("instances")
    }

    /// Of the sidecars `outrigger@NAME` on this machine, whether they run or not.
    pub fn instances() -> Vec<Self> {
        let entries = std::fs::read_dir(Self::instances_dir()).into_iter().flatten().flatten();
        entries.map(|entry| Self::below(&entry.path())).collect()
    }

    /// Below `dir` or [`DIR_VARIABLE`], or else where a configuration is.
    pub fn find(dir: Option<&Path>) -> Self {
        let variable = std::env::var_os(DIR_VARIABLE).filter(|dir| !dir.is_empty()).map(PathBuf::from);
        match dir.or(variable.as_deref()) {
            Some(dir) => Self::below(dir),
            None if !Self::system().file().exists() && Self::container().file().exists() => Self::container(),
            None => Self::system(),
        }
    }

    /// The configuration.
    pub fn file(&self) -> PathBuf {
        self.config.join("outrigger.yaml")
    }

    /// The operator token that `init` creates.
    pub fn operator_token(&self) -> PathBuf {
        self.config.join("operator.token")
    }

    /// The directory of the certificate authority.
    pub fn authority(&self) -> PathBuf {
        self.state.join("ca")
    }
}
