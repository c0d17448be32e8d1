//! Decides which of the machines that have had one name a removal is meant for (ADR 0090). Reads and writes nothing.

use std::time::Duration;

use outrigger_identity::ca::Stamp;

/// Which machines of a name are removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// Those that had it before its holder.
    Earlier,
    /// Also its holder.
    All,
}

/// Whether gossip knows the holder of a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    Running,
    /// It has run, and has stopped.
    Down,
    /// As before its first start.
    Unseen,
}

/// A machine that had a name before its holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Predecessor {
    /// A lasting one that had the name until then, and is not removed yet.
    Replaced(Stamp),
    /// One that ends by itself, such as a disposable member.
    Ending,
    /// One that was removed then, without the holder.
    Removed(Stamp),
}

impl Scope {
    /// Splits `NAME@earlier` and `NAME@all`.
    pub(super) fn split(text: &str) -> (&str, Option<Self>) {
        match text.rsplit_once('@') {
            Some((name, "earlier")) => (name, Some(Self::Earlier)),
            Some((name, "all")) => (name, Some(Self::All)),
            _ => (text, None),
        }
    }

    /// What the name alone means; `None` if the operator has to say it. A wrong guess would either ban a replacement, or leave a
    /// stolen machine in the mesh.
    pub(super) fn implied(holder: Presence, predecessors: &[Predecessor], now: Stamp) -> Option<Self> {
        let is_recent = |at: Stamp| now.since(at) < RECENT;
        let is_awaited = |one: &Predecessor| matches!(one, Predecessor::Replaced(at) if is_recent(*at));
        let is_doubtful = |one: &Predecessor| match *one {
            Predecessor::Replaced(_) => true,
            Predecessor::Ending => holder != Presence::Down,
            // The command may be a repetition.
            Predecessor::Removed(at) => is_recent(at),
        };
        if holder != Presence::Down && predecessors.iter().any(is_awaited) {
            return Some(Self::Earlier);
        }
        (!predecessors.iter().any(is_doubtful)).then_some(Self::All)
    }
}

/// How long the steps of one replacement may take, with a weekend between them.
const RECENT: Duration = Duration::from_secs(3 * 24 * 3600);

#[cfg(test)]
mod tests {
    use super::{Predecessor::*, Presence::*, *};

    #[test]
    fn a_name_means_a_running_machine_only_if_no_other_can_be_meant() {
        let now = Stamp::from_unix(1_000_000_000);
        let (lately, long_ago) = (now.minus(RECENT / 2), now.minus(RECENT));
        let cases: [(Presence, &[Predecessor], Option<Scope>); 10] = [
            (Running, &[], Some(Scope::All)),
            (Running, &[Removed(long_ago)], Some(Scope::All)),
            (Down, &[Ending], Some(Scope::All)),
            (Running, &[Replaced(lately)], Some(Scope::Earlier)),
            (Unseen, &[Replaced(lately)], Some(Scope::Earlier)),
            (Running, &[Removed(lately), Replaced(lately)], Some(Scope::Earlier)),
            (Running, &[Removed(lately)], None),
            (Running, &[Replaced(long_ago)], None),
            (Running, &[Ending], None),
            (Down, &[Replaced(lately)], None),
        ];
        for (holder, predecessors, expected) in cases {
            assert_eq!(Scope::implied(holder, predecessors, now), expected, "{holder:?} {predecessors:?}");
        }
    }

    #[test]
    fn only_the_two_words_are_split_off_a_name() {
        assert_eq!(Scope::split("web/a@all"), ("web/a", Some(Scope::All)));
        assert_eq!(Scope::split("a@earlier"), ("a", Some(Scope::Earlier)));
        assert_eq!(Scope::split("a@old"), ("a@old", None));
    }
}
