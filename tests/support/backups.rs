//! Saves and restores backups, which are always encrypted. All tests use the same recovery key.

use std::fs;

use super::machine::{Machine, Outcome};

/// The public half of the key, for `store.backup_recipients`.
pub(crate) const RECIPIENT: &str = "age1u5lgsfk5ceuy4jy2lpapksayg439f86ef47g4up76eqqpx70n9ksxurrag";
const KEY: &str = "AGE-SECRET-KEY-1H6TW6XYDV2HW860VCYXA053Y3NYZ6QS8CXLNR2DZNKGPEW8QXPLQ5PWRT6";

/// The same as a part of the configuration of a [`super::Sidecar`].
pub(crate) fn settings() -> serde_json::Value {
    serde_json::json!({ "store": { "backup_recipients": [RECIPIENT] } })
}

/// Writes the key beside the file `backup`, and returns its path, for `--recovery-key`.
pub(crate) fn key_for(backup: &str) -> String {
    let path = format!("{backup}.key");
    fs::write(&path, KEY).expect("write the recovery key");
    fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o600)).expect("hide the key");
    path
}

impl Machine {
    /// Makes this running server encrypt its backups for [`RECIPIENT`].
    pub(crate) async fn use_recovery_key(&self) {
        if self.read("outrigger.yaml").contains(RECIPIENT) {
            return;
        }
        let with_key = format!("  mode: server\n  backup_recipients: [{RECIPIENT}]\n");
        self.edit(|text| text.replace("  mode: server\n", &with_key));
        assert_eq!(self.admin("POST", "/v1/reload", "").await.status, 200);
    }

    /// Saves a backup of this running server, and returns what the command has printed.
    pub(crate) async fn save_backup(&self, file: &str) -> String {
        self.use_recovery_key().await;
        self.succeed(&["raft", "snapshot", "save", file]).await
    }

    /// Runs `raft snapshot restore` with the key, and with more `options`.
    pub(crate) async fn restore_backup(&self, file: &str, options: &[&str]) -> Outcome {
        let key = key_for(file);
        self.run(&[&["raft", "snapshot", "restore", file, "--recovery-key", &key], options].concat()).await
    }

    /// Like [`Self::restore_backup`], which must succeed. Returns what the command has printed.
    pub(crate) async fn succeed_restoring(&self, file: &str, options: &[&str]) -> String {
        let outcome = self.restore_backup(file, options).await;
        assert_eq!(outcome.code, 0, "{}", outcome.text);
        outcome.text
    }
}
