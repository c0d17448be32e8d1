//! Lets a task that could go on give the other tasks of its thread a turn.

use std::{pin::pin, task::Context};

/// Wakes the task after the runtime has looked for events on sockets. The caller then returns `Pending`. A task that
/// wakes itself runs dozens of times before the runtime does that.
pub fn end_turn(cx: &mut Context<'_>) {
    // Its first poll does exactly that.
    let _ = pin!(tokio::task::yield_now()).poll(cx);
}
