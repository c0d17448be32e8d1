//! Several sidecars on one machine whose connections are redirected: what each announces about its ports, and what the others
//! make of that. directory/neighbours.rs finds them.

use std::fmt;

use outrigger_types::text_enum;

/// The other sidecars on this machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Neighbours {
    /// Whether one of them gets the connections to all ports, also to that of this sidecar's application.
    pub is_captured: bool,
    /// The ports of their applications. Connections to them are theirs to allow, also while they do not run.
    pub applications: Vec<u16>,
    /// The ports of their own listeners, which identify clients themselves.
    pub listeners: Vec<u16>,
}

text_enum! {
    /// Which connections the firewall redirects to a sidecar.
    pub enum Redirection {
        /// Those to all ports, because its mutual TLS is strict.
        All = "all",
        /// Those to its application.
        Application = "app",
        /// None; they go to a neighbour, or are not redirected.
        Nothing = "none",
    }
}

/// The word before [`AnnouncedPorts::unguarded`].
const UNGUARDED: &str = " but";

/// The value of the tag `outrigger.ports`. Callers ask a sidecar again what it accepts whenever this changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnnouncedPorts {
    /// What is redirected to the sidecar.
    pub redirection: Redirection,
    /// The port of its application; 0 if that has none.
    pub application: u16,
    /// Listeners for other machines that the facts of a member do not have.
    pub listeners: Vec<u16>,
    /// The only ports of its machine that may take plaintext, besides the open and skipped ones, and those that are never redirected. `None` if
    /// there may be others. Unlike open ports, they are no reason for a sidecar to send plaintext.
    pub unguarded: Option<Vec<u16>>,
}

impl AnnouncedPorts {
    /// Parses the value; `None` if it is malformed.
    pub fn parse(tag: &str) -> Option<Self> {
        let mut words = tag.split(' ');
        let redirection = Redirection::parse(words.next()?)?;
        let application = words.next()?.parse().ok()?;
        Some(Self {
            redirection,
            application,
            listeners: words.map_while(|port| port.parse().ok()).collect(),
            unguarded: tag
                .split_once(UNGUARDED)
                .map(|(_, rest)| rest.split_whitespace().map_while(|port| port.parse().ok()).collect()),
        })
    }
}

impl fmt::Display for AnnouncedPorts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.redirection.as_str(), self.application)?;
        self.listeners.iter().try_for_each(|port| write!(f, " {port}"))?;
        // Release 0.5 stops reading at this word.
        let Some(unguarded) = &self.unguarded else { return Ok(()) };
        f.write_str(UNGUARDED)?;
        unguarded.iter().try_for_each(|port| write!(f, " {port}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn announced_ports_are_parsed_again_and_other_text_is_not() {
        let ports = AnnouncedPorts {
            redirection: Redirection::Nothing,
            application: 9090,
            listeners: vec![15120, 15117],
            unguarded: None,
        };
        assert_eq!(ports.to_string(), "none 9090 15120 15117");
        assert_eq!(AnnouncedPorts::parse(&ports.to_string()), Some(ports.clone()));
        for unguarded in [vec![], vec![53, 8080]] {
            let ports = AnnouncedPorts { unguarded: Some(unguarded), ..ports.clone() };
            assert_eq!(AnnouncedPorts::parse(&format!("{ports} open 9100")), Some(ports));
        }
        for text in ["", "all", "all 65536", "some 80"] {
            assert_eq!(AnnouncedPorts::parse(text), None, "{text}");
        }
    }
}
