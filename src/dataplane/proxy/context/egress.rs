//! Decides whether the application may call a host outside the mesh. `policy` matches the list of allowed hosts; this file asks
//! DNS whether the called address belongs to an allowed name, and remembers the answers.

use std::{
    cell::RefCell,
    net::{IpAddr, SocketAddr},
    rc::Rc,
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use rustc_hash::FxHashMap;
use tokio::{net::lookup_host, sync::Mutex, time::timeout};

use super::Worker;
use outrigger_journal::{DeniedHost, HostDenial};
use outrigger_net as net;
use outrigger_policy::egress::{Egress, is_host_name};
use outrigger_rt::clock;
use outrigger_types::Mono;

/// The standard library keeps only the text of this error of `getaddrinfo`.
pub(crate) const EAI_AGAIN: &str = "Temporary failure in name resolution";
/// The value of `rule` in the access log.
pub(crate) const RULE: &str = "egress";

/// What a client says about the host that it calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Claim<'a> {
    /// Its name, in lower case and without a final dot.
    Name(&'a str),
    /// Nothing: the protocol has no name, or the client uses an address.
    Nothing,
    /// Something that the server may take for any name.
    Unreadable,
}

impl<'a> Claim<'a> {
    /// `host` is in lower case, and has neither a port nor a final dot. It is empty if the client has sent none.
    pub(crate) fn of(host: &'a str) -> Self {
        if is_host_name(host) {
            Self::Name(host)
        } else if host.is_empty() || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
            Self::Nothing
        } else {
            Self::Unreadable
        }
    }
}

/// Returns the address to connect to. That is `destination`, unless the client claims an allowed name that does not have this
/// address. It then gets an address of the name: many names get other addresses with each query, so a denial would hit honest
/// clients. Does not consider audit mode, except that it waits less. Cancel-safe.
///
/// # Errors
/// Why the list denies the call.
pub(crate) async fn decide(
    worker: &Worker,
    list: &Egress,
    claim: Claim<'_>,
    destination: SocketAddr,
) -> Result<SocketAddr, HostDenial> {
    let limit = if list.is_enforced() { LOOKUP_TIMEOUT } else { SHORT_TIMEOUT };
    match claim {
        _ if list.allows_address(destination) => Ok(destination),
        Claim::Name(name) if list.allows_name(name, destination.port()) => {
            let host = worker.host_addresses.of(name);
            if host.has(name, destination.ip(), RETRY_INTERVAL, limit).await {
                return Ok(destination);
            }
            let snapshot = worker.snapshot.peek();
            let known = host.known.borrow();
            // The sidecar must not take a client to a place that the client could not have called through it.
            let usable = known.latest().map(|ip| SocketAddr::new(ip, destination.port()));
            let usable = usable.filter(|to| is_remote(to.ip()) && !snapshot.is_in_mesh(*to));
            usable.min_by_key(|to| to.is_ipv4() != destination.is_ipv4()).ok_or(HostDenial::WrongAddress)
        }
        Claim::Nothing => {
            let port = Some(destination.port());
            let searching = async {
                worker.host_addresses.is_known(list, destination, clock::now())
                    || has_listed_name(worker, list, port, destination.ip()).await
                    || has_listed_name(worker, list, None, destination.ip()).await
            };
            (timeout(limit, searching).await == Ok(true)).then_some(destination).ok_or(HostDenial::NotAllowed)
        }
        Claim::Name(_) | Claim::Unreadable => Err(HostDenial::NotAllowed),
    }
}

/// Whether the sidecar may connect to `destination` before its client has sent anything. Looks up only the names that are
/// listed with its port. Cancel-safe.
pub(crate) async fn may_probe(worker: &Worker, destination: SocketAddr, client: IpAddr) -> bool {
    let list = worker.snapshot.peek().egress_to(destination, client).cloned();
    let Some(list) = list.filter(|list| list.is_enforced()) else { return true };
    let searching = has_listed_name(worker, &list, Some(destination.port()), destination.ip());
    list.allows_address(destination)
        || worker.host_addresses.is_known(&list, destination, clock::now())
        || timeout(SHORT_TIMEOUT, searching).await == Ok(true)
}

/// Notes a denial for `outrigger status`, also one that audit mode does not enforce.
pub(crate) fn report(
    worker: &Worker,
    list: &Egress,
    claim: Claim<'_>,
    destination: SocketAddr,
    reason: HostDenial,
) {
    let host = match claim {
        Claim::Name(name) => name.into(),
        Claim::Nothing | Claim::Unreadable => destination.ip().to_string().into(),
    };
    let (port, list) = (destination.port(), list.fingerprint());
    worker.journal.deny_host(DeniedHost { host, port, reason, list, at: clock::now() });
}

/// Whether one of the names that are listed with `port` has the address `ip`.
async fn has_listed_name(worker: &Worker, list: &Egress, port: Option<u16>, ip: IpAddr) -> bool {
    // A client that repeats a denied connection must not cause a query for each name each time.
    let pause = if port.is_some() { RETRY_INTERVAL } else { SEARCH_INTERVAL };
    let has = |name| async move { worker.host_addresses.of(name).has(name, ip, pause, LOOKUP_TIMEOUT).await };
    stream::iter(list.names_with(port)).map(has).buffer_unordered(MAX_LOOKUPS).any(std::future::ready).await
}

fn is_remote(ip: IpAddr) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(is_link_local || ip.is_loopback() || ip.is_unspecified() || net::is_local_ip(ip))
}

/// The addresses of the allowed names that the clients of one worker have called.
#[derive(Default)]
pub(crate) struct HostAddresses(RefCell<FxHashMap<Box<str>, Rc<Host>>>);

impl HostAddresses {
    fn of(&self, name: &str) -> Rc<Host> {
        let mut hosts = self.0.borrow_mut();
        if let Some(host) = hosts.get(name) {
            return Rc::clone(host);
        }
        if hosts.len() >= MAX_NAMES
            && let Some((oldest, _)) = hosts.iter().min_by_key(|(_, host)| host.known.borrow().asked)
        {
            let oldest = oldest.clone();
            hosts.remove(&oldest);
        }
        Rc::clone(hosts.entry(name.into()).or_default())
    }

    /// Whether a recent answer gives `destination` to a name that `list` allows. This also covers names below a wildcard.
    fn is_known(&self, list: &Egress, destination: SocketAddr, now: Mono) -> bool {
        self.0.borrow().iter().any(|(name, host)| {
            let known = host.known.borrow();
            known.has(destination.ip())
                && !known.is_older(LIFETIME, now)
                && list.allows_name(name, destination.port())
        })
    }
}

#[derive(Default)]
struct Host {
    known: RefCell<Answers>,
    /// Keeps a burst of connections from asking DNS once each.
    asking: Mutex<()>,
}

impl Host {
    /// Whether `name` has the address `ip`. Asks DNS if the last answer is old, or if it lacks `ip` and is older than `pause`.
    async fn has(&self, name: &str, ip: IpAddr, pause: Duration, limit: Duration) -> bool {
        let is_due = || {
            let known = self.known.borrow();
            known.is_older(if known.has(ip) { LIFETIME } else { pause }, clock::now())
        };
        if is_due() {
            let _turn = self.asking.lock().await;
            if is_due() {
                let limit = if self.known.borrow().has(ip) { SHORT_TIMEOUT } else { limit };
                let answer = match timeout(limit, lookup_host((name, 0))).await {
                    Ok(Ok(all)) => Some(all.map(|address| address.ip().to_canonical()).collect()),
                    Ok(Err(error)) if !error.to_string().ends_with(EAI_AGAIN) => Some(Vec::new()),
                    Ok(Err(_)) | Err(_) => None,
                };
                self.known.borrow_mut().record(answer, clock::now());
            }
        }
        self.known.borrow().has(ip)
    }
}

/// What DNS has said about one name.
#[derive(Default)]
struct Answers {
    /// When the last query ended, with or without an answer.
    asked: Option<Mono>,
    /// With the time of the last answer that had them; the latest answer first.
    addresses: Vec<(IpAddr, Mono)>,
}

impl Answers {
    /// `answer` is `None` if DNS is down. The earlier addresses then stay.
    fn record(&mut self, answer: Option<Vec<IpAddr>>, now: Mono) {
        self.asked = Some(now);
        let Some(answer) = answer else { return };
        self.addresses.retain(|(ip, seen)| !answer.contains(ip) && now.since(*seen) < MEMORY);
        self.addresses.splice(..0, answer.into_iter().map(|ip| (ip, now)));
        self.addresses.truncate(MAX_ADDRESSES);
    }

    fn has(&self, ip: IpAddr) -> bool {
        self.addresses.iter().any(|(own, _)| *own == ip)
    }

    fn is_older(&self, age: Duration, now: Mono) -> bool {
        self.asked.is_none_or(|asked| now.since(asked) >= age)
    }

    /// The addresses of the latest answer that had any, in the order of the system.
    fn latest(&self) -> impl Iterator<Item = IpAddr> {
        let newest = self.addresses.first().map(|(_, seen)| *seen);
        self.addresses.iter().take_while(move |(_, seen)| Some(*seen) == newest).map(|(ip, _)| *ip)
    }
}

/// The system's resolver tries twice, for 5 s each.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(11);
/// For a query without which the call goes on.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
/// After this time, an answer is checked again. The system's resolver does not tell the TTL.
const LIFETIME: Duration = Duration::from_secs(30);
/// How long an address counts after the last answer that had it. Clients have caches, too.
const MEMORY: Duration = Duration::from_secs(60);
/// Least time between two queries for a name that a client has sent, or that is listed with the called port.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The same for the other names, which a connection without a name may mean.
const SEARCH_INTERVAL: Duration = Duration::from_secs(5);
/// Queries at once for one connection. Each takes a thread.
const MAX_LOOKUPS: usize = 8;
/// More than a list can have, so that there is room for names below wildcards.
const MAX_NAMES: usize = 1024;
const MAX_ADDRESSES: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_outlasts_its_answer_for_a_while_and_an_outage_of_dns_for_good() {
        let [old, new] = [1, 2].map(|last| IpAddr::from([192, 0, 2, last]));
        let (mut answers, at) =
            (Answers::default(), |seconds| Mono::ZERO.after(Duration::from_secs(seconds)));
        answers.record(Some(vec![old]), at(0));
        answers.record(Some(vec![new]), at(30));
        assert!(answers.has(old) && answers.latest().eq([new]));
        answers.record(Some(vec![new]), at(60));
        assert!(!answers.has(old));
        answers.record(None, at(1000));
        assert!(answers.has(new) && !answers.is_older(LIFETIME, at(1001)));
        answers.record(Some(Vec::new()), at(1030));
        assert!(!answers.has(new));
    }

    #[test]
    fn only_a_valid_name_is_looked_up() {
        assert_eq!(Claim::of("api.example"), Claim::Name("api.example"));
        assert_eq!(["", "192.0.2.1", "[2001:db8::1]"].map(Claim::of), [Claim::Nothing; 3]);
        assert_eq!(["a'b.example", "a..example", "3221225985"].map(Claim::of), [Claim::Unreadable; 3]);
    }
}
