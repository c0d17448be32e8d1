//! Where a call to a port of the machine ends, and whether the access rules see it there. Decides about no caller.

use crate::Config;
use outrigger_policy::authz::{Action, Intentions, Port};
use outrigger_types::EndpointAddress;

impl Config {
    /// Where a call to the port `number` ends. Without one, it is for the application.
    pub fn port_at(&self, number: Option<u16>) -> Port {
        let local = &self.directory.local;
        match &local.address {
            _ if local.all_ports => number.map_or(Port::Undecided, Port::Application),
            Some(EndpointAddress::Tcp(own)) => match number {
                Some(number) if number != own.port() => Port::Program(number),
                Some(_) | None => Port::Application(own.port()),
            },
            Some(EndpointAddress::Unix(_)) => Port::Socket,
            None => number.map_or(Port::Socket, Port::Program),
        }
    }

    /// Whether capture closes all ports but that of the application.
    pub fn closes_other_ports(&self) -> bool {
        self.directory.passthrough.as_ref().is_some_and(|all| !all.inbound)
    }

    /// Whether callers reach `port` whatever the rules say.
    pub fn is_unprotected(&self, port: Port) -> bool {
        let (Port::Program(number), mtls) = (port, &self.listeners.mtls) else { return false };
        let is_open =
            self.directory.passthrough.is_none() || !mtls.is_strict() || mtls.open_ports.contains(&number);
        number == SSH_PORT || (is_open && !self.closes_other_ports())
    }

    /// Whether the rule `name` denies only at ports that are unprotected; `None` unless it is a deny rule with `ports`.
    pub fn denies_in_vain(&self, name: &str) -> Option<bool> {
        let Intentions::Configured(params) = &self.directory.intentions else { return None };
        let rule = params.rules.iter().find(|rule| &*rule.name == name && rule.action == Action::Deny)?;
        rule.ports.iter().map(|number| self.is_unprotected(self.port_at(Some(*number)))).min()
    }
}

/// Capture leaves it alone on every machine.
const SSH_PORT: u16 = 22;
