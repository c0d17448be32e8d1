//! `outrigger iptables agent`: runs `apply` in the network namespace of each pod whose sidecar asks for it. Keeps no state, writes
//! no file, and opens no port.

use std::{
    fs::File,
    io::{self, Read as _, Write as _},
    os::{
        fd::AsFd as _,
        unix::{fs::MetadataExt as _, process::CommandExt as _},
    },
    process::{Command, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use rustix::{
    net::sockopt::socket_peercred,
    process::{Pid, Signal, kill_process_group},
    thread::{LinkNameSpaceType, move_into_link_name_space},
};
use socket2::{Domain, Socket, Type};

use super::{
    DONE, FAILED, MAX_MESSAGE_BYTES, Request,
    processes::{Namespace, Processes, is_sidecar_user, namespace_of},
    socket_address,
    turns::{AT_ONCE, Turns},
};
use outrigger_console::{failure::Failure, output::note};
use outrigger_rt::clock;
use outrigger_types::kubernetes::SIDECAR_USER;

/// Runs until the process is stopped, or returns why it cannot work.
#[expect(clippy::disallowed_methods, reason = "the scope owns the threads")]
pub(crate) fn agent() -> Failure {
    // The first process has the node's network also if this one has not.
    let of_node = [namespace_of("self"), namespace_of("1")];
    if let Err(error) = File::open("/proc/self/ns/net").and_then(|own| enter(&own)) {
        return Failure::failed(format!("cannot enter a network namespace: {error}")).with_hint(NEEDS);
    }
    if std::process::id() == 1 {
        return Failure::failed("cannot see the processes of the node").with_hint(NEEDS);
    }
    note("waiting for pods that ask for their rules");
    let (mut processes, mut turns) = (Processes::default(), Turns::default());
    // Never full: each running turn sends once.
    let (ended, ends) = mpsc::sync_channel(AT_ONCE);
    thread::scope(|scope| {
        loop {
            let mut asking = processes.asking(clock::now());
            asking.retain(|pod, _| !of_node.contains(&Some(*pod)));
            for pod in turns.begin(clock::now(), &asking.keys().copied().collect::<Vec<_>>()) {
                let (pid, ended) = (asking[&pod], ended.clone());
                // A thread of its own, because it stays in the pod's namespace.
                let started = thread::Builder::new().name("pod".to_owned()).spawn_scoped(scope, move || {
                    serve(pid, pod).map_or_else(|error| note(format!("process {pid}: {error}")), note);
                    let _ = ended.send(pod);
                });
                if let Err(error) = started {
                    note(format!("process {pid}: cannot start a thread: {error}"));
                    turns.end(clock::now(), pod);
                }
            }
            if let Ok(pod) = ends.recv_timeout(TICK) {
                turns.end(clock::now(), pod);
            }
        }
    })
}

/// Moves this thread to the namespace `pod` of the process `pid`, and answers the sidecar there. Returns a line for the log.
fn serve(pid: u32, pod: Namespace) -> io::Result<String> {
    let namespace = File::open(format!("/proc/{pid}/ns/net"))?;
    if Namespace(namespace.metadata()?.ino()) != pod {
        return Err(io::Error::other("it has left its network namespace"));
    }
    enter(&namespace)?;
    let mut sidecar = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // Also limits the wait for a place in the listener's queue.
    sidecar.set_write_timeout(Some(REQUEST_TIMEOUT))?;
    sidecar.connect(&socket_address()?)?;
    // The application shares the namespace, and must not change the rules that confine it.
    let peer = socket_peercred(&sidecar)?;
    let line = read_line(&sidecar)?;
    let is_sidecar = is_sidecar_user(peer.pid.as_raw_nonzero().get(), peer.uid.as_raw());
    let request = match is_sidecar {
        true => line.parse::<Request>(),
        false => Err(format!("only user {SIDECAR_USER}, that of the sidecar, may ask")),
    };
    // The name is read by itself, because an option may be invalid.
    let name = match line.split(' ').next().filter(|_| is_sidecar).map(str::parse::<Request>) {
        Some(Ok(Request { pod, .. })) => format!("pod {pod:.320}"),
        Some(Err(_)) | None => format!("process {pid}"),
    };
    let result = request.and_then(|request| apply(&request.options));
    let (verdict, text, summary) = match &result {
        Ok(warnings) => (DONE, warnings, "the rules are written".to_owned()),
        Err(error) => (FAILED, error, format!("{:.1000}", error.replace('\n', "; "))),
    };
    // A sidecar that gets no answer asks again.
    let _ = sidecar.write_all(format!("{verdict}\n{text}").as_bytes());
    Ok(format!("{name}: {summary}"))
}

fn enter(namespace: &File) -> io::Result<()> {
    Ok(move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?)
}

fn read_line(mut socket: &Socket) -> io::Result<String> {
    let deadline = clock::now().after(REQUEST_TIMEOUT);
    let (mut line, mut piece) = (Vec::new(), [0; 4096]);
    while !line.ends_with(b"\n") {
        // Zero would mean no limit.
        let left = deadline.since(clock::now());
        if left < Duration::from_millis(1) || line.len() as u64 > MAX_MESSAGE_BYTES {
            return Err(io::Error::other("its request is too slow or too long"));
        }
        socket.set_read_timeout(Some(left))?;
        match socket.read(&mut piece)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            length => line.extend_from_slice(&piece[..length]),
        }
    }
    Ok(String::from_utf8_lossy(&line).trim_end().to_owned())
}

/// Runs the command of an init container, and returns its warnings or its error. It needs a process, because `/proc/net` shows the
/// namespace of the main thread.
fn apply(options: &[String]) -> Result<String, String> {
    let mut child = Command::new("/proc/self/exe")
        .arg0("outrigger")
        .args(["iptables", "apply"])
        .args(options)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .process_group(0)
        .spawn()
        .map_err(|error| format!("cannot start `outrigger iptables apply`: {error}"))?;
    let deadline = clock::now().after(APPLY_TIMEOUT);
    while matches!(child.try_wait(), Ok(None)) {
        if clock::now() >= deadline {
            // With the tool that it waits for.
            let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
            break;
        }
        thread::sleep(Duration::from_millis(20));
    }
    let output = child.wait_with_output().map_err(|error| error.to_string())?;
    let text = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    match output.status.code() {
        Some(0) => Ok(text),
        Some(_) => Err(text),
        None => Err(format!("`outrigger iptables apply` was killed, or took more than {APPLY_TIMEOUT:?}")),
    }
}

const NEEDS: &str =
    "the agent needs hostPID, and the capabilities SYS_ADMIN, SYS_PTRACE, NET_ADMIN and NET_RAW";
/// Between two looks for pods. Each delays a pod by half of this, on average.
const TICK: Duration = Duration::from_millis(500);
/// The sidecar may be in the middle of its own test.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// It normally takes less than a second, but a node that has just booted starts all its pods at once.
pub(super) const APPLY_TIMEOUT: Duration = Duration::from_secs(60);
