//! The units of systemd that keep the rules of a machine with `--capture`.

use std::{
    fs::{self, File, Permissions},
    io::{self, ErrorKind, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::Command,
};

use outrigger_rt::files::remove_if_exists;

pub const DIRECTORY: &str = "/etc/systemd/system";
pub const DROP_IN: &str = "outrigger.service.d/capture.conf";
/// The drop-in comes last, because it turns capture on.
const FILES: [(&str, &str); 3] = [
    ("outrigger-capture.service", include_str!("../../../examples/systemd/outrigger-capture.service")),
    ("outrigger-interfaces.service", include_str!("../../../examples/systemd/outrigger-interfaces.service")),
    (DROP_IN, include_str!("../../../examples/systemd/capture.conf")),
];

/// False while an image is built, although systemd is installed.
pub fn is_systemd_running() -> bool {
    Path::new("/run/systemd/system").exists()
}

/// Writes the files that do not exist. The others may have changes of the user.
///
/// # Errors
/// If a file cannot be written, or systemd does not load it.
pub fn install() -> io::Result<()> {
    write(Path::new(DIRECTORY))?;
    systemctl(&["daemon-reload"])
}

/// Stops the units, and deletes their files.
pub(super) fn remove() -> io::Result<()> {
    let units = Path::new(DIRECTORY);
    for (name, _) in FILES.into_iter().rev().filter(|(name, _)| units.join(name).exists()) {
        if name != DROP_IN {
            systemctl(&["stop", "--quiet", name])?;
        }
        remove_if_exists(&units.join(name))?;
    }
    // Fails if the user has other files there.
    let _ = fs::remove_dir(units.join("outrigger.service.d"));
    systemctl(&["daemon-reload"])
}

/// Does nothing unless systemd runs.
pub(super) fn systemctl(arguments: &[&str]) -> io::Result<()> {
    let is_done = !is_systemd_running() || Command::new("systemctl").args(arguments).status()?.success();
    if is_done {
        Ok(())
    } else {
        Err(io::Error::other(format!("`systemctl {}` has failed", arguments.join(" "))))
    }
}

fn write(units: &Path) -> io::Result<()> {
    let directory = units.join("outrigger.service.d");
    if !directory.exists() {
        fs::create_dir_all(&directory)?;
        fs::set_permissions(&directory, Permissions::from_mode(0o755))?;
    }
    for (name, text) in FILES {
        let mut file = match File::create_new(units.join(name)) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => continue,
            created => created?,
        };
        let written = file.write_all(text.as_bytes()).and_then(|()| file.sync_all());
        written.inspect_err(|_| drop(fs::remove_file(units.join(name))))?;
        file.set_permissions(Permissions::from_mode(0o644))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_units_are_installed_without_replacing_a_file_of_the_user() {
        let units = std::env::temp_dir().join(format!("outrigger-units-{}", std::process::id()));
        write(&units).unwrap();
        fs::write(units.join(DROP_IN), "changed").unwrap();
        write(&units).unwrap();
        let read = |name| fs::read_to_string(units.join(name)).unwrap();
        assert_eq!(FILES.map(|(name, _)| read(name)), [FILES[0].1, FILES[1].1, "changed"]);
        fs::remove_dir_all(units).unwrap();
    }
}
