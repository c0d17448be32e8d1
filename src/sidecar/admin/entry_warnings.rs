//! Checks direct writes to the store for problems with entries of shared configuration, and with its own settings.

use super::{EntryCheck, EntryText, Handlers, Problem};
use outrigger_api::sidecar::RejectionFindings;
use outrigger_store_core::{
    command::{Operation, Transaction},
    grants::{GRANTS_PREFIX, KeyRights},
    kv::{LIMITS_KEY, Limits},
    quota::{QUOTAS_KEY, RecordQuotas},
};
use outrigger_types::RecordKind;

/// Rejects invalid limits, quotas and grants as invalid input. The leader of the store checks the first two too, but can only deny the write.
pub(super) fn check_store_settings(transaction: &Transaction) -> Result<(), Problem> {
    for operation in transaction.then.iter().chain(&transaction.otherwise) {
        let Operation::Put { key, value, .. } = operation else { continue };
        let mistake = match key.as_str() {
            LIMITS_KEY => Limits::read(value).err().map(|reason| ("limits", reason)),
            QUOTAS_KEY => RecordQuotas::read(value).err().map(|reason| ("quotas", reason)),
            key if key.starts_with(GRANTS_PREFIX) => {
                KeyRights::parse(value).err().map(|error| ("grants", error.to_string()))
            }
            _ => None,
        };
        if let Some((what, reason)) = mistake {
            let problem = Problem::invalid(format!("cannot change the {what} of the store: {reason}"));
            return Err(problem.with_findings(RejectionFindings::Several { errors: 1, records: Vec::new() }));
        }
    }
    Ok(())
}

/// Warnings for entries of shared configuration among `operations`, and errors with their effect.
/// Direct writes to the store are not rejected for them.
pub(super) async fn collect(handlers: &Handlers, operations: &[Operation]) -> Vec<String> {
    let mut warnings = Vec::new();
    for operation in operations {
        let Operation::Put { key, value, .. } = operation else { continue };
        let Some((kind, name)) = RecordKind::from_any_key(key.as_str()) else { continue };
        let entry = EntryText { kind, name: name.to_owned(), text: value.clone() };
        warnings.extend(match handlers.check_entry.run(entry).await {
            Ok(EntryCheck::Valid(found)) => found,
            Ok(EntryCheck::Invalid { effect, detail }) => {
                Some(format!("{key} is written, but {effect}: {detail}"))
            }
            Err(problem) => Some(format!("{key} is written, but not checked: {}", problem.detail())),
        });
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use outrigger_store_core::{command::Lifetime, key::Key};

    #[test]
    fn invalid_limits_and_quotas_are_invalid_input() {
        let check = |key: &str, text: &'static str| {
            let checked = check_store_settings(&Transaction::put(
                Key::new(key).unwrap(),
                text.into(),
                Lifetime::Forever,
            ));
            checked.err().map(|problem| (problem.document().status, problem.document().findings.is_some()))
        };
        for key in [LIMITS_KEY, QUOTAS_KEY] {
            assert_eq!([check(key, "{}"), check(key, "many")], [None, Some((422, true))], "{key}");
        }
        assert_eq!(check("outrigger/other", "many"), None);
    }
}
