//! The lock for tests that start a mesh, a store, an etcd or a demo. These have real timers, so too many of them on a small
//! machine would make each other miss heartbeats.

use std::{cell::OnceCell, env, fs::File, thread, time::Duration};

/// One cluster leaves half of two cores idle.
const SLOTS: usize = 2;

/// Blocks until at most one other test of this test binary has a cluster. The calling test then holds its slot until its
/// thread ends; further calls on that thread return at once.
pub fn take_cluster_slot() {
    thread_local! {
        static HELD: OnceCell<File> = const { OnceCell::new() };
    }
    HELD.with(|held| {
        held.get_or_init(wait_for_slot);
    });
}

/// The slots are locks on the test binary and on its directory. A file lock also works with runners that give each test a
/// process, and a panic does not poison it.
fn wait_for_slot() -> File {
    let binary = env::current_exe().expect("the path of the test binary");
    loop {
        let mut slots = binary.ancestors().take(SLOTS).map(|path| File::open(path).expect("open a slot"));
        if let Some(slot) = slots.find(|slot| slot.try_lock().is_ok()) {
            return slot;
        }
        thread::sleep(Duration::from_millis(20));
    }
}
