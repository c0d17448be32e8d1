//! What `--capture` does besides the configuration: it says what will change, and installs the units that keep the firewall
//! rules and grant the capability, or prints the commands that do this without systemd.

use std::{collections::BTreeSet, path::Path};

use super::{exposure::exposure_warning, file::DNS_PORT, machine::Machine, setup::read_configuration};
use outrigger_console::{failure::Failure, output::note_text};
use outrigger_iptables::{
    preview,
    units::{self, DIRECTORY as UNITS, DROP_IN},
};
use outrigger_types::EndpointAddress;

/// Installs the units if `machine` needs them, and returns the commands that start its sidecar. The machine is a member
/// by now, so a failure is only a warning.
pub(super) fn prepare_start(machine: &Machine) -> String {
    if !machine.capture {
        if machine.dir.is_none() && Path::new(UNITS).join(DROP_IN).exists() {
            note_text(&format!(
                "warning: {UNITS}/{DROP_IN} redirects connections, but this sidecar is set up without --capture\n  \
                 help: run `outrigger iptables remove --purge`\n"
            ));
        }
        return machine.start_command();
    }
    // While an image is built, systemd is installed but does not run.
    let has_unit =
        [UNITS, "/lib/systemd/system"].iter().any(|dir| Path::new(dir).join("outrigger.service").exists());
    let mut start = manual_start(machine);
    if machine.dir.is_none() && (units::is_systemd_running() || has_unit) {
        match units::install() {
            Ok(()) => "systemctl enable --now outrigger".clone_into(&mut start),
            Err(error) => note_text(&format!("warning: cannot install {UNITS}/{DROP_IN}: {error}\n")),
        }
    }
    let port = machine.port(DNS_PORT);
    format!(
        "{start}\nresolve names:  send the DNS queries for `mesh` to 127.0.0.1:{port}; see the guide \"Capture\""
    )
}

/// Checks that the firewall's rules can be written, before an invitation is used up.
///
/// # Errors
/// If a tool is missing.
pub(super) fn check_tools(machine: &Machine) -> Result<(), Failure> {
    let missing = if machine.capture { preview::missing_tools() } else { Vec::new() };
    if missing.is_empty() {
        return Ok(());
    }
    Err(Failure::failed(format!("--capture needs {}; nothing was changed", missing.join(" and ")))
        .with_hint("install what is missing, and run this command again"))
}

/// Returns `machine` with what `init` and `join` find out about it for `--capture`.
pub(super) fn inspected(machine: &Machine) -> Machine {
    let mut ssh_ports = if machine.capture { preview::ssh_ports() } else { BTreeSet::new() };
    ssh_ports.retain(|port| !matches!(machine.app, Some(EndpointAddress::Tcp(app)) if app.port() == *port));
    Machine { ssh_ports, has_watch: machine.capture, ..machine.clone() }
}

/// Prints the warnings about open ports and other firewalls, and returns the lines that say which ports the start will close.
pub(super) fn consequences(machine: &Machine) -> String {
    if !machine.capture {
        if let Some(warning) =
            read_configuration(&machine.layout().file()).ok().as_ref().and_then(exposure_warning)
        {
            note_text(&format!("warning: {warning}\n"));
        }
        return String::new();
    }
    let (closed, warnings) = preview::closed_ports(&machine.layout().file());
    warnings.iter().for_each(|warning| note_text(&format!("warning: {warning}\n")));
    if machine.app.is_none() {
        return "closes:         no port, because there is no --app\n".to_owned();
    }
    let closed = if closed.is_empty() { "no port that listens now".to_owned() } else { closed.join(", ") };
    let ssh: Vec<String> = [22].iter().chain(&machine.ssh_ports).map(u16::to_string).collect();
    format!(
        "closes:         {closed}\n                \
         from the start on, only members reach this machine's TCP ports; its own containers are no members\n\
         stays open:     SSH ({}), DNS, 7946-7947, 15000-15020, and what you add to `mtls.open_ports`\n\
         not verified:   the rules come with the start; `outrigger status` then shows what test connections find\n",
        ssh.join(", ")
    )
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
