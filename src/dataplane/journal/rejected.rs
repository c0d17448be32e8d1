//! The clients that the inbound listener has rejected because they have no certificate of the mesh, for `outrigger status`.

use std::{cmp::Reverse, net::IpAddr, time::Duration};

use serde::{Deserialize, Serialize};

use outrigger_types::Mono;

/// A client without a certificate of the mesh, at one port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RejectedClient {
    /// Its IP address.
    pub address: String,
    /// The port that it has called, before any redirection.
    pub port: u16,
    /// Whether it has started a TLS handshake.
    pub is_tls: bool,
    /// Its rejections since it last paused for 70 seconds.
    pub count: u32,
}

/// One rejection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RejectedCall {
    /// The address of the client.
    pub client: IpAddr,
    /// The port that it has called, before any redirection.
    pub port: u16,
    /// Whether it has started a TLS handshake.
    pub is_tls: bool,
}

/// When it is full, the rarest call gives way. A client with many ports displaces only its own calls.
#[derive(Debug, Default)]
pub(crate) struct RejectedClients(Vec<Seen>);

#[derive(Debug)]
struct Seen {
    call: RejectedCall,
    count: u32,
    last: Mono,
}

impl RejectedClients {
    pub(crate) fn insert(&mut self, call: RejectedCall, now: Mono) {
        self.0.retain(|seen| now.since(seen.last) < MEMORY);
        if let Some(seen) = self.0.iter_mut().find(|seen| seen.call == call) {
            (seen.count, seen.last) = (seen.count.saturating_add(1), now);
            return;
        }
        let new = Seen { call, count: 1, last: now };
        let is_scan = self.0.iter().filter(|seen| seen.call.client == call.client).count() >= MAX_PER_CLIENT;
        if !is_scan && self.0.len() < MAX_CALLS {
            return self.0.push(new);
        }
        let candidates = self.0.iter_mut().filter(|seen| !is_scan || seen.call.client == call.client);
        if let Some(rarest) = candidates.min_by_key(|seen| (seen.count, seen.last)) {
            *rarest = new;
        }
    }

    pub(crate) fn recent(&self, now: Mono) -> Vec<RejectedClient> {
        let recent = self.0.iter().filter(|seen| now.since(seen.last) < MEMORY);
        let mut clients: Vec<_> = recent
            .map(|seen| RejectedClient {
                address: seen.call.client.to_canonical().to_string(),
                port: seen.call.port,
                is_tls: seen.call.is_tls,
                count: seen.count,
            })
            .collect();
        clients.sort_by_key(|client| Reverse(client.count));
        clients
    }
}

/// Keeps a client that calls once a minute.
const MEMORY: Duration = Duration::from_secs(70);
const MAX_CALLS: usize = 64;
const MAX_PER_CLIENT: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    fn call(machine: u8, port: u16) -> RejectedCall {
        RejectedCall { client: [10, 0, 0, machine].into(), port, is_tls: false }
    }

    #[test]
    fn scans_do_not_displace_a_client_that_repeats() {
        let mut clients = RejectedClients::default();
        clients.insert(call(1, 80), Mono::ZERO);
        (1..1000).for_each(|port| clients.insert(call(2, port), Mono::ZERO));
        clients.insert(call(1, 80), Mono::ZERO);
        (3..250).for_each(|machine| clients.insert(call(machine, 22), Mono::ZERO));
        let recent = clients.recent(Mono::ZERO);
        assert_eq!((recent.len(), &*recent[0].address, recent[0].count), (MAX_CALLS, "10.0.0.1", 2));
    }

    #[test]
    fn a_client_that_has_stopped_is_forgotten() {
        let (mut clients, later) = (RejectedClients::default(), Mono::ZERO.after(MEMORY));
        clients.insert(call(1, 80), Mono::ZERO);
        assert_eq!(clients.recent(later), []);
        clients.insert(call(1, 80), later);
        assert_eq!(clients.recent(later)[0].count, 1);
    }
}
