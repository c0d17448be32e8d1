//! Keeps the deadlines in the records of this server's authority where the status finds them.

use std::{sync::Arc, time::Duration};

use outrigger_identity::ca::{Authority, Deadline, Stamp};
use outrigger_process::state::ProcessState;
use outrigger_rt::clock;

/// Keeps `state` up to date. Ends only at shutdown.
pub(crate) async fn follow(authority: Arc<Authority>, state: Arc<ProcessState>) {
    let mut last = None;
    loop {
        let (authority, machines) = (Arc::clone(&authority), state.running().absent_machines);
        let (before, operators) = (last.take(), state.operators.all());
        let reading = outrigger_rt::spawn_blocking(move || {
            let absent: Vec<_> = machines.iter().map(|one| (one.service.clone(), one.node.clone())).collect();
            let now = Stamp::from(clock::wall());
            let inputs = (authority.version().ok(), now.unix() / REFRESH_SECONDS, absent, operators);
            // The service of the authority reports a directory that cannot be read.
            let found = (before.as_ref() != Some(&inputs)).then(|| authority.deadlines(&inputs.2, now).ok());
            let of_operators = inputs.3.iter().filter_map(|operator| Deadline::of_operator(operator, now));
            let found =
                found.flatten().map(|found| found.into_iter().chain(of_operators).collect::<Vec<_>>());
            (inputs, found)
        });
        let Ok((inputs, found)) = reading.await else { return };
        last = Some(inputs);
        if let Some(found) = found {
            state.update(|running| running.deadlines = found.into());
        }
        clock::next_tick(CHECK_INTERVAL).await;
    }
}

/// A busy authority changes all the time, and each reading copies its state.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Deadlines also lapse without a change.
const REFRESH_SECONDS: u64 = 600;
