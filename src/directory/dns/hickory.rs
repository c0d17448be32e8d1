//! The resolver of the feature `dns`: A, AAAA and SRV with their TTLs, by `hickory-resolver`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use hickory_resolver::{
    Hosts, TokioResolver,
    config::{NameServerConfig, ResolveHosts, ResolverConfig, ResolverOpts},
    lookup::Lookup,
    net::{DnsError as WireError, NetError, NoRecords, runtime::TokioRuntimeProvider},
    proto::{
        op::ResponseCode,
        rr::{Name, RData, RecordType, rdata::SRV},
    },
};

use super::{
    DnsError, LookupError, RESOLVE_TIMEOUT, Resolution,
    files::{Files, SearchList},
};
use outrigger_policy::locality::MAX_PRIORITY;
use outrigger_snapshot::EndpointParams;
use outrigger_types::EndpointAddress;

/// Timeout for one response of one server. With the retries below, dead servers are detected before [`RESOLVE_TIMEOUT`], whose
/// error does not name them.
const TRY_TIMEOUT: Duration = Duration::from_secs(2);
const RETRIES: usize = 1;

/// Most targets of an SRV response that are resolved in parallel.
const MAX_LOOKUPS: usize = 64;

/// Highest weight of an endpoint. Records may have up to 65535.
const MAX_WEIGHT: u32 = 1000;

/// Upper limit for TTLs. Entries of the hosts file have a TTL of one day.
const MAX_TTL: Duration = Duration::from_secs(3600);

/// A DNS client. Clones share their connections.
#[derive(Clone, Debug)]
pub struct Resolver(Arc<Mutex<Arc<Servers>>>);

/// Name servers, search list and hosts file.
#[derive(Debug)]
struct Servers {
    resolver: TokioResolver,
    /// Addresses of the name servers, to display.
    addresses: Vec<String>,
    search: SearchList,
    hosts: Arc<Hosts>,
    /// The files that this was read from; `None` if it is not the system's configuration.
    files: Option<Files>,
}

/// Significance of an error compared with those of the other names in the search list; 0 if the search ends with it.
fn significance(error: &DnsError) -> u8 {
    match error {
        DnsError::NoSuchName => 1,
        DnsError::NoRecords(_) => 2,
        DnsError::Server(_) => 3,
        _ => 0,
    }
}

/// Addresses of one name.
#[derive(Clone)]
struct Addresses {
    addresses: Vec<IpAddr>,
    ttl: Duration,
}

impl Resolver {
    /// Uses the servers, search domains and options of the system (`/etc/resolv.conf`, `/etc/hosts`). The files are
    /// read for each lookup, so that changes of the network are noticed.
    ///
    /// # Errors
    ///
    /// [`DnsError::Configuration`], which is not known to happen: a missing or empty file is not an error.
    pub fn new() -> Result<Self, DnsError> {
        Servers::from_system(Files::read()).map(Self::from_servers)
    }

    fn from_servers(servers: Servers) -> Self {
        Self(Arc::new(Mutex::new(Arc::new(servers))))
    }

    /// The servers according to the current files.
    fn servers(&self) -> Arc<Servers> {
        let mut servers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(before) = &servers.files {
            let files = Files::read();
            if files != *before {
                match Servers::from_system(files) {
                    Ok(reloaded) => *servers = Arc::new(reloaded),
                    Err(error) => tracing::warn!(%error, "invalid DNS configuration; not applied"),
                }
            }
        }
        Arc::clone(&servers)
    }

    /// Resolves `name` to endpoints: its addresses (A and AAAA) with `port`, or without a port the targets of its SRV
    /// records, with their ports, weights and priorities. A name without a trailing dot is completed with the search
    /// domains of the system, as in other programs. Cancel-safe: yes.
    ///
    /// # Errors
    ///
    /// If there is no endpoint; a response without records is an error.
    pub async fn resolve(&self, name: &str, port: Option<u16>) -> Result<Resolution, DnsError> {
        self.lookup(name, port).await.map_err(|unresolved| unresolved.error)
    }

    /// Like [`Resolver::resolve`], with more details in the error.
    ///
    /// # Errors
    ///
    /// The name without endpoints, the cause, and the servers that were queried.
    pub async fn lookup(&self, name: &str, port: Option<u16>) -> Result<Resolution, LookupError> {
        let servers = self.servers();
        let lookup_error =
            |error| LookupError { name: name.to_owned(), servers: servers.addresses.clone(), error };
        let requested =
            Name::from_utf8(name).map_err(|error| lookup_error(DnsError::Name(error.to_string())))?;
        let found = tokio::time::timeout(RESOLVE_TIMEOUT, servers.find(&requested, port)).await;
        found.unwrap_or_else(|_| Err(lookup_error(DnsError::TimedOut)))
    }
}

impl Servers {
    fn from_system(files: Files) -> Result<Self, DnsError> {
        let (config, options) = files.servers();
        let search = SearchList::new(&config, &options);
        let hosts = Arc::new(files.hosts());
        let addresses = server_addresses(&config);
        let resolver = build(config, options, TRY_TIMEOUT, Arc::clone(&hosts))?;
        Ok(Self { resolver, addresses, search, hosts, files: Some(files) })
    }

    fn lookup_error(&self, name: &Name, error: DnsError) -> LookupError {
        LookupError { name: name.to_utf8(), servers: self.addresses.clone(), error }
    }

    /// The endpoints of the first name in the search list that exists.
    async fn find(&self, requested: &Name, port: Option<u16>) -> Result<Resolution, LookupError> {
        let mut failure: Option<LookupError> = None;
        for name in self.search.names(requested, &self.hosts) {
            let found = match port {
                Some(port) => match self.lookup_addresses(name.clone()).await {
                    Ok(Addresses { addresses, ttl }) => {
                        let endpoints = addresses.into_iter().map(|ip| endpoint(ip, port, 1));
                        Ok(Resolution::new(endpoints.collect(), ttl))
                    }
                    Err(error) => Err(self.lookup_error(&name, error)),
                },
                None => self.lookup_srv(&name).await,
            };
            match found {
                // Try the next name. The most significant error is returned in the end.
                Err(failed) if significance(&failed.error) > 0 => {
                    let known = failure.as_ref().map_or(0, |known| significance(&known.error));
                    if known < significance(&failed.error) {
                        failure = Some(failed);
                    }
                }
                found => return found,
            }
        }
        Err(failure.unwrap_or_else(|| self.lookup_error(requested, DnsError::NoSuchName)))
    }

    /// Queries A and AAAA in parallel. One kind is enough: many servers fail on AAAA, and some hosts have only one.
    async fn lookup_addresses(&self, name: Name) -> Result<Addresses, DnsError> {
        let (v4, v6) = tokio::join!(
            self.resolver.lookup(name.clone(), RecordType::A),
            self.resolver.lookup(name.clone(), RecordType::AAAA)
        );
        let mut found = Addresses { addresses: Vec::new(), ttl: MAX_TTL };
        for lookup in [&v4, &v6].into_iter().flatten() {
            let before = found.addresses.len();
            found.addresses.extend(lookup.answers().iter().filter_map(|record| record.data.ip_addr()));
            if found.addresses.len() > before {
                found.ttl = found.ttl.min(ttl(lookup));
            }
        }
        if !found.addresses.is_empty() {
            return Ok(found);
        }
        // Prefer any other error to "no such records".
        let failures = [v4, v6].into_iter().filter_map(Result::err);
        let failures: Vec<DnsError> = failures.map(|error| to_dns_error(&error, "A or AAAA")).collect();
        let significant = failures.iter().find(|failure| !matches!(failure, DnsError::NoRecords(_)));
        Err(significant.or(failures.first()).cloned().unwrap_or(DnsError::NoRecords("A or AAAA")))
    }

    /// The endpoints in the SRV records of `name`.
    async fn lookup_srv(&self, name: &Name) -> Result<Resolution, LookupError> {
        let failed = |error| self.lookup_error(name, error);
        let lookup = self.resolver.lookup(name.clone(), RecordType::SRV).await;
        let lookup = lookup.map_err(|error| failed(to_dns_error(&error, "SRV")))?;
        let mut ttl = ttl(&lookup);
        let targets = targets(&lookup);
        if targets.is_empty() {
            return Err(failed(DnsError::NoRecords("SRV")));
        }
        let names: BTreeSet<Name> = targets.iter().map(|target| target.name.clone()).collect();
        let lookups = stream::iter(names).map(async |name| (name.clone(), self.lookup_addresses(name).await));
        let found: BTreeMap<Name, _> = lookups.buffer_unordered(MAX_LOOKUPS).collect().await;
        let mut endpoints = Vec::new();
        let mut first_failure = None;
        for Target { name, port, weight, priority } in targets {
            match &found[&name] {
                Ok(found) => {
                    ttl = ttl.min(found.ttl);
                    let params = |ip: &IpAddr| EndpointParams { priority, ..endpoint(*ip, port, weight) };
                    endpoints.extend(found.addresses.iter().map(params));
                }
                Err(error) => {
                    first_failure = first_failure.or_else(|| Some(self.lookup_error(&name, error.clone())));
                }
            }
        }
        if endpoints.is_empty() {
            return Err(first_failure.unwrap_or_else(|| failed(DnsError::NoRecords("A or AAAA"))));
        }
        Ok(Resolution::new(endpoints, ttl))
    }
}

/// Addresses of the name servers, each with the port that is used first.
fn server_addresses(config: &ResolverConfig) -> Vec<String> {
    let port =
        |server: &NameServerConfig| server.connections.first().map_or(53, |connection| connection.port);
    let servers = config.name_servers().iter();
    servers.map(|server| SocketAddr::new(server.ip, port(server)).to_string()).collect()
}

fn build(
    config: ResolverConfig,
    mut options: ResolverOpts,
    try_timeout: Duration,
    hosts: Arc<Hosts>,
) -> Result<TokioResolver, DnsError> {
    let mut builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
    options.timeout = try_timeout;
    options.attempts = RETRIES;
    // Names are queried when their TTL has ended, when a cache could only return records that are about to expire.
    options.cache_size = 0;
    // The hosts file is set below.
    options.use_hosts_file = ResolveHosts::Never;
    *builder.options_mut() = options;
    let mut resolver = builder.build().map_err(|error| DnsError::Configuration(error.to_string()))?;
    resolver.set_hosts(hosts);
    Ok(resolver)
}

fn endpoint(ip: IpAddr, port: u16, weight: u32) -> EndpointParams {
    EndpointParams { weight, ..EndpointParams::new(EndpointAddress::Tcp(SocketAddr::new(ip, port))) }
}

/// Target of an SRV record.
struct Target {
    name: Name,
    port: u16,
    weight: u32,
    priority: u8,
}

/// The targets of SRV records, sorted by priority (RFC 2782), name and port. Priorities are renumbered from 0, and
/// weights are scaled in proportion. Records with the target `.` (service not available) or port 0 are ignored.
fn targets(lookup: &Lookup) -> Vec<Target> {
    let records = lookup.answers().iter().filter_map(|record| match &record.data {
        RData::SRV(srv) if !srv.target.is_root() && srv.port != 0 => Some(srv),
        _ => None,
    });
    let mut records: Vec<&SRV> = records.collect();
    records.sort_by(|a, b| (a.priority, &a.target, a.port).cmp(&(b.priority, &b.target, b.port)));
    let levels = records.chunk_by(|one, other| one.priority == other.priority).enumerate();
    let level = |(rank, level): (usize, &[&SRV])| {
        let max_weight = level.iter().map(|srv| u32::from(srv.weight)).max().unwrap_or(0).max(MAX_WEIGHT);
        let target = |srv: &&SRV| Target {
            name: srv.target.clone(),
            port: srv.port,
            weight: (u32::from(srv.weight) * MAX_WEIGHT).div_ceil(max_weight).max(1),
            priority: u8::try_from(rank).unwrap_or(MAX_PRIORITY).min(MAX_PRIORITY),
        };
        level.iter().map(target).collect::<Vec<_>>()
    };
    levels.flat_map(level).collect()
}

/// The lowest TTL of a response, including its CNAME records.
fn ttl(lookup: &Lookup) -> Duration {
    let lowest = lookup.answers().iter().map(|record| record.ttl).min();
    Duration::from_secs(u64::from(lowest.unwrap_or(0))).min(MAX_TTL)
}

fn to_dns_error(error: &NetError, records: &'static str) -> DnsError {
    match error {
        NetError::Dns(WireError::NoRecordsFound(NoRecords { response_code, .. })) => match *response_code {
            ResponseCode::NXDomain => DnsError::NoSuchName,
            ResponseCode::NoError => DnsError::NoRecords(records),
            code => DnsError::Server(code.to_string()),
        },
        NetError::Dns(WireError::ResponseCode(code)) => DnsError::Server(code.to_string()),
        NetError::Timeout => DnsError::TimedOut,
        NetError::NoConnections | NetError::Io(_) | NetError::Busy => {
            DnsError::Unreachable(error.to_string())
        }
        _ => DnsError::Server(error.to_string()),
    }
}

#[cfg(test)]
mod tests;
