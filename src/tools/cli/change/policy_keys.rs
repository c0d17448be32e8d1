//! `outrigger policies set` and `unset`: read a policy, change some of its keys, and write it back unless somebody else
//! has changed it in between.

use serde::Deserialize;

use super::shared::{ForceArgs, WriteArgs};
use outrigger_config::{Record, RecordKind};
use outrigger_console::{
    admin::{AdminArgs, AdminError, percent_encode, printable},
    exit,
    failure::Failure,
};

/// Arguments of `set`.
#[derive(clap::Args, Debug)]
pub(crate) struct SetArgs {
    #[command(flatten)]
    policy: PolicyArgs,
    /// Keys of `services.NAME` with values in YAML, such as `timeout=1s` or `retry.attempts=3`
    #[arg(required = true, value_name = "KEY=VALUE", value_parser = parse_setting)]
    settings: Vec<(String, String)>,
}

/// Arguments of `unset`.
#[derive(clap::Args, Debug)]
pub(crate) struct UnsetArgs {
    #[command(flatten)]
    policy: PolicyArgs,
    /// Keys of the policy, such as `timeout` or `retry.attempts`
    #[arg(required = true, value_name = "KEY")]
    keys: Vec<String>,
}

#[derive(clap::Args, Debug)]
struct PolicyArgs {
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    writing: WriteArgs,
    #[command(flatten)]
    insisting: ForceArgs,
    /// The called service, or `*` for the default of all services
    service: String,
}

/// Sets keys. `base_path` is the path of the list of policies.
pub(super) fn set(args: &SetArgs, base_path: &str) -> Result<(), Failure> {
    args.policy.change(base_path, |policy| {
        let set = |policy: Record, (key, value): &(String, String)| policy.with_value(key, value);
        args.settings.iter().try_fold(policy, set).map_err(|why| invalid(&why))
    })
}

/// Removes keys, and with the last one the policy.
pub(super) fn unset(args: &UnsetArgs, base_path: &str) -> Result<(), Failure> {
    args.policy.change(base_path, |policy| {
        args.keys.iter().try_fold(policy, |policy, key| {
            let missing = printable(&format!("the store has no `{key}` in the policy of `{}`", policy.name));
            let rest = policy.without_value(key).map_err(|why| invalid(&why))?;
            rest.ok_or_else(|| Failure::new(exit::NOT_FOUND, missing))
        })
    })
}

/// A policy as the store has it. Revision 0 means that there is none.
#[derive(Default, Deserialize)]
struct Stored {
    value: Option<String>,
    revision: u64,
}

impl PolicyArgs {
    fn change(
        &self,
        base_path: &str,
        edit: impl Fn(Record) -> Result<Record, Failure>,
    ) -> Result<(), Failure> {
        let (mut stored, mut attempts) = (self.read()?, 1);
        loop {
            let text = if stored.revision == 0 { "{}".to_owned() } else { stored.value.unwrap_or_default() };
            let policy = edit(Record::new(RecordKind::Policy, self.service.as_str().into(), text.into()))?;
            let (method, body) = if policy.keys().is_empty() && stored.revision > 0 {
                ("DELETE", "".into())
            } else {
                ("PUT", String::from_utf8_lossy(&policy.text))
            };
            let path =
                based_on(&self.writing.path(base_path, &self.service, Some(self.insisting)), stored.revision);
            let failure = match self.writing.write(&self.admin, (method, &path), body) {
                Err(failure) if failure.code == exit::CONFLICT && attempts < MAX_ATTEMPTS => failure,
                result => return result,
            };
            let latest = self.read()?;
            if latest.revision == stored.revision {
                return Err(failure);
            }
            (stored, attempts) = (latest, attempts + 1);
        }
    }

    fn read(&self) -> Result<Stored, Failure> {
        let key = percent_encode(&format!("{}{}", RecordKind::Policy.prefix(), self.service));
        match self.admin.get(&format!("/v1/kv?key={key}")) {
            // If the store itself is missing, the write says so.
            Err(AdminError::Rejected(404, _)) => Ok(Stored::default()),
            result => Ok(result?),
        }
    }
}

/// Makes the write to `path` conditional on `revision`, unless `--cas` has given it a condition.
fn based_on(path: &str, revision: u64) -> String {
    match path.split_once('?') {
        Some((_, query)) if query.split('&').any(|one| one.starts_with("if_revision=")) => path.to_owned(),
        Some(_) => format!("{path}&if_revision={revision}"),
        None => format!("{path}?if_revision={revision}"),
    }
}

fn parse_setting(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.split('.').any(str::is_empty) && !value.trim().is_empty() => {
            Ok((key.to_owned(), value.to_owned()))
        }
        _ => Err("expected KEY=VALUE, such as `timeout=1s`; `policies unset` removes a key".to_owned()),
    }
}

fn invalid(why: &str) -> Failure {
    Failure::new(exit::INVALID, printable(why))
}

/// Each conflict means that another command has succeeded, so this many commands can run at once.
const MAX_ATTEMPTS: u32 = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_is_always_conditional() {
        assert_eq!(based_on("/a", 0), "/a?if_revision=0");
        assert_eq!(based_on("/a?force", 4), "/a?force&if_revision=4");
        assert_eq!(based_on("/a?if_revision=3", 4), "/a?if_revision=3");
    }

    #[test]
    fn a_setting_needs_a_key_and_a_value() {
        assert_eq!(parse_setting("a.b=x=y"), Ok(("a.b".to_owned(), "x=y".to_owned())));
        for wrong in ["timeout", "timeout=", "=1s", "retry.=1", "timeout: 1s"] {
            assert!(parse_setting(wrong).is_err(), "{wrong}");
        }
    }
}
