//! An explanation for the terminal.

use outrigger_api::explain::{Explanation, ExplanationStep};
use outrigger_console::admin::printable;

/// Formats the verdict, the steps, and the sidecars that did not answer. A `!` marks problems.
pub fn format_explanation(explanation: &Explanation) -> String {
    let mut lines = vec![explanation.verdict.clone()];
    for ExplanationStep { depth, topic, text, source, is_problem, .. } in &explanation.steps {
        let (mark, indent) = (if *is_problem { '!' } else { ' ' }, "  ".repeat(usize::from(*depth)));
        if *depth == 0 {
            lines.extend([String::new(), format!("{mark} {topic} {text}")]);
            continue;
        }
        let line = format!("{mark} {indent}{:<10} {text}", topic.replace('_', " "));
        match source {
            None => lines.push(line),
            Some(source)
                if line.chars().count().max(SOURCE_COLUMN) + 2 + source.len() <= WIDTH
                    || line.len() <= SOURCE_COLUMN =>
            {
                lines.push(format!("{line:<SOURCE_COLUMN$}  {source}"));
            }
            Some(source) => lines.extend([line, format!("{:SOURCE_COLUMN$}  {source}", "")]),
        }
    }
    lines.extend(explanation.unanswered.first().map(|_| String::new()));
    lines.extend(
        explanation.unanswered.iter().map(|one| format!("! {} is left out: {}", one.node, one.reason)),
    );
    lines.iter().map(|line| printable(line) + "\n").collect()
}

const WIDTH: usize = 100;
/// Leaves room for the usual path of the file.
const SOURCE_COLUMN: usize = 56;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_of_other_members_cannot_act_on_the_terminal_or_add_lines() {
        let text = || "a\x1b[2J\nb".to_owned();
        let step = ExplanationStep {
            depth: 1,
            topic: text(),
            text: text(),
            source: Some(text()),
            ..ExplanationStep::default()
        };
        let shown =
            format_explanation(&Explanation { verdict: text(), steps: vec![step], ..Explanation::default() });
        assert!(!shown.contains('\x1b') && shown.lines().count() == 2, "{shown:?}");
    }
}
