//! `outrigger iptables remove --purge`: undoes `--capture`.

use std::{fs, path::Path};

use super::{ToolArgs, apply, from_config, install, preview::SSH_COMMENT, record, units};
use outrigger_config::{ProcessEnvironment, Text, load_ports};
use outrigger_console::{
    exit,
    failure::{Failure, context},
    layout::Layout,
    output::note,
};
use outrigger_net::capture::REQUEST_FILE;
use outrigger_rt::files::{self, remove_if_exists};

/// The keys of `listeners` that `--capture` writes.
const KEYS: [&str; 4] = ["transparent:", "capture:", "preserve_source:", "dns:"];
/// Where distributions save the rules of a firewall for the next boot.
const SAVED_RULES: [&str; 6] = [
    "/etc/nftables.conf",
    "/etc/sysconfig/nftables.conf",
    "/etc/iptables/rules.v4",
    "/etc/iptables/rules.v6",
    "/etc/sysconfig/iptables",
    "/etc/sysconfig/ip6tables",
];

/// Returns the output of the command. After a failure, it can be run again.
///
/// # Errors
/// If the configuration, the units or the firewall cannot be changed.
pub(super) fn purge(tool: &ToolArgs, warnings: &mut Vec<String>) -> Result<String, Failure> {
    let file = record::Record::read()
        .and_then(|record| record.args.config)
        .unwrap_or_else(|| Layout::find(None).file());
    let has_units = file == Layout::system().file();
    let data_dir = from_config::read(&file)?.mesh.and_then(|mesh| mesh.data_dir);
    let edited = without_capture(&file)?;
    if has_units {
        units::remove().map_err(context("cannot remove the units of capture"))?;
    }
    let had_rules = install::remove(tool, &mut Vec::new())?;
    if let Some(text) = &edited {
        let written = files::replace_private(&file, text.as_bytes());
        written.map_err(context(format!("cannot write {}", file.display())))?;
    }
    let is_restarted = has_units && units::is_systemd_running();
    if had_rules || edited.is_some() {
        if is_restarted {
            note("restarting the sidecar, which first waits for its open connections");
            warnings
                .extend(units::systemctl(&["try-restart", "outrigger"]).err().map(|error| error.to_string()));
        } else {
            warnings.push("restart the sidecar, and stop `outrigger iptables watch`".to_owned());
        }
    }
    // The redirected connections have ended with the old sidecar, but callers of the new one would count as such.
    if is_restarted {
        apply::clear(tool.tool())?;
    }
    install::remove(tool, warnings)?;
    for saved in SAVED_RULES {
        if fs::read_to_string(saved)
            .is_ok_and(|rules| rules.contains("inet outrigger") || rules.contains(":OUTRIGGER_"))
        {
            warnings.push(format!(
                "{saved} has a copy of the rules; save it again, or the next boot brings them back"
            ));
        }
    }
    let deleted = data_dir.map_or(Ok(()), |directory| remove_if_exists(&directory.join(REQUEST_FILE)));
    deleted.and_then(|()| record::purge()).map_err(context("cannot delete the files of capture"))?;
    Ok("capture is off; names of the mesh no longer resolve, so you can undo what you have set up for them\n"
        .to_owned())
}

/// Returns the text of `file` without what `--capture` has written; `None` if it has none of that.
fn without_capture(file: &Path) -> Result<Option<String>, Failure> {
    let name = file.display().to_string();
    let text = fs::read_to_string(file).map_err(context(format!("cannot read {name}")))?;
    let edited = without_lines(&text);
    let loaded = Text::read(&name, edited.as_bytes())
        .ok()
        .and_then(|text| load_ports(&text, &ProcessEnvironment).ok());
    if loaded.is_none_or(|config| config.listeners.transparent) {
        return Err(Failure::new(exit::INVALID, format!("cannot take capture out of {name}; nothing was changed"))
            .with_hint("delete `transparent`, `capture`, `preserve_source` and `dns` from `listeners`, and run this command again"));
    }
    Ok((edited != text).then_some(edited))
}

fn without_lines(text: &str) -> String {
    let (mut kept, mut section) = (String::new(), "");
    for line in text.split_inclusive('\n') {
        if line.starts_with(char::is_alphabetic) {
            section = line;
        }
        let is_key =
            section.starts_with("listeners:") && KEYS.iter().any(|key| line.trim_start().starts_with(key));
        if !is_key && !line.trim_end().ends_with(SSH_COMMENT) {
            kept.push_str(line);
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_lines_of_capture_go() {
        let kept = "listeners:\r\n# mine\r\n  max_requests: 1\r\nservices:\r\n  dns:\r\n    dns: a.example\r\nmtls:\r\n";
        let text =
            kept.replace("# mine\r\n", "# mine\r\n  transparent: true\r\n  dns: 127.0.0.1:15053 # names\r\n");
        assert_eq!(without_lines(&format!("{text}  open_ports: [2222] {SSH_COMMENT}\r\n")), kept);
    }
}
