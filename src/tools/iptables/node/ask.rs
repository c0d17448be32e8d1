//! The side of a sidecar without privileges: asks the agent of its node for the rules, and tries them with a real connection.

use std::{
    ffi::CString,
    fs,
    io::{self, Read as _, Write as _},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use rustix::thread::{name, set_name};
use socket2::{Domain, Socket, Type};

use super::{ASKING, DONE, MAX_MESSAGE_BYTES, agent::APPLY_TIMEOUT, socket_address};
use crate::{apply::is_ipv6_used, from_config::DEFAULT_OUTBOUND_PORT};
use outrigger_net::capture::report::{STRANGERS, USUAL_PORT};
use outrigger_rt::{clock, files::remove_if_exists};
use outrigger_types::Mono;

/// A sidecar that waits for its rules. The main thread must create and drop it, because the process has the name of that thread.
pub struct Asker {
    listener: Socket,
    request: String,
    /// Exists while the agent's last answer was that all rules are written. A connection shows only the redirection, and an agent
    /// may have been killed before the rest. The file alone proves nothing either: it outlasts the pod's network namespace.
    receipt: PathBuf,
    former_name: CString,
    /// The last failure in which an agent had a part, and its time.
    last_failure: Mutex<Option<(Mono, String)>>,
}

impl Asker {
    /// Begins to ask. `pod` and `options` are those of a [`Request`](super::Request), and `receipt` is a file of the sidecar.
    ///
    /// # Errors
    /// If another process of the pod has the socket.
    pub fn new(pod: &str, options: &str, receipt: PathBuf) -> io::Result<Self> {
        let listener = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        listener.bind(&socket_address()?)?;
        listener.listen(1)?;
        listener.set_read_timeout(Some(ACCEPT_TIMEOUT))?;
        let former_name = name()?;
        set_name(ASKING)?;
        Ok(Self {
            listener,
            request: format!("{pod} {options}\n"),
            receipt,
            former_name,
            last_failure: Mutex::default(),
        })
    }

    /// Succeeds if the pod's connections are redirected, and returns the warnings of the agent. That needs no agent if only the
    /// sidecar has restarted. Blocks for a few seconds, or while the agent works.
    ///
    /// # Errors
    /// With the reason why the pod must go on waiting.
    pub fn attempt(&self) -> Result<String, String> {
        let earlier = self.receipt.exists().then(try_rules);
        if let Some(Ok(())) = earlier {
            return Ok(String::new());
        }
        let last = &mut *self.last_failure.lock().unwrap_or_else(PoisonError::into_inner);
        let Ok((agent, _)) = self.listener.accept() else {
            let recent = last.as_ref().filter(|(at, _)| clock::now().since(*at) < AGENT_PAUSE);
            return Err(recent.map_or(NO_AGENT, |(_, why)| why).to_owned());
        };
        self.ask(&agent).inspect_err(|why| *last = Some((clock::now(), why.clone())))
    }

    fn ask(&self, agent: &Socket) -> Result<String, String> {
        let file_error = |error| format!("cannot write {}: {error}", self.receipt.display());
        remove_if_exists(&self.receipt).map_err(file_error)?;
        let answer = self.exchange(agent).unwrap_or_default();
        let (verdict, text) =
            answer.split_once('\n').ok_or("the agent of the node has stopped before it answered")?;
        if verdict != DONE {
            return Err(format!("the agent of the node has failed: {}", text.trim()));
        }
        fs::write(&self.receipt, "").map_err(file_error)?;
        try_rules().map_err(|why| format!("the agent of the node has written the rules, but {why}"))?;
        Ok(text.trim().to_owned())
    }

    fn exchange(&self, mut agent: &Socket) -> io::Result<String> {
        agent.set_write_timeout(Some(ACCEPT_TIMEOUT))?;
        agent.set_read_timeout(Some(APPLY_TIMEOUT + ACCEPT_TIMEOUT))?;
        agent.write_all(self.request.as_bytes())?;
        let mut answer = Vec::new();
        agent.take(MAX_MESSAGE_BYTES).read_to_end(&mut answer)?;
        Ok(String::from_utf8_lossy(&answer).into_owned())
    }
}

impl Drop for Asker {
    fn drop(&mut self) {
        // With the wrong name, the agent would only find a closed socket.
        let _ = set_name(&self.former_name);
    }
}

/// Makes a call in each IP version that leads out of the pod. All chains of a version are written in one transaction.
fn try_rules() -> Result<(), String> {
    let mut has_route = false;
    for stranger in STRANGERS.into_iter().filter(|ip| ip.is_ipv4() || is_ipv6_used()) {
        match call(stranger) {
            Ok(()) => has_route = true,
            Err(error) if error.kind() == io::ErrorKind::NetworkUnreachable => {}
            Err(error) => return Err(format!("a test call to {stranger} was not redirected: {error}")),
        }
    }
    if has_route { Ok(()) } else { Err("the pod has no default route to test them with".to_owned()) }
}

/// Succeeds if a call to `stranger` arrives at the port of the outbound listener. The rules redirect it also for the sidecar's user.
fn call(stranger: IpAddr) -> io::Result<()> {
    let to = SocketAddr::new(stranger, USUAL_PORT);
    let loopback: IpAddr = if to.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
    let listener = Socket::new(Domain::for_address(to), Type::STREAM, None)?;
    listener.set_reuse_address(true)?;
    listener.bind(&SocketAddr::new(loopback, DEFAULT_OUTBOUND_PORT).into())?;
    listener.listen(BACKLOG)?;
    listener.set_read_timeout(Some(CALL_TIMEOUT))?;
    let caller = Socket::new(Domain::for_address(to), Type::STREAM, None)?;
    caller.set_linger(Some(Duration::ZERO))?;
    // Without rules, the packet ends at the node.
    if to.is_ipv4() { caller.set_ttl_v4(1) } else { caller.set_unicast_hops_v6(1) }?;
    caller.connect_timeout(&to.into(), CALL_TIMEOUT)?;
    // Something else, such as another mesh, may have accepted it.
    let own = caller.local_addr()?.as_socket().map(|own| own.port());
    for _ in 0..BACKLOG {
        if listener.accept()?.1.as_socket().map(|peer| peer.port()) == own {
            return Ok(());
        }
    }
    Err(io::ErrorKind::NotConnected.into())
}

const NO_AGENT: &str = "no agent of its node has answered. Set nodeAgent.enabled in the chart, and check this node's pod in the \
                        namespace outrigger-nodes. If the agent was turned off, replace this pod";
/// An agent that is running comes back sooner, unless its node is very busy.
const AGENT_PAUSE: Duration = Duration::from_secs(15);
/// The agent looks twice a second.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(2);
/// A redirected call is answered by the pod's own kernel.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
/// After a restart of the sidecar, calls of the application may come before the test.
const BACKLOG: i32 = 64;
