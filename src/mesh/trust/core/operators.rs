//! The operators in the record of trust (ADR 0092), and the rules for adding and ending one.
//!
//! Release 0.5 drops the fields of the record that it does not know. So each addition and each end is an entry of
//! [`Record::removals`] that names no machine, and has its text in place of the service. Every release merges such entries,
//! passes them on, and drops them by their time.

use std::time::Duration;

use super::record::{REMOVAL_LIFETIME, Record, Removal};
use outrigger_identity::ca::Stamp;
use outrigger_types::{
    OperatorKey,
    operator::{INITIAL_OPERATOR, Operator, OperatorRole},
};

/// Why the operators stay as they are.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// The name is malformed or reserved.
    #[error(
        "a name has 1 to 64 letters, digits and `-_.@`, begins with a letter or a digit, and is not `initial`"
    )]
    Name,
    /// The operator would have expired already.
    #[error("the time of the expiry has passed")]
    Expired,
    /// An active operator has the name.
    #[error("the operator `{0}` exists; end it first, or choose another name")]
    NameTaken(String),
    /// The key is or was that of an operator.
    #[error("this key is or was that of `{0}`; create a new one with `outrigger token new`")]
    KeyTaken(String),
    /// The record has no room.
    #[error(
        "the record of trust has {MAX_KEYS} keys of operators {0}, ended ones included. A key leaves it 30 days after its expiry"
    )]
    Full(&'static str),
    /// No operator has the name.
    #[error("no operator has the name `{0}`; `outrigger operators ls` lists them")]
    Unknown(String),
    /// Nobody could change the mesh afterwards.
    #[error("`{0}` is the last operator who can change the mesh; add another one first")]
    Last(String),
}

/// Who adds an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddedBy {
    /// Another operator.
    Operator,
    /// Whoever has the key of the authority. It must succeed also if an operator has filled the record.
    Root,
}

/// The operators of `record`, one for each key. Of two entries for a key, the stricter part of each counts.
pub fn listed(record: &Record) -> Vec<Operator> {
    let mut all: Vec<Operator> = Vec::new();
    let earlier = |one: Option<u64>, other: Option<u64>| one.into_iter().chain(other).min();
    for entry in record.removals.iter().filter_map(parse) {
        match all.iter_mut().find(|known| known.key == entry.key) {
            Some(known) => {
                known.role = known.role.min(entry.role);
                known.expires_at = earlier(known.expires_at, entry.expires_at);
                known.ended_at = earlier(known.ended_at, entry.ended_at);
            }
            None => all.push(entry),
        }
    }
    all.sort_by(|one, other| one.name.cmp(&other.name));
    all
}

/// Whether `entry` is about an operator, and not about a machine.
pub fn is_entry(entry: &Removal) -> bool {
    entry.node.is_none() && entry.service.starts_with(PREFIX)
}

/// Returns the entries that add `new` to the operators `known`; none if it is there already.
///
/// # Errors
/// See [`Refused`].
pub fn add(known: &[Operator], new: &Operator, by: AddedBy, now: Stamp) -> Result<Vec<Removal>, Refused> {
    if !Operator::is_name(&new.name) || &*new.name == INITIAL_OPERATOR {
        return Err(Refused::Name);
    }
    if !new.is_active(now.unix()) {
        return Err(Refused::Expired);
    }
    if let Some(same) = known.iter().find(|one| one.key == new.key) {
        // A repeated command has a slightly later expiry.
        let slack = |(first, second): (u64, u64)| first.abs_diff(second) <= REPETITION.as_secs();
        let is_repeated = same.is_active(now.unix())
            && (&same.name, same.role) == (&new.name, new.role)
            && same.expires_at.zip(new.expires_at).map_or(same.expires_at == new.expires_at, slack);
        return if is_repeated { Ok(Vec::new()) } else { Err(Refused::KeyTaken(same.name.to_string())) };
    }
    if known.iter().any(|one| one.name == new.name && one.is_active(now.unix())) {
        return Err(Refused::NameTaken(new.name.to_string()));
    }
    let of_its_kind = known.iter().filter(|one| one.expires_at.is_some() == new.expires_at.is_some());
    if by == AddedBy::Operator && of_its_kind.count() >= MAX_KEYS {
        return Err(Refused::Full(if new.expires_at.is_some() {
            "that expire"
        } else {
            "that never expire"
        }));
    }
    Ok(vec![entry(new)])
}

/// Returns the entries that end all keys with this name; none if they are ended already.
///
/// # Errors
/// See [`Refused`].
pub fn end(known: &[Operator], name: &str, now: Stamp) -> Result<Vec<Removal>, Refused> {
    let (its, others): (Vec<&Operator>, Vec<_>) = known.iter().partition(|one| &*one.name == name);
    if its.is_empty() {
        return Err(Refused::Unknown(name.to_owned()));
    }
    let can_change = |one: &&Operator| one.role == OperatorRole::Admin && one.is_active(now.unix());
    if its.iter().any(can_change) && !others.iter().any(can_change) {
        return Err(Refused::Last(name.to_owned()));
    }
    // Also those that have expired, since the clock of a member may be behind.
    let open = its.into_iter().filter(|one| one.ended_at.is_none());
    Ok(open.map(|one| entry(&Operator { ended_at: Some(now.unix()), ..one.clone() })).collect())
}

/// An end stays exactly as long as the addition, so that no backup brings back only the addition while that is valid.
fn entry(operator: &Operator) -> Removal {
    let Operator { name, key, role, added_at, expires_at, ended_at } = operator;
    let time = |at: &Option<u64>| at.map_or_else(|| NEVER.to_owned(), |at| at.to_string());
    Removal {
        at: Stamp::from_unix(expires_at.unwrap_or(u64::MAX)).minus(REMOVAL_LIFETIME),
        service: format!("{PREFIX}{name} {role} {key} {} {} {added_at}", time(expires_at), time(ended_at)),
        node: None,
        members: [].into(),
    }
}

fn parse(entry: &Removal) -> Option<Operator> {
    let mut words = entry.service.strip_prefix(PREFIX).filter(|_| is_entry(entry))?.split(' ');
    let (name, role, key) = (words.next()?, words.next()?, words.next()?);
    let mut time =
        || words.next().and_then(|at| if at == NEVER { Some(None) } else { at.parse().ok().map(Some) });
    Some(Operator {
        name: Operator::is_name(name).then(|| name.into())?,
        key: key.parse::<OperatorKey>().ok()?,
        // A role of a later release gets the least.
        role: OperatorRole::parse(role).unwrap_or(OperatorRole::Reader),
        expires_at: time()?,
        ended_at: time()?,
        added_at: time()??,
    })
}

/// No service has a space in its name. Release 0.5 logs the text as that of a removed machine.
const PREFIX: &str = "no machine, but the operator ";
const NEVER: &str = "never";
/// Most keys that expire, and most keys that do not. With their ends they take some 200 KiB.
const MAX_KEYS: usize = 250;
const REPETITION: Duration = Duration::from_secs(3600);

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000;
    const DAY: u64 = 86_400;

    fn operator(name: &str, number: usize, expires_at: Option<u64>) -> Operator {
        let key = OperatorKey::from_token(&format!("{number:064x}")).unwrap();
        Operator {
            name: name.into(),
            key,
            role: OperatorRole::Admin,
            added_at: NOW,
            expires_at,
            ended_at: None,
        }
    }

    fn record(operators: &[Operator]) -> Record {
        Record { removals: operators.iter().map(entry).collect(), ..Record::default() }
    }

    fn now() -> Stamp {
        Stamp::from_unix(NOW)
    }

    #[test]
    fn an_end_survives_the_merge_with_an_older_record_for_as_long_as_the_key_would_be_valid() {
        for expires_at in [None, Some(NOW + 900 * DAY)] {
            let both = [operator("ada", 1, expires_at), operator("bob", 2, None)];
            let (backup, mut current) = (record(&both), record(&both));
            current.removals.extend(end(&both, "ada", now()).unwrap());
            assert!(!backup.contains(&current, now()));
            for days in [0, 400, 899, 929, 931, 40_000] {
                let (mut later, at) = (current.clone(), NOW + days * DAY);
                later.prune(Stamp::from_unix(at));
                assert_eq!(later.removals.len(), if expires_at.is_some() && days > 930 { 1 } else { 3 });
                later.merge(&backup);
                let active: Vec<_> = listed(&later).into_iter().filter(|one| one.is_active(at)).collect();
                assert_eq!(active, both[1..], "{days}");
            }
        }
    }

    #[test]
    fn the_last_operator_who_can_change_the_mesh_is_not_ended() {
        let reader = Operator { role: OperatorRole::Reader, ..operator("rae", 3, None) };
        let known = [operator("ada", 1, None), operator("bob", 2, Some(NOW)), reader];
        assert_eq!(end(&known, "ada", now()), Err(Refused::Last("ada".to_owned())));
        assert_eq!(end(&known, "eve", now()), Err(Refused::Unknown("eve".to_owned())));
        assert!(end(&known, "bob", now()).is_ok() && end(&known, "rae", now()).is_ok());
    }

    #[test]
    fn a_name_returns_with_a_new_key_but_a_key_never_returns() {
        let known = [Operator { ended_at: Some(NOW), ..operator("ada", 1, None) }, operator("bob", 2, None)];
        let adds = |name, number| {
            add(&known, &operator(name, number, None), AddedBy::Root, now()).map(|new| new.len())
        };
        assert_eq!([adds("ada", 3), adds("bob", 2)], [Ok(1), Ok(0)]);
        assert_eq!(
            [adds("ada", 1), adds("eve", 1)],
            [(); 2].map(|()| Err(Refused::KeyTaken("ada".to_owned())))
        );
        assert_eq!(adds("bob", 3), Err(Refused::NameTaken("bob".to_owned())));
        for wrong in ["", "initial", "a b", "-a", "a/b", "é", &"a".repeat(65)] {
            assert_eq!(adds(wrong, 3), Err(Refused::Name), "{wrong}");
        }
    }

    #[test]
    fn only_root_adds_to_a_full_record() {
        let known: Vec<_> =
            (0..MAX_KEYS).map(|number| operator(&format!("a{number}"), number, None)).collect();
        let adds = |expires_at, by| add(&known, &operator("new", MAX_KEYS, expires_at), by, now()).is_ok();
        assert!(!adds(None, AddedBy::Operator) && adds(None, AddedBy::Root));
        assert!(adds(Some(NOW + DAY), AddedBy::Operator) && end(&known, "a1", now()).is_ok());
    }

    #[test]
    fn of_two_additions_of_one_key_the_stricter_parts_count() {
        let reader = Operator { role: OperatorRole::Reader, ..operator("ada", 1, None) };
        let merged = listed(&record(&[reader.clone(), operator("ada", 1, Some(NOW))]));
        assert_eq!(merged, [Operator { expires_at: Some(NOW), ..reader }]);
    }
}
