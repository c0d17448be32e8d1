//! Reads shared entries from files and directories, and shows findings about them where they were typed.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    fs, io,
    path::{Path, PathBuf},
};

use serde_json::{Map, Value, json};

use super::listing::{FileId, Listing, file_id, unreadable};
use outrigger_api::{shared::AppliedFiles, sidecar::ConfigFindings};
use outrigger_changes::check_rollout;
use outrigger_config::{FileSource, Findings, Record, SharedFile, Style, Text};
use outrigger_console::{admin::printable_lines, exit, failure::Failure, input::stdin_for_input};

/// How often a directory is read if it changes meanwhile.
const MAX_READS: usize = 3;

/// The content of the files that a command names.
#[derive(Debug, Default)]
pub(crate) struct SharedFiles {
    /// The files whose structure is valid.
    files: Vec<SharedFile>,
    /// Errors in the structure of files, and between files.
    errors: Vec<Findings>,
    /// Names of files within their directory, so that they do not depend on how it is reached.
    names: AppliedFiles,
    skipped: Vec<PathBuf>,
    /// The first directory without any file to read.
    empty_directory: Option<PathBuf>,
    seen: HashSet<FileId>,
}

impl SharedFiles {
    /// Reads files, directories, and standard input for `-`. A file that is reached in several ways counts once.
    ///
    /// # Errors
    /// If something cannot be read. Mistakes in the files are in [`Self::errors`].
    pub(crate) fn read(sources: &[impl AsRef<Path>]) -> Result<Self, Failure> {
        let mut all = Self::default();
        for source in sources.iter().map(AsRef::as_ref) {
            if source == Path::new("-") {
                all.add("-", &Text::read("<stdin>", stdin_for_input().lock()).map_err(unreadable(source))?);
                continue;
            }
            let metadata = fs::metadata(source).map_err(unreadable(source))?;
            if metadata.is_dir() {
                all.add_directory(source)?;
            } else if all.seen.insert(file_id(&metadata)) {
                let name = source.file_name().unwrap_or_default().to_string_lossy();
                all.add(&name, &FileSource::new(source).read().map_err(unreadable(source))?);
            }
        }
        Ok(all.checked())
    }

    /// Like [`Self::read`], for one file that has been read already.
    pub(crate) fn of(text: &Text) -> Self {
        let mut all = Self::default();
        all.add(text.name(), text);
        all.checked()
    }

    /// Returns the errors that were found without looking into the entries.
    pub(crate) fn errors(&self) -> &[Findings] {
        &self.errors
    }

    /// Fails if a directory has no file to read: it may not be mounted.
    pub(crate) fn ensure_no_empty_directory(&self) -> Result<(), Failure> {
        let reason = || io::Error::other("the directory has no .yaml, .yml or .json file");
        self.empty_directory.as_ref().map_or(Ok(()), |directory| Err(unreadable(directory)(reason())))
    }

    /// Returns the entries; of two with the same key, the first.
    pub(crate) fn records(&self) -> Vec<Record> {
        let mut keys = HashSet::new();
        self.files
            .iter()
            .flat_map(SharedFile::records)
            .filter(|one| keys.insert(one.key()))
            .cloned()
            .collect()
    }

    /// Moves findings about the stored texts of entries to the files that have them.
    pub(crate) fn locate(&self, stored: &[ConfigFindings]) -> Vec<Findings> {
        let has_findings = |file: &&SharedFile| stored.iter().any(|entry| file.has(&entry.file));
        let located = self.files.iter().filter(has_findings).map(|file| file.locate(stored));
        located.filter(|findings| !findings.is_empty()).collect()
    }

    /// Formats findings at their places in the files; `None` if there are none, or some concern other entries.
    pub(super) fn explain(&self, stored: &[ConfigFindings]) -> Option<String> {
        let is_own = |entry: &ConfigFindings| self.files.iter().any(|file| file.has(&entry.file));
        stored.iter().all(is_own).then(|| render(&self.locate(stored))).filter(|text| !text.is_empty())
    }

    /// Fails if there are [errors](Self::errors).
    pub(super) fn valid(self) -> Result<Self, Failure> {
        match self.errors.is_empty() {
            true => Ok(self),
            false => Err(Failure::new(
                exit::INVALID,
                format!("the files are invalid\n{}", render(&self.errors).trim_end()),
            )),
        }
    }

    /// Returns the section `rollout`, if a file has one.
    pub(super) fn rollout(&self) -> Option<Map<String, Value>> {
        self.files.iter().find_map(SharedFile::rollout)
    }

    /// Describes the files, so that the sidecar can tell a deletion from a skipped file. Reads the skipped files.
    pub(super) fn describe(&self) -> AppliedFiles {
        let keys: BTreeSet<String> = self.records().iter().map(Record::key).collect();
        let mut names = self.names.clone();
        names.empty.retain(|name| !self.names.read.contains(name));
        for path in &self.skipped {
            let text = FileSource::new(path).read().ok();
            let Some(file) = text.and_then(|text| SharedFile::read(&text).ok()) else {
                // Its name may tell that it stands for a file with entries, as `a.yaml.orig` does.
                let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
                if [".yaml", ".yml", ".json"].iter().any(|extension| name.contains(extension)) {
                    names.empty.insert(path.display().to_string());
                }
                continue;
            };
            let only_there = file.records().map(Record::key).filter(|key| !keys.contains(key));
            names.skipped.extend(only_there.map(|key| (key, file.name().to_owned())));
        }
        names
    }

    /// Kubernetes and git-sync replace a directory by one link. Files of two versions must not be applied together.
    fn add_directory(&mut self, root: &Path) -> Result<(), Failure> {
        let mut listing = Listing::of(root)?;
        for _ in 0..MAX_READS {
            let read = |path: &Path| FileSource::new(path).read().map_err(unreadable(path));
            let texts: Result<Vec<Text>, Failure> =
                listing.documents.iter().map(|file| read(&file.path)).collect();
            let before = std::mem::replace(&mut listing, Listing::of(root)?);
            if before.documents != listing.documents {
                continue;
            }
            if listing.documents.is_empty() {
                self.empty_directory.get_or_insert_with(|| root.to_owned());
            }
            for (file, text) in listing.documents.iter().zip(texts?) {
                if self.seen.insert(file.id) {
                    self.add(&file.path.strip_prefix(root).unwrap_or(&file.path).to_string_lossy(), &text);
                }
            }
            let name = |path: &PathBuf| format!("{}/", path.strip_prefix(root).unwrap_or(path).display());
            self.names.empty.extend(listing.empty.iter().map(name));
            self.skipped.extend(listing.skipped);
            return Ok(());
        }
        Err(unreadable(root)(io::Error::other("its files keep changing")))
    }

    fn add(&mut self, name: &str, text: &Text) {
        match SharedFile::read(text) {
            Ok(file) => {
                if file.is_blank() {
                    self.names.empty.insert(name.to_owned());
                } else if file.records().next().is_some() {
                    self.names.read.insert(name.to_owned());
                }
                self.files.push(file);
            }
            Err(findings) => self.errors.push(findings),
        }
    }

    /// Looks for keys that two files have, and for mistakes in `rollout`.
    fn checked(mut self) -> Self {
        let mut first_with = BTreeMap::new();
        for file in &self.files {
            let (settings, mut errors) = (file.rollout(), Vec::new());
            for key in file.records().map(Record::key).chain(settings.as_ref().map(|_| "rollout".to_owned()))
            {
                let first: &SharedFile = first_with.entry(key.clone()).or_insert(file);
                if !std::ptr::eq(first, file) {
                    errors.push(file.duplicate_error(&key, first));
                }
            }
            for (key, value) in settings.iter().flatten() {
                // One at a time, because the reason does not tell the key.
                errors.extend(
                    check_rollout(json!({ key: value })).err().map(|why| file.rollout_error(key, &why)),
                );
            }
            self.errors.extend(errors.into_iter().reduce(Findings::merge));
        }
        self
    }
}

fn render(all: &[Findings]) -> String {
    printable_lines(&all.iter().map(|findings| findings.render_text(Style::Plain)).collect::<String>())
}
