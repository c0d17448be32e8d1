//! What `--capture` needs besides the configuration: the units that keep the firewall rules and grant the capability, or
//! the commands that do this without systemd.

use std::{
    fs::{self, File, Permissions},
    io::{self, ErrorKind, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::Command,
};

use super::{file::DNS_PORT, machine::Machine};
use outrigger_console::output::note_text;

/// Installs the units if `machine` needs them, and returns the commands that start its sidecar. The machine is a member
/// by now, so a failure is only a warning.
pub(super) fn prepare_start(machine: &Machine) -> String {
    let (units, is_running) = (Path::new(UNITS), Path::new("/run/systemd/system").exists());
    if !machine.capture {
        if machine.dir.is_none() && units.join(DROP_IN).exists() {
            note_text(&format!(
                "warning: {UNITS}/{DROP_IN} redirects connections, but this sidecar is set up without --capture\n  \
                 help: remove that file, then run `systemctl daemon-reload` and `outrigger iptables remove`\n"
            ));
        }
        return machine.start_command();
    }
    // While an image is built, systemd is installed but does not run.
    let has_unit =
        [UNITS, "/lib/systemd/system"].iter().any(|dir| Path::new(dir).join("outrigger.service").exists());
    let mut start = manual_start(machine);
    if machine.dir.is_none() && (is_running || has_unit) {
        match install(units).and_then(|()| if is_running { reload_systemd() } else { Ok(()) }) {
            Ok(()) => "systemctl enable --now outrigger".clone_into(&mut start),
            Err(error) => note_text(&format!("warning: cannot install {UNITS}/{DROP_IN}: {error}\n")),
        }
    }
    let port = machine.port(DNS_PORT);
    format!(
        "{start}\nresolve names:  send the DNS queries for `mesh` to 127.0.0.1:{port}; see the guide \"Capture\""
    )
}

/// Writes the files that do not exist. The others may have changes of the user.
fn install(units: &Path) -> io::Result<()> {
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

/// Otherwise `systemctl start` would use the unit as it was loaded before, and redirect nothing.
fn reload_systemd() -> io::Result<()> {
    let is_done = Command::new("systemctl").arg("daemon-reload").status()?.success();
    if is_done { Ok(()) } else { Err(io::Error::other("`systemctl daemon-reload` has failed")) }
}

/// The commands for root, one on each line.
fn manual_start(machine: &Machine) -> String {
    let layout = machine.layout();
    let quoted = |path: &Path| {
        let text = path.display().to_string();
        let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
        if is_plain { text } else { format!("'{}'", text.replace('\'', "'\\''")) }
    };
    let (mut directories, file) =
        (vec![quoted(&layout.config), quoted(&layout.state)], quoted(&layout.file()));
    directories.dedup();
    [
        "id outrigger || useradd --system --user-group outrigger".to_owned(),
        // The sidecar must not be able to read the token.
        format!("find {} ! -name operator.token -exec chown -h outrigger: {{}} +", directories.join(" ")),
        format!("outrigger iptables apply -c {file} --uid outrigger # again after each boot"),
        "outrigger iptables watch >/dev/null 2>&1 &".to_owned(),
        "setpriv --reuid outrigger --regid outrigger --clear-groups --inh-caps +net_raw --ambient-caps +net_raw \\".to_owned(),
        format!("  outrigger run -c {file}"),
    ]
    .join("\n                ")
}

const UNITS: &str = "/etc/systemd/system";
const DROP_IN: &str = "outrigger.service.d/capture.conf";
/// The drop-in comes last, because it turns capture on.
const FILES: [(&str, &str); 3] = [
    ("outrigger-capture.service", include_str!("../../../examples/systemd/outrigger-capture.service")),
    ("outrigger-interfaces.service", include_str!("../../../examples/systemd/outrigger-interfaces.service")),
    (DROP_IN, include_str!("../../../examples/systemd/capture.conf")),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_units_are_installed_without_replacing_a_file_of_the_user() {
        let units = std::env::temp_dir().join(format!("outrigger-units-{}", std::process::id()));
        install(&units).unwrap();
        fs::write(units.join(DROP_IN), "changed").unwrap();
        install(&units).unwrap();
        let read = |name| fs::read_to_string(units.join(name)).unwrap();
        assert_eq!(FILES.map(|(name, _)| read(name)), [FILES[0].1, FILES[1].1, "changed"]);
        fs::remove_dir_all(units).unwrap();
    }
}
