//! `outrigger status --all`: the causes in the whole mesh, each with what follows from it.

use std::{fs, path::Path};

use super::{connection_table, unanswered_lines, wrap};
use outrigger_api::{
    Document as _, Received,
    mesh::{Cause, MeshStatus},
};
use outrigger_console::{
    admin::{AdminArgs, printable},
    exit,
    failure::{Failure, context, ensure},
    output::Output,
};
use outrigger_diagnostics::observe::replay;
use outrigger_types::counted;

/// Prints the status of the mesh, unless `output` is `None`, and writes its observations to the file `save`.
///
/// # Errors
/// The sidecar does not answer, the file cannot be written, or there is an error or a warning.
pub(crate) fn status_all(
    admin: &AdminArgs,
    save: Option<&Path>,
    output: Option<Output>,
) -> Result<(), Failure> {
    let query = if save.is_some() { "?observations=true" } else { "" };
    let status: Received<MeshStatus> = admin.get(&format!("/v1/mesh/status{query}"))?;
    if let Some((file, observations)) = save.zip(status.observations.as_ref()) {
        fs::write(file, format!("{observations:#}\n"))
            .map_err(context(format!("cannot write {}", file.display())))?;
        return print(&MeshStatus { observations: None, ..status.document }, output);
    }
    output.inspect(|output| output.print(&status, |status| text(status)));
    ensure(problems(&status) == 0, exit::UNHEALTHY)
}

/// Like [`status_all`], from saved observations.
pub(crate) fn replay_status(file: &Path, output: Option<Output>) -> Result<(), Failure> {
    let json = fs::read_to_string(file).map_err(context(format!("cannot read {}", file.display())))?;
    let status = replay(json.trim_start_matches('\u{feff}'))
        .map_err(context(format!("{} is not a file of `outrigger status --save`", file.display())))?;
    print(&status, output)
}

fn print(status: &MeshStatus, output: Option<Output>) -> Result<(), Failure> {
    output.inspect(|output| output.print(&status.to_json(), |_| text(status)));
    ensure(problems(status) == 0, exit::UNHEALTHY)
}

fn problems(status: &MeshStatus) -> usize {
    status.causes.iter().filter(|cause| cause.severity != "note").count()
}

fn text(status: &MeshStatus) -> String {
    let problems = match (problems(status), status.causes.len()) {
        (0, 0) => "no problems".to_owned(),
        (0, notes) => format!("no problems, {}", counted(notes, "note")),
        (count, _) => counted(count, "problem"),
    };
    let members = counted(status.members.len() + status.unanswered.len(), "member");
    let causes: String = status.causes.iter().map(cause).collect();
    let gap = if status.unanswered.is_empty() { "" } else { "\n" };
    format!(
        "{problems}; {} of {members} answered\n{causes}{}{gap}{}",
        status.members.len(),
        connection_table(&status.connections),
        unanswered_lines(&status.unanswered)
    )
}

fn cause(cause: &Cause) -> String {
    let line = |lead: &str, text: &str| wrap(&format!("{lead:<9}"), &printable(text));
    let nodes = match cause.nodes.split_at_checked(MAX_LISTED) {
        Some((first, more @ [_, ..])) => format!("{} and {} more", first.join(", "), more.len()),
        _ => cause.nodes.join(", "),
    };
    let nodes = match (&cause.version, cause.nodes.len()) {
        (None, _) => nodes,
        (Some(version), 1) => format!("{nodes} (version {version} of {})", cause.service),
        (Some(version), count) => format!("version {version} of {} (all {count} instances)", cause.service),
    };
    let since = cause.since.as_ref().map(|since| format!("since {since} ")).unwrap_or_default();
    let mut text = format!(
        "\n{}",
        line(&printable(&cause.severity).to_uppercase(), &format!("{nodes}: {}", cause.text))
    );
    text += &line("", &format!("{since}({})", cause.condition));
    for effect in cause.effects.iter().take(MAX_LISTED) {
        let lead = " ".repeat(9 + 2 * effect.depth.min(MAX_LISTED));
        text += &line(&lead, &format!("therefore {} → {} {}", effect.from, effect.to, effect.text));
    }
    if cause.effects.len() > MAX_LISTED {
        text += &line("", &format!("and {} more; `-o json` has all", cause.effects.len() - MAX_LISTED));
    }
    let consequences = || cause.consequences.iter().take(MAX_LISTED);
    text.extend(consequences().map(|one| line("", &format!("therefore {} ({})", one.text, one.condition))));
    let mut remedies: Vec<_> = consequences().map(|one| &one.remedy).collect();
    remedies.dedup();
    text.extend([&cause.remedy].into_iter().chain(remedies).map(|remedy| line("         -> ", remedy)));
    text
}

/// Most members and effects of one cause, so that the next fits on the screen.
const MAX_LISTED: usize = 6;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_cause_stands_above_its_effects_and_cannot_forge_lines() {
        let effect = |from, to, depth| json!({ "from": from, "to": to, "text": "fails 6 %", "depth": depth });
        let cause = json!({
            "condition": "c", "severity": "error", "nodes": ["pay-2"], "text": "it hangs\nERROR\u{1b}", "remedy": "look",
            "since": "T", "effects": [effect("cart", "pay", 0), effect("web", "cart", 1)],
        });
        let status =
            json!({ "causes": [cause], "members": [{}], "unanswered": [{ "node": "old", "reason": "why" }] });
        let expected = [
            "1 problem; 1 of 2 members answered",
            "",
            "ERROR    pay-2: it hangs ERROR",
            "         since T (c)",
            "         therefore cart → pay fails 6 %",
            "           therefore web → cart fails 6 %",
            "         -> look",
            "",
            "no answer from old: why",
        ];
        assert_eq!(text(&serde_json::from_value(status).unwrap()).lines().collect::<Vec<_>>(), expected);
    }
}
