//! The list of commands in `outrigger --help`, grouped by task. clap can only print one list.

use clap::Command;

/// Returns `program` with a help text that lists its commands under the headings of [`GROUPS`].
pub(super) fn grouped(program: Command) -> Command {
    let width = GROUPS.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or_default();
    let line = |name: &&str| {
        let about = program.find_subcommand(name).and_then(Command::get_about);
        format!("  {name:width$}  {}\n", about.map_or_else(|| ABOUT_HELP.to_owned(), ToString::to_string))
    };
    let group = |(heading, names): &(&str, &[&str])| {
        format!("{heading}:\n{}\n", names.iter().map(line).collect::<String>())
    };
    let groups: String = GROUPS.iter().map(group).collect();
    program.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{groups}Options:\n{{options}}\n\n{FIRST_STEPS}\n"
    ))
}

/// Headings with their commands, both in the order in which a new user needs them.
const GROUPS: [(&str, &[&str]); 5] = [
    ("Set up", &["demo", "init", "invite", "join", "run", "check", "inject", "iptables"]),
    ("Observe", &["status", "top", "tap", "explain", "members"]),
    ("Change", &["apply", "routes", "canary", "rollout", "policies", "ratelimits", "state", "drain"]),
    ("Secure", &["intentions", "operators", "token", "cert", "ca", "keyring"]),
    ("Advanced", &["kv", "raft", "idempotency", "schema", "completions", "man", "help"]),
];

/// clap adds the command `help` only when it parses, so its description cannot be looked up before.
const ABOUT_HELP: &str = "Print this message, or the help of a command";

const FIRST_STEPS: &str = "To see a mesh at work, run `outrigger demo`. Every command explains itself with --help.\n\
     The manual has a guide for each task: start at docs/README.md in the source or package.";

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::Cli;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let mut program = Cli::command();
        program.build();
        let visible = program.get_subcommands().filter(|command| !command.is_hide_set());
        let mut commands: Vec<_> = visible.map(Command::get_name).collect();
        let mut listed: Vec<_> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        commands.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, commands);
    }

    #[test]
    fn the_help_describes_each_command_below_its_heading() {
        let help = grouped(Cli::command()).render_help().to_string();
        assert!(
            help.contains("\n\nObserve:\n  status       Show the status of a running sidecar\n"),
            "{help}"
        );
        assert!(help.contains("\n\nOptions:\n  -h, --help "), "{help}");
        assert_eq!(help.matches(ABOUT_HELP).count(), 1, "{help}");
    }
}
