//! All processes of the demo: four instances of the application with their sidecars, the sidecars of two clients, and
//! an application whose sidecar is started by hand.

use std::{ffi::OsStr, fs, net::SocketAddr, path::Path, time::Duration};

use tokio::time::sleep;

use super::{
    DemoError, Scenario,
    application::{AppBehaviour, LISTENING},
    client::DemoConnection,
    process::{POLL_INTERVAL, Process, START_TIMEOUT},
    rotation::MeshObservation,
    schedule::Schedule,
    sidecar::{NEW_VERSION, OLD_VERSION, Ports, Role, SERVICE, Sidecar, SidecarSettings},
    workspace::Workspace,
};
use outrigger_rt::clock;
use outrigger_types::Mono;

/// The instances, in order. The second one is killed; the first and the third have failures, too.
pub(super) const NAMES: [&str; 5] = ["api-1", "api-2", "api-3", "api-v2", "api-4"];

/// The sidecars of the clients.
pub(super) const CLIENTS: [&str; 2] = ["client-1", "client-2"];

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
pub(super) const REJECTING: usize = 2;

/// Timeout for changing the behaviour of an application.
const BEHAVIOUR_TIMEOUT: Duration = Duration::from_secs(2);

/// All running processes. Dropping it kills them.
pub(super) struct Fleet<'a> {
    /// In the order of [`NAMES`].
    pub(super) instances: Vec<Instance>,
    /// The sidecars of the clients, in the order of [`CLIENTS`].
    pub(super) clients: Vec<Sidecar>,
    /// When the last sidecar was ready.
    pub(super) started: Mono,
    /// Time from then until all members knew each other.
    pub(super) converged_after: Duration,
    pub(super) settings: SidecarSettings<'a>,
}

/// A process that exited unexpectedly.
pub(super) enum UnexpectedExit {
    /// The sidecar of this instance was killed by hand.
    Killed(usize),
    /// Any other failure.
    Fault(DemoError),
}

/// One instance of the application.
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
        // In the canary scenario the route has no subset, so that a canary can divide its requests.
        let version = (scenario != Scenario::Canary).then_some(OLD_VERSION);
        let client = |name| Sidecar::start(name, Role::Client { version }, None, &settings);
        let (second, third, other, one, two, spare) = tokio::try_join!(
            Instance::start(1, None, &settings),
            Instance::start(2, None, &settings),
            Instance::start(OTHER, None, &settings),
            client(CLIENTS[0]),
            client(CLIENTS[1]),
            Instance::start(SPARE, None, &settings),
        )?;
        let (instances, clients) = (vec![first, second, third, other, spare], vec![one, two]);
        let started = clock::now();
        let all = instances[..SPARE].iter().map(|instance| (instance.ports.admin, false));
        let all = all.chain(clients.iter().map(|client| (client.ports.admin, true)));
        wait_for_convergence(all.collect(), SPARE, &clients[0].process.log).await?;
        let converged_after = clock::now().since(started);
        Ok(Self { instances, clients, started, converged_after, settings })
    }

    /// Admin APIs of the store servers.
    pub(super) fn servers(&self) -> Vec<SocketAddr> {
        self.instances.iter().take(SERVERS).map(|instance| instance.ports.admin).collect()
    }

    /// The running sidecars, with their admin APIs.
    pub(super) fn sidecars(&self) -> Vec<(&'static str, SocketAddr)> {
        let running = (0..self.instances.len()).filter(|index| self.sidecar(*index).is_some());
        let instances = running.map(|index| (NAMES[index], self.instances[index].ports.admin));
        let clients = CLIENTS.into_iter().zip(&self.clients);
        instances.chain(clients.map(|(name, client)| (name, client.ports.admin))).collect()
    }

    /// The sidecar of an instance, if it is running.
    pub(super) fn sidecar(&self, instance: usize) -> Option<&Process> {
        self.instances.get(instance)?.running.as_ref()?.sidecar.as_ref()
    }

    /// Kills all processes of the victim, like a failure of its machine. Returns a description of them.
    pub(super) async fn kill(&mut self) -> Result<String, DemoError> {
        let Some(InstanceProcesses { application, sidecar, .. }) = self.instances[VICTIM].running.take()
        else {
            return Ok("nothing: it is already dead".to_owned());
        };
        let mut killed = format!("application {}", application.pid);
        // The sidecar first: one that outlived its application would report that, which is a different and slower
        // failure than the one to demonstrate.
        if let Some(sidecar) = sidecar {
            killed = format!("sidecar {} and {killed}", sidecar.pid);
            sidecar.kill().await.map_err(DemoError::Kill)?;
        }
        application.kill().await.map_err(DemoError::Kill)?;
        Ok(killed)
    }

    /// Kills only the sidecar of an instance. Returns its process ID; `None` if it was dead.
    pub(super) async fn kill_sidecar(&mut self, instance: usize) -> Result<Option<u32>, DemoError> {
        let running = self.instances.get_mut(instance).and_then(|instance| instance.running.as_mut());
        let Some(sidecar) = running.and_then(|running| running.sidecar.take()) else { return Ok(None) };
        let pid = sidecar.pid;
        sidecar.kill().await.map_err(DemoError::Kill)?;
        Ok(Some(pid))
    }

    /// Restarts the victim, on new ports if the old ones were taken meanwhile. It joins the mesh like the first time.
    /// Returns whether its address has changed.
    pub(super) async fn restore(&mut self) -> Result<bool, DemoError> {
        let before = self.instances[VICTIM].ports;
        let restored = Instance::start(VICTIM, Some(before), &self.settings).await?;
        let moved = restored.ports.traffic != before.traffic;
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
        let Self { instances, clients, .. } = self;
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
        let clients = clients.iter_mut().map(|client| Some(&mut client.process));
        processes.chain(clients).flatten().find_map(Process::exit_error).map(UnexpectedExit::Fault)
    }

    /// Stops all processes and waits for them.
    pub(super) async fn shutdown(self) -> Result<(), DemoError> {
        let instances = self.instances.into_iter().filter_map(|instance| instance.running);
        let processes = instances.flat_map(|running| [running.sidecar, Some(running.application)]).flatten();
        let clients = self.clients.into_iter().map(|client| client.process);
        let mut outcome = Ok(());
        for process in clients.chain(processes) {
            // Continue after an error, so that the other processes are stopped, too.
            outcome = outcome.and(process.kill().await.map_err(DemoError::Kill));
        }
        outcome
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
        let (application, address) = start_application(name, settings.workspace).await?;
        let role = role(index, address, settings.scenario);
        let (ports, sidecar) = if index == SPARE {
            let ports = Ports::free();
            settings.prepare(name, role, &ports)?;
            (ports, None)
        } else {
            let sidecar = Sidecar::start(name, role, ports, settings).await?;
            (sidecar.ports, Some(sidecar.process))
        };
        Ok(Self { ports, running: Some(InstanceProcesses { application, address, sidecar }) })
    }
}

/// Role of the sidecar of an instance, whose application listens at `application`.
fn role(index: usize, application: SocketAddr, scenario: Scenario) -> Role {
    let (service, version) = (SERVICE, if index == OTHER { NEW_VERSION } else { OLD_VERSION });
    let has_own_rule = index == REJECTING && scenario == Scenario::Canary;
    Role::Instance { application, service, version, has_own_rule, is_server: index < SERVERS }
}

/// Waits until each of the sidecars with these admin APIs knows all of them, and those of the clients have `callable`
/// healthy endpoints. `log` is the log of one of them.
async fn wait_for_convergence(
    admins: Vec<(SocketAddr, bool)>,
    callable: usize,
    log: &Path,
) -> Result<(), DemoError> {
    let (started, members) = (clock::now(), admins.len());
    let waiting = admins.into_iter().map(|(admin, is_client)| (DemoConnection::new(admin), is_client));
    let mut waiting: Vec<_> = waiting.collect();
    while let Some((admin, is_client)) = waiting.last_mut() {
        let observation = MeshObservation::fetch(admin).await.unwrap_or_default();
        if observation.alive() == members && (!*is_client || observation.in_rotation() == callable) {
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
async fn start_application(name: &str, workspace: &Workspace) -> Result<(Process, SocketAddr), DemoError> {
    let arguments = ["demo-app", "--listen", "127.0.0.1:0", "--name", name].map(OsStr::new);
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
