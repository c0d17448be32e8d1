//! All processes of the demo: the edge, the instances of `web`, `cart` and `pay` with their sidecars, and an application
//! whose sidecar is started by hand.

use std::{ffi::OsStr, fs, net::SocketAddr, path::Path, time::Duration};

use futures_util::future::try_join_all;
use tokio::time::sleep;

use super::{
    DemoError, Scenario,
    application::{AppBehaviour, LISTENING},
    client::DemoConnection,
    process::{POLL_INTERVAL, Process, START_TIMEOUT},
    rotation::MeshObservation,
    schedule::Schedule,
    sidecar::{NEW_VERSION, OLD_VERSION, Ports, Role, Sidecar, SidecarSettings},
    workspace::Workspace,
};
use outrigger_rt::clock;
use outrigger_types::Mono;

/// The instances of `pay`, in order. The second one is killed; the first and the third have failures, too.
pub(super) const NAMES: [&str; 5] = ["pay-1", "pay-2", "pay-3", "pay-v2", "pay-4"];

/// The sidecar at the edge.
pub(super) const EDGE: &str = "edge";

/// The instance of `web`.
const WEB: &str = "web-1";

/// The instances of `cart`, which call `pay`.
pub(super) const CARTS: [&str; 2] = ["cart-1", "cart-2"];

/// Number of store servers: the sidecars of the first instances.
pub(super) const SERVERS: usize = 3;

/// Index of the instance with the other version.
pub(super) const OTHER: usize = 3;

/// Index of the instance without a sidecar, until one is started by hand. All before it are members from the beginning.
pub(super) const SPARE: usize = 4;

/// Index of the instance that is killed.
pub(super) const VICTIM: usize = 1;

/// Index of the instance that fails for a while.
pub(super) const FAILING: usize = 0;

/// Index of the instance that is slow for a while.
pub(super) const SLOW: usize = 2;

/// Index of the instance with a local rule that makes it reject a change.
pub(super) const REJECTING: usize = SERVERS;

/// Timeout for changing the behaviour of an application.
const BEHAVIOUR_TIMEOUT: Duration = Duration::from_secs(2);

/// All running processes. Dropping it kills them.
pub(super) struct Fleet<'a> {
    /// In the order of [`NAMES`].
    pub(super) instances: Vec<Instance>,
    pub(super) edge: Sidecar,
    /// The instance of `web`, then those in [`CARTS`].
    pub(super) callers: Vec<Caller>,
    /// When the last sidecar was ready.
    pub(super) started: Mono,
    /// Time from then until all members knew each other.
    pub(super) converged_after: Duration,
    pub(super) settings: SidecarSettings<'a>,
}

/// Where commands are sent, and with which token.
#[derive(Clone, Copy, Debug)]
pub(super) struct Operator<'a> {
    pub(super) admin: SocketAddr,
    pub(super) token_file: &'a Path,
}

/// A process that exited unexpectedly.
pub(super) enum UnexpectedExit {
    /// The sidecar of this instance was killed by hand.
    Killed(usize),
    /// Any other failure.
    Fault(DemoError),
}

/// An instance of `web` or `cart`. The demo never stops it.
#[derive(Debug)]
pub(super) struct Caller {
    pub(super) name: &'static str,
    pub(super) application: Process,
    /// Address of the application.
    pub(super) address: SocketAddr,
    pub(super) sidecar: Sidecar,
}

/// One instance of `pay`.
#[derive(Debug)]
pub(super) struct Instance {
    /// Addresses of its sidecar, also while that is not running.
    pub(super) ports: Ports,
    /// Its processes; `None` while it is dead.
    pub(super) running: Option<InstanceProcesses>,
}

/// The processes of an instance.
#[derive(Debug)]
pub(super) struct InstanceProcesses {
    /// The application.
    pub(super) application: Process,
    /// Its address.
    pub(super) address: SocketAddr,
    /// The process of its sidecar; `None` once that was killed alone, and for [`SPARE`].
    pub(super) sidecar: Option<Process>,
}

impl<'a> Fleet<'a> {
    /// Starts everything, and waits until all processes serve and all members of the mesh know each other.
    pub(super) async fn start(workspace: &'a Workspace, schedule: &Schedule) -> Result<Self, DemoError> {
        let scenario = schedule.scenario;
        let mut settings = SidecarSettings::new(workspace, schedule.check_interval, scenario)?;
        let first = Instance::start(0, None, &settings).await?;
        settings.join = Some(first.ports.gossip);
        let (others, web, carts, edge) = tokio::try_join!(
            try_join_all((1..NAMES.len()).map(|index| Instance::start(index, None, &settings))),
            Caller::start(WEB, Role::Web, "http://cart/checkout", &settings),
            try_join_all(CARTS.map(|name| Caller::start(name, Role::Cart, "http://pay/charges", &settings))),
            Ports::free().or_others(async |ports| Sidecar::start(EDGE, Role::Edge, ports, &settings).await),
        )?;
        let instances: Vec<_> = [first].into_iter().chain(others).collect();
        let started = clock::now();
        let mut calls = vec![(edge.ports.admin, &[WEB][..]), (web.sidecar.ports.admin, &CARTS[..])];
        calls.extend(carts.iter().map(|cart| (cart.sidecar.ports.admin, &NAMES[..SPARE])));
        calls.extend(instances[..SPARE].iter().map(|instance| (instance.ports.admin, &[][..])));
        wait_for_convergence(&calls, &edge.process.log).await?;
        let (callers, converged_after) =
            ([web].into_iter().chain(carts).collect(), clock::now().since(started));
        Ok(Self { instances, edge, callers, started, converged_after, settings })
    }

    /// Access to the mesh through the edge.
    pub(super) fn operator(&self) -> Operator<'_> {
        Operator { admin: self.edge.ports.admin, token_file: &self.settings.token_file }
    }

    /// Addresses of the sidecars in [`CARTS`].
    pub(super) fn carts(&self) -> impl Iterator<Item = Ports> {
        self.callers[1..].iter().map(|cart| cart.sidecar.ports)
    }

    /// Admin APIs of the store servers.
    pub(super) fn servers(&self) -> Vec<SocketAddr> {
        self.instances.iter().take(SERVERS).map(|instance| instance.ports.admin).collect()
    }

    /// The running sidecars, with their admin APIs.
    pub(super) fn sidecars(&self) -> Vec<(&'static str, SocketAddr)> {
        let running = (0..self.instances.len()).filter(|index| self.sidecar(*index).is_some());
        let instances = running.map(|index| (NAMES[index], self.instances[index].ports.admin));
        let callers = self.callers.iter().map(|caller| (caller.name, caller.sidecar.ports.admin));
        instances.chain(callers).chain([(EDGE, self.edge.ports.admin)]).collect()
    }

    /// The sidecar of an instance, if it is running.
    pub(super) fn sidecar(&self, instance: usize) -> Option<&Process> {
        self.instances.get(instance)?.running.as_ref()?.sidecar.as_ref()
    }

    /// Kills all processes of the victim, like a failure of its machine.
    pub(super) async fn kill(&mut self) -> Result<(), DemoError> {
        let Some(InstanceProcesses { application, sidecar, .. }) = self.instances[VICTIM].running.take()
        else {
            return Ok(());
        };
        // The sidecar first: one that outlived its application would report that, which is a different and slower
        // failure than the one to demonstrate.
        if let Some(sidecar) = sidecar {
            sidecar.kill().await.map_err(DemoError::Kill)?;
        }
        application.kill().await.map_err(DemoError::Kill)
    }

    /// Kills only the sidecar of an instance.
    pub(super) async fn kill_sidecar(&mut self, instance: usize) -> Result<(), DemoError> {
        let running = self.instances.get_mut(instance).and_then(|instance| instance.running.as_mut());
        let Some(sidecar) = running.and_then(|running| running.sidecar.take()) else { return Ok(()) };
        sidecar.kill().await.map_err(DemoError::Kill)
    }

    /// Restarts the victim, on new ports if the old ones were taken meanwhile. It joins the mesh like the first time.
    /// Returns whether its address has changed.
    pub(super) async fn restore(&mut self) -> Result<bool, DemoError> {
        let before = self.instances[VICTIM].ports;
        let restored = Instance::start(VICTIM, Some(before), &self.settings).await?;
        let moved = restored.ports.inbound != before.inbound;
        self.instances[VICTIM] = restored;
        Ok(moved)
    }

    /// Changes the behaviour of an instance's application. Does nothing if it is dead.
    pub(super) async fn set_behaviour(
        &self,
        instance: usize,
        behaviour: AppBehaviour,
    ) -> Result<(), DemoError> {
        let Some(running) = self.instances.get(instance).and_then(|instance| instance.running.as_ref())
        else {
            return Ok(());
        };
        // Sent directly, without a sidecar, because this simulates an event inside the application.
        let result =
            DemoConnection::new(running.address).request("PUT", behaviour.as_str(), BEHAVIOUR_TIMEOUT).await;
        let failed = |reason: String| DemoError::Start {
            what: format!("the change of behaviour of {}", NAMES[instance]),
            source: std::io::Error::other(reason),
        };
        match result {
            Ok(response) if response.status == 200 => Ok(()),
            Ok(response) => Err(failed(format!("status {}", response.status))),
            Err(error) => Err(failed(error.to_string())),
        }
    }

    /// Returns the first process that exited unexpectedly. A sidecar that was killed by hand is returned once.
    pub(super) fn unexpected_exit(&mut self) -> Option<UnexpectedExit> {
        let Self { instances, edge, callers, .. } = self;
        for (index, instance) in instances.iter_mut().enumerate() {
            let Some(running) = &mut instance.running else { continue };
            if running.sidecar.as_mut().is_some_and(Process::was_stopped) {
                running.sidecar = None;
                return Some(UnexpectedExit::Killed(index));
            }
        }
        let instances = instances.iter_mut().filter_map(|instance| instance.running.as_mut());
        let processes =
            instances.flat_map(|running| [Some(&mut running.application), running.sidecar.as_mut()]);
        let callers =
            callers.iter_mut().flat_map(|caller| [&mut caller.application, &mut caller.sidecar.process]);
        processes
            .flatten()
            .chain(callers)
            .chain([&mut edge.process])
            .find_map(Process::exit_error)
            .map(UnexpectedExit::Fault)
    }

    /// Stops all processes and waits for them.
    pub(super) async fn shutdown(self) -> Result<(), DemoError> {
        let instances = self.instances.into_iter().filter_map(|instance| instance.running);
        let processes = instances.flat_map(|running| [running.sidecar, Some(running.application)]).flatten();
        let callers =
            self.callers.into_iter().flat_map(|caller| [caller.sidecar.process, caller.application]);
        let mut outcome = Ok(());
        for process in [self.edge.process].into_iter().chain(callers).chain(processes) {
            // Continue after an error, so that the other processes are stopped, too.
            outcome = outcome.and(process.kill().await.map_err(DemoError::Kill));
        }
        outcome
    }
}

impl Caller {
    /// Starts an application that calls the URL `next`, and its sidecar.
    async fn start(
        name: &'static str,
        role: fn(SocketAddr) -> Role,
        next: &str,
        settings: &SidecarSettings<'_>,
    ) -> Result<Self, DemoError> {
        // Each needs the address of the other, so both start again if a port is taken.
        let start = async |ports: Ports| {
            let options = ["--next", next, "--sidecar", &ports.outbound.to_string()];
            let (application, address) = start_application(name, &options, settings.workspace).await?;
            let sidecar = Sidecar::start(name, role(address), ports, settings).await?;
            Ok(Self { name, application, address, sidecar })
        };
        Ports::free().or_others(start).await
    }
}

impl Instance {
    /// Starts the application and its sidecar. For [`SPARE`], only the configuration of the sidecar is written.
    async fn start(
        index: usize,
        ports: Option<Ports>,
        settings: &SidecarSettings<'_>,
    ) -> Result<Self, DemoError> {
        let name = NAMES[index];
        let (application, address) = start_application(name, &[], settings.workspace).await?;
        let role = role(index, address, settings.scenario);
        let (ports, sidecar) = if index == SPARE {
            let ports = Ports::free();
            settings.prepare(name, role, &ports)?;
            (ports, None)
        } else {
            let start = async |ports| Sidecar::start(name, role, ports, settings).await;
            let sidecar = ports.unwrap_or_else(Ports::free).or_others(start).await?;
            (sidecar.ports, Some(sidecar.process))
        };
        Ok(Self { ports, running: Some(InstanceProcesses { application, address, sidecar }) })
    }
}

/// Role of the sidecar of an instance, whose application listens at `application`.
fn role(index: usize, application: SocketAddr, scenario: Scenario) -> Role {
    let version = if index == OTHER { NEW_VERSION } else { OLD_VERSION };
    let has_own_rule = index == REJECTING && scenario == Scenario::Canary;
    Role::Pay { application, version, has_own_rule, is_server: index < SERVERS }
}

/// Waits until each of the sidecars with these admin APIs knows all of them, and can call the instances beside it. `log`
/// is the log of one of them.
async fn wait_for_convergence(calls: &[(SocketAddr, &[&str])], log: &Path) -> Result<(), DemoError> {
    let started = clock::now();
    let mut waiting: Vec<_> =
        calls.iter().map(|(admin, called)| (DemoConnection::new(*admin), called)).collect();
    while let Some((admin, called)) = waiting.last_mut() {
        let observation = MeshObservation::fetch(admin).await.unwrap_or_default();
        if observation.alive() == calls.len() && called.iter().all(|node| observation.is_in_rotation(node)) {
            waiting.pop();
            continue;
        }
        if clock::now().since(started) > START_TIMEOUT {
            let what = "the mesh".to_owned();
            return Err(DemoError::NotReady { what, after: START_TIMEOUT, log: log.to_owned() });
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Starts an application on a port that the kernel chooses. The port is read from its log.
async fn start_application(
    name: &str,
    options: &[&str],
    workspace: &Workspace,
) -> Result<(Process, SocketAddr), DemoError> {
    let arguments = ["demo-app", "--listen", "127.0.0.1:0", "--name", name];
    let arguments: Vec<_> = arguments.iter().chain(options).map(OsStr::new).collect();
    let log = workspace.log(&format!("{name}-application")).map_err(DemoError::Workspace)?;
    let what = format!("the application of {name}");
    let mut process = Process::start(what.clone(), &arguments, log)?;
    let log = process.log.clone();
    let address = process.wait_until_ready(async || {
        Ok(parse_listen_address(&fs::read_to_string(&log).map_err(DemoError::Workspace)?))
    });
    let address = address.await?;
    Ok((process, address))
}

/// The address in the log of an application, once its line is complete.
fn parse_listen_address(log: &str) -> Option<SocketAddr> {
    let (_, after) = log.split_once(LISTENING)?;
    after.split_once('\n')?.0.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partial_line_yields_no_listen_address() {
        assert_eq!(parse_listen_address("listening 127.0.0.1:80"), None);
        assert_eq!(parse_listen_address("listening 127.0.0.1:8080\n"), Some(([127, 0, 0, 1], 8080).into()));
    }
}
