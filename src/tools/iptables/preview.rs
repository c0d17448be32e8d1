//! What capture will change on this machine, for `init --capture` and `join --capture`.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    path::{Path, PathBuf},
};

use super::{
    RuleArgs, from_config::desired_rules, others::Others, rules::SSH, sockets::Sockets, tools::run_words,
    users::User,
};

/// Marks the line of the configuration that keeps SSH open.
pub const SSH_COMMENT: &str = "# SSH needs no sidecar";

/// The ports other than 22 at which this machine offers SSH, or will once its server has started.
pub fn ssh_ports() -> BTreeSet<u16> {
    let (sockets, processes) = (Sockets::read(), processes_by_socket());
    let of_root = sockets.public_listeners().filter(|socket| socket.owner == User(0));
    let running =
        of_root.filter(|socket| processes.get(&socket.inode).is_some_and(|process| is_ssh_server(process)));
    let mut ports: BTreeSet<u16> = running.map(|socket| socket.port).collect();
    for unit in ["ssh.socket", "sshd.socket"] {
        let shown =
            run_words("systemctl", &format!("show --property=Listen,ActiveState {unit}")).unwrap_or_default();
        if shown.contains("ActiveState=active") {
            ports.extend(ports_after("Listen=", &shown));
        }
    }
    if ports.is_empty() {
        // Before its first start, the server lacks what `-T` checks. Older versions have no `-G`.
        let settings = run_words("sshd", "-G").or_else(|_| run_words("sshd", "-T")).unwrap_or_default();
        ports.extend(ports_after("listenaddress ", &settings));
    }
    ports.remove(&SSH);
    ports
}

/// Returns the tools that capture needs and this machine lacks, with their packages.
pub fn missing_tools() -> Vec<&'static str> {
    // The units run as root, whose path has these.
    let path = env::var_os("PATH").unwrap_or_default();
    let folders: Vec<PathBuf> = env::split_paths(&path).chain(["/usr/sbin".into(), "/sbin".into()]).collect();
    let has = |tool: &str| folders.iter().any(|folder| folder.join(tool).is_file());
    let needs = [
        (has("nft") || has("iptables-restore"), "`nft` (package nftables)"),
        (has("ip"), "`ip` (package iproute2 or iproute)"),
    ];
    needs.into_iter().filter(|(is_met, _)| !is_met).map(|(_, tool)| tool).collect()
}

/// Returns the listening ports that the rules for `file` close, each with its program, and the warnings that `apply` would print.
pub fn closed_ports(file: &Path) -> (Vec<String>, Vec<String>) {
    let mut warnings = Vec::new();
    let args = RuleArgs { config: Some(file.to_owned()), ..RuleArgs::default() };
    let rules = match desired_rules(&args, &mut warnings) {
        Ok(rules) => rules,
        Err(failure) => return (Vec::new(), vec![format!("the rules cannot be written: {}", failure.text)]),
    };
    let (sockets, processes) = (Sockets::read(), processes_by_socket());
    let mut closed = BTreeMap::new();
    for socket in sockets.public_listeners().filter(|socket| rules.takes_inbound(socket.port)) {
        let program =
            processes.get(&socket.inode).map(|process| format!(" ({})", name(process).escape_debug()));
        closed.insert(socket.port, format!("{}{}", socket.port, program.unwrap_or_default()));
    }
    let others = Others::read();
    let suspected: BTreeSet<u16> = closed
        .keys()
        .copied()
        .chain(rules.app_port)
        .filter(|port| others.untracked_ports().contains(port))
        .collect();
    if let Some(rule) = others.suspect(&suspected).filter(|_| !suspected.is_empty()) {
        warnings.push(format!(
            "the rule `{rule}` may close a port to members, too: only tracked connections can be redirected"
        ));
    }
    (closed.into_values().collect(), warnings)
}

/// Reads the ports of lines such as `Listen=[::]:22 (Stream)`.
fn ports_after<'a>(prefix: &'a str, text: &'a str) -> impl Iterator<Item = u16> {
    text.lines().filter_map(move |line| {
        line.strip_prefix(prefix)?.split(' ').next()?.rsplit(':').next()?.parse().ok()
    })
}

/// The process of a session has the same name, and listens on the ports that its user forwards.
fn is_ssh_server(process: &Path) -> bool {
    let title = fs::read_to_string(process.join("cmdline")).unwrap_or_default();
    matches!(&*name(process), "sshd" | "dropbear")
        && (!title.starts_with("sshd: ") || title.contains("[listener]"))
}

fn name(process: &Path) -> String {
    fs::read_to_string(process.join("comm")).unwrap_or_default().trim().to_owned()
}

/// The directory in /proc of a process that has each socket, by the inode of that socket.
fn processes_by_socket() -> BTreeMap<u64, PathBuf> {
    let entries = |directory: PathBuf| {
        fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
    };
    let inode =
        |link| fs::read_link(link).ok()?.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok();
    let mut found = BTreeMap::new();
    for process in entries("/proc".into()) {
        for socket in entries(process.join("fd")).filter_map(inode) {
            found.entry(socket).or_insert_with(|| process.clone());
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ports_of_a_socket_unit_are_read() {
        let shown =
            "Listen=[::]:2222 (Stream)\nListen=10.0.0.1:22 (Stream)\nListen=/run/ssh (Stream)\nBacklog=128\n";
        assert_eq!(ports_after("Listen=", shown).collect::<Vec<_>>(), [2222, 22]);
    }
}
