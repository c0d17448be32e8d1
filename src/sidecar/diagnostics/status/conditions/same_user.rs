//! Finds programs in a pod that run as the sidecar's user, so that the firewall lets their calls pass. Admission sees only a user
//! that the manifest names, not that of an image. The sidecar cannot see their processes, but their sockets.

use std::{collections::BTreeSet, fs};

#[derive(Default)]
pub(super) struct SameUser {
    /// The inodes of the last look.
    suspects: BTreeSet<u64>,
}

impl SameUser {
    /// Whether another process has a TCP socket of this user, now and at the last look. Reads files of `/proc`.
    pub(super) fn look(&mut self) -> bool {
        let Some(uid) = outrigger_rt::uid() else { return false };
        let tables =
            ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| fs::read_to_string(path).unwrap_or_default());
        let Ok(descriptors) = fs::read_dir("/proc/self/fd") else { return false };
        let own = descriptors.filter_map(|entry| {
            let target = fs::read_link(entry.ok()?.path()).ok()?;
            target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
        });
        self.update(&tables.concat(), uid, &own.collect())
    }

    /// One look proves nothing: the sidecar may have closed a socket between its two readings.
    fn update(&mut self, table: &str, uid: u32, own: &BTreeSet<u64>) -> bool {
        let inode = |line: &str| {
            let mut columns = line.split_whitespace();
            let (owner, inode): (u32, u64) = (columns.nth(7)?.parse().ok()?, columns.nth(1)?.parse().ok()?);
            // No process has a socket with the inode 0.
            (owner == uid && inode != 0 && !own.contains(&inode)).then_some(inode)
        };
        let earlier = std::mem::replace(&mut self.suspects, table.lines().filter_map(inode).collect());
        !earlier.is_disjoint(&self.suspects)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_socket_of_another_process_with_this_user_counts() {
        let row = |uid, inode| {
            format!(
                "  0: 00000000:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000  {uid}  0 {inode} 1 0 100 0 0 10 0\n"
            )
        };
        let usual = row(1337, 1) + &row(1000, 2) + &row(1337, 0);
        let mut seen = SameUser::default();
        let found =
            [3, 4, 4, 1].map(|inode| seen.update(&(usual.clone() + &row(1337, inode)), 1337, &[1].into()));
        assert_eq!(found, [false, false, true, false]);
    }
}
