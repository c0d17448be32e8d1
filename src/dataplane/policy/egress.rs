//! The hosts outside the mesh that an application may call, and whether a name or an address is among them. `proxy` reads the
//! name from a connection, and asks DNS whether the address belongs to it.

use std::{
    fmt,
    hash::BuildHasher as _,
    net::{IpAddr, SocketAddr},
    str::FromStr,
    sync::Arc,
};

use rustc_hash::FxBuildHasher;

use crate::authz::EnforcementMode;

/// A list of allowed hosts, as it is configured.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EgressParams {
    /// Whether other hosts are denied, or only reported.
    pub mode: EnforcementMode,
    /// The allowed hosts.
    pub hosts: Vec<AllowedHost>,
    /// The name of the shared policy that has the list; `None` if the file has it.
    pub policy: Option<Arc<str>>,
}

/// A list of allowed hosts, ready for use.
#[derive(Debug)]
pub struct Egress {
    mode: EnforcementMode,
    hosts: Box<[AllowedHost]>,
    fingerprint: u64,
}

/// One item of the list.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct AllowedHost {
    pattern: Pattern,
    /// `None` stands for all ports.
    port: Option<u16>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Pattern {
    Any,
    /// In lower case.
    Name(Box<str>),
    /// The names that end like this. It starts with a dot.
    Suffix(Box<str>),
    /// An address, and how many of its leading bits count.
    Network(IpAddr, u32),
}

/// Why a text is no [`AllowedHost`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HostError {
    /// It has a scheme or a path.
    #[error("expected a host, without a scheme and a path")]
    Url,
    /// Its port is invalid.
    #[error("the port must be a number from 1 to 65535")]
    Port,
    /// Its prefix length is invalid.
    #[error("the prefix length does not fit the address")]
    PrefixLength,
    /// Anything else.
    #[error("expected a name, `*.` before a name, an address or a network")]
    Host,
}

impl Egress {
    /// Creates the list.
    pub fn new(mode: EnforcementMode, hosts: &[AllowedHost]) -> Self {
        let fingerprint = FxBuildHasher.hash_one((mode == EnforcementMode::Enforce, hosts));
        Self { mode, hosts: hosts.into(), fingerprint }
    }

    /// Whether other hosts are denied.
    pub fn is_enforced(&self) -> bool {
        self.mode == EnforcementMode::Enforce
    }

    /// Differs between lists that decide differently.
    pub fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    /// Whether `address` is allowed, whatever name the client uses for it.
    pub fn allows_address(&self, address: SocketAddr) -> bool {
        self.at_port(address.port()).any(|host| match host.pattern {
            Pattern::Any => true,
            Pattern::Network(network, bits) => is_in_network(address.ip().to_canonical(), network, bits),
            Pattern::Name(_) | Pattern::Suffix(_) => false,
        })
    }

    /// Whether `name`, which is in lower case and has no final dot, is allowed at its own addresses.
    pub fn allows_name(&self, name: &str, port: u16) -> bool {
        self.at_port(port).any(|host| match &host.pattern {
            Pattern::Any => true,
            Pattern::Name(allowed) => **allowed == *name,
            Pattern::Suffix(suffix) => name.ends_with(&**suffix),
            Pattern::Network(..) => false,
        })
    }

    /// The complete names that are listed with exactly this `port`, or without one.
    pub fn names_with(&self, port: Option<u16>) -> impl Iterator<Item = &str> {
        self.hosts.iter().filter(move |host| host.port == port).filter_map(|host| match &host.pattern {
            Pattern::Name(name) => Some(&**name),
            Pattern::Any | Pattern::Suffix(_) | Pattern::Network(..) => None,
        })
    }

    fn at_port(&self, port: u16) -> impl Iterator<Item = &AllowedHost> {
        self.hosts.iter().filter(move |host| host.port.is_none_or(|own| own == port))
    }
}

/// Whether `text` is a DNS name without a final dot. A name does not end in a number: resolvers read `10.1` as an address.
pub fn is_host_name(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
    };
    let is_number = |label: &str| label.bytes().all(|byte| byte.is_ascii_digit());
    text.len() <= 253 && text.split('.').all(is_label) && !text.rsplit('.').next().is_some_and(is_number)
}

impl FromStr for AllowedHost {
    type Err = HostError;

    fn from_str(text: &str) -> Result<Self, HostError> {
        if text.contains("://") {
            return Err(HostError::Url);
        }
        // An IPv6 address has a port only after a bracket.
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) if !host.contains(':') || host.ends_with(']') => {
                (host, Some(port.parse().ok().filter(|port| *port != 0).ok_or(HostError::Port)?))
            }
            _ => (text, None),
        };
        let bare = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
        let (address, bits) =
            bare.split_once('/').map_or((bare, None), |(address, bits)| (address, Some(bits)));
        let name = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
        let pattern = match address.parse::<IpAddr>() {
            Ok(address) => {
                let bits = bits.map_or(Some(width(address)), |bits| bits.parse().ok());
                Pattern::Network(
                    address,
                    bits.filter(|bits| *bits <= width(address)).ok_or(HostError::PrefixLength)?,
                )
            }
            Err(_) if bits.is_some() => return Err(HostError::Url),
            Err(_) if host == "*" => Pattern::Any,
            Err(_) if name.strip_prefix("*.").is_some_and(is_host_name) => Pattern::Suffix(name[1..].into()),
            Err(_) if is_host_name(&name) => Pattern::Name(name.into()),
            Err(_) => return Err(HostError::Host),
        };
        Ok(Self { pattern, port })
    }
}

impl fmt::Display for AllowedHost {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host = match &self.pattern {
            Pattern::Any => "*".to_owned(),
            Pattern::Name(name) => name.to_string(),
            Pattern::Suffix(suffix) => format!("*{suffix}"),
            Pattern::Network(address, bits) if *bits == width(*address) => address.to_string(),
            Pattern::Network(address, bits) => format!("{address}/{bits}"),
        };
        match self.port {
            None => out.write_str(&host),
            Some(port) if host.contains(':') => write!(out, "[{host}]:{port}"),
            Some(port) => write!(out, "{host}:{port}"),
        }
    }
}

fn width(address: IpAddr) -> u32 {
    if address.is_ipv4() { 32 } else { 128 }
}

fn is_in_network(address: IpAddr, network: IpAddr, bits: u32) -> bool {
    match (address, network) {
        (IpAddr::V4(one), IpAddr::V4(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros() >= bits,
        (IpAddr::V6(one), IpAddr::V6(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros() >= bits,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(hosts: &[&str]) -> Egress {
        let hosts: Vec<AllowedHost> = hosts.iter().map(|host| host.parse().unwrap()).collect();
        Egress::new(EnforcementMode::Enforce, &hosts)
    }

    #[test]
    fn a_name_is_allowed_as_a_whole_or_below_a_wildcard() {
        let list = list(&["API.example.com.", "*.cdn.example", "db.example:5432"]);
        for (name, port, is_allowed) in [
            ("api.example.com", 8443, true),
            ("x.api.example.com", 443, false),
            ("api.example.com.other.example", 443, false),
            ("a.b.cdn.example", 443, true),
            ("cdn.example", 443, false),
            ("othercdn.example", 443, false),
            ("db.example", 5432, true),
            ("db.example", 443, false),
        ] {
            assert_eq!(list.allows_name(name, port), is_allowed, "{name}:{port}");
        }
        assert!(!list.allows_address("192.0.2.1:443".parse().unwrap()));
    }

    #[test]
    fn an_address_is_allowed_by_its_network_and_port() {
        let list = list(&["10.8.0.0/15", "192.0.2.1:25", "[2001:db8::/32]:443", "*:123"]);
        for (address, is_allowed) in [
            ("10.9.255.1:1", true),
            ("[::ffff:10.9.0.1]:1", true),
            ("10.10.0.1:1", false),
            ("192.0.2.1:25", true),
            ("192.0.2.1:26", false),
            ("192.0.2.0:25", false),
            ("[2001:db8:1::1]:443", true),
            ("[2001:db9::1]:443", false),
            ("[2001:db9::1]:123", true),
        ] {
            assert_eq!(list.allows_address(address.parse().unwrap()), is_allowed, "{address}");
        }
    }

    #[test]
    fn a_host_is_shown_as_it_is_read() {
        for text in
            ["*", "*:53", "*.a.example:443", "a", "10.0.0.0/8:80", "2001:db8::1", "[2001:db8::/32]:443"]
        {
            assert_eq!(text.parse::<AllowedHost>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn a_mistake_in_a_host_is_named() {
        for (text, error) in [
            ("https://a.example", HostError::Url),
            ("a.example/v1", HostError::Url),
            ("a.example:0", HostError::Port),
            ("a.example:https", HostError::Port),
            ("10.0.0.0/33", HostError::PrefixLength),
            ("10.0.0.256", HostError::Host),
            ("*example.com", HostError::Host),
            ("a.*.example", HostError::Host),
            ("", HostError::Host),
        ] {
            assert_eq!(text.parse::<AllowedHost>(), Err(error), "{text}");
        }
    }
}
