//! Processes, CPU times, addresses and directories for the bench.

use std::{
    fs::{self, File},
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::atomic::{AtomicU16, Ordering::Relaxed},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail};

/// A child process. Dropping it kills it.
pub(crate) struct Process(std::process::Child);

impl Process {
    /// Runs `command` and writes its output to `log`.
    pub(crate) fn start(command: &mut Command, log: &Path) -> Result<Self> {
        let output = File::options().create(true).append(true).open(log)?;
        let command = command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        Ok(Self(command.spawn().with_context(|| format!("{command:?}"))?))
    }

    pub(crate) fn id(&self) -> u32 {
        self.0.id()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Fails if the process has exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A directory on the disk of the build output; removed when dropped.
pub(crate) struct Directory(pub(crate) PathBuf);

impl Directory {
    pub(crate) fn new(name: &str) -> Result<Self> {
        let path =
            Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("store-{}-{name}", std::process::id()));
        fs::create_dir_all(&path)?;
        Ok(Self(path))
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Returns an unused loopback address. It stays reserved after the process that uses it was killed.
pub(crate) fn free_address() -> Result<SocketAddr> {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let [.., own] = std::process::id().to_be_bytes();
    let [high, low] = NEXT.fetch_add(1, Relaxed).to_be_bytes();
    if high > 0 {
        bail!("too many addresses");
    }
    let held = TcpListener::bind((Ipv4Addr::new(127, own.max(1), low, 9), 0))?;
    Ok(held.local_addr()?)
}

/// Returns the user and system CPU time of a process, in steps of 10 ms.
pub(crate) fn cpu(process: u32) -> Result<Duration> {
    let text = fs::read_to_string(format!("/proc/{process}/stat"))?;
    let fields: Vec<&str> = text.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    let ticks = |at: usize| fields.get(at).and_then(|field| field.parse::<u64>().ok()).context("no number");
    Ok(TICK * u32::try_from(ticks(11)? + ticks(12)?)?)
}

/// Returns the total CPU time that the machine has used since its start.
fn busy() -> Result<Duration> {
    let text = fs::read_to_string("/proc/stat")?;
    let line = text.lines().next().context("/proc/stat is empty")?;
    let ticks: Vec<u64> = line.split_whitespace().skip(1).filter_map(|field| field.parse().ok()).collect();
    // Fields: user, nice, system, idle, iowait, irq, softirq, steal.
    let busy: u64 = [0, 1, 2, 5, 6, 7].iter().filter_map(|at| ticks.get(*at)).sum();
    Ok(TICK * u32::try_from(busy)?)
}

const TICK: Duration = Duration::from_millis(10);

pub(crate) fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Measures the CPU time of some processes, of this one and of all others.
pub(crate) struct Meter {
    of: Vec<u32>,
    began: Instant,
    measured: Duration,
    own: Duration,
    busy: Duration,
}

/// Result of a [`Meter`].
#[derive(Clone, Copy)]
pub(crate) struct Used {
    pub(crate) time: Duration,
    /// CPU time of the measured processes.
    pub(crate) cpu: Duration,
    /// Share of the machine's CPU time used by other processes, 0 to 1.
    pub(crate) others: f64,
}

impl Meter {
    pub(crate) fn start(of: Vec<u32>) -> Result<Self> {
        let mut meter =
            Self { of, began: Instant::now(), measured: Duration::ZERO, own: Duration::ZERO, busy: busy()? };
        (meter.measured, meter.own) = (meter.sum()?, cpu(std::process::id())?);
        Ok(meter)
    }

    pub(crate) fn stop(self) -> Result<Used> {
        let time = self.began.elapsed();
        let cpu_used = self.sum()?.saturating_sub(self.measured);
        let own = cpu(std::process::id())?.saturating_sub(self.own);
        let others = busy()?.saturating_sub(self.busy).saturating_sub(cpu_used + own);
        let others = others.as_secs_f64() / time.as_secs_f64() / cores() as f64;
        Ok(Used { time, cpu: cpu_used, others })
    }

    fn sum(&self) -> Result<Duration> {
        self.of.iter().map(|process| cpu(*process)).sum()
    }
}

/// Returns the output of `command` in one line; empty if it fails.
pub(crate) fn command_output(command: &str, arguments: &[&str]) -> String {
    let done = Command::new(command).args(arguments).output();
    let text = done.map(|done| String::from_utf8_lossy(&done.stdout).into_owned()).unwrap_or_default();
    text.lines().next().unwrap_or_default().trim().to_owned()
}

/// Returns the first value of a field in a file such as `/proc/cpuinfo`.
pub(crate) fn read_field(file: &str, field: &str) -> String {
    let text = fs::read_to_string(file).unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix(field)?.split_once([':', '=']));
    line.map(|(_, value)| value.trim().trim_matches('"').to_owned()).unwrap_or_default()
}

/// Repeats `what` until it returns a value, for at most a minute.
pub(crate) async fn until<T>(name: &str, mut what: impl AsyncFnMut() -> Option<T>) -> Result<T> {
    let end = Instant::now() + Duration::from_secs(60);
    loop {
        if let Some(found) = what().await {
            return Ok(found);
        }
        if Instant::now() > end {
            bail!("waited for a minute: {name}");
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
