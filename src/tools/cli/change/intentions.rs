//! `outrigger intentions`: lists and changes the rules about who may call a service.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    intentions_test::{self, TestArgs},
    rule_switch::{self, Existing, Naming, Step, StoredRule},
    shared::{self, ForceArgs, PutArgs, RmArgs, WriteArgs, notes, origin},
};
use crate::change::json::sorted;
use outrigger_api::{
    explain::MeshAccess,
    shared::{IntentionItem, IntentionList, SharedState},
    store::KeyValue,
};
use outrigger_changes::rule_name;
use outrigger_config::{Record, RecordKind};
use outrigger_console::{
    admin::{AdminArgs, QueryArgs, percent_encode},
    columns::{cell, format_columns, optional_cell, section},
    exit,
    failure::Failure,
    output::note,
};

/// List and change the rules about who may call a service
#[derive(clap::Subcommand, Debug)]
#[command(
    after_help = "Rules in the store are added to the rules in the files. A rule that denies overrides all rules\n\
                  that allow.\n\n\
                  `allow` and `deny` keep a rule that has limits, such as `permissions`: `deny` writes a second rule,\n\
                  and the next `allow` only removes that one. To replace such a rule, give its revision with --cas.\n\n\
                  Exit codes: 0 success, 1 failed, 2 usage error, 3 invalid rule, 4 cannot reach the sidecar, 5 no\n\
                  such rule, or no store, 6 access denied, 7 a sidecar rejected the change, a rule would lose its\n\
                  limits, or --cas does not match, 8 a running sidecar does not enforce the change, or timeout: the\n\
                  write may have happened.\n\n\
                  Examples:\n  \
                  outrigger intentions ls\n  \
                  outrigger intentions allow web --to shop\n  \
                  outrigger intentions deny 'batch-*' --to '*' --name no-batch\n  \
                  outrigger intentions deny '*' --to shop --port 9100 --except prometheus\n  \
                  outrigger intentions rm web/shop"
)]
pub(crate) enum IntentionsCommand {
    /// List the rules for callers of this service, the rules for other services, and the rejected rules
    Ls(QueryArgs),
    /// Allow a service or identity to call a service
    Allow(RuleArgs),
    /// Deny calls to a service, even if other rules allow them
    Deny(RuleArgs),
    /// Write a rule for all sidecars, in the format of `intentions.rules`, optionally with a `destination`
    Put(PutArgs),
    /// Test whether a request would be allowed, by which rule and on which sidecars; sends no request
    Test(TestArgs),
    /// Remove a shared rule
    Rm(RmArgs),
}

#[derive(clap::Args, Debug)]
pub(crate) struct RuleArgs {
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    writing: WriteArgs,
    #[command(flatten)]
    insisting: ForceArgs,
    /// Called service: a name, `batch-*` or `*`. Default: the service of the queried sidecar
    #[arg(long, value_name = "SERVICE")]
    to: Option<String>,
    /// Only at this port; can be repeated. Default: all ports
    #[arg(long = "port", value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    ports: Vec<u16>,
    /// Not for this caller; can be repeated
    #[arg(long, value_name = "SOURCE")]
    except: Vec<String>,
    /// Name of the rule. Default: SOURCE/SERVICE or SOURCE/PORT/SERVICE, so a later `allow` or `deny` for the same pair replaces the earlier rule, unless that has limits
    #[arg(long)]
    name: Option<String>,
    /// Caller: a service, `batch-*`, `*`, `*.NAMESPACE`, `anonymous` or a SPIFFE ID
    source: String,
}

/// The entry that `allow` and `deny` write.
#[derive(Serialize)]
struct Rule<'r> {
    source: &'r str,
    action: &'r str,
    destination: &'r str,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    ports: &'r BTreeSet<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    except: Option<Value>,
}

/// The part of a sidecar's status that names its service.
#[derive(Deserialize)]
struct OwnService {
    #[serde(default)]
    service: String,
}

/// Runs the command.
pub(crate) fn intentions(command: &IntentionsCommand) -> Result<(), Failure> {
    match command {
        IntentionsCommand::Ls(args) => {
            super::elsewhere::show(args, (API_PATH, RecordKind::Intention), format_table, |list| {
                list.items.iter_mut().map(|item| (&mut item.entry, Some(&*item.destination))).collect()
            })
        }
        IntentionsCommand::Allow(args) => write(args, "allow"),
        IntentionsCommand::Deny(args) => write(args, "deny"),
        IntentionsCommand::Put(args) => shared::put(args, API_PATH),
        IntentionsCommand::Test(args) => intentions_test::test(args),
        IntentionsCommand::Rm(args) => shared::remove(args, API_PATH),
    }
}

fn write(args: &RuleArgs, action: &str) -> Result<(), Failure> {
    let to = match &args.to {
        Some(to) => to.clone(),
        None => args.admin.get::<OwnService>("/v1/status")?.service,
    };
    let ports = &args.ports.iter().copied().collect::<BTreeSet<u16>>();
    // A rule for one port must not replace that for the whole service. The last part says for whom the name is reserved.
    let caller = ports.iter().fold(args.source.clone(), |name, port| format!("{name}/{port}"));
    let name = args.name.clone().unwrap_or_else(|| default_name(&caller, &to));
    let name_beside = default_name(&format!("{caller}/deny"), &to);

    let except = (!args.except.is_empty()).then(|| json!({ "sources": args.except }));
    let rule = sorted(&Rule { source: &args.source, action, destination: &to, ports, except });

    let step = match args.writing.cas() {
        // Whoever names the revision knows what is replaced.
        Some(revision) => Step::Write(revision),
        None => {
            let naming = if args.name.is_some() { Naming::Given } else { Naming::Default };
            let existing = find_existing(args, (&name, &name_beside), &rule);
            rule_switch::decide(&rule, naming, &existing)
        }
    };

    let send = |method, name: &str, revision, body: String| {
        let writing = args.writing.with_cas(revision);
        writing.write(&args.admin, (method, &writing.path(API_PATH, name, Some(args.insisting))), body)
    };
    let remove = |name: &str, revision| {
        note(format!(
            "note: this only removes the denial `{name}`; the other rules decide again what `{}` may do",
            args.source
        ));
        send("DELETE", name, revision, String::new())
    };
    match step {
        Step::Write(revision) => send("PUT", &name, revision, format!("{rule}\n")),
        Step::WriteBeside(revision) => send("PUT", &name_beside, revision, format!("{rule}\n")),
        Step::Remove(revision) => remove(&name, revision),
        Step::RemoveBeside(revision) => remove(&name_beside, revision),
        Step::WriteAndRemoveBeside(revision) => {
            // The write comes first: it fails if the limited rule still exists, and could only not be read.
            send("PUT", &name, 0, format!("{rule}\n"))?;
            send("DELETE", &name_beside, revision, String::new())
        }
        Step::Refuse { revision, limit } => {
            let hint = format!(
                "to replace it all the same, add `--cas {revision}`; to add a second rule, choose another --name"
            );
            let error = format!("nothing was changed: the rule `{name}` would lose its `{limit}`");
            Err(Failure::new(exit::CONFLICT, error).with_hint(&*hint))
        }
    }
}

/// Reads the rules that `wanted` could replace. One that cannot be read counts as missing: the write then holds only if it is, and
/// reports what is wrong with the sidecar or the store.
fn find_existing(args: &RuleArgs, (name, name_beside): (&str, &str), wanted: &Value) -> Existing {
    let read = |name: &str| {
        let key = format!("{}{name}", RecordKind::Intention.prefix());
        let found: KeyValue = args.admin.get(&format!("/v1/kv?key={}", percent_encode(&key))).ok()?;
        let record = Record::from_key(&key, found.content.value.unwrap_or_default().into())?;
        Some(StoredRule { revision: found.revision?, keys: record.to_json() })
    };

    let mut existing = Existing { named: read(name), ..Existing::default() };
    if args.name.is_none() {
        existing.beside = read(name_beside).map(|rule| rule.revision);
    }

    if wanted["action"] == "allow" && (existing.is_denied() || existing.beside.is_some()) {
        let denial = existing.named.as_ref().filter(|_| existing.is_denied());
        let was_allowed = denial.is_some_and(|denial| has_replaced_allowance(args, name, denial.revision));
        existing.may_have_limits = !was_allowed && may_have_limits(args, &wanted["destination"]);
    }
    existing
}

/// Whether the rule `name` allowed its callers before it was written at `revision`.
fn has_replaced_allowance(args: &RuleArgs, name: &str, revision: u64) -> bool {
    let key = format!("{}{name}", RecordKind::Intention.prefix());
    let before: SharedState =
        args.admin.get(&format!("/v1/state?at={}", revision.saturating_sub(1))).unwrap_or_default();
    let text = before.items.into_iter().find(|item| item.key == key).and_then(|item| item.content.value);
    let rule = text.and_then(|text| Record::from_key(&key, text.into())?.to_json());
    rule.is_some_and(|rule| rule["action"] == "allow")
}

/// Whether other rules may let the source into `service` only partly. The instances know, also of the rules in their own files.
fn may_have_limits(args: &RuleArgs, service: &Value) -> bool {
    // The rules for single callers or services limit a pattern.
    if args.source.contains('*') || service.as_str().is_none_or(|service| service.contains('*')) {
        return true;
    }

    // Instances of release 0.6 do not report their limits, but this sidecar lists the shared rules.
    let is_limited_allowance = |rule: &IntentionItem| {
        rule.action.as_deref() == Some("allow")
            && rule.source.as_ref() == Some(&args.source)
            && *service == *rule.destination
            && ["permissions", "role", "claims"].iter().any(|key| rule.settings.contains_key(*key))
    };
    let listed: IntentionList = args.admin.get(API_PATH).unwrap_or_default();
    if listed.items.iter().any(is_limited_allowance) {
        return true;
    }

    let access: MeshAccess = args.admin.get("/v1/mesh/access").unwrap_or_default();
    let instances: Vec<_> = access.items.iter().filter(|item| *service == *item.service).collect();
    if instances.is_empty() {
        return true;
    }

    // An instance lists a SPIFFE ID of its own mesh by the name of the service.
    let is_source = |from: &str| from == args.source || args.source.ends_with(&format!("/service/{from}"));
    instances
        .iter()
        .flat_map(|item| &item.callers)
        .any(|caller| caller.has_limited_rule && is_source(&caller.from))
}

/// Returns the default name of a rule, such as `web/shop`.
fn default_name(source: &str, to: &str) -> String {
    format!("{}/{}", rule_name(source), rule_name(to))
}

/// Formats the rules as a table.
fn format_table(response: &IntentionList) -> String {
    let rows = response.items.iter().map(row);
    let table = format_columns(["NAME", "FROM", "SOURCE", "ACTION", "TO", "STATE"], rows);
    let default = response.enforcement.as_ref().and_then(|rules| rules.default_action.as_ref());
    let default = default.map(|action| format!("\ndefault action: {action}\n"));
    table
        + &default.unwrap_or_default()
        + &section(
            "limited to some requests",
            ["NAME", "PERMISSIONS"],
            response.items.iter().flat_map(permissions),
        )
        + &notes(response.items.iter().map(|item| &item.entry), response.status.as_ref())
}

fn row(IntentionItem { entry, source, action, destination, .. }: &IntentionItem) -> [String; 6] {
    let [source, action] = [source, action].map(|text| optional_cell(text.as_ref()));
    [cell(&entry.name), origin(entry), source, action, cell(destination), shared::entry_state(entry)]
}

/// One row for each permission of a rule, such as `GET, HEAD /public*`; none if it is for all requests.
fn permissions(IntentionItem { entry, settings, .. }: &IntentionItem) -> Vec<[String; 2]> {
    let permission = |one: &Value| {
        let form = |key: &str, before: &str, after: &str| {
            Some(words(&one[key]))
                .filter(|text| !text.is_empty())
                .map(|text| format!("{before}{text}{after}"))
        };
        let path = form("path", "", "").or(form("path_prefix", "", "*")).or(form("path_regex", "regex ", ""));
        let parts = [
            form("methods", "", ""),
            path.or(Some("any path".to_owned())),
            form("headers", "depending on header ", ""),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
    };
    let mut rows: Vec<String> =
        settings.get("permissions").and_then(Value::as_array).into_iter().flatten().map(permission).collect();
    rows.extend(settings.get("role").map(|role| format!("role {}", words(role))));
    let claims = settings.get("claims").and_then(Value::as_object).into_iter().flatten();
    let claims: String =
        claims.map(|(name, values)| format!(" with claim {name}={}", words(values))).collect();
    let ports = settings.get("ports").map(|ports| format!(" at port {}", words(ports))).unwrap_or_default();
    let except = settings.get("except").unwrap_or(&Value::Null);
    let sources =
        except["sources"].as_array().into_iter().flatten().map(|source| format!("from {}", words(source)));
    let excepted = sources.chain(except["permissions"].as_array().into_iter().flatten().map(permission));
    let limits = claims + &ports + &excepted.map(|one| format!("; except {one}")).collect::<String>();
    if rows.is_empty() && !limits.is_empty() {
        rows.push(if settings.contains_key("claims") { "any path" } else { "everything" }.to_owned());
    }
    rows.into_iter().map(|row| [cell(&entry.name), cell(row + &limits)]).collect()
}

/// Formats a value or a list of them. A condition on a header is shown by its name.
fn words(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(words).collect::<Vec<_>>().join(", "),
        Value::Object(_) => words(&value["name"]),
        Value::Bool(_) | Value::Number(_) => value.to_string(),
    }
}

const API_PATH: &str = "/v1/intentions";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change::json::parsed;

    #[test]
    fn a_default_rule_name_joins_source_and_destination() {
        assert_eq!(default_name("web", "shop"), "web/shop");
        assert_eq!(default_name("batch-*", "*"), "batch-/any//any");
        assert_eq!(default_name("spiffe://a.test/service/web", "shop"), "spiffe/a.test/service/web/shop");
    }

    #[test]
    fn rules_are_listed_with_origin_and_destination() {
        let listing = json!({
            "default_action": "deny",
            "items": [
                { "name": "own", "from": "file", "source": "shop", "action": "allow", "destination": "web",
                  "state": "applied" },
                { "name": "x/y", "from": "store", "revision": 4, "source": "x", "action": "deny",
                  "destination": "y", "state": "elsewhere" },
            ],
        });
        assert_eq!(
            format_table(&parsed(&listing)),
            "NAME  FROM     SOURCE  ACTION  TO   STATE\n\
             own   file     shop    allow   web  applied\n\
             x/y   store@4  x       deny    y    not-applicable\n\
             \ndefault action: deny\n"
        );
    }
}
