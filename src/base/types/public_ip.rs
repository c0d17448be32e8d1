//! Tells the addresses of the internet from those of private networks.

use std::net::IpAddr;

/// Whether `ip` may be that of any host on the internet. Loopback, link-local and private addresses (RFC 1918, RFC 4193) are
/// not, and neither is the shared address space of RFC 6598, which clouds and VPNs use as a private network.
pub const fn is_public_ip(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => {
            let is_shared = matches!(ip.octets(), [100, 64..=127, _, _]);
            !(ip.is_unspecified() || ip.is_loopback() || ip.is_link_local() || ip.is_private() || is_shared)
        }
        IpAddr::V6(ip) => {
            !(ip.is_unspecified() || ip.is_loopback() || ip.is_unicast_link_local() || ip.is_unique_local())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_outside_of_private_networks_are_public() {
        let private = "127.0.0.1 10.0.0.1 172.31.0.1 192.168.0.1 100.64.0.1 100.127.0.1 169.254.0.1 ::1 fd00::1 fe80::1 \
                       ::ffff:10.0.0.1";
        for ip in private.split(' ') {
            assert!(!is_public_ip(ip.parse().unwrap()), "{ip}");
        }
        for ip in "203.0.113.7 172.32.0.1 100.63.0.1 100.128.0.1 2001:db8::1 ::ffff:203.0.113.7".split(' ') {
            assert!(is_public_ip(ip.parse().unwrap()), "{ip}");
        }
    }
}
