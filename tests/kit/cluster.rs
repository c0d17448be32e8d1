//! The lock for tests that start a mesh, a store, an etcd or a demo. These have real timers, so two of them on a small
//! machine would make each other miss heartbeats.

use std::{cell::OnceCell, env, fs::File};

/// Blocks until no other test of this test binary has a cluster. The calling test then holds the lock until its thread
/// ends; further calls on that thread return at once.
pub fn one_cluster_at_a_time() {
    thread_local! {
        static HELD: OnceCell<File> = const { OnceCell::new() };
    }
    HELD.with(|held| {
        held.get_or_init(|| {
            // A file lock also works with runners that give each test a process, and a panic does not poison it.
            let file = env::current_exe().and_then(File::open).expect("open the test binary");
            file.lock().expect("lock the test binary");
            file
        });
    });
}
