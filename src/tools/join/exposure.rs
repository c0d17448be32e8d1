//! Keeps `init` and `join` from setting up a sidecar that callers can go around, because its application listens on the network.

use super::machine::Machine;
use outrigger_config::{Config, exposure_remedy};
use outrigger_console::{exit, failure::Failure, input::Terminal};
use outrigger_net::{capture::applied_file, exposed_at};
use outrigger_types::EndpointAddress;

/// Refuses such an application if a person runs the command. Must come before an invitation is used up. A script goes on, because
/// nobody could choose a remedy there, and each later denial then fails with the same cause.
///
/// # Errors
/// With the three remedies.
pub(super) fn check_application(machine: &Machine) -> Result<(), Failure> {
    let Some(EndpointAddress::Tcp(application)) = machine.app else { return Ok(()) };

    // The rules of the machine's first sidecar also protect the applications of further ones.
    let is_captured = machine.capture || applied_file().exists();
    if is_captured || machine.keep_port_open || Terminal::find().is_none() {
        return Ok(());
    }
    let Some(address) = exposed_at(application) else { return Ok(()) };

    let port = address.port();
    let error = format!(
        "the application listens at {address}, where callers would bypass mutual TLS and the access rules; nothing was changed"
    );
    let hint = format!(
        "run the same command again after you have chosen one of these:\n  \
         let the application listen only on 127.0.0.1:{port}\n  \
         add --capture, so that the firewall sends all callers through the sidecar\n  \
         add --keep-port-open, if port {port} may be open, or a firewall closes it"
    );
    Err(Failure::new(exit::USAGE, error).with_hint(hint.as_str()))
}

/// Warns if the application of `config` listens now where callers bypass strict mutual TLS.
pub fn exposure_warning(config: &Config) -> Option<String> {
    if !config.listeners.mtls.is_strict() {
        return None;
    }
    let address = exposed_at(config.uncaptured_application()?)?;
    Some(format!(
        "the application listens at {address}, where callers bypass mutual TLS and the access rules\n  help: {}",
        exposure_remedy(address.port())
    ))
}
