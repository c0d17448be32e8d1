//! Who the client of a request is: its address, scheme and host. They are those of the connection, unless trusted proxies
//! have written them into `X-Forwarded-*` fields. All features use this answer, and the application gets it in those fields.

use std::net::{IpAddr, SocketAddr};

use http::{HeaderMap, HeaderName, HeaderValue, uri::Authority};

use crate::{
    context::{Carriage, Downstream},
    message::headers::remove_all,
};
use outrigger_policy::overrides::{ADDRESS_FIELDS, is_for_proxies};
use outrigger_types::Direction;

pub(crate) const FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(crate) const PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
pub(crate) const HOST: HeaderName = HeaderName::from_static("x-forwarded-host");

/// The address and the scheme of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClientOrigin {
    pub(crate) ip: IpAddr,
    pub(crate) is_https: bool,
}

impl ClientOrigin {
    /// Determines the client of a request with these headers.
    #[inline]
    pub(crate) fn of(downstream: &Downstream, headers: &HeaderMap) -> Self {
        let connection = Self { ip: downstream.peer.ip(), is_https: downstream.is_https() };
        match downstream.trusted_hops() {
            None | Some(0) => connection,
            Some(hops) => connection.behind(headers, hops),
        }
    }

    /// Returns the client of the first of `hops` proxies. This one is the last of them.
    fn behind(self, headers: &HeaderMap, hops: usize) -> Self {
        let is_https =
            |scheme: &[u8]| [&b"https"[..], b"wss"].iter().any(|name| scheme.eq_ignore_ascii_case(name));
        Self {
            ip: trusted_entry(headers, &FOR, hops).and_then(parse_address).unwrap_or(self.ip),
            is_https: trusted_entry(headers, &PROTO, hops).map_or(self.is_https, is_https),
        }
    }

    pub(crate) const fn scheme(self) -> &'static str {
        if self.is_https { "https" } else { "http" }
    }
}

/// Returns the host that the client of a cleaned request has asked for. `host` is that of the request.
pub(crate) fn client_host(downstream: &Downstream, headers: &HeaderMap, host: &HeaderValue) -> HeaderValue {
    // At a listener for visitors, `set_headers` has left one entry.
    host_behind(headers, host, usize::from(downstream.trusted_hops().is_some()))
}

fn host_behind(headers: &HeaderMap, host: &HeaderValue, hops: usize) -> HeaderValue {
    let is_host = |entry: &&[u8]| Authority::try_from(*entry).is_ok() && !entry.contains(&b'@');
    let forwarded = trusted_entry(headers, &HOST, hops).filter(is_host);
    forwarded.and_then(|entry| HeaderValue::from_bytes(entry).ok()).unwrap_or_else(|| host.clone())
}

/// Returns the entries of a list, the last one first. Bytes that are not text spoil only their own entry.
fn entries<'h>(headers: &'h HeaderMap, name: &HeaderName) -> impl Iterator<Item = &'h [u8]> + use<'h> {
    let lines = headers.get_all(name).into_iter().rev();
    let all = lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','));
    all.map(<[u8]>::trim_ascii).filter(|entry| !entry.is_empty())
}

/// Returns what the first of `hops` proxies has written. Each may have added an entry, so earlier ones are the client's.
fn trusted_entry<'h>(headers: &'h HeaderMap, name: &HeaderName, hops: usize) -> Option<&'h [u8]> {
    entries(headers, name).take(hops).last()
}

/// Some load balancers add the port.
fn parse_address(entry: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(entry).ok()?;
    let with_port = || text.parse().ok().map(|address: SocketAddr| address.ip());
    text.trim_matches(['[', ']']).parse().ok().or_else(with_port).map(|ip| ip.to_canonical())
}

/// For redirected connections: adds the address that the application would see without the redirection. Existing
/// entries are kept and this one is added last, unless a caller of the mesh has already set the header.
pub(crate) fn set_for_redirected(downstream: &Downstream, headers: &mut HeaderMap) {
    let is_edge = downstream.trusted_hops().is_some();
    if downstream.side == Direction::Outbound
        || !downstream.limits.transparent
        || is_edge
        || downstream.carriage == Carriage::ToProgram
    {
        return;
    }
    // The caller's sidecar has the caller's address, unless it forwards a request from elsewhere.
    if downstream.caller.is_some() && headers.contains_key(&FOR) {
        return;
    }
    let chain = forwarded_for(headers, downstream.peer.ip().to_canonical(), usize::MAX);
    if let Ok(chain) = HeaderValue::try_from(chain.into_bytes()) {
        let _ = headers.try_insert(FOR, chain);
    }
}

/// Leaves only what `trusted_hops` proxies and this one know of the client. `peer` has opened the connection.
///
/// Load balancers write the address and the scheme, and pass on whatever else their client has sent. So other fields of
/// proxies count only if they are among the `trusted` ones.
pub(crate) fn set_headers(
    headers: &mut HeaderMap,
    peer: ClientOrigin,
    host: &HeaderValue,
    trusted_hops: usize,
    trusted: &[HeaderName],
) {
    let client = peer.behind(headers, trusted_hops);
    let chain = forwarded_for(headers, peer.ip, trusted_hops);
    let host_hops = if trusted.contains(&HOST) { trusted_hops.max(1) } else { 0 };
    let host = host_behind(headers, host, host_hops);

    // Behind a proxy, the application may depend on such a field. It keeps it, with the address that is known.
    let mut address_fields = Vec::new();
    remove_all(headers, |name| {
        let is_forged = is_for_proxies(name.as_str()) && !trusted.contains(name);
        if is_forged && trusted_hops > 0 && ADDRESS_FIELDS.contains(&name.as_str()) {
            address_fields.push(HeaderName::clone(name));
        }
        is_forged
    });
    for name in address_fields {
        if let Ok(address) = HeaderValue::try_from(client.ip.to_string()) {
            let _ = headers.try_insert(name, address);
        }
    }

    if let Ok(chain) = HeaderValue::try_from(chain.into_bytes()) {
        let _ = headers.try_insert(FOR, chain);
    }
    let _ = headers.try_insert(PROTO, HeaderValue::from_static(client.scheme()));
    let _ = headers.try_insert(HOST, host);
}

/// Returns the addresses that `trusted_hops` proxies have recorded, and the client of this proxy.
fn forwarded_for(headers: &HeaderMap, client: IpAddr, trusted_hops: usize) -> String {
    let kept = entries(headers, &FOR)
        .take(trusted_hops)
        .map(|entry| std::str::from_utf8(entry).unwrap_or("unknown"));
    let client = client.to_string();
    let mut chain: Vec<&str> = [client.as_str()].into_iter().chain(kept).collect();
    chain.reverse();
    chain.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the resulting fields, sorted by name.
    fn announced(before: &[(&'static str, &str)], trusted_hops: usize) -> String {
        announced_trusting(before, trusted_hops, &[])
    }

    fn announced_trusting(
        before: &[(&'static str, &str)],
        trusted_hops: usize,
        trusted: &[HeaderName],
    ) -> String {
        let mut headers = HeaderMap::new();
        for (name, value) in before {
            headers.append(HeaderName::from_static(name), HeaderValue::from_bytes(value.as_bytes()).unwrap());
        }
        let host = HeaderValue::from_static("shop.example");
        let peer = ClientOrigin { ip: "10.0.0.9".parse().unwrap(), is_https: true };
        set_headers(&mut headers, peer, &host, trusted_hops, trusted);
        let mut fields: Vec<String> = headers
            .iter()
            .map(|(name, value)| format!("{name}={}", str::from_utf8(value.as_bytes()).unwrap()))
            .collect();
        fields.sort();
        fields.join(" ").replace("x-forwarded-", "")
    }

    #[test]
    fn forwarding_headers_from_an_untrusted_client_are_replaced() {
        let claimed =
            [("x-forwarded-for", "6.6.6.6"), ("x_forwarded_proto", "gopher"), ("forwarded", "for=6.6.6.6")];
        for before in [&claimed[..], &[]] {
            assert_eq!(announced(before, 0), "for=10.0.0.9 host=shop.example proto=https");
        }
    }

    #[test]
    fn one_x_forwarded_for_entry_is_kept_per_trusted_proxy() {
        let before = [
            ("x-forwarded-for", "6.6.6.6, 203.0.113.7"),
            ("x-forwarded-for", " 10.0.0.1"),
            ("x-forwarded-proto", "http"),
            ("x_forwarded_host", "evil.example"),
            ("x-real-ip", "203.0.113.7"),
        ];
        let rest = "10.0.0.1, 10.0.0.9 host=shop.example proto=http x-real-ip=";
        assert_eq!(announced(&before, 1), format!("for={rest}10.0.0.1"));
        assert_eq!(announced(&before, 2), format!("for=203.0.113.7, {rest}203.0.113.7"));
        assert_eq!(announced(&before, 9), format!("for=6.6.6.6, 203.0.113.7, {rest}6.6.6.6"));
        assert_eq!(announced(&[], 2), "for=10.0.0.9 host=shop.example proto=https");
    }

    #[test]
    fn the_peer_is_added_after_an_entry_that_is_not_ascii() {
        assert_eq!(
            announced(&[("x-forwarded-for", "é")], 1),
            "for=é, 10.0.0.9 host=shop.example proto=https"
        );
    }

    #[test]
    fn what_a_client_has_written_before_the_entry_of_a_trusted_proxy_is_dropped() {
        let before =
            [("x-forwarded-proto", "https, http"), ("x-forwarded-host", "evil.example, www.example")];
        assert_eq!(announced_trusting(&before, 1, &[HOST]), "for=10.0.0.9 host=www.example proto=http");
        assert_eq!(
            announced_trusting(&[("x-forwarded-host", "a/b")], 1, &[HOST]),
            "for=10.0.0.9 host=shop.example proto=https"
        );
    }

    #[test]
    fn a_trusted_hop_vouches_only_for_the_address_the_scheme_and_the_listed_fields() {
        let before = [
            ("x-forwarded-host", "evil.example"),
            ("x-forwarded-prefix", "/a"),
            ("x_forwarded_prefix", "/b"),
            ("forwarded", "host=evil.example"),
            ("true-client-ip", "6.6.6.6"),
        ];
        let known = "for=10.0.0.9 host=shop.example";
        assert_eq!(announced(&before, 1), format!("true-client-ip=10.0.0.9 {known} proto=https"));

        let prefix = HeaderName::from_static("x-forwarded-prefix");
        assert_eq!(announced_trusting(&before[..4], 1, &[prefix]), format!("{known} prefix=/a proto=https"));
    }

    #[test]
    fn the_address_of_a_client_is_read_as_load_balancers_write_it() {
        let peer = ClientOrigin { ip: "10.0.0.9".parse().unwrap(), is_https: false };
        for (field, client) in [
            (&b"6.6.6.6, 203.0.113.7:4711"[..], "203.0.113.7"),
            (b"[2001:db8::1]:4711", "2001:db8::1"),
            (b"2001:db8::1", "2001:db8::1"),
            (b"::ffff:203.0.113.7", "203.0.113.7"),
            (b"\xff, 203.0.113.7", "203.0.113.7"),
            (b"6.6.6.6, unknown", "10.0.0.9"),
        ] {
            let headers = HeaderMap::from_iter([(FOR, HeaderValue::from_bytes(field).unwrap())]);
            assert_eq!(peer.behind(&headers, 1).ip.to_string(), client);
        }
    }
}
