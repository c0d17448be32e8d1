//! Reads the shared entries from files.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use serde_json::Value;

use super::ApplyArgs;
use crate::commands::shared::read;
use outrigger_config::{Document, parse_document};
use outrigger_console::{
    admin::printable_lines,
    exit,
    failure::{Failure, context},
};

/// Entries and rollout settings of all files.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct DesiredState {
    /// Values by key.
    pub(super) entries: BTreeMap<String, String>,
    /// The `rollout` section; null to update all sidecars at once.
    pub(super) rollout: Value,
}

/// Reads all files.
pub(super) fn read_desired(args: &ApplyArgs) -> Result<DesiredState, Failure> {
    let invalid = |reason: String| Failure::new(exit::INVALID, printable_lines(&reason).trim_end());
    let mut desired = DesiredState::default();
    for source in &args.file {
        let files = if source == "-" { Ok(vec![source.into()]) } else { list_files(Path::new(source)) };
        let files = files.map_err(context(format!("cannot read {source}")))?;
        if files.is_empty() && !args.allow_empty {
            return Err(context(format!("cannot read {source}"))(
                "the directory has no .yaml, .yml or .json file",
            ));
        }
        for file in files {
            let name = file.display().to_string();
            let text = read(&name)?;
            let document = parse_document(if name == "-" { "<stdin>" } else { &name }, &text);
            let Document { records, rollout } = document.map_err(invalid)?;
            if !rollout.is_null() && !std::mem::replace(&mut desired.rollout, rollout).is_null() {
                return Err(invalid(format!("{name}: duplicate `rollout`")));
            }
            for record in records {
                let key = record.key();
                let text = String::from_utf8_lossy(&record.text).into_owned();
                if desired.entries.insert(key.clone(), text).is_some() {
                    return Err(invalid(format!("{name}: duplicate entry `{key}`")));
                }
            }
        }
    }
    Ok(desired)
}

/// Returns the file itself, or the documents in the directory.
fn list_files(source: &Path) -> io::Result<Vec<PathBuf>> {
    if !fs::metadata(source)?.is_dir() {
        return Ok(vec![source.to_owned()]);
    }
    let mut files = Vec::new();
    for file in fs::read_dir(source)? {
        let path = file?.path();
        let is_hidden = path.file_name().is_some_and(|name| name.to_string_lossy().starts_with('.'));
        let is_document = path
            .extension()
            .is_some_and(|extension| ["yaml", "yml", "json"].iter().any(|one| extension == *one));
        if is_document && !is_hidden && !path.is_dir() {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}
