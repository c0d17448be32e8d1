//! Repeats the test for `outrigger iptables watch`: after a change of the machine, and now and then. It has a thread of its own,
//! because a new member must not wait for a test.

use std::{
    collections::BTreeSet,
    sync::mpsc::{Receiver, RecvTimeoutError},
    thread,
    time::Duration,
};

use super::{Entrance, PATIENCE, caveat, entrances, publish, test};
use crate::{
    others::Others,
    record::{self, Record},
    sockets::{FIRST_EPHEMERAL_PORT, Sockets},
};
use outrigger_console::output::note;
use outrigger_rt::clock;
use outrigger_types::Mono;

/// Between two looks at the listening ports, and the least time between two tests.
const TICK: Duration = Duration::from_secs(2);
/// Between two tests while nothing changes. Each may leave lines in the log of a firewall.
const ROUTINE: Duration = Duration::from_secs(5 * 60);
/// After a test that has found something new wrong, which may have been over a moment later. It doubles up to [`ROUTINE`].
const FIRST_REPEAT: Duration = Duration::from_secs(4);

/// What a result depends on.
#[derive(Clone, Default, PartialEq, Eq)]
struct Machine {
    rules: u64,
    entrances: Vec<Entrance>,
    ports: BTreeSet<u16>,
    /// The sockets of the inbound listener. A restart may be over between two looks at `ports`, and a test during it, such as that
    /// of `apply`, has found no sidecar.
    sidecar: BTreeSet<u64>,
}

/// Runs until the sender of `checks` is dropped. It gets a message whenever the firewall or the network may have changed.
pub(crate) fn run(checks: &Receiver<()>) {
    let (mut machine, mut tested) = (Machine::default(), Machine::default());
    let (mut due, mut pause, mut faults) = (Mono::ZERO, FIRST_REPEAT, Vec::new());
    let mut has_warned = false;
    loop {
        match checks.recv_timeout(TICK) {
            Ok(()) => {
                let _lock = record::test_lock();
                (machine.rules, machine.entrances) =
                    (Others::read().fingerprint(), entrances().unwrap_or_default());
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        let listeners = Sockets::read_listeners();
        let inbound = Record::read().and_then(|record| record.rules.inbound).map(|(port, _)| port);
        machine.ports =
            listeners.public_ports(&[]).into_iter().filter(|port| *port < FIRST_EPHEMERAL_PORT).collect();
        machine.sidecar = listeners.listener_inodes(inbound.as_slice());
        if machine != tested || clock::now() >= due {
            let _lock = record::test_lock();
            if let Some(Record { args, rules, .. }) = Record::read() {
                let others = Others::read();
                machine.rules = others.fingerprint();
                let report = test(&rules, &args.tool, &others, PATIENCE);
                let found: Vec<String> = report.faults().iter().map(ToString::to_string).collect();
                if let Some(caveat) =
                    caveat(&rules, &others).filter(|_| !std::mem::replace(&mut has_warned, true))
                {
                    note(format!("warning: {caveat}"));
                }
                found
                    .iter()
                    .filter(|new| !faults.contains(*new))
                    .for_each(|new| note(format!("warning: {new}")));
                if let Err(error) = publish(&report) {
                    note(format!("warning: cannot record the result of the test: {error}"));
                }
                pause = match found.is_empty() && report.obstacle.is_none() {
                    true => ROUTINE,
                    false if found != faults || machine != tested => FIRST_REPEAT,
                    false => (pause * 2).min(ROUTINE),
                };
                (tested, due, faults) = (machine.clone(), clock::now().after(pause), found);
            }
        }
        thread::sleep(TICK);
    }
}
