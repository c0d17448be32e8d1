//! The directory in which a sidecar stores its identity across restarts: certificate, key, trust bundle and revocation
//! lists, which change together. Each set has a directory of its own, and the link `current` points to the active one,
//! so that a crash cannot combine a key with another certificate.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use super::{
    FileError, IdentityFiles, PemFiles,
    ca::{self, CaError, Mode},
};

/// The directory, which need not exist yet.
#[derive(Clone, Debug)]
pub struct CertificateDir(PathBuf);

impl CertificateDir {
    /// Uses `directory`.
    pub fn new(directory: &Path) -> Self {
        Self(directory.to_owned())
    }

    /// Reads the stored identity; `None` if there is none yet. Blocks.
    ///
    /// # Errors
    /// The first file that cannot be read.
    pub fn read(&self) -> Result<Option<PemFiles>, FileError> {
        let current = self.0.join(CURRENT);
        if !current.exists() {
            return Ok(None);
        }
        let files = IdentityFiles {
            cert: current.join(CERTIFICATE),
            key: current.join(KEY),
            ca: current.join(ROOTS),
            crl: Some(current.join(CRLS)),
        };
        files.read().map(Some)
    }

    /// Replaces the stored identity as a whole. Blocks.
    ///
    /// # Errors
    /// [`CaError::File`]; the previous identity remains stored.
    pub fn write(&self, files: &PemFiles) -> Result<(), CaError> {
        ca::make_directory(&self.0)?;
        let sets: Vec<(u64, String)> = ca::names_in(&self.0)?
            .into_iter()
            .filter_map(|name| Some((name.strip_prefix(SET_PREFIX)?.parse().ok()?, name)))
            .collect();
        let number = sets.iter().map(|(number, _)| *number).max().unwrap_or(0).saturating_add(1);
        let name = format!("{SET_PREFIX}{number}");
        let set = self.0.join(&name);
        if let Err(error) = write_set(&set, files) {
            // On a full disk, each attempt would leave another part of a set.
            let _ = fs::remove_dir_all(&set);
            return Err(error);
        }
        let current = self.0.join(CURRENT);
        self.update_link(&current, &name).map_err(|source| ca::file_error("write", &current, source))?;
        for (_, old) in sets {
            // No longer needed. If this fails, the next write tries again.
            let _ = fs::remove_dir_all(self.0.join(old));
        }
        Ok(())
    }

    /// Returns the link that [`Self::write`] replaces.
    pub fn link(&self) -> PathBuf {
        self.0.join(CURRENT)
    }

    fn update_link(&self, current: &Path, name: &str) -> io::Result<()> {
        let temp_path = self.0.join(".current.draft");
        ca::remove_if_exists(&temp_path)?;
        symlink(name, &temp_path)?;
        fs::rename(&temp_path, current)?;
        File::open(&self.0)?.sync_all()
    }
}

fn write_set(set: &Path, files: &PemFiles) -> Result<(), CaError> {
    ca::make_directory(set)?;
    ca::write(&set.join(KEY), &files.key, Mode::Private)?;
    ca::write(&set.join(CERTIFICATE), &files.chain, Mode::Public)?;
    ca::write(&set.join(ROOTS), &files.roots, Mode::Public)?;
    ca::write(&set.join(CRLS), &files.crls, Mode::Public)
}

const CURRENT: &str = "current";
const SET_PREFIX: &str = "set-";
const CERTIFICATE: &str = "tls.crt";
const KEY: &str = "tls.key";
const ROOTS: &str = "ca.crt";
const CRLS: &str = "crl.pem";

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn certificate_files_are_replaced_atomically_and_leave_no_old_key() {
        let temp_dir = std::env::temp_dir().join(format!("outrigger-kept-{}", std::process::id()));
        let cert_dir = CertificateDir::new(&temp_dir.join("identity"));
        assert!(cert_dir.read().unwrap().is_none());
        let files = |text: &str| {
            let part = |name: &str| format!("{name} {text}").into_bytes();
            PemFiles {
                chain: part("chain"),
                key: part("key"),
                roots: part("roots"),
                crls: part("lists"),
                federated: Vec::new(),
            }
        };
        for text in ["first", "second", "third"] {
            cert_dir.write(&files(text)).unwrap();
            assert!(cert_dir.read().unwrap() == Some(files(text)));
        }
        let mut names: Vec<_> = fs::read_dir(temp_dir.join("identity"))
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        assert_eq!(names, ["current", "set-3"]);
        let key = fs::metadata(temp_dir.join("identity/current/tls.key")).unwrap();
        assert_eq!(key.permissions().mode() & 0o777, 0o600);
        fs::remove_dir_all(temp_dir).unwrap();
    }
}
