//! Which machines have a sidecar of the mesh, and which redirected connections each sidecar accepts for its machine.
//! The queries to the sidecars are in `proxy/upstream/sidecar_tunnel.rs`.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use rustc_hash::{FxHashMap, FxHashSet};
use tokio::sync::mpsc;

use outrigger_identity::PeerTls;
use outrigger_types::{
    Live, Mono,
    kubernetes::{INBOUND_PORT, METRICS_PORT},
};

/// How long the response of a sidecar is valid. It may be replaced by another version, or get another application.
const RESPONSE_TTL: Duration = Duration::from_secs(60);
/// Delay before a sidecar that did not respond is queried again.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Most sidecars per machine that are kept. Connections can be redirected to one of them only.
const MAX_PER_MACHINE: usize = 4;
/// Most claims to one address that are kept.
const MAX_CLAIMS: usize = 8;
/// Shortest and longest pause between two tests of a claim, in milliseconds.
const MIN_TEST_PAUSE: u64 = 500;
const MAX_TEST_PAUSE: u64 = 30_000;

/// A sidecar of the mesh as a route to its machine.
#[derive(Debug)]
pub struct Sidecar {
    /// Address of its inbound listener.
    pub address: SocketAddr,
    /// The service in its certificate.
    pub service: Arc<str>,
    /// Its mTLS.
    pub tls: Arc<PeerTls>,
    /// The mTLS of the member that has its address now, also after this snapshot; `None` for a configured endpoint.
    pub occupant: Option<Arc<Live<PeerTls>>>,
    /// Its last response.
    pub live: Arc<SidecarLive>,
}

impl Sidecar {
    /// The other sidecars of its `machine` that announce the same listener. At most one of them is right.
    pub fn rivals<'a>(&'a self, machine: &'a [Arc<Self>]) -> impl Iterator<Item = &'a Arc<Self>> {
        machine.iter().filter(|other| other.address == self.address && other.service != self.service)
    }

    /// Whether one of its rivals has responded later than it has.
    pub fn is_displaced(&self, machine: &[Arc<Self>]) -> bool {
        self.rivals(machine).any(|rival| rival.live.response.load(Relaxed) > self.live.response.load(Relaxed))
    }
}

/// The inbound listener of a member that has gone, or has not proved its identity yet. Another may soon be known there.
#[derive(Debug)]
pub struct Vacancy {
    /// Its address.
    pub address: SocketAddr,
    /// When the member came or went.
    pub since: Mono,
    /// Set when a connection has waited in vain; outlives snapshots.
    pub is_given_up: AtomicBool,
}

/// Which redirected connections a sidecar accepts for its machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AcceptedPorts {
    /// None: the sidecar has an older version, or no connections are redirected to it.
    Nothing,
    /// Connections to the ports below.
    Ports {
        /// Port of its application; `None` if it has none.
        application: Option<u16>,
        /// Whether it accepts connections to other ports. If not, these are reached directly.
        other_ports: bool,
    },
}

impl AcceptedPorts {
    /// Whether the application of the sidecar has `port`.
    #[must_use]
    pub fn is_application(self, port: u16) -> bool {
        matches!(self, Self::Ports { application: Some(own), .. } if own == port)
    }

    /// Whether a connection to `port` goes through the sidecar.
    #[must_use]
    pub fn accepts(self, port: u16) -> bool {
        match self {
            Self::Nothing => false,
            Self::Ports { application, other_ports } => {
                other_ports || application.is_none_or(|app_port| app_port == port)
            }
        }
    }
}

/// The last response of one sidecar, with its expiry; outlives snapshots.
#[derive(Debug, Default)]
pub struct SidecarLive {
    /// Time of the response in milliseconds, above 20 bits for its content; 0 without a response.
    response: AtomicU64,
    /// The epoch of our newest certificate, with each source address from which that was presented to it.
    presented: Mutex<Vec<(u64, Option<IpAddr>)>>,
    /// When it was last called, in milliseconds.
    called_at: AtomicU64,
    /// When it last failed to respond, in milliseconds.
    failed_at: AtomicU64,
    /// When its claim to its address was first tested, and when it may be tested again, in milliseconds.
    first_test: AtomicU64,
    next_test: AtomicU64,
    /// Whether it has failed such a test while it answered at its own address.
    is_refuted: AtomicBool,
}

const KNOWN: u64 = 1;
const ACCEPTS: u64 = 2;
const OTHERS: u64 = 4;
const SHIFT_PORT: u32 = 3;
const SHIFT_TIME: u32 = 20;

impl SidecarLive {
    /// Its last response; `None` if that expired, so that the sidecar has to be queried.
    pub fn accepted_ports(&self, now: Mono) -> Option<AcceptedPorts> {
        let bits = self.response.load(Relaxed);
        let age = millis(now).saturating_sub(bits >> SHIFT_TIME);
        if bits & KNOWN == 0 || u128::from(age) > RESPONSE_TTL.as_millis() {
            return None;
        }
        if bits & ACCEPTS == 0 {
            return Some(AcceptedPorts::Nothing);
        }
        let port = (bits >> SHIFT_PORT) as u16;
        Some(AcceptedPorts::Ports {
            application: (port != 0).then_some(port),
            other_ports: bits & OTHERS != 0,
        })
    }

    /// Whether `response` is the first response, or differs from the last one in whether connections are accepted at all.
    pub fn is_change(&self, response: AcceptedPorts) -> bool {
        let bits = self.response.load(Relaxed);
        let accepts = matches!(response, AcceptedPorts::Ports { .. });
        bits & KNOWN == 0 || (bits & ACCEPTS != 0) != accepts
    }

    /// Whether it may be queried at `now`: not shortly after it failed to respond.
    pub fn may_query(&self, now: Mono) -> bool {
        let failed_at = self.failed_at.load(Relaxed);
        failed_at == 0 || u128::from(millis(now).saturating_sub(failed_at)) > RETRY_DELAY.as_millis()
    }

    /// Records that it is called at `now`.
    pub fn record_call(&self, now: Mono) {
        self.called_at.store(millis(now).max(1), Relaxed);
    }

    /// When it was last called.
    pub fn called_at(&self) -> Option<Mono> {
        Some(self.called_at.load(Relaxed)).filter(|at| *at > 0).map(|at| Mono::from_nanos(at * 1_000_000))
    }

    /// Records that it did not respond at `now`.
    pub fn record_failure(&self, now: Mono) {
        self.failed_at.store(millis(now).max(1), Relaxed);
    }

    /// Records that its claim to its address was tested at `now`. The pauses double, so that a false claim costs little.
    pub fn record_test(&self, now: Mono) {
        let now = millis(now).max(1);
        let first = self.first_test.compare_exchange(0, now, Relaxed, Relaxed).err().unwrap_or(now);
        self.next_test.store(now + now.saturating_sub(first).clamp(MIN_TEST_PAUSE, MAX_TEST_PAUSE), Relaxed);
    }

    /// Records that it does not answer at the address that it claims, although it does at its own.
    pub fn refute(&self) {
        self.is_refuted.store(true, Relaxed);
    }

    /// Gives one caller the task to present our certificate of this epoch from `source`, unless that is done.
    pub fn claim_proof(&self, epoch: u64, source: Option<IpAddr>) -> Option<Proof<'_>> {
        let mut presented = self.presented.lock().unwrap_or_else(PoisonError::into_inner);
        presented.retain(|(its, _)| *its == epoch);
        if presented.contains(&(epoch, source)) {
            return None;
        }
        presented.push((epoch, source));
        Some(Proof { live: self, unfinished: Some((epoch, source)) })
    }

    /// Records a response at `now`.
    pub fn record_response(&self, response: AcceptedPorts, now: Mono) {
        let flags = match response {
            AcceptedPorts::Nothing => KNOWN,
            AcceptedPorts::Ports { application, other_ports } => {
                let port = u64::from(application.unwrap_or_default()) << SHIFT_PORT;
                KNOWN | ACCEPTS | if other_ports { OTHERS } else { 0 } | port
            }
        };
        self.response.store(millis(now) << SHIFT_TIME | flags, Relaxed);
    }
}

/// The task to present a certificate. If it is dropped unfinished, the next caller gets it.
#[derive(Debug)]
pub struct Proof<'a> {
    live: &'a SidecarLive,
    unfinished: Option<(u64, Option<IpAddr>)>,
}

impl Proof<'_> {
    /// Records that the sidecar has seen the certificate.
    pub fn finish(mut self) {
        self.unfinished = None;
    }
}

impl Drop for Proof<'_> {
    fn drop(&mut self) {
        let mut presented = self.live.presented.lock().unwrap_or_else(PoisonError::into_inner);
        presented.retain(|one| Some(*one) != self.unfinished);
    }
}

fn millis(at: Mono) -> u64 {
    at.as_nanos() / 1_000_000
}

/// A connection without mutual TLS from a member to an address of this machine that the mesh does not know.
#[derive(Clone, Debug)]
pub struct UnannouncedCall {
    /// The service of the member.
    pub caller: Arc<str>,
    /// What it has called.
    pub destination: SocketAddr,
    /// When it was rejected.
    pub at: Mono,
}

/// The last such connection; outlives snapshots.
#[derive(Debug, Default)]
pub struct UnannouncedCalls(Mutex<Option<UnannouncedCall>>);

/// The addresses of members that no connection has needed yet. Only gossip says who is there.
#[derive(Debug, Default)]
pub struct Uncalled {
    /// The service and the inbound listener of a member at each.
    pub members: FxHashMap<IpAddr, (Arc<str>, SocketAddr)>,
    /// Takes the addresses that connections wait for. If it is full, they ask again.
    pub wanted: Option<mpsc::Sender<IpAddr>>,
}

/// The sidecars of the mesh by the address of their machine, and the ports of services that have no sidecar.
#[derive(Debug, Default)]
pub struct Sidecars {
    by_machine: FxHashMap<IpAddr, Vec<Arc<Sidecar>>>,
    /// Sidecars at addresses at which their members were not met. Any member can announce any address.
    claims: FxHashMap<IpAddr, Vec<Arc<Sidecar>>>,
    /// The listeners at the own addresses of strict members, by their claims. These count until they are refuted.
    presumed: FxHashMap<(SocketAddr, Arc<str>), SocketAddr>,
    /// The open ports of strict members that are away.
    pub open: FxHashSet<SocketAddr>,
    /// Calls that have failed because an address of this machine is not among these.
    pub unannounced: Arc<UnannouncedCalls>,
    /// At these addresses, the lists above may be incomplete.
    pub uncalled: Arc<Uncalled>,
    plain: FxHashMap<IpAddr, Vec<u16>>,
    /// Machines without a usable sidecar that had a member, or are getting one.
    pub vacancies: FxHashMap<IpAddr, Arc<Vacancy>>,
    /// Whether gossip may still discover more of them.
    pub is_discovering: bool,
}

impl Sidecars {
    /// The sidecars at `ip`. Of those that only claim it, the one that has last responded there counts, or else a strict one
    /// that may only be down.
    pub fn at(&self, ip: IpAddr) -> &[Arc<Sidecar>] {
        match self.known_at(ip) {
            [] => self.presumed_holder(ip).map(std::slice::from_ref).unwrap_or_default(),
            sidecars => sidecars,
        }
    }

    /// The same without those that only a claim speaks for.
    pub fn known_at(&self, ip: IpAddr) -> &[Arc<Sidecar>] {
        match self.by_machine.get(&ip) {
            Some(sidecars) => sidecars,
            None => self.holder(ip).map(std::slice::from_ref).unwrap_or_default(),
        }
    }

    /// The addresses that are known to have a sidecar.
    pub fn machines(&self) -> impl Iterator<Item = IpAddr> {
        self.by_machine.keys().copied()
    }

    /// The sidecars through which a call to `destination` goes. The metrics of a sidecar must stay readable when its mutual TLS
    /// fails, so its own ports have none.
    pub fn in_front_of(&self, destination: SocketAddr) -> &[Arc<Sidecar>] {
        if [INBOUND_PORT, METRICS_PORT].contains(&destination.port()) || self.open.contains(&destination) {
            &[]
        } else {
            self.at(destination.ip())
        }
    }

    fn holder(&self, ip: IpAddr) -> Option<&Arc<Sidecar>> {
        let responses = self.claims.get(&ip)?.iter().map(|one| (one.live.response.load(Relaxed), one));
        responses.filter(|(bits, _)| *bits != 0).max_by_key(|(bits, _)| *bits).map(|(_, one)| one)
    }

    fn presumed_holder(&self, ip: IpAddr) -> Option<&Arc<Sidecar>> {
        self.claims.get(&ip)?.iter().find(|claim| self.main_of(claim).is_some())
    }

    /// Where to find out whether the sidecar of `claim` is up, if the claim is believed as long as that is unknown.
    fn main_of(&self, claim: &Sidecar) -> Option<SocketAddr> {
        let main = self.presumed.get(&(claim.address, Arc::clone(&claim.service)))?;
        (!claim.live.is_refuted.load(Relaxed)).then_some(*main)
    }

    /// The sidecars that claim `ip` and should be asked at `now` to prove it. One that is believed until it is refuted comes with
    /// the listener at its own address.
    pub fn claims_to_test(&self, ip: IpAddr, now: Mono) -> Vec<(Arc<Sidecar>, Option<SocketAddr>)> {
        let Some(claims) = self.claims.get(&ip) else { return Vec::new() };
        let holder = self.holder(ip);
        let others = claims.iter().filter(|one| holder.is_none_or(|holder| !Arc::ptr_eq(holder, one)));
        let due = others.filter(|one| one.live.next_test.load(Relaxed) <= millis(now));
        due.map(|one| (Arc::clone(one), self.main_of(one).filter(|_| holder.is_none()))).collect()
    }

    /// Adds a sidecar at an address that its member claims, unless a sidecar is known there. Those must be added first. `main` is
    /// the listener of a strict member at its own address.
    pub fn add_claim(&mut self, sidecar: Sidecar, main: Option<SocketAddr>) {
        let ip = sidecar.address.ip();
        if !ip.is_loopback() && !ip.is_unspecified() && !self.by_machine.contains_key(&ip) {
            let claims = self.claims.entry(ip).or_default();
            if claims.len() < MAX_CLAIMS {
                self.presumed
                    .extend(main.map(|main| ((sidecar.address, Arc::clone(&sidecar.service)), main)));
                claims.push(Arc::new(sidecar));
            }
        }
    }

    /// The sidecars that announce `ip`, with or without proof.
    pub fn announcing(&self, ip: IpAddr) -> Option<&[Arc<Sidecar>]> {
        self.by_machine.get(&ip).or_else(|| self.claims.get(&ip)).map(Vec::as_slice)
    }

    /// Notes that a connection from `client` to `destination` on this machine came without mutual TLS, if the reason is that
    /// a member could not know the address.
    pub fn record_plaintext(&self, client: IpAddr, destination: SocketAddr, at: Mono) {
        let caller = self.announcing(client).and_then(<[_]>::first).map(|sidecar| &sidecar.service);
        let caller = caller.or_else(|| self.uncalled.members.get(&client).map(|(service, _)| service));
        if let Some(caller) = caller.filter(|_| self.announcing(destination.ip()).is_none()) {
            let call = UnannouncedCall { caller: Arc::clone(caller), destination, at };
            *self.unannounced.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(call);
        }
    }

    /// The last connection that was noted, unless its address has been announced since.
    pub fn unannounced_call(&self) -> Option<UnannouncedCall> {
        let last = self.unannounced.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        last.filter(|call| self.announcing(call.destination.ip()).is_none())
    }

    /// Whether services are known at the address of `destination`, but none at its port, so another program listens
    /// there. Port 80 never counts, because URLs without a port use it for names of services.
    pub fn is_unknown_port(&self, destination: SocketAddr) -> bool {
        let ports = self.plain.get(&destination.ip());
        ports.is_some_and(|ports| destination.port() != 80 && !ports.contains(&destination.port()))
    }

    /// Whether `destination` is an endpoint of a service that has no sidecar.
    pub fn is_endpoint(&self, destination: SocketAddr) -> bool {
        self.plain.get(&destination.ip()).is_some_and(|ports| ports.contains(&destination.port()))
    }

    /// Adds an endpoint of a service that has no sidecar.
    pub fn add_plain(&mut self, address: SocketAddr) {
        let ports = self.plain.entry(address.ip()).or_default();
        if !ports.contains(&address.port()) {
            ports.push(address.port());
        }
    }

    /// Adds a sidecar as a route to `ip`. Ignores loopback addresses, because no connections are redirected there.
    pub fn add(&mut self, ip: IpAddr, sidecar: &Arc<Sidecar>) {
        if ip.is_loopback() || ip.is_unspecified() {
            return;
        }
        let known = self.by_machine.entry(ip).or_default();
        // Only a response tells which of two members has a listener. A configured endpoint gives way to both.
        let is_member = sidecar.occupant.is_some();
        let is_covered_by = |other: &Arc<Sidecar>| {
            other.address == sidecar.address && (!is_member || other.service == sidecar.service)
        };
        if known.len() < MAX_PER_MACHINE && !known.iter().any(is_covered_by) {
            known.push(Arc::clone(sidecar));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_presented_once_from_each_address_and_again_after_a_failure() {
        let (live, second) = (SidecarLive::default(), Some(IpAddr::from([10, 0, 0, 2])));
        live.claim_proof(1, None).unwrap().finish();
        drop(live.claim_proof(1, second).unwrap());
        live.claim_proof(1, second).unwrap().finish();
        assert!(live.claim_proof(1, None).is_none() && live.claim_proof(1, second).is_none());
        assert!(live.claim_proof(2, second).is_some());
    }

    #[test]
    fn the_accepted_ports_of_a_sidecar_expire_after_the_ttl() {
        let (live, now) = (SidecarLive::default(), Mono::from_nanos(5_000_000_000));
        assert_eq!(live.accepted_ports(now), None);
        for ports in [
            AcceptedPorts::Nothing,
            AcceptedPorts::Ports { application: Some(65535), other_ports: true },
            AcceptedPorts::Ports { application: Some(1), other_ports: false },
            AcceptedPorts::Ports { application: None, other_ports: false },
        ] {
            live.record_response(ports, now);
            assert_eq!(live.accepted_ports(now.after(RESPONSE_TTL)), Some(ports));
            assert_eq!(live.accepted_ports(now.after(RESPONSE_TTL + Duration::from_millis(1))), None);
        }
    }

    #[test]
    fn without_other_ports_only_the_application_port_is_accepted() {
        let ports = |other_ports| AcceptedPorts::Ports { application: Some(8080), other_ports };
        assert!(ports(true).accepts(5432) && ports(false).accepts(8080));
        assert!(!ports(false).accepts(5432) && !AcceptedPorts::Nothing.accepts(8080));
    }

    #[test]
    fn a_port_is_unknown_if_its_host_has_known_services_but_none_on_that_port() {
        let mut known = Sidecars::default();
        known.add_plain("10.0.0.2:8080".parse().unwrap());
        let is_unknown_port = |address: &str| known.is_unknown_port(address.parse().unwrap());
        assert!(is_unknown_port("10.0.0.2:8081"));
        assert!(
            !is_unknown_port("10.0.0.2:8080")
                && !is_unknown_port("10.0.0.2:80")
                && !is_unknown_port("10.0.0.3:8081")
        );
    }
}
