//! Capture for a pod without privileges (ADR 0100): what its sidecar and the agent on its node say to each other. node/ask.rs is
//! the sidecar's side, and node/agent.rs the agent's.
//!
//! The sidecar takes the name `ASKING`, by which the agent finds its network namespace, and listens there at `SOCKET`. It sends
//! one line, a [`Request`]. The agent answers with the line `DONE` or `FAILED`, then with text for the log, and closes.

pub(super) mod agent;
mod ask;
mod processes;
mod turns;

use std::{io, str::FromStr};

use socket2::SockAddr;

pub use self::ask::Asker;
use super::ports::Ports;
use outrigger_types::kubernetes::SIDECAR_USER;

/// The name of a process that waits for its rules. The kernel keeps 15 bytes.
const ASKING: &std::ffi::CStr = c"outrigger-asks";
/// An abstract address, so it belongs to the network namespace.
const SOCKET: &str = "\0outrigger-rules";
const DONE: &str = "done";
const FAILED: &str = "failed";
/// For each direction. Long lists of ports fit.
const MAX_MESSAGE_BYTES: u64 = 16 * 1024;

/// What a pod asks for. Any pod can write this, and root acts on it.
#[derive(Debug, PartialEq, Eq)]
pub struct Request {
    /// What the pod calls itself; only for the log.
    pub pod: String,
    /// Those options of `outrigger iptables apply` that injection can give an init container. None of them names a file.
    pub options: Vec<String>,
}

impl FromStr for Request {
    type Err = String;

    fn from_str(line: &str) -> Result<Self, String> {
        if !line.bytes().all(|byte| byte.is_ascii_graphic() || byte == b' ') {
            return Err("the request is no line of plain text".to_owned());
        }
        let mut words = line.split(' ').filter(|word| !word.is_empty()).map(str::to_owned);
        let pod = words.next().ok_or("the request is empty")?;
        let options: Vec<String> = words.collect();
        for option in &options {
            match option.split_once('=').unwrap_or((option, "")) {
                ("--redirect-ssh" | "--redirect-dns" | "--preserve-source", "") => {}
                ("--uid", user) if user == SIDECAR_USER.to_string() => {}
                (name @ ("--skip-inbound" | "--skip-outbound" | "--mesh-port"), ports) => {
                    ports.parse::<Ports>().map_err(|error| format!("{name}: {error}"))?;
                }
                _ => {
                    let version = env!("CARGO_PKG_VERSION");
                    return Err(format!("its release, {version}, does not take the option `{option}`"));
                }
            }
        }
        Ok(Self { pod, options })
    }
}

fn socket_address() -> io::Result<SockAddr> {
    SockAddr::unix(SOCKET)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_can_ask_for_what_an_init_container_would_do() {
        let options = "--uid=53719 --redirect-ssh --redirect-dns --skip-inbound=1,9000-9010 --skip-outbound=5432 --preserve-source --mesh-port=7946";
        let request: Request = format!("shop/web-0 {options}").parse().unwrap();
        assert_eq!((&*request.pod, &*request.options.join(" ")), ("shop/web-0", options));
    }

    #[test]
    fn a_pod_can_ask_for_nothing_else() {
        for option in [
            "--config=/etc/shadow",
            "-c/etc/shadow",
            "--uid=0",
            "--uid=53719,1000",
            "--no-ipv6",
            "--skip-networks=0.0.0.0/0",
            "--skip-inbound --config=a",
            "--skip-inbound=80;flush",
            "--preserve-source=x",
            "--redirect-dns\n--uid=0",
            "\u{1b}[2J",
        ] {
            assert!(format!("shop/web {option}").parse::<Request>().is_err(), "{option}");
        }
    }
}
