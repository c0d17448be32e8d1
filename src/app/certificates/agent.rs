//! Certificates from a SPIFFE agent, which renews them by itself. If the agent is unavailable, the current certificate
//! stays in use.

use std::{sync::Arc, time::Duration};

use super::{MaintenanceRequest, NoCertificate, Renewed, Requests, Shown};
use crate::{
    identity::{IdentityParams, Material, MaterialError, MeshTls, PemFiles},
    peer::{AgentError, Updates, backoff, renew_at},
    rt::{DrainWatch, Phase, clock, random},
    types::{EndpointAddress, Live, Mono},
};

/// Interval of the checks.
const TICK: Duration = Duration::from_secs(1);
/// Timeout for the first update. An agent sends its current state immediately.
const FIRST: Duration = Duration::from_secs(10);
/// Delay before an agent without new certificates is queried again.
const PAUSE: Duration = Duration::from_secs(60);

/// The task that receives certificates from the agent.
pub(super) struct Follower {
    params: IdentityParams,
    agent: EndpointAddress,
    /// `None` while the agent is unavailable.
    updates: Option<Updates>,
    pub(super) mesh: Arc<MeshTls>,
    used: PemFiles,
    shown: Shown,
    chance: fastrand::Rng,
    failures: u32,
    next_try: Mono,
}

/// Connects to the agent at `address` and returns its first update.
async fn obtain(
    params: &IdentityParams,
    address: &EndpointAddress,
) -> Result<(Updates, PemFiles), AgentError> {
    let mut updates = Updates::open(address).await?;
    let first = tokio::time::timeout(FIRST, updates.next()).await;
    let first = first.map_err(|_| AgentError::Unreachable(format!("no certificate within {FIRST:?}")))??;
    let files = first.of(&params.own, &params.domain)?;
    Ok((updates, files))
}

/// Parses `files`. Invalid roots of other trust domains are removed, because they must not stop this sidecar.
fn read(params: &IdentityParams, files: &PemFiles) -> Result<Material, String> {
    let mut files = files.clone();
    loop {
        match Material::read(&files, &params.domain, &params.own, clock::wall()) {
            Err(MaterialError::Other { domain, reason }) => {
                tracing::warn!(%domain, reason, "invalid roots of another trust domain; its members are not trusted");
                files.others.retain(|(other, _)| *other != domain);
            }
            read => return read.map_err(|error| error.to_string()),
        }
    }
}

impl Follower {
    /// Waits for the first certificate, without a time limit.
    pub(super) async fn first(
        params: IdentityParams,
        agent: EndpointAddress,
        shown: Shown,
        waiting: &Live<String>,
    ) -> Result<Self, NoCertificate> {
        let mut chance = random::seeded(u64::MAX - 7);
        let mut failures = 0;
        loop {
            let obtained = obtain(&params, &agent).await.map_err(|error| error.to_string());
            let why = match obtained.and_then(|(updates, used)| Ok((updates, read(&params, &used)?, used))) {
                Ok((updates, material, used)) => {
                    let mesh = MeshTls::new(material, params.version);
                    let mesh = Arc::new(mesh.map_err(|error| NoCertificate(error.to_string()))?);
                    shown.show(&mesh);
                    return Ok(Self {
                        params,
                        agent,
                        updates: Some(updates),
                        mesh,
                        used,
                        shown,
                        chance,
                        failures: 0,
                        next_try: Mono::ZERO,
                    });
                }
                Err(why) => why,
            };
            failures += 1;
            shown.wait_for_first(why, waiting, failures, chance.f64()).await;
        }
    }

    /// Runs until shutdown.
    pub(super) async fn run(mut self, mut drain: DrainWatch, mut requests: Requests) {
        loop {
            tokio::select! {
                () = drain.reached(Phase::Stopped) => return,
                Some(asked) = requests.recv() => {
                    // Another sidecar's change of trust is no reason to query our agent.
                    if let MaintenanceRequest::Renew(answer) = asked {
                        let renewed = self.ask_again().await;
                        // The caller may have gone.
                        let _ = answer.send(renewed.map(|changed| Renewed::of(&self.mesh, changed)));
                    }
                }
                Some(update) = async { Some(self.updates.as_mut()?.next().await) } => {
                    let taken = update.and_then(|update| update.of(&self.params.own, &self.params.domain));
                    if let Err(problem) = taken.map_err(|error| error.to_string()).and_then(|files| self.take(files)) {
                        self.fail(&problem);
                    }
                }
                () = tokio::time::sleep(TICK) => {}
            }
            self.shown.worry(&self.mesh, clock::wall());
            // An agent that is connected but late with the renewal may have lost our subscription.
            let is_late = clock::wall() >= renew_at(&self.mesh.material().leaf.facts, 1.0);
            if (self.updates.is_none() || is_late) && clock::now() >= self.next_try {
                // Errors are logged and retried.
                let _ = self.ask_again().await;
            }
        }
    }

    /// Reconnects to the agent, which then sends its current state. Returns whether that has changed.
    async fn ask_again(&mut self) -> Result<bool, String> {
        self.updates = None;
        let obtained = obtain(&self.params, &self.agent).await.map_err(|error| error.to_string());
        let taken = obtained.and_then(|(updates, files)| {
            self.updates = Some(updates);
            self.take(files)
        });
        match &taken {
            Ok(_) => {
                self.failures = 0;
                self.shown.problem.clear();
                self.next_try = clock::now().after(PAUSE);
            }
            Err(problem) => self.fail(problem),
        }
        taken
    }

    fn take(&mut self, files: PemFiles) -> Result<bool, String> {
        if files == self.used {
            return Ok(false);
        }
        let material = read(&self.params, &files)?;
        self.shown.apply(material, &self.mesh);
        self.used = files;
        Ok(true)
    }

    /// Logs a new problem once, keeps the current certificate, and schedules a retry.
    fn fail(&mut self, problem: &str) {
        self.updates = None;
        self.failures = self.failures.saturating_add(1);
        self.next_try = clock::now().after(backoff(self.failures, self.chance.f64()).max(TICK));
        self.shown.metrics.renewed(false);
        if self.shown.problem.note(problem, clock::wall()) {
            tracing::warn!(problem, "no certificates from the SPIFFE agent; keeping the current ones");
        }
    }
}
