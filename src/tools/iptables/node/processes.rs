//! Finds the sidecars on this node that ask for their rules, and checks their user. Only reads `/proc`.

use std::{
    collections::{BTreeMap, HashMap},
    fs,
    os::unix::fs::MetadataExt as _,
    time::Duration,
};

use super::ASKING;
use outrigger_types::{Mono, kubernetes::SIDECAR_USER};

/// A network namespace, by its inode. The kernel reuses these numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Namespace(pub(super) u64);

/// The processes of the node. Reading all their names twice a second would cost too much, and a sidecar asks when it is new.
#[derive(Default)]
pub(super) struct Processes {
    /// Until when each is read at every look.
    watched: HashMap<u32, Mono>,
    next_full_look: Option<Mono>,
}

impl Processes {
    /// Returns one asking process for each network namespace.
    pub(super) fn asking(&mut self, now: Mono) -> BTreeMap<Namespace, u32> {
        let is_full = self.next_full_look.is_none_or(|next| now >= next);
        if is_full {
            self.next_full_look = Some(now.after(FULL_LOOK));
        }
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let (mut watched, mut asking) = (HashMap::new(), BTreeMap::new());
        for pid in entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok()) {
            let mut until = self.watched.get(&pid).copied().unwrap_or_else(|| now.after(FULL_LOOK));
            if (is_full || now < until) && is_asking(pid) {
                until = now.after(FULL_LOOK);
                asking.extend(namespace_of(&pid.to_string()).map(|namespace| (namespace, pid)));
            }
            watched.insert(pid, until);
        }
        self.watched = watched;
        asking
    }
}

/// `process` is a number or `self`.
pub(super) fn namespace_of(process: &str) -> Option<Namespace> {
    fs::metadata(format!("/proc/{process}/ns/net")).ok().map(|file| Namespace(file.ino()))
}

/// Whether the node's user `uid`, which the process `pid` has, is the sidecar's user in its pod.
pub(super) fn is_sidecar_user(pid: i32, uid: u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/uid_map"))
        .is_ok_and(|map| user_in_pod(&map, uid) == Some(SIDECAR_USER))
}

fn is_asking(pid: u32) -> bool {
    fs::read(format!("/proc/{pid}/comm"))
        .is_ok_and(|name| name.strip_suffix(b"\n") == Some(ASKING.to_bytes()))
}

/// A pod with `hostUsers: false` has a range of the node's users. A single one does not count: any application can give its own
/// user another number that way (user_namespaces(7)).
fn user_in_pod(map: &str, uid: u32) -> Option<u32> {
    map.lines().find_map(|line| {
        let mut numbers = line.split_whitespace().map(|number| number.parse::<u32>().ok());
        let (inside, outside, count) = (numbers.next()??, numbers.next()??, numbers.next()??);
        inside.checked_add(uid.checked_sub(outside).filter(|offset| *offset < count && count > 1)?)
    })
}

/// Between two looks at all processes, and how long a new one gets every look.
const FULL_LOOK: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_is_translated_by_a_range_but_not_by_a_single_entry() {
        assert_eq!(user_in_pod("         0          0 4294967295\n", 1337), Some(1337));
        assert_eq!(user_in_pod("0 131072 65536\n", 131_072 + 1337), Some(1337));
        assert_eq!(user_in_pod("0 131072 65536\n", 1337), None);
        assert_eq!(user_in_pod("1337 1000 1\n", 1000), None);
    }
}
