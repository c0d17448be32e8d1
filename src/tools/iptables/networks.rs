//! Parses networks such as `10.0.0.0/8,2001:db8::/32`, or single addresses.

use std::{fmt, net::IpAddr, str::FromStr};

use serde::{Deserialize, Serialize};

use outrigger_types::text_enum;

/// IP network in CIDR notation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Network {
    /// First address; the bits after the prefix are zero, as the tools print it.
    first: IpAddr,
    bits: u8,
}

impl Network {
    /// Returns a network with a single address.
    pub(super) const fn host(address: IpAddr) -> Self {
        let bits = if address.is_ipv4() { 32 } else { 128 };
        Self { first: address, bits }
    }

    /// `bits` is at most 32 for IPv4 and 128 for IPv6; the bits of `first` after the prefix must be zero.
    pub(super) fn new(first: impl Into<IpAddr>, bits: u8) -> Self {
        Self { first: first.into(), bits }
    }

    pub(super) fn contains(&self, ip: IpAddr) -> bool {
        let equal_bits = match (self.first, ip) {
            (IpAddr::V4(first), IpAddr::V4(ip)) => (first.to_bits() ^ ip.to_bits()).leading_zeros(),
            (IpAddr::V6(first), IpAddr::V6(ip)) => (first.to_bits() ^ ip.to_bits()).leading_zeros(),
            _ => return false,
        };
        equal_bits >= u32::from(self.bits)
    }

    pub(super) const fn family(&self) -> Family {
        if self.first.is_ipv4() { Family::V4 } else { Family::V6 }
    }
}

impl FromStr for Network {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let invalid =
            || format!("invalid network `{text}`; expected a prefix such as `10.0.0.0/8` or `2001:db8::/32`");
        let (address, bits) = match text.split_once('/') {
            Some((address, bits)) => (address, Some(bits)),
            None => (text, None),
        };
        let single = Self::host(address.parse().map_err(|_| invalid())?);
        let bits = match bits {
            None => single.bits,
            Some(bits) => {
                bits.parse().ok().filter(|bits| (0..=single.bits).contains(bits)).ok_or_else(invalid)?
            }
        };
        if bits == 0 {
            return Err(format!("`{text}` matches every address: nothing would be redirected"));
        }
        let first = match single.first {
            IpAddr::V4(ip) => IpAddr::V4((ip.to_bits() & (u32::MAX << (32 - bits))).into()),
            IpAddr::V6(ip) => IpAddr::V6((ip.to_bits() & (u128::MAX << (128 - bits))).into()),
        };
        Ok(Self { first, bits })
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.first, self.bits)
    }
}

text_enum! {
    /// IP version.
    #[derive(Serialize, Deserialize)]
    pub(super) enum Family {
        V4 = "IPv4",
        V6 = "IPv6",
    }
}

impl Family {
    pub(super) fn loopback(self) -> Network {
        match self {
            Self::V4 => Network::new([127, 0, 0, 0], 8),
            Self::V6 => Network::new([0, 0, 0, 0, 0, 0, 0, 1], 128),
        }
    }

    /// Loopback, link-local networks and the services of clouds that identify a machine or a user by the connection.
    pub(super) fn local(self) -> Vec<Network> {
        match self {
            Self::V4 => vec![
                self.loopback(),
                Network::new([169, 254, 0, 0], 16),
                Network::new([168, 63, 129, 16], 32),
            ],
            Self::V6 => vec![
                self.loopback(),
                Network::new([0xfe80, 0, 0, 0, 0, 0, 0, 0], 10),
                Network::new([0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254], 128),
            ],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_and_format(text: &str) -> String {
        text.parse::<Network>().map_or_else(|error| error, |network| network.to_string())
    }

    #[test]
    fn a_network_is_written_as_the_tools_print_it() {
        for (text, printed) in [
            ("10.1.2.3/8", "10.0.0.0/8"),
            ("10.1.2.3", "10.1.2.3/32"),
            ("2001:DB8:0::1/32", "2001:db8::/32"),
            ("::1", "::1/128"),
            ("255.255.255.255/1", "128.0.0.0/1"),
        ] {
            assert_eq!(parse_and_format(text), printed);
        }
    }

    #[test]
    fn an_invalid_network_is_rejected_and_named_in_the_error() {
        for text in ["", "10.0.0/8", "10.0.0.0/33", "::/129", "db.internal", "10.0.0.0/", "10.0.0.0/-1"] {
            assert!(
                parse_and_format(text).starts_with(&format!("invalid network `{text}`")),
                "{}",
                parse_and_format(text)
            );
        }
        assert!(
            parse_and_format("0.0.0.0/0").contains("every address")
                && parse_and_format("::/0").contains("every address")
        );
    }
}
