//! Checks a change of several records: on a running sidecar, or without a mesh.

use super::{Base, KnownServices, Record, RecordStatus, SavedEnvironment, UnknownNames, regex_budget};
use crate::{
    Findings, Severity, Text, codes,
    report::{Report, error},
    span::Span,
};
use outrigger_api::sidecar::ConfigFindings;

impl Base {
    /// Checks the change from the records `before` to those `after`; `is_changed` selects the new and changed ones.
    /// Returns the warnings about them, such as those about names that are not in the mesh.
    ///
    /// # Errors
    /// The findings for each invalid record, and for each other record that the change would displace.
    pub fn check_change(
        &self,
        (before, after): (&[Record], &[Record]),
        is_changed: impl Fn(&Record) -> bool,
        services: &KnownServices,
        unknown_names: UnknownNames,
    ) -> Result<Vec<Findings>, Vec<Findings>> {
        let changed: Vec<&Record> = after.iter().filter(|record| is_changed(record)).collect();
        regex_budget::check((before, after), &changed).map_err(|findings| vec![findings])?;

        let statuses = self.apply_records(after, &changed).statuses;
        let warnings = |(record, status): (&Record, &RecordStatus)| match status {
            RecordStatus::Applied(warnings) => is_changed(record).then(|| Some(warnings.clone())),
            _ => is_changed(record).then_some(None),
        };
        let warnings: Vec<Option<Findings>> = after.iter().zip(&statuses).filter_map(warnings).collect();
        let rejected = rejections(after, statuses);
        let (invalid, others): (Vec<_>, Vec<_>) = rejected.partition(|(record, _)| is_changed(record));
        let mut found: Vec<Findings> = invalid.into_iter().map(|(_, findings)| findings).collect();
        if found.is_empty() && !others.is_empty() {
            // An entry that was rejected before must not block all changes.
            let known: Vec<&Record> =
                rejections(before, self.overlay(before).statuses).map(|(one, _)| one).collect();
            let displaced =
                others.into_iter().filter(|(one, _)| before.contains(one) && !known.contains(one));
            found.extend(displaced.map(|(record, findings)| displacement(record, findings)));
        }
        if found.is_empty() {
            let with_names = |(record, warnings): (&&Record, Option<Findings>)| {
                let names = self.check_names_after((before, after), record, services, unknown_names);
                match warnings {
                    Some(warnings) => warnings.merge(names),
                    None => names,
                }
            };
            found
                .extend(changed.iter().zip(warnings).map(with_names).filter(|findings| !findings.is_empty()));
        }
        if found.iter().any(|findings| findings.count(Severity::Error) > 0) { Err(found) } else { Ok(found) }
    }

    /// Returns the errors and warnings about `records`, as the whole shared configuration of this sidecar.
    pub fn findings_of(&self, records: &[Record]) -> Vec<ConfigFindings> {
        let all: Vec<&Record> = records.iter().collect();
        if let Err(findings) = regex_budget::check((&[], records), &all) {
            return vec![findings.to_document()];
        }

        let statuses = self.apply_records(records, &all).statuses;
        let document = |status: &RecordStatus| match status {
            RecordStatus::Applied(findings)
            | RecordStatus::Quarantined(findings)
            | RecordStatus::Widened(findings) => Some(findings.to_document()),
            RecordStatus::NotApplicable => None,
        };
        statuses.iter().filter_map(document).collect()
    }
}

/// Like [`Base::findings_of`], for any sidecar: without the findings that depend on its file.
#[expect(clippy::expect_used, reason = "the configuration is a constant, which the tests load")]
pub fn findings_of(records: &[Record]) -> Vec<ConfigFindings> {
    let text = Text::read("any sidecar", ANY_SIDECAR.as_bytes()).expect("reading from memory succeeds");
    let base =
        Base::load(&text, &SavedEnvironment::default()).expect("the constant is a valid configuration");
    let of_file = [
        codes::UNKNOWN_ROLE,
        codes::UNKNOWN_SERVICE,
        codes::NO_IDENTITIES,
        codes::NOT_FEDERATED,
        codes::DENIAL_WITHOUT_MTLS,
        codes::UNCHECKED_DENIAL,
    ];
    let mut all = base.findings_of(records);
    for findings in &mut all {
        findings.items.retain(|item| of_file.iter().all(|code| code.id() != item.code));
    }
    all
}

/// Explains why a change is rejected for `findings` about a record that it does not touch.
fn displacement(record: &Record, findings: Findings) -> Findings {
    let reason = RecordStatus::Quarantined(findings).reason().unwrap_or_default();
    let (key, mut report) = (record.key(), Report::default());
    let message = format!("the change would make sidecars reject `{key}`, which is in use");
    error(codes::RECORD, Span::default(), message).note(reason).add_to(&mut report);
    Findings::new(&key, "", None, report)
}

fn rejections(records: &[Record], statuses: Vec<RecordStatus>) -> impl Iterator<Item = (&Record, Findings)> {
    records.iter().zip(statuses).filter_map(|(record, status)| match status {
        RecordStatus::Quarantined(findings) | RecordStatus::Widened(findings) => Some((record, findings)),
        RecordStatus::Applied(_) | RecordStatus::NotApplicable => None,
    })
}

/// A sidecar in a mesh, so that routes may name any service. It never runs.
const ANY_SIDECAR: &str = "
version: 1
service: { name: any-sidecar, address: 127.0.0.1:8080 }
listeners: { inbound: { address: 127.0.0.1:15006 } }
mtls: { mode: disabled }
mesh: { node: any, gossip_key: '0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef', data_dir: none }
";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MAX_RECORDS;
    use outrigger_types::Tags;

    fn record(key: &str, text: &str) -> Record {
        Record::from_key(key, text.to_owned().into()).unwrap()
    }

    /// The keys that make a sidecar reject adding `new` to `before`.
    fn rejected(before: &[Record], new: &[Record], unknown_names: UnknownNames) -> Vec<String> {
        let text = Text::read("a.yaml", ANY_SIDECAR.as_bytes()).unwrap();
        let base = Base::load(&text, &SavedEnvironment::default()).unwrap();
        let present = [("pay".into(), vec![Tags::default()])].into();
        let services = KnownServices { present, is_complete: true, ..KnownServices::default() };
        let after = [before, new].concat();
        let checked = base.check_change((before, &after), |one| new.contains(one), &services, unknown_names);
        checked.err().into_iter().flatten().map(|findings| findings.to_document().file).collect()
    }

    #[test]
    fn entries_of_one_change_do_not_vouch_for_a_misspelled_service() {
        let typos = [record("routes/a", "service: pya"), record("policies/pya", "slow_start: 1s")];
        assert_eq!(rejected(&[], &typos, UnknownNames::Refused), ["routes/a", "policies/pya"]);
        assert!(rejected(&[], &typos, UnknownNames::Accepted).is_empty());
        assert!(rejected(&typos[1..], &typos[..1], UnknownNames::Refused).is_empty());
    }

    #[test]
    fn a_fallback_in_the_same_change_permits_an_empty_subset() {
        let new = [
            record("routes/a", "{ service: pay, subset: { version: v2 } }"),
            record("policies/pay", "subset_fallback: any"),
        ];
        assert_eq!(rejected(&[], &new[..1], UnknownNames::Refused), ["routes/a"]);
        assert!(rejected(&[], &new, UnknownNames::Refused).is_empty());
    }

    #[test]
    fn a_change_must_not_displace_another_entry() {
        let route = |at: usize| {
            record(&format!("routes/r{at:04}"), &format!("{{ service: pay, match: {{ path: /{at} }} }}"))
        };
        let full: Vec<Record> = (0..MAX_RECORDS).map(route).collect();
        let new = [record("routes/a", "service: pay")];
        assert_eq!(rejected(&full, &new, UnknownNames::Refused), ["routes/r0999"]);
        assert!(rejected(&[record("routes/torn", "[")], &new, UnknownNames::Refused).is_empty());
    }

    #[test]
    fn without_a_sidecar_only_what_depends_on_its_file_is_passed_over() {
        let records = [
            record("routes/a", "service: anything"),
            record("intentions/a", "{ source: web, action: allow, role: reader }"),
            record("policies/elsewhere", "slow_start: 5"),
        ];
        let found = findings_of(&records).into_iter().flat_map(|findings| findings.items);
        assert_eq!(found.map(|item| item.file).collect::<Vec<_>>(), ["policies/elsewhere"]);
    }
}
