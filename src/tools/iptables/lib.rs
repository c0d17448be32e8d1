//! `outrigger iptables`: firewall rules that redirect the connections of an unmodified application through the sidecar.
//! from_config.rs decides what to redirect, rules.rs creates the rules, change.rs and apply.rs install them, and watch.rs
//! keeps them in force. proof.rs tries them, and node.rs brings them to pods without privileges.

#![expect(missing_docs, reason = "clap would show a doc comment as help")]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

mod apply;
mod arrival;
mod change;
mod events;
mod extra;
mod from_config;
mod guards;
mod hosts;
mod install;
pub mod listing;
mod missed_rules;
mod networks;
pub mod node;
mod others;
mod parse;
mod ports;
mod preserve;
pub mod preview;
mod proof;
mod purge;
mod record;
mod routes;
mod rules;
mod sockets;
mod status;
mod tailscale;
mod tools;
pub mod units;
mod users;
mod watch;

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use self::{
    apply::{ChangeError, Ipv6},
    change::{Chains, FirewallRules},
    from_config::desired_rules,
    networks::{Family, Network},
    ports::{InboundPorts, Ports},
    rules::RedirectRules,
    tools::{FirewallBackend, Flavor, Tool},
    users::User,
};
use outrigger_console::{
    failure::{Failure, ensure},
    output::{Output, note, print_text},
};

/// Redirect the connections of an unmodified application through the sidecar
#[derive(clap::Subcommand, Debug)]
#[command(
    after_help = "The sidecar needs `listeners: { transparent: true }` and must run as the user of --uid, which no\n\
                  other process may use. Only TCP is redirected. Left out by default: connections from that user,\n\
                  loopback, link-local addresses (metadata services), SSH (22), outbound DNS (53), and the sidecar's own\n\
                  ports (15000-15020, 7946-7947 and those of the configuration).\n\n\
                  `apply` and `remove` change all rules or none, for both IP versions. Open connections are not\n\
                  interrupted.\n\n\
                  Exit codes: 0 success, 1 cannot read or change the firewall, 2 usage error, 3 invalid\n\
                  configuration, 7 the sidecar runs as another user, 9 (status) the active rules differ from the\n\
                  expected rules, or a test connection finds a fault.\n\n\
                  Examples:\n  \
                  outrigger iptables print -c outrigger.yaml\n  \
                  outrigger iptables apply -c outrigger.yaml --uid outrigger --skip-networks 10.8.0.0/16\n  \
                  outrigger iptables status -c outrigger.yaml --uid outrigger --skip-networks 10.8.0.0/16\n  \
                  outrigger iptables remove"
)]
pub enum IptablesCommand {
    /// Print the firewall rules without changing anything; needs no privileges
    Print(RuleArgs),
    /// Apply the firewall rules, and test them with connections; safe to run again
    Apply(RuleArgs),
    /// Remove the firewall rules, regardless of the tool that made them; succeeds if there are none
    Remove(RemoveArgs),
    /// Compare the active firewall rules with those that `apply` would create with the same flags, and test them
    Status(StatusArgs),
    /// Keep the rules of the last `apply` in force while members, interfaces and the configuration change, and test them
    Watch,
    /// On a Kubernetes node: apply the rules in each pod whose sidecar asks for them. The chart starts it with `nodeAgent.enabled`
    Agent,
}

#[derive(clap::Args, Debug)]
pub struct RemoveArgs {
    #[command(flatten)]
    tool: ToolArgs,
    /// Turn capture off for good: also remove the keys and the units of `--capture`, and restart the sidecar
    #[arg(long, conflicts_with = "no_ipv6")]
    purge: bool,
}

#[derive(clap::Args, Clone, Debug, Default, Serialize, Deserialize)]
pub struct ToolArgs {
    /// Use only nft. Default: nft if it works, and otherwise iptables; `print` shows the rules for iptables
    #[arg(long, conflicts_with = "no_nft")]
    nft: bool,
    /// Use only iptables
    #[arg(long)]
    no_nft: bool,
    /// Fail if the kernel or the tools cannot redirect IPv6. Default: close the same ports for IPv6 instead
    #[arg(long, conflicts_with = "no_ipv6")]
    ipv6: bool,
    /// Let IPv6 bypass the sidecar. With `remove`: keep the IPv6 rules
    #[arg(long)]
    no_ipv6: bool,
    /// In the record: whether `no_ipv6` is set only because the redirection of IPv6 has failed, so that it must be closed.
    #[arg(skip)]
    #[serde(default)]
    closes_ipv6: bool,
}

#[derive(clap::Args, Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RuleArgs {
    #[command(flatten)]
    tool: ToolArgs,
    /// Read the ports of the listeners, and the ports to exclude, from this configuration file
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// User of the sidecar, by name or ID; connections of this user are not redirected. Can be a comma-separated list
    /// or repeated
    #[arg(long, value_name = "USER", value_delimiter = ',', default_value = "1337")]
    uid: Vec<User>,
    /// Local ports to redirect: `all`, or a list such as `8080,9000-9010`. Default: all. With -c, only the port of the
    /// application, unless mTLS is strict or `listeners.inbound.passthrough` is false
    #[arg(long, value_name = "PORTS")]
    inbound_ports: Option<InboundPorts>,
    /// Local ports to exclude
    #[arg(long, value_name = "PORTS")]
    skip_inbound: Option<Ports>,
    /// Remote ports to exclude
    #[arg(long, value_name = "PORTS")]
    skip_outbound: Option<Ports>,
    /// Also redirect port 22, as in a pod. On a machine, SSH then depends on the sidecar
    #[arg(long)]
    redirect_ssh: bool,
    /// Also redirect outbound TCP to port 53, as in a pod
    #[arg(long)]
    redirect_dns: bool,
    /// Also write the rules for `listeners.preserve_source`, as in a pod, which has no file for -c
    #[arg(long, conflicts_with = "config")]
    preserve_source: bool,
    /// For a pod: the port of its gossip. Then only this port, the next one, 15001, 15006 and 15020 count as the sidecar's
    #[arg(long, value_name = "PORT", env = "OUTRIGGER_MESH_PORT", conflicts_with = "config", value_parser = clap::value_parser!(u16).range(1..65535))]
    mesh_port: Option<u16>,
    /// Destination networks to exclude, such as `10.8.0.0/16,2001:db8::/32`
    #[arg(long, value_name = "NETWORKS", value_delimiter = ',')]
    skip_networks: Vec<Network>,
    /// Source networks to exclude for inbound connections
    #[arg(long, value_name = "NETWORKS", value_delimiter = ',')]
    skip_inbound_networks: Vec<Network>,
}

#[derive(clap::Args, Debug)]
pub struct StatusArgs {
    #[command(flatten)]
    rules: RuleArgs,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

impl ToolArgs {
    fn ipv6(&self) -> Ipv6 {
        match (self.ipv6, self.no_ipv6) {
            (_, true) => Ipv6::Never,
            (true, false) => Ipv6::Required,
            (false, false) => Ipv6::IfPossible,
        }
    }

    fn tool(&self) -> Tool {
        match (self.nft, self.no_nft) {
            (true, _) => Tool::Nft,
            (false, true) => Tool::Iptables,
            (false, false) => Tool::Any,
        }
    }

    /// Where the rules for `family` are, once the tool is chosen.
    fn place_of(&self, family: Family) -> FirewallBackend {
        if self.nft { FirewallBackend::Nft } else { FirewallBackend::Iptables(Flavor::Default, family) }
    }

    fn places(&self) -> Vec<FirewallBackend> {
        let mut places: Vec<_> = self.families().iter().map(|family| self.place_of(*family)).collect();
        places.dedup();
        places
    }

    fn families(&self) -> &'static [Family] {
        if self.no_ipv6 { &[Family::V4] } else { &Family::ALL }
    }
}

impl From<ChangeError> for Failure {
    fn from(error: ChangeError) -> Self {
        Self::failed(&error).with_hint(error.hint())
    }
}

/// Runs the command.
pub fn iptables(command: &IptablesCommand) -> Result<(), Failure> {
    let mut warnings = Vec::new();
    let result = run(command, &mut warnings);
    warnings.iter().for_each(|warning| note(format!("warning: {warning}")));
    let (text, code) = result?;
    print_text(&text);
    ensure(code == 0, code)
}

/// Runs the action and returns its output and the exit code.
fn run(command: &IptablesCommand, warnings: &mut Vec<String>) -> Result<(String, u8), Failure> {
    let text = match command {
        IptablesCommand::Print(args) => {
            let desired = desired_rules(args, warnings)?;
            let ipv6 = args.tool.ipv6() != Ipv6::Never;
            if desired.members_beside_hosts.is_some() {
                warnings.push(
                    "only `apply` writes the table that keeps your outbound rules in force beside a list of hosts".to_owned(),
                );
            }
            if args.tool.nft { apply::nft_script(&desired, ipv6) } else { iptables_script(&desired, ipv6) }
        }
        IptablesCommand::Apply(args) => install::apply(args, warnings)?,
        IptablesCommand::Remove(RemoveArgs { tool, purge: true }) => purge::purge(tool, warnings)?,
        IptablesCommand::Remove(RemoveArgs { tool, purge: false }) => {
            if install::remove(tool, warnings)? { "removed\n" } else { "nothing to remove\n" }.to_owned()
        }
        IptablesCommand::Status(args) => return status::status(args, warnings),
        IptablesCommand::Watch => {
            // Without the permission to read the rules, it could do nothing.
            apply::find_installed(Tool::Any, Ipv6::Never).map_err(ChangeError::from)?;
            return Err(watch::watch());
        }
        IptablesCommand::Agent => return Err(node::agent::agent()),
    };
    Ok((text, 0))
}

/// Formats the rules for iptables-restore, for a machine without Outrigger rules.
fn iptables_script(desired: &RedirectRules, ipv6: bool) -> String {
    let print = |(family, tool): (Family, &str)| {
        let script = FirewallRules::Chains(Chains::default()).script(&FirewallRules::wanted(desired, family));
        let place = FirewallBackend::Iptables(Flavor::Default, family);
        let more =
            if desired.preserves_source { preserve::print(desired, place, &[family]) } else { String::new() };
        format!("# {family}: {tool} --noflush\n{script}{}{more}", guards::print(desired, place))
    };
    let tools = [(Family::V4, "iptables-restore"), (Family::V6, "ip6tables-restore")];
    tools.into_iter().filter(|(family, _)| ipv6 || *family == Family::V4).map(print).collect()
}

#[cfg(test)]
mod tests;
