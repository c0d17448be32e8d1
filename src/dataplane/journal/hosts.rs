//! The hosts outside the mesh that the list of allowed hosts has denied, or would have denied, for `outrigger status`.

use std::collections::BTreeMap;

use outrigger_types::{Mono, text_enum};

text_enum! {
    /// Why a host is denied.
    pub enum HostDenial {
        /// Neither its name nor its address is in the list.
        NotAllowed = "host_not_allowed",
        /// Its name is in the list, but DNS gives the sidecar no address for that name that it may use.
        WrongAddress = "wrong_address",
    }
}

/// The latest denial of one port of a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeniedHost {
    /// Its name, or its address if the client has sent no name.
    pub host: Box<str>,
    /// The called port.
    pub port: u16,
    /// Why it was denied.
    pub reason: HostDenial,
    /// The fingerprint of the list that has denied it.
    pub list: u64,
    /// When it was denied.
    pub at: Mono,
}

/// By host and port. When it is full, the host that was not called for the longest time gives way.
#[derive(Debug, Default)]
pub(crate) struct DeniedHosts(BTreeMap<(Box<str>, u16), DeniedHost>);

impl DeniedHosts {
    pub(crate) fn insert(&mut self, denied: DeniedHost) {
        self.0.insert((denied.host.clone(), denied.port), denied);
        if self.0.len() > MAX_HOSTS
            && let Some(oldest) = self.0.iter().min_by_key(|(_, one)| one.at).map(|(key, _)| key.clone())
        {
            self.0.remove(&oldest);
        }
    }

    pub(crate) fn all(&self) -> Vec<DeniedHost> {
        self.0.values().cloned().collect()
    }
}

const MAX_HOSTS: usize = 128;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_does_not_displace_a_host_that_is_still_called() {
        let denied = |host: &str, port, at| DeniedHost {
            host: host.into(),
            port,
            reason: HostDenial::NotAllowed,
            list: 0,
            at: Mono::from_nanos(at),
        };
        let mut hosts = DeniedHosts::default();
        for port in 1..1000_u16 {
            if port % 100 == 1 {
                hosts.insert(denied("api.example", 443, port.into()));
            }
            hosts.insert(denied("192.0.2.1", port, port.into()));
        }
        assert_eq!(hosts.all().len(), MAX_HOSTS);
        assert!(hosts.all().iter().any(|one| &*one.host == "api.example"));
    }
}
