//! Replays the cases in `tests/*.yaml`. A case has `seen`, the observations of one sidecar, or `mesh`, the content of a file of
//! `outrigger status --save`. Whatever does not matter can be left out. The time is 1000, and `pay-1` provides `pay`.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::{Value, json};

use super::{catalogue::Record, observations::Survey, *};
use outrigger_api::mesh::Cause;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    seen: Option<Value>,
    mesh: Option<Value>,
    /// The entries without their words, joined by ` | `.
    is: String,
    /// Facts that the words must have.
    #[serde(default)]
    says: Vec<String>,
    #[serde(default)]
    states: BTreeMap<String, String>,
}

fn cases() -> BTreeMap<String, Case> {
    let files = [include_str!("tests/conditions.yaml"), include_str!("tests/causes.yaml")];
    files.iter().flat_map(|text| serde_yaml::from_str::<BTreeMap<String, Case>>(text).unwrap()).collect()
}

impl Case {
    fn input(&self) -> Value {
        let mut survey = self.mesh.clone().unwrap_or_else(|| json!({ "members": [self.seen] }));
        for seen in survey["members"].as_array_mut().unwrap().iter_mut().filter(|seen| seen["at"].is_null()) {
            let node = seen["member"].as_str().unwrap_or("web-1").to_owned();
            seen["member"] =
                json!({ "node": node, "service": node.split('-').next(), "certificate_expires_at": "" });
            seen["at"] = 1000.into();
        }
        if survey["asker"].is_null() {
            survey["asker"] = survey["members"][0]["member"]["node"].clone();
        }
        survey
    }

    /// The diagnosis without words, and with them.
    fn diagnose(&self, survey: &Survey) -> (String, String) {
        if self.mesh.is_some() {
            let causes = mesh::status(survey).causes;
            return (causes.iter().map(outline).collect::<Vec<_>>().join(" | "), json!(causes).to_string());
        }
        let all: Vec<_> = conditions(&survey.members[0]).into_iter().map(|held| held.document).collect();
        let entries = all.iter().map(|entry| match entry.follows_from {
            None => format!("{} {}", entry.severity, entry.name),
            Some(_) => format!("so {}", entry.name),
        });
        (entries.collect::<Vec<_>>().join(" | "), json!(all).to_string())
    }
}

fn outline(cause: &Cause) -> String {
    let calls = cause.effects.iter().map(|effect| format!("; {}>{}", effect.from, effect.to));
    let effects: String =
        calls.chain(cause.consequences.iter().map(|other| format!("; {}", other.condition))).collect();
    format!("{} {} {}{effects}", cause.severity, cause.condition, cause.nodes.join(" "))
}

fn parse(name: &str, input: Value) -> Survey {
    serde_json::from_value(input).unwrap_or_else(|error| panic!("{name}: {error}"))
}

#[test]
fn each_case_has_its_diagnosis() {
    let mut wrong = Vec::new();
    for (name, case) in cases() {
        let survey = parse(&name, case.input());
        let (found, words) = case.diagnose(&survey);
        let instances = mesh::status(&survey).services.into_iter().flat_map(|service| service.instances);
        let mut states: BTreeMap<_, _> = instances.map(|instance| (instance.name, instance.state)).collect();
        states.retain(|node, _| case.states.contains_key(node));
        if found != case.is || states != case.states || !case.says.iter().all(|fact| words.contains(fact)) {
            wrong.push(format!("{name}\n  expected {}\n  found    {found} {states:?}\n  {words}", case.is));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn each_condition_has_a_case() {
    let cases = cases();
    let named: BTreeSet<_> = cases.values().flat_map(|case| case.is.split([' ', ';'])).collect();
    for entry in Kind::ALL.iter().map(|kind| kind.entry()).filter(|entry| entry.severity != Severity::Clue) {
        assert!(named.contains(entry.name), "{}", entry.name);
    }
}

#[test]
fn each_kind_of_thing_that_expires_has_a_case_with_a_warning_and_reaches_the_metric() {
    let mut missing = Vec::from(Expiring::ALL);
    for (name, case) in cases() {
        let survey = parse(&name, case.input());
        for (kind, _) in
            Expiring::ALL.iter().zip(first_ends(&survey.members[0])).filter(|(_, end)| end.is_some())
        {
            assert!(case.is.starts_with("warning") || case.is.starts_with("error"), "{name}");
            missing.retain(|other| other != kind);
        }
    }
    assert_eq!(missing, []);
}

#[test]
fn saved_observations_give_the_same_diagnosis() {
    for (name, case) in cases() {
        let survey = parse(&name, case.input());
        assert_eq!(crate::observe::replay(&json!(survey).to_string()), Ok(mesh::status(&survey)), "{name}");
    }
}

fn edit_leaves(value: &mut Value, edit: &mut impl FnMut(&mut Value)) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| edit_leaves(item, edit)),
        Value::Object(fields) => fields.values_mut().for_each(|field| edit_leaves(field, edit)),
        leaf => edit(leaf),
    }
}

#[test]
fn rewording_the_messages_changes_no_diagnosis() {
    let mut number = 0;
    for (name, case) in cases() {
        let mut input = case.input();
        edit_leaves(&mut input, &mut |leaf| {
            if leaf.as_str().is_some_and(|text| text.contains(' ') && !text.contains("P ")) {
                number += 1;
                *leaf = format!("cannot connect {number}: status --all").into();
            }
        });
        assert_eq!(case.diagnose(&parse(&name, input)).0, case.is, "{name}");
    }
    assert!(number > 30);
}

#[test]
fn no_number_from_a_member_causes_a_panic() {
    let mut rng = fastrand::Rng::with_seed(1);
    let mut readable = 0;
    for (_, case) in cases() {
        for _ in 0..30 {
            let mut input = case.input();
            edit_leaves(&mut input, &mut |leaf| {
                if leaf.is_number() && rng.u8(..4) == 0 {
                    *leaf = [0, u32::MAX.into(), u32::MAX.into(), u64::MAX][rng.usize(..4)].into();
                }
            });
            readable += usize::from(crate::observe::replay(&input.to_string()).is_ok());
        }
    }
    assert!(readable > 1000);
}

#[test]
fn the_answers_follow_the_worst_condition_of_each_question() {
    let seen =
        json!({ "application": { "traffic": { "slowness": [900, 9] } }, "calls": [{ "service": "pay" }] });
    let seen = serde_json::from_value(seen).unwrap();
    let expected = json!({ "inbound": "partly", "outbound": "no", "shared": null });
    assert_eq!(json!(answers(&seen, &conditions(&seen))), expected);
}

#[test]
fn the_reference_is_generated_from_the_catalogue() {
    const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/status.md");
    const MARKER: &str =
        "<!-- The rest is generated from src/sidecar/diagnostics/diagnosis/catalogue.rs. -->\n";
    let page = include_str!("../../../../docs/reference/status.md");
    let mut generated = format!("{}{MARKER}", page.split_once(MARKER).unwrap().0);
    for (title, kinds) in
        Kind::SECTIONS.iter().filter(|(_, kinds)| kinds[0].0.entry().record != Record::Unrecorded)
    {
        generated += &format!("\n### {title}\n\n| name | severity | meaning |\n|---|---|---|\n");
        for (kind, meaning) in *kinds {
            generated += &format!(
                "| `{}` | {} |{meaning} |\n",
                kind.entry().name,
                kind.entry().severity.min(Severity::Note)
            );
        }
    }
    if std::env::var_os("OUTRIGGER_UPDATE").is_some() {
        std::fs::write(PATH, generated).unwrap();
    } else {
        assert!(
            page == generated,
            "the page is stale: OUTRIGGER_UPDATE=1 cargo test -p outrigger-diagnostics"
        );
    }
}
