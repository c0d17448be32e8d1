//! Asks a person before a change that would deny or move current calls, or end a rollout. A script is never asked.

use outrigger_api::shared::SharedChange;
use outrigger_changes::preview;
use outrigger_console::{
    exit,
    failure::Failure,
    input::Terminal,
    output::{Output, note_text},
};

/// Whether to ask.
#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub(super) struct QuestionArgs {
    /// On a terminal, do not ask before a change that would deny or reroute current calls, or end a rollout
    #[arg(short, long)]
    yes: bool,
}

impl QuestionArgs {
    /// On a terminal, shows the warnings of `dry_run` and asks whether to go on. `dry_run` returns `None` if there is nothing
    /// to ask about. Returns the warnings that were shown.
    pub(super) fn ask(
        self,
        output: Output,
        dry_run: impl FnOnce() -> Result<Option<SharedChange>, Failure>,
    ) -> Result<String, Failure> {
        let Some(terminal) = Terminal::find().filter(|_| !self.yes && output == Output::Text) else {
            return Ok(String::new());
        };
        let warnings = dry_run()?.as_ref().map(preview::risks).unwrap_or_default();
        note_text(&warnings);
        if warnings.is_empty() || terminal.confirms("Make this change?") {
            return Ok(warnings);
        }
        Err(Failure::new(exit::CONFLICT, "nothing was changed").with_hint("confirm with --yes"))
    }
}
