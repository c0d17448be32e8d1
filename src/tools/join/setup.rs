//! Writes the files of a new member: all or none, and never over those of another.
//!
//! The configuration comes last, and makes the machine a member. Until then a marker file is the lock, holds the secret of
//! the attempt, and tells the next run that the files beside it are only those of a run that was killed.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, ErrorKind, Read as _, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

use data_encoding::HEXLOWER;

use super::file::{AUTHORITY_KEY, ConfigFile, GOSSIP_KEY, IDENTITY, MESH, STORE, STORE_KEY};
use outrigger_authority::joining::Settings;
use outrigger_config::{Config, FileSource, ProcessEnvironment, Style};
use outrigger_console::{exit, failure::Failure, layout::Layout};
use outrigger_identity::{
    ca::{CaError, make_directory},
    random_bytes,
};
use outrigger_rt::files::{Existing, NO_FOLLOW, write_secret};

/// Name of the settings from which a sidecar without a file of its own writes one at each start.
pub(super) const SETTINGS: &str = "member.json";

/// Who sets up the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// `init` or `join`; the file then belongs to the user.
    Command,
    /// `run`; the file follows the variables.
    Variables,
}

impl Origin {
    pub(super) fn heading(self) -> &'static str {
        match self {
            Self::Command => {
                "Yours to change; most changes apply when you save. `outrigger check FILE` finds mistakes."
            }
            Self::Variables => {
                "Written anew at each start. To change a key, set it in the variable OUTRIGGER_SETTINGS."
            }
        }
    }
}

/// A machine that is being set up. Dropping it before [`Setup::finish`] removes what it has written.
pub(super) struct Setup {
    pub(super) layout: Layout,
    /// The same in each run until one has an outcome.
    pub(super) attempt: String,
    /// Whether a server may have counted the attempt, which the next run must then repeat.
    pub(super) may_be_counted: bool,
    marker: File,
    is_writing: bool,
    /// Directories that did not exist.
    created: Vec<PathBuf>,
}

impl Setup {
    pub(super) fn begin(layout: Layout) -> Result<Self, Failure> {
        // They would end a `${file:…}`.
        if layout
            .config
            .to_str()
            .is_none_or(|dir| dir.contains(|c: char| c.is_control() || "${}".contains(c)))
        {
            return Err(Failure::new(exit::USAGE, "the path of --dir must be text without `$`, `{` and `}`"));
        }
        let dirs = [&layout.config, &layout.state];
        let created = dirs
            .iter()
            .flat_map(|dir| dir.ancestors())
            .filter(|dir| !dir.exists())
            .map(PathBuf::from)
            .collect();
        for dir in dirs {
            make_directory(dir).map_err(|error| match error {
                CaError::File { source, .. } => file_failure(dir, &source),
                other => other.into(),
            })?;
        }
        let path = layout.state.join(MARKER);
        let failed = |error| file_failure(&path, &error);
        let mut marker = OpenOptions::new()
            .read(true)
            .append(true)
            .create(true)
            .mode(0o600)
            .custom_flags(NO_FOLLOW)
            .open(&path)
            .map_err(failed)?;
        marker.try_lock().map_err(|_| {
            Failure::new(exit::CONFLICT, "another `outrigger init` or `join` is running here")
                .with_hint("wait for it to end")
        })?;
        let mut earlier = String::new();
        marker.read_to_string(&mut earlier).map_err(failed)?;
        let attempt =
            earlier.get(..SECRET_LENGTH).map_or_else(new_secret, |attempt| Ok(attempt.to_owned()))?;
        let has_run = [layout.file(), layout.state.join(STORE), layout.state.join(MESH).join("lock")]
            .iter()
            .any(|path| path.exists());
        let is_writing = earlier.ends_with(WRITING) && !has_run;
        let mut setup =
            Self { layout, attempt, may_be_counted: !earlier.is_empty(), marker, is_writing, created };
        setup.undo();
        let file = setup.layout.file();
        if let Some(found) =
            [file].into_iter().chain(setup.outputs()).find(|path| path.symlink_metadata().is_ok())
        {
            return Err(in_the_way(&found, &setup.layout));
        }
        if earlier.len() < SECRET_LENGTH {
            setup.marker.set_len(0).map_err(failed)?;
            setup.mark(&setup.attempt.clone())?;
        }
        Ok(setup)
    }

    /// Must be called before the first file is written.
    pub(super) fn start_writing(&mut self) -> Result<(), Failure> {
        self.mark(WRITING)?;
        self.is_writing = true;
        Ok(())
    }

    /// Checks the configuration and writes it.
    pub(super) fn finish(mut self, file: &ConfigFile<'_>, origin: Origin) -> Result<(), Failure> {
        if origin == Origin::Variables {
            write_settings(&self.layout, file.settings, Existing::Keep)?;
        }
        write_configuration(file, origin, Existing::Keep)?;
        (self.is_writing, self.may_be_counted) = (false, false);
        Ok(())
    }

    fn mark(&mut self, text: &str) -> Result<(), Failure> {
        let written = self.marker.write_all(text.as_bytes()).and_then(|()| self.marker.sync_all());
        written.map_err(|error| file_failure(&self.layout.state.join(MARKER), &error))
    }

    /// All that a member has, apart from its configuration.
    fn outputs(&self) -> Vec<PathBuf> {
        let Self { layout, .. } = self;
        let secrets = [GOSSIP_KEY, STORE_KEY].map(|name| layout.config.join(name));
        let state = [AUTHORITY_KEY, IDENTITY, MESH, STORE, SETTINGS].map(|name| layout.state.join(name));
        [layout.operator_token(), layout.authority()].into_iter().chain(secrets).chain(state).collect()
    }

    /// What cannot be removed is reported by the next run, as being in the way.
    fn undo(&mut self) {
        if std::mem::take(&mut self.is_writing) {
            for path in self.outputs() {
                let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
            }
            let _ = self.marker.set_len(SECRET_LENGTH as u64);
        }
    }
}

impl Drop for Setup {
    fn drop(&mut self) {
        self.undo();
        if !self.may_be_counted {
            // A marker that stays does no harm, and only empty directories go.
            let _ = fs::remove_file(self.layout.state.join(MARKER));
            self.created.iter().for_each(|dir| drop(fs::remove_dir(dir)));
        }
    }
}

/// Writes the configuration if it is valid.
pub(super) fn write_configuration(
    file: &ConfigFile<'_>,
    origin: Origin,
    existing: Existing,
) -> Result<(), Failure> {
    let (path, text) = (file.layout.file(), file.text(origin.heading()));
    outrigger_config::parse(&path.to_string_lossy(), &text, &ProcessEnvironment).map_err(|findings| {
        let findings = findings.render_text(Style::Plain);
        Failure::new(
            exit::INVALID,
            format!("these options give an invalid configuration\n{}", findings.trim_end()),
        )
    })?;
    write_line(&path, text.trim_end(), existing)
}

/// Writes [`SETTINGS`].
pub(super) fn write_settings(
    layout: &Layout,
    settings: &Settings,
    existing: Existing,
) -> Result<(), Failure> {
    let text = serde_json::to_string_pretty(settings).map_err(Failure::failed)?;
    write_line(&layout.state.join(SETTINGS), &text, existing)
}

/// Reads the configuration of a member.
pub(super) fn read_configuration(path: &Path) -> Result<Config, Failure> {
    let text = FileSource::new(path).read().map_err(|error| match error.kind() {
        ErrorKind::NotFound => Failure::new(exit::NOT_FOUND, format!("there is no {}", path.display()))
            .with_hint("run this on a server of the mesh, with the --dir that it was set up with; `outrigger init` founds a mesh"),
        _ => file_failure(path, &error),
    })?;
    let loaded = outrigger_config::load(&text, &ProcessEnvironment).map(|(config, _)| config);
    loaded.map_err(|findings| Failure { code: exit::INVALID, text: findings.render_text(Style::Plain) })
}

/// Writes a file that only its owner can read.
pub(super) fn write_line(path: &Path, text: &str, existing: Existing) -> Result<(), Failure> {
    write_secret(path, format!("{text}\n").as_bytes(), existing).map_err(|error| file_failure(path, &error))
}

/// 32 random bytes in hexadecimal digits.
pub(super) fn new_secret() -> Result<String, Failure> {
    Ok(HEXLOWER.encode(&random_bytes::<32>().map_err(Failure::failed)?))
}

/// The error for a file of an earlier member.
pub(super) fn in_the_way(path: &Path, layout: &Layout) -> Failure {
    let Layout { config, state } = layout;
    let dirs = if config == state {
        config.display().to_string()
    } else {
        format!("{} and {}", config.display(), state.display())
    };
    let hint = format!(
        "if this machine is set up already, start its sidecar. For a second sidecar use --instance NAME. To begin \
         anew, stop the sidecar and empty {dirs}; on the only server, that deletes the mesh"
    );
    Failure::new(exit::CONFLICT, format!("{} already exists; nothing was changed", path.display()))
        .with_hint(&*hint)
}

fn file_failure(path: &Path, error: &io::Error) -> Failure {
    let hint = match error.kind() {
        ErrorKind::PermissionDenied => Some("run this as root, or use a directory of your own with --dir"),
        ErrorKind::ReadOnlyFilesystem => Some("mount a volume there, or choose another directory with --dir"),
        _ => None,
    };
    Failure::failed(format!("cannot use {}: {error}", path.display())).with_hint(hint)
}

const MARKER: &str = ".setup";
/// Follows the secret in the marker.
const WRITING: &str = " writing";
const SECRET_LENGTH: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(name: &str) -> Layout {
        Layout::below(&std::env::temp_dir().join(format!("outrigger-setup-{name}-{}", std::process::id())))
    }

    /// Leaves what a run leaves that is killed after its first file; returns its attempt.
    fn killed(layout: &Layout) -> String {
        let mut setup = Setup::begin(layout.clone()).unwrap();
        setup.start_writing().unwrap();
        fs::write(layout.config.join(GOSSIP_KEY), "key").unwrap();
        (setup.is_writing, setup.may_be_counted) = (false, true);
        setup.attempt.clone()
    }

    #[test]
    fn a_failed_setup_leaves_nothing_and_keeps_others_out_meanwhile() {
        let layout = layout("failed");
        let mut setup = Setup::begin(layout.clone()).unwrap();
        setup.start_writing().unwrap();
        fs::write(layout.config.join(GOSSIP_KEY), "key").unwrap();
        assert!(Setup::begin(layout.clone()).err().unwrap().text.contains("is running here"));
        drop(setup);
        assert!(!layout.config.exists());
    }

    #[test]
    fn a_killed_setup_is_repeated_as_the_same_attempt() {
        let layout = layout("killed");
        assert_eq!(killed(&layout), Setup::begin(layout.clone()).unwrap().attempt);
        assert!(!layout.config.join(GOSSIP_KEY).exists());
        fs::write(layout.config.join(GOSSIP_KEY), "the user's").unwrap();
        assert_eq!(Setup::begin(layout.clone()).err().unwrap().code, exit::CONFLICT);
        assert_eq!(fs::read(layout.config.join(GOSSIP_KEY)).unwrap(), b"the user's");
        fs::remove_dir_all(layout.config).unwrap();
    }

    #[test]
    fn the_files_of_a_sidecar_that_has_run_stay_whatever_the_marker_says() {
        let layout = layout("has-run");
        killed(&layout);
        fs::create_dir(layout.state.join(MESH)).unwrap();
        fs::write(layout.state.join(MESH).join("lock"), "").unwrap();
        assert_eq!(Setup::begin(layout.clone()).err().unwrap().code, exit::CONFLICT);
        assert!(layout.config.join(GOSSIP_KEY).exists());
        fs::remove_dir_all(layout.config).unwrap();
    }
}
