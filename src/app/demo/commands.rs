//! Runs commands of this binary against a sidecar of the demo, as an operator would, and shifts a part of the traffic to
//! the other version with one of them.

use std::{
    borrow::Cow,
    ffi::OsStr,
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Output, Stdio},
    time::Duration,
};

use serde_json::Value;
use tokio::{
    process::Command,
    time::{sleep, timeout},
};

use super::{
    DemoError,
    client::DemoConnection,
    sidecar::{FIRST, ROUTE, SECOND, SERVICE},
    store::{ask, taken_over},
    workspace::Workspace,
};
use crate::rt::clock;

/// Timeout of one command.
const LIMIT: Duration = Duration::from_secs(10);
/// How long a command is retried. While a new leader is elected, the outcome of a write may be unknown.
const REPEATED: Duration = Duration::from_secs(30);
/// Delay between two attempts.
const PAUSE: Duration = Duration::from_millis(500);
/// Share of the requests for the other version, in percent.
pub(super) const PERCENT: u32 = 10;
/// Timeout until the last sidecar applies the route.
const SERVED: Duration = Duration::from_secs(10);
/// Interval at which a sidecar is queried.
const LOOK: Duration = Duration::from_millis(2);

/// Runs `outrigger` with the arguments `words` against the admin API at `admin`, and retries until `read` finds the
/// expected result. The command must be safe to repeat. Returns the last error after a timeout.
pub(super) async fn run<T>(
    words: &[&OsStr],
    admin: SocketAddr,
    read: impl Fn(&Output) -> Option<T>,
) -> Result<T, String> {
    let begun = clock::now();
    loop {
        let why = match once(words, admin).await {
            Ok(done) => match read(&done) {
                Some(found) => return Ok(found),
                None => {
                    let code =
                        done.status.code().map_or_else(|| "a signal".to_owned(), |code| code.to_string());
                    format!("{} exited with {code}: {}", name(words), stderr_text(&done).trim_end())
                }
            },
            Err(why) => why,
        };
        if clock::now().since(begun) > REPEATED {
            return Err(why);
        }
        sleep(PAUSE).await;
    }
}

async fn once(words: &[&OsStr], admin: SocketAddr) -> Result<Output, String> {
    let refused = |error: io::Error| format!("cannot run {}: {error}", name(words));
    let mut command = Command::new(std::env::current_exe().map_err(refused)?);
    command.args(words).arg("--admin").arg(format!("http://{admin}"));
    let running = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = timeout(LIMIT, running).await;
    output.map_err(|_| format!("{} took longer than {LIMIT:?}", name(words)))?.map_err(refused)
}

/// The standard error of a command.
pub(super) fn stderr_text(done: &Output) -> Cow<'_, str> {
    String::from_utf8_lossy(&done.stderr)
}

/// The command without its options.
fn name(words: &[&OsStr]) -> String {
    let words = words.iter().map(|word| word.to_string_lossy());
    let verbs: Vec<_> = words.take_while(|word| !word.starts_with('-')).take(2).collect();
    format!("`outrigger {}`", verbs.join(" "))
}

/// The route is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Shifted {
    /// Its revision.
    pub(super) revision: u64,
    /// Number of sidecars that apply it.
    pub(super) sidecars: usize,
    /// Time from the successful write until the last of them applied it.
    pub(super) after: Duration,
}

/// Writes the route into a file for the command.
pub(super) fn prepare_shift(workspace: &Workspace) -> Result<PathBuf, DemoError> {
    workspace.write("canary.yaml", &route()).map_err(DemoError::Workspace)
}

fn route() -> String {
    let rest = 100 - PERCENT;
    format!(
        "name: {ROUTE} # instead of the route of that name in the files\n\
         split:\n\
         - {{ service: {SERVICE}, subset: {{ version: {FIRST} }}, weight: {rest} }}\n\
         - {{ service: {SERVICE}, subset: {{ version: {SECOND} }}, weight: {PERCENT} }}\n"
    )
}

/// Runs `outrigger routes put` with `file` against the sidecar at `admin`, and waits until all `sidecars` apply the
/// route. Returns an error after a timeout.
pub(super) async fn shift(
    file: &Path,
    admin: SocketAddr,
    sidecars: Vec<(&'static str, SocketAddr)>,
) -> Result<Shifted, String> {
    let words = ["routes", "put", "-o", "json", "--wait", "0s", "-f"].map(OsStr::new);
    // Safe to repeat.
    let revision = run(&[&words[..], &[file.as_os_str()]].concat(), admin, |done| {
        let written = serde_json::from_slice::<Value>(&done.stdout).ok()?;
        written["revision"].as_u64().filter(|_| done.status.success())
    })
    .await?;
    let (written, count) = (clock::now(), sidecars.len());
    let mut waiting: Vec<_> =
        sidecars.into_iter().map(|(name, admin)| (name, DemoConnection::new(admin))).collect();
    loop {
        let mut missing = Vec::with_capacity(waiting.len());
        for (name, mut admin) in waiting {
            let told = ask(&mut admin, "/v1/routes").await;
            if told.as_ref().and_then(taken_over).is_none_or(|has| has < revision) {
                missing.push((name, admin));
            }
        }
        let after = clock::now().since(written);
        if missing.is_empty() {
            return Ok(Shifted { revision, sidecars: count, after });
        }
        if after > SERVED {
            let names: Vec<_> = missing.into_iter().map(|(name, _)| name).collect();
            return Err(format!("after {SERVED:?}, the route is not applied by {}", names.join(", ")));
        }
        waiting = missing;
        sleep(LOOK).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Record;

    #[test]
    fn a_command_is_called_by_its_verbs() {
        let named = |words: &[&str]| name(&words.iter().map(OsStr::new).collect::<Vec<_>>());
        assert_eq!(named(&["routes", "put", "-f", "canary.yaml"]), "`outrigger routes put`");
        assert_eq!(named(&["apply", "-f", "change.yaml"]), "`outrigger apply`");
        assert_eq!(named(&["canary", "start", "api", "--to", "api-v2"]), "`outrigger canary start`");
    }

    #[test]
    fn the_route_takes_the_place_of_the_one_in_the_files() {
        assert_eq!(Record::name_in("", &route()).unwrap().as_deref(), Some(ROUTE));
    }
}
