//! All processes of the demo: four instances of the application with their sidecars, the sidecars of two clients, and
//! an application whose sidecar is started by hand.

use std::{ffi::OsStr, fs, net::SocketAddr, path::Path, time::Duration};

use tokio::time::sleep;

use super::{
    DemoError, Scenario,
    application::{AppBehaviour, LISTENING},
    client::DemoConnection,
    process::{LOOK, Process, START_LIMIT},
    rotation::Look,
    schedule::Schedule,
    sidecar::{FIRST, Kit, NEXT, Ports, Role, SECOND, SERVICE, Sidecar},
    workspace::Workspace,
};
use crate::{rt::clock, types::Mono};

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
pub(super) const PICKY: usize = 2;

/// Timeout for changing the behaviour of an application.
const TOLD: Duration = Duration::from_secs(2);

/// All running processes. Dropping it kills them.
pub(super) struct Fleet<'a> {
    /// In the order of [`NAMES`].
    pub(super) instances: Vec<Instance>,
    /// The sidecars of the clients, in the order of [`CLIENTS`].
    pub(super) clients: Vec<Sidecar>,
    /// When the last sidecar was ready.
    pub(super) started: Mono,
    /// Time from then until all members knew each other.
    pub(super) gathered: Duration,
    pub(super) kit: Kit<'a>,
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
    pub(super) alive: Option<Alive>,
}

/// The processes of an instance.
#[derive(Debug)]
pub(super) struct Alive {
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
        let mut kit = Kit::new(workspace, schedule.check_interval, scenario)?;
        let first = Instance::start(0, None, &kit).await?;
        kit.join = Some(first.ports.gossip);
        // In the canary scenario each version is a service of its own, and clients call all instances of the old one.
        let version = (scenario != Scenario::Canary).then_some(FIRST);
        let client = |name| Sidecar::start(name, Role::Client { version }, None, &kit);
        let (second, third, other, one, two, spare) = tokio::try_join!(
            Instance::start(1, None, &kit),
            Instance::start(2, None, &kit),
            Instance::start(OTHER, None, &kit),
            client(CLIENTS[0]),
            client(CLIENTS[1]),
            Instance::start(SPARE, None, &kit),
        )?;
        let (instances, clients) = (vec![first, second, third, other, spare], vec![one, two]);
        let started = clock::now();
        let all = instances[..SPARE].iter().map(|instance| (instance.ports.admin, false));
        let all = all.chain(clients.iter().map(|client| (client.ports.admin, true)));
        let callable = if scenario == Scenario::Canary { OTHER } else { SPARE };
        gather(all.collect(), callable, &clients[0].process.log).await?;
        let gathered = clock::now().since(started);
        Ok(Self { instances, clients, started, gathered, kit })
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
        self.instances.get(instance)?.alive.as_ref()?.sidecar.as_ref()
    }

    /// Kills all processes of the victim, like a failure of its machine. Returns a description of them.
    pub(super) async fn kill(&mut self) -> Result<String, DemoError> {
        let Some(Alive { application, sidecar, .. }) = self.instances[VICTIM].alive.take() else {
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
        let alive = self.instances.get_mut(instance).and_then(|instance| instance.alive.as_mut());
        let Some(sidecar) = alive.and_then(|alive| alive.sidecar.take()) else { return Ok(None) };
        let pid = sidecar.pid;
        sidecar.kill().await.map_err(DemoError::Kill)?;
        Ok(Some(pid))
    }

    /// Restarts the victim, on new ports if the old ones were taken meanwhile. It joins the mesh like the first time.
    /// Returns whether its address has changed.
    pub(super) async fn restore(&mut self) -> Result<bool, DemoError> {
        let before = self.instances[VICTIM].ports;
        let restored = Instance::start(VICTIM, Some(before), &self.kit).await?;
        let moved = restored.ports.traffic != before.traffic;
        self.instances[VICTIM] = restored;
        Ok(moved)
    }

    /// Changes the behaviour of an instance's application. Does nothing if it is dead.
    pub(super) async fn set_behaviour(&self, instance: usize, mood: AppBehaviour) -> Result<(), DemoError> {
        let Some(alive) = self.instances.get(instance).and_then(|instance| instance.alive.as_ref()) else {
            return Ok(());
        };
        // Sent directly, without a sidecar, because this simulates an event inside the application.
        let told = DemoConnection::new(alive.address).ask("PUT", mood.as_str(), TOLD).await;
        let failed = |why: String| DemoError::Start {
            what: format!("the change of behaviour of {}", NAMES[instance]),
            source: std::io::Error::other(why),
        };
        match told {
            Ok(answer) if answer.status == 200 => Ok(()),
            Ok(answer) => Err(failed(format!("status {}", answer.status))),
            Err(error) => Err(failed(error.to_string())),
        }
    }

    /// Returns the first process that exited unexpectedly. A sidecar that was killed by hand is returned once.
    pub(super) fn unexpected_exit(&mut self) -> Option<UnexpectedExit> {
        let Self { instances, clients, .. } = self;
        for (index, instance) in instances.iter_mut().enumerate() {
            let Some(alive) = &mut instance.alive else { continue };
            if alive.sidecar.as_mut().is_some_and(Process::was_ended) {
                alive.sidecar = None;
                return Some(UnexpectedExit::Killed(index));
            }
        }
        let instances = instances.iter_mut().filter_map(|instance| instance.alive.as_mut());
        let processes = instances.flat_map(|alive| [Some(&mut alive.application), alive.sidecar.as_mut()]);
        let clients = clients.iter_mut().map(|client| Some(&mut client.process));
        processes.chain(clients).flatten().find_map(Process::died).map(UnexpectedExit::Fault)
    }

    /// Stops all processes and waits for them.
    pub(super) async fn end(self) -> Result<(), DemoError> {
        let instances = self.instances.into_iter().filter_map(|instance| instance.alive);
        let processes = instances.flat_map(|alive| [alive.sidecar, Some(alive.application)]).flatten();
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
    async fn start(index: usize, ports: Option<Ports>, kit: &Kit<'_>) -> Result<Self, DemoError> {
        let name = NAMES[index];
        let (application, address) = start_application(name, kit.workspace).await?;
        let role = role(index, address, kit.scenario);
        let (ports, sidecar) = if index == SPARE {
            let ports = Ports::free();
            kit.prepare(name, role, &ports)?;
            (ports, None)
        } else {
            let sidecar = Sidecar::start(name, role, ports, kit).await?;
            (sidecar.ports, Some(sidecar.process))
        };
        Ok(Self { ports, alive: Some(Alive { application, address, sidecar }) })
    }
}

/// Role of the sidecar of an instance, whose application listens at `application`.
fn role(index: usize, application: SocketAddr, scenario: Scenario) -> Role {
    let (service, version) = match (index, scenario) {
        (OTHER, Scenario::Canary) => (NEXT, SECOND),
        (OTHER, Scenario::Failures | Scenario::Store) => (SERVICE, SECOND),
        _ => (SERVICE, FIRST),
    };
    let has_own_rule = index == PICKY && scenario == Scenario::Canary;
    Role::Instance { application, service, version, has_own_rule, is_server: index < SERVERS }
}

/// Waits until each of the sidecars with these admin APIs knows all of them, and those of the clients have `callable`
/// healthy endpoints. `log` is the log of one of them.
async fn gather(admins: Vec<(SocketAddr, bool)>, callable: usize, log: &Path) -> Result<(), DemoError> {
    let (begun, members) = (clock::now(), admins.len());
    let waiting = admins.into_iter().map(|(admin, is_client)| (DemoConnection::new(admin), is_client));
    let mut waiting: Vec<_> = waiting.collect();
    while let Some((admin, is_client)) = waiting.last_mut() {
        let look = Look::take(admin).await.unwrap_or_default();
        if look.alive() == members && (!*is_client || look.in_rotation() == callable) {
            waiting.pop();
            continue;
        }
        if clock::now().since(begun) > START_LIMIT {
            let what = "the mesh".to_owned();
            return Err(DemoError::NotReady { what, after: START_LIMIT, log: log.to_owned() });
        }
        sleep(LOOK).await;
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
    let address =
        process.until_ready(async || Ok(listening(&fs::read_to_string(&log).map_err(DemoError::Workspace)?)));
    let address = address.await?;
    Ok((process, address))
}

/// The address in the log of an application, once its line is complete.
fn listening(log: &str) -> Option<SocketAddr> {
    let (_, after) = log.split_once(LISTENING)?;
    after.split_once('\n')?.0.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_a_line_is_no_address() {
        assert_eq!(listening("listening 127.0.0.1:80"), None);
        assert_eq!(listening("listening 127.0.0.1:8080\n"), Some(([127, 0, 0, 1], 8080).into()));
    }
}
