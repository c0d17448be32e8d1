//! `outrigger iptables status`: compares the active rules with the expected rules, and tests them.

use serde_json::{Value, json};

use super::{
    StatusArgs, ToolArgs,
    apply::{ChangeError, Ipv6, find_installed, is_ipv6_used},
    change::FirewallRules,
    from_config::{desired_rules, format_users, sidecar_users},
    guards, hosts,
    networks::Family,
    others::Others,
    parse::ParsedRules,
    preserve, proof, record,
    rules::RedirectRules,
    sockets::Sockets,
    tools::{FirewallBackend, Tool},
    users::User,
};
use outrigger_console::{columns::format_columns, exit, failure::Failure};
use outrigger_net::capture::report::{Fault, OutboundFate, Report};

/// Comparison for one IP version.
struct Comparison {
    family: Family,
    /// Tools with active redirect rules.
    tools: Vec<&'static str>,
    /// The place of the first of them.
    backend: Option<FirewallBackend>,
    in_force: Vec<(&'static str, Value)>,
    wanted: Vec<(&'static str, Value)>,
    /// Description of the difference.
    problem: Option<String>,
}

/// Compares the rules and suggests a fix.
///
/// # Errors
/// If the configuration or the firewall cannot be read.
pub(super) fn status(args: &StatusArgs, warnings: &mut Vec<String>) -> Result<(String, u8), Failure> {
    let (wanted, tool, ipv6) =
        (desired_rules(&args.rules, warnings)?, args.rules.tool.tool(), args.rules.tool.ipv6());
    let installed = find_installed(tool, ipv6).map_err(ChangeError::from)?;
    let with_ipv6 = match ipv6 {
        Ipv6::Never => false,
        Ipv6::Required => true,
        // If IPv6 is not used, `apply` may work without it.
        Ipv6::IfPossible => is_ipv6_used() || is_redirected(&installed, Family::V6),
    };
    let versions = Family::ALL.map(|family| {
        let is_wanted = family == Family::V4 || with_ipv6;
        let mut comparison = compare(&installed, is_wanted.then_some(&wanted), tool, family);
        if let (None, Some(backend), true) =
            (&comparison.problem, comparison.backend, wanted.preserves_source)
        {
            comparison.problem =
                preserve::difference(&wanted, backend, family).map(|problem| format!("{family}: {problem}"));
        }
        if comparison.problem.is_none()
            && comparison.backend.is_some_and(|place| !guards::is_installed(&wanted, place))
        {
            comparison.problem =
                Some(format!("{family}: the rules for untracked connections are missing or differ"));
        }
        comparison
    });
    let report = test(&wanted, &versions);
    let users: Vec<User> = sidecar_users(&wanted, &Sockets::read()).collect();
    let mut problems: Vec<String> = versions.iter().filter_map(|version| version.problem.clone()).collect();
    if !hosts::is_installed(&wanted) {
        problems.push("your outbound rules do not see the destinations of calls outside the mesh".to_owned());
    }
    let mut fix = "run `outrigger iptables apply` with the same flags".to_owned();
    if let Some(user) = users.iter().find(|user| !wanted.users.contains(user)) {
        problems
            .push(format!("the sidecar runs as user {user}, but --uid is {}", format_users(&wanted.users)));
        fix.push_str(&format!(" and `--uid {}`", user.0));
    }
    let is_equal = problems.is_empty();
    // A difference of the rules has its own line, and an IP version is left out on request.
    let faults =
        report.faults().into_iter().filter(|fault| !matches!(fault, Fault::Missing(_) | Fault::Excluded(_)));
    for fault in faults {
        if problems.is_empty() {
            fix = fault.remedy(wanted.outbound.unwrap_or_default());
        }
        problems.push(fault.to_string());
    }
    let mut document = json!({
        "equal": is_equal,
        "observed": {
            "not_verified": report.obstacle,
            "outsiders": report.ports().iter().map(|(port, fate)| (port.to_string(), fate.as_str())).collect::<Value>(),
            "listener_answers": !report.listening.is_empty(),
            "calls": report.calls().map_or("not verified", OutboundFate::as_str),
        },
        "sidecar_users": users.iter().map(|user| user.0).collect::<Vec<_>>(),
        "problems": problems,
        "mend": (!problems.is_empty()).then_some(&fix),
    });
    for version in &versions {
        document[version.family.as_str().to_lowercase()] = version.json();
    }
    let text = args
        .output
        .format(&document, |_| text(&versions, &users, &proof::describe(&report, &wanted), &problems, &fix));
    Ok((text, if problems.is_empty() { 0 } else { exit::UNHEALTHY }))
}

/// Returns how the redirection differs from the `wanted` one that `tool` has written.
///
/// # Errors
/// If the firewall cannot be read.
pub(super) fn redirection_problem(
    wanted: &RedirectRules,
    tool: &ToolArgs,
) -> Result<Option<String>, ChangeError> {
    let installed = find_installed(tool.tool(), tool.ipv6())?;
    Ok(tool
        .families()
        .iter()
        .find_map(|family| compare(&installed, Some(wanted), tool.tool(), *family).problem))
}

/// Tests the active rules. Without any, nothing is changed for a test, because the command may have been run on the wrong machine.
fn test(wanted: &RedirectRules, [v4, v6]: &[Comparison; 2]) -> Report {
    let Some(backend) = v4.backend else {
        return Report { obstacle: Some("there are no rules to test".to_owned()), ..Report::default() };
    };
    let nft = backend == FirewallBackend::Nft;
    let tool = ToolArgs { nft, no_nft: !nft, ipv6: false, no_ipv6: v6.backend.is_none(), closes_ipv6: false };
    let _lock = record::test_lock();
    proof::test(wanted, &tool, &Others::read(), proof::PATIENCE)
}

fn text(versions: &[Comparison], users: &[User], observed: &str, problems: &[String], fix: &str) -> String {
    let table =
        format_columns(["", "", "IN FORCE", "WANTED", ""], versions.iter().flat_map(Comparison::rows));
    let runs = if users.is_empty() {
        "is not running".to_owned()
    } else {
        format!("runs as {}", format_users(users))
    };
    let found = if problems.is_empty() {
        "The active rules are as expected.\n".to_owned()
    } else {
        let problems: String = problems.iter().map(|problem| format!("PROBLEM: {problem}\n")).collect();
        format!("{problems}To fix it, {fix}.\n")
    };
    format!("{table}\n{observed}\nThe sidecar {runs}.\n{found}")
}

fn is_redirected(installed: &[(FirewallBackend, FirewallRules)], family: Family) -> bool {
    installed.iter().any(|(backend, installed)| {
        backend.families().contains(&family) && ParsedRules::new(installed, family).redirects()
    })
}

fn compare(
    installed: &[(FirewallBackend, FirewallRules)],
    wanted: Option<&RedirectRules>,
    tool: Tool,
    family: Family,
) -> Comparison {
    let readings: Vec<(FirewallBackend, ParsedRules)> = installed
        .iter()
        .filter(|(backend, _)| backend.families().contains(&family))
        .map(|(backend, installed)| (*backend, ParsedRules::new(installed, family)))
        .filter(|(_, reading)| reading.redirects())
        .collect();
    let tools: Vec<&str> = readings.iter().map(|(backend, _)| backend.name()).collect();
    // Compare in the format of the tool that made the rules, because each tool splits them differently.
    let is_nft = readings.first().map_or(tool == Tool::Nft, |(backend, _)| *backend == FirewallBackend::Nft);
    let backend = readings.first().map(|(backend, _)| *backend);
    let active = installed.iter().find(|(place, _)| Some(*place) == backend).map(|(_, rules)| rules);
    let members = wanted.and_then(|wanted| wanted.members.as_ref()).filter(|_| is_nft);
    let wanted = wanted.map(|wanted| {
        let with_ipv6 = true;
        let rules = if is_nft {
            FirewallRules::Table(wanted.nft(with_ipv6))
        } else {
            FirewallRules::wanted(wanted, family)
        };
        ParsedRules::new(&rules, family)
    });
    let problem = match (readings.as_slice(), &wanted) {
        ([], Some(wanted)) if wanted.redirects() => Some("nothing is redirected".to_owned()),
        ([], _) => None,
        ([_, _, ..], _) => Some(format!("rules of {} are active at the same time", tools.join(" and "))),
        ([_], None) => Some("is redirected but should not be".to_owned()),
        ([(_, reading)], Some(wanted)) if reading.summary() != wanted.summary() => {
            Some("the active rules differ from the expected rules".to_owned())
        }
        ([(_, reading)], Some(wanted)) if reading != wanted => {
            Some("the rules were created by another version or changed by hand".to_owned())
        }
        ([(backend, _)], Some(_)) if tool == Tool::Nft && *backend != FirewallBackend::Nft => {
            Some(format!("the rules were made with {}, not with nft", backend.name()))
        }
        ([_], Some(_)) if tool == Tool::Iptables && is_nft => {
            Some("the rules were made with nft, not with iptables".to_owned())
        }
        ([_], Some(_)) if active.is_some_and(FirewallRules::is_overtaken) => {
            Some("the rules of another program come first".to_owned())
        }
        ([_], Some(_))
            if members.zip(active).is_some_and(|(members, active)| active.elements() != *members) =>
        {
            Some("the addresses of the members differ".to_owned())
        }
        ([_], Some(_)) => None,
    };
    Comparison {
        family,
        backend,
        in_force: readings.first().map(|(_, reading)| reading.summary()).unwrap_or_default(),
        wanted: wanted.as_ref().map(ParsedRules::summary).unwrap_or_default(),
        tools,
        problem: problem.map(|problem| format!("{}: {problem}", family.as_str())),
    }
}

impl Comparison {
    fn json(&self) -> Value {
        let object = |facts: &[(&str, Value)]| -> Option<Value> {
            (!facts.is_empty()).then(|| facts.iter().cloned().collect())
        };
        json!({
            "equal": self.problem.is_none(),
            "tools": self.tools,
            "in_force": object(&self.in_force),
            "wanted": object(&self.wanted),
        })
    }

    /// Returns the rows of the table: version, setting, active value, expected value, difference.
    fn rows(&self) -> Vec<[String; 5]> {
        let row = |what: &str, in_force: String, wanted: String, is_same| {
            let differs = if is_same { "" } else { "differs" };
            [self.family.as_str().to_owned(), what.to_owned(), in_force, wanted, differs.to_owned()]
        };
        let (is_redirected, is_wanted) = (!self.in_force.is_empty(), !self.wanted.is_empty());
        let tools = if is_redirected { format!("by {}", self.tools.join(", ")) } else { "no".to_owned() };
        let wanted = if is_wanted { "yes" } else { "no" };
        let first = row("redirected", tools, wanted.to_owned(), is_redirected == is_wanted);
        let facts = self.in_force.iter().zip(&self.wanted).map(|((key, in_force), (_, wanted))| {
            row(&key.replace('_', " "), format_value(in_force), format_value(wanted), in_force == wanted)
        });
        [first].into_iter().chain(facts).collect()
    }
}

/// Formats a value for the table.
fn format_value(value: &Value) -> String {
    let text = match value {
        Value::Array(values) => values.iter().map(format_value).collect::<Vec<_>>().join(", "),
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    };
    if text.is_empty() { "-".to_owned() } else { text }
}
