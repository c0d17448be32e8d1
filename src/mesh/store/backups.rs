//! What the history says about the backups of the mesh (ADR 0105): when the last one succeeded, and whether one has failed since.
//! All servers read the same events, so the job may run on any of them, or move.
//!
//! A backup of the store alone is done when the server has handed it out (`exported`). For a backup with the files of a server,
//! only the command knows: its export is marked [`UNFINISHED`], and the command leaves `saved` or `failed` afterwards. So a
//! command that is killed in between counts as no backup.

use super::events::{Action, Event};

/// The `key` of the events about the whole store.
pub const EVENT_KEY: &str = "store";

/// The `detail` of an export whose outcome follows in another event.
pub const UNFINISHED: &str = "for a backup with the files of the server";

/// The state after the events so far. Times are in milliseconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backups {
    /// When the last backup succeeded.
    pub saved_ms: Option<u64>,
    /// When the store was restored. That ends the earlier history, and often the machine of the job.
    pub restored_ms: Option<u64>,
    /// When the last attempt failed and why, unless one has succeeded since.
    pub failure: Option<(u64, String)>,
}

impl Backups {
    /// Takes note of the next event of the history.
    pub fn observe(&mut self, event: &Event) {
        if event.key != EVENT_KEY {
            return;
        }

        let action = Action::parse(&event.action);
        let is_finished_export = action == Some(Action::Exported) && event.detail != UNFINISHED;
        if action == Some(Action::Saved) || is_finished_export {
            self.saved_ms = Some(event.at_ms);
            self.failure = None;
        } else if action == Some(Action::Failed) {
            self.failure = Some((event.at_ms, event.detail.clone()));
        } else if action == Some(Action::Restored) {
            *self = Self { restored_ms: Some(event.at_ms), ..Self::default() };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each event happens at the time of its position, from 1 on.
    fn after(events: &[(Action, &str)]) -> Backups {
        let mut backups = Backups::default();
        for (at_ms, (action, detail)) in (1..).zip(events) {
            backups.observe(&Event { at_ms, ..Event::new("user/root", *action, EVENT_KEY, detail) });
        }
        backups
    }

    #[test]
    fn a_command_that_does_not_finish_has_made_no_backup() {
        assert_eq!(after(&[(Action::Exported, UNFINISHED)]).saved_ms, None);
        assert_eq!(after(&[(Action::Exported, UNFINISHED), (Action::Saved, "")]).saved_ms, Some(2));
        assert_eq!(after(&[(Action::Exported, "")]).saved_ms, Some(1));
    }

    #[test]
    fn a_failure_lasts_until_the_next_success() {
        let events = [
            (Action::Saved, ""),
            (Action::Failed, "no space"),
            (Action::Exported, UNFINISHED),
            (Action::Saved, ""),
        ];
        let failing = after(&events[..3]);
        assert_eq!((failing.saved_ms, failing.failure), (Some(1), Some((2, "no space".to_owned()))));
        assert_eq!(after(&events).failure, None);
    }
}
