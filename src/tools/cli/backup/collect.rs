//! Reads the files of a running server for a backup. Follows no link: root may run this, and the sidecar's user can write there.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fs::{self, Metadata, OpenOptions},
    io::{self, ErrorKind, Read as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use super::{
    format::{
        ANY_VERSION, CONFIGURATION, Content, ENVIRONMENT, Entry, OPERATOR_TOKEN, Root, ServerFiles, is_name,
        locate,
    },
    owner::{Owner, user_name},
};
use outrigger_backup::ENCRYPTED;
use outrigger_config::{self as config, Config, Environment, FileSource, ProcessEnvironment};
use outrigger_console::{input::read_bounded, layout::Layout};
use outrigger_identity::IdentitySource;
use outrigger_membership as membership;
use outrigger_rt::files::NO_FOLLOW;
use outrigger_store::StoreMode;

/// The files of a server.
pub(crate) struct Collected {
    pub(crate) server: ServerFiles,
    /// What the server needs, but a backup cannot hold.
    pub(crate) missing: BTreeSet<PathBuf>,
    /// Other things in its directories that a backup cannot hold, such as the leftovers of an editor.
    pub(crate) skipped: BTreeSet<PathBuf>,
    /// Its `store.data_dir`.
    pub(crate) store_directory: PathBuf,
}

/// Why there are no files for a backup.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CollectError {
    #[error("the files of the server are not in {}", .0.display())]
    Elsewhere(PathBuf),
    #[error("{} is invalid in this shell; see `outrigger check`", .0.display())]
    Invalid(PathBuf),
    #[error("{} is not a directory below those of the sidecar", .0.display())]
    Outside(PathBuf),
    #[error("cannot read {}: {source}", .path.display())]
    Unreadable { path: PathBuf, source: io::Error },
}

/// Returns the files in `layout`, if they are those of the server `id`. Blocks.
pub(crate) fn collect(layout: &Layout, id: u64) -> Result<Collected, CollectError> {
    let elsewhere = || CollectError::Elsewhere(layout.config.clone());
    let text = FileSource::new(layout.file()).read().map_err(|source| match source.kind() {
        ErrorKind::NotFound => elsewhere(),
        _ => CollectError::Unreadable { path: layout.file(), source },
    })?;
    let substituted = SubstitutedFiles::default();
    let (config, _) = config::load(&text, &substituted).map_err(|_| CollectError::Invalid(layout.file()))?;
    let mesh_dir = config.mesh.as_ref().and_then(|mesh| mesh.data_dir.as_deref()).ok_or_else(elsewhere)?;
    let store_dir =
        config.store.as_ref().and_then(|store| store.data_dir.as_deref()).ok_or_else(elsewhere)?;
    let unreadable = |source| CollectError::Unreadable { path: mesh_dir.to_owned(), source };
    let stored_id = membership::stored_id(mesh_dir).map_err(|error| unreadable(io::Error::other(error)))?;
    if stored_id.is_none_or(|stored| stored.0 != id) {
        return Err(elsewhere());
    }
    for dir in [mesh_dir, store_dir] {
        if locate(layout, dir).is_none() || dir.is_symlink() {
            return Err(CollectError::Outside(dir.to_owned()));
        }
    }
    let owner = Owner::of(&fs::metadata(mesh_dir).map_err(unreadable)?);
    let mut needed = substituted.0.into_inner();
    needed.retain(|path| !OF_EACH_MACHINE.iter().any(|own| path.starts_with(own)));
    needed.extend(named_paths(layout, &config));
    needed.push(mesh_dir.to_owned());
    let mut reader = Reader { layout, store_dir, owner, entries: BTreeMap::new(), omitted: BTreeSet::new() };
    for (root, name) in reader.first_names(&needed)? {
        reader.read_at_rest(root, &name)?;
    }
    let server = ServerFiles {
        node: config.node().to_string(),
        id,
        config_dir: layout.config.clone(),
        state_dir: layout.state.clone(),
        user: user_name(owner.uid),
        uid: owner.uid,
        gid: owner.gid,
        entries: reader.entries.into_values().collect(),
    };

    let is_needed =
        |path: &PathBuf| needed.iter().any(|needed| needed.starts_with(path) || path.starts_with(needed));
    let (missing, skipped) = reader.omitted.into_iter().partition(is_needed);
    Ok(Collected { server, missing, skipped, store_directory: store_dir.to_owned() })
}

/// Returns the `store.data_dir` of the server in `layout`, if there is one that this user can see. Blocks.
pub(crate) fn store_directory(layout: &Layout) -> Option<PathBuf> {
    let text = FileSource::new(layout.file()).read().ok()?;
    let directory = match config::load(&text, &ProcessEnvironment) {
        Ok((config, _)) => config.store.filter(|store| store.mode == StoreMode::Server)?.data_dir?,
        // That may be the very failure that is to be recorded. `init` and `join` choose this place.
        Err(_) => layout.state.join("store"),
    };
    directory.is_dir().then_some(directory)
}

/// The usual files of a server, and those that its configuration names for certificates.
fn named_paths(layout: &Layout, config: &Config) -> Vec<PathBuf> {
    let mut paths = vec![layout.file(), layout.operator_token(), layout.authority()];
    paths.extend(["ca.key", "member.json", ENVIRONMENT].map(|name| layout.state.join(name)));
    let Some(identity) = &config.identity else { return paths };
    paths.extend(identity.federated.iter().map(|(_, roots)| roots.clone()));
    match &identity.source {
        IdentitySource::Builtin(builtin) => {
            paths.push(builtin.dir.clone());
            paths.extend(
                builtin.authority.iter().flat_map(|hosted| [hosted.dir.clone(), hosted.key_file.clone()]),
            );
        }
        IdentitySource::Files(files) => {
            paths.extend([&files.cert, &files.key, &files.ca].into_iter().chain(&files.crl).cloned());
        }
        IdentitySource::Agent(_) => {}
    }
    paths
}

/// Notes the files that a configuration reads.
#[derive(Default)]
struct SubstitutedFiles(RefCell<Vec<PathBuf>>);

impl Environment for SubstitutedFiles {
    fn variable(&self, name: &str) -> Option<String> {
        ProcessEnvironment.variable(name)
    }

    fn file(&self, path: &Path) -> io::Result<String> {
        self.0.borrow_mut().push(path.to_owned());
        ProcessEnvironment.file(path)
    }

    fn public_file(&self, path: &Path) -> io::Result<String> {
        self.0.borrow_mut().push(path.to_owned());
        ProcessEnvironment.public_file(path)
    }
}

/// Entries by their place. This order has each directory before its content.
type Entries = BTreeMap<(Root, String), Entry>;

struct Reader<'a> {
    layout: &'a Layout,
    store_dir: &'a Path,
    owner: Owner,
    entries: Entries,
    omitted: BTreeSet<PathBuf>,
}

impl Reader<'_> {
    /// Returns what to copy from the top of the directories: all that leads to `needed`, and a separate directory of the
    /// configuration as a whole.
    fn first_names(&mut self, needed: &[PathBuf]) -> Result<BTreeSet<(Root, String)>, CollectError> {
        let Layout { config, state } = self.layout;
        let mut names = BTreeSet::new();
        for path in needed.iter().filter(|path| path.symlink_metadata().is_ok()) {
            match locate(self.layout, path) {
                Some((_, name)) if config == state && [CONFIGURATION, OPERATOR_TOKEN].contains(&&*name) => {
                    names.insert((Root::Config, name))
                }
                Some(found) => names.insert(found),
                None => self.omitted.insert(path.clone()),
            };
        }
        if config != state {
            let all = self
                .names_in(config)
                .map_err(|source| CollectError::Unreadable { path: config.clone(), source })?;
            names.extend(all.into_iter().map(|name| (Root::Config, name)));
        }
        Ok(names)
    }

    /// Reads a file or a tree until two passes agree. The result is then a state that the disk had at one moment, which the
    /// sidecar can start from as after a crash.
    fn read_at_rest(&mut self, root: Root, name: &str) -> Result<(), CollectError> {
        let unreadable =
            |source| CollectError::Unreadable { path: root.within(self.layout).join(name), source };
        let mut previous = None;
        for _ in 0..MAX_PASSES {
            let mut pass = Entries::new();
            match self.read(root, name, &mut pass) {
                Ok(()) if previous.as_ref() == Some(&pass) => {
                    self.entries.extend(pass);
                    return Ok(());
                }
                Ok(()) => previous = Some(pass),
                Err(error) if error.kind() == ErrorKind::NotFound => previous = None,
                Err(error) => return Err(unreadable(error)),
            }
        }
        Err(unreadable(io::Error::other("it keeps changing")))
    }

    fn read(&mut self, root: Root, name: &str, entries: &mut Entries) -> io::Result<()> {
        let path = root.within(self.layout).join(name);
        let metadata = path.symlink_metadata()?;
        if path == self.store_dir || is_other_backup(&path, &metadata)? {
            return Ok(());
        }
        let Some(content) = content(&path, name, &metadata)? else {
            self.omitted.insert(path);
            return Ok(());
        };
        if content == Content::Directory {
            for child in self.names_in(&path)? {
                self.read(root, &format!("{name}/{child}"), entries)?;
            }
        }
        // After a restore, its group is that of the sidecar.
        let hidden = if metadata.gid() == self.owner.gid { 0 } else { GROUP };
        let entry = Entry {
            root,
            path: name.to_owned(),
            mode: metadata.mode() & 0o777 & !hidden,
            is_sidecars: metadata.uid() == self.owner.uid && name != OPERATOR_TOKEN,
            content,
        };
        entries.insert((root, name.to_owned()), entry);
        Ok(())
    }

    /// Lists a directory, without locks and files that are being written.
    fn names_in(&mut self, directory: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            match entry.file_name().into_string() {
                Ok(name) if name == "lock" || name == "lost+found" || name.ends_with(".draft") => {}
                Ok(name) if is_name(&name) => names.push(name),
                Ok(_) | Err(_) => drop(self.omitted.insert(entry.path())),
            }
        }
        Ok(names)
    }
}

/// Returns `None` for what a backup cannot hold. The target of a link at the top may not be among the files.
fn content(path: &Path, name: &str, metadata: &Metadata) -> io::Result<Option<Content>> {
    if metadata.is_dir() {
        return Ok(Some(Content::Directory));
    }
    if metadata.is_symlink() {
        let target = fs::read_link(path)?.into_os_string().into_string().ok();
        return Ok(target.filter(|target| is_name(target) && name.contains('/')).map(Content::Link));
    }
    if !metadata.is_file() || metadata.len() > MAX_FILE {
        return Ok(None);
    }
    Ok(Some(Content::File(read_bounded(open(path)?, MAX_FILE)?)))
}

/// Each backup would otherwise contain all earlier ones that were saved beside the configuration.
fn is_other_backup(path: &Path, metadata: &Metadata) -> io::Result<bool> {
    if !metadata.is_file() {
        return Ok(false);
    }
    let mut start = Vec::new();
    open(path)?.take(ENCRYPTED.len() as u64).read_to_end(&mut start)?;
    Ok([ENCRYPTED, ANY_VERSION, b"outrigger store "].iter().any(|known| start.starts_with(known)))
}

fn open(path: &Path) -> io::Result<fs::File> {
    OpenOptions::new().read(true).custom_flags(NO_FOLLOW).open(path)
}

/// A configuration may read the name of its machine there. The machine of a restore has its own.
const OF_EACH_MACHINE: [&str; 4] = ["/proc", "/sys", "/etc/hostname", "/etc/machine-id"];
/// A pass takes milliseconds, and a busy authority changes a few times a second.
const MAX_PASSES: usize = 100;
/// More than the largest state of an authority.
const MAX_FILE: u64 = 256 << 20;
const GROUP: u32 = 0o070;
