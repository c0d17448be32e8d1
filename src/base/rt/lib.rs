//! The only code that reads the clock and seeds random generators; the drain signal, named tasks, reserved threads for
//! the control plane, long work that must not block a runtime, and atomic writes of files.

#![expect(clippy::disallowed_methods, reason = "this crate wraps them for all others")]

mod blocking;
mod boxed;
mod drain;
mod process;
mod reserved_thread;
mod reused;
mod tasks;
mod turn;

pub mod allocator;
pub mod clock;
pub mod files;
pub mod random;
pub mod unsaved;
pub mod users;

pub use blocking::{run_blocking, spawn_blocking};
pub use boxed::boxed;
pub use drain::{Drain, DrainWatch, Phase, ShutdownParams};
pub use process::{raise_descriptor_limit, uid};
pub use reserved_thread::{ReservedThread, Spawner};
pub use reused::Reused;
pub use tasks::Tasks;
pub use turn::end_turn;
