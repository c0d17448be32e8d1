//! Parses port lists such as `8080,9000-9010`.

use std::{fmt, ops::RangeInclusive, str::FromStr};

use serde::{Deserialize, Serialize};

/// Port ranges in ascending order that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ports(pub(super) Vec<RangeInclusive<u16>>);

impl Ports {
    pub(super) fn new(ranges: impl IntoIterator<Item = RangeInclusive<u16>>) -> Self {
        let mut ranges: Vec<_> = ranges.into_iter().collect();
        ranges.sort_unstable_by_key(|range| *range.start());
        let mut merged: Vec<RangeInclusive<u16>> = Vec::new();
        for range in ranges {
            match merged.last_mut() {
                // nft rejects sets with overlapping intervals.
                Some(last) if u32::from(*range.start()) <= u32::from(*last.end()) + 1 => {
                    *last = *last.start()..=*last.end().max(range.end());
                }
                _ => merged.push(range),
            }
        }
        Self(merged)
    }

    pub(super) fn one(port: u16) -> Self {
        Self::new(std::iter::once(port..=port))
    }

    pub(super) fn contains(&self, port: u16) -> bool {
        self.0.iter().any(|range| range.contains(&port))
    }

    /// Returns the union of both sets.
    pub(super) fn with(&self, others: impl IntoIterator<Item = RangeInclusive<u16>>) -> Self {
        Self::new(self.0.iter().cloned().chain(others))
    }
}

impl FromStr for Ports {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let port = |text: &str| match text.trim().parse::<u16>() {
            Ok(port @ 1..) => Ok(port),
            _ => Err(format!("invalid port `{text}`; expected ports and ranges such as `8080,9000-9010`")),
        };
        let range = |text: &str| match text.split_once('-') {
            None => port(text).map(|port| port..=port),
            Some((first, last)) => {
                let (first, last) = (port(first)?, port(last)?);
                if first <= last {
                    Ok(first..=last)
                } else {
                    Err(format!("`{text}` is an empty range; write the smaller port first"))
                }
            }
        };
        Ok(Self::new(text.split(',').map(range).collect::<Result<Vec<_>, _>>()?))
    }
}

/// Local ports to redirect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum InboundPorts {
    /// All ports.
    All,
    /// Only these ports.
    Only(Ports),
}

impl FromStr for InboundPorts {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "all" { Ok(Self::All) } else { text.parse().map(Self::Only) }
    }
}

/// Formats the ports for nft.
impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let format_range = |range: &RangeInclusive<u16>| match (range.start(), range.end()) {
            (first, last) if first == last => first.to_string(),
            (first, last) => format!("{first}-{last}"),
        };
        f.write_str(&self.0.iter().map(format_range).collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format_range(text: &str) -> String {
        text.parse::<Ports>().map_or_else(|error| error, |ports| ports.to_string())
    }

    #[test]
    fn ranges_that_overlap_or_touch_become_one() {
        assert_eq!(format_range("9000-9010,22,9005-9020,9021,80"), "22, 80, 9000-9021");
        assert_eq!(format_range("1-65535,65535"), "1-65535");
    }

    #[test]
    fn an_invalid_port_or_empty_range_is_rejected() {
        for text in ["", "0", "65536", "http", "1,,2", "-1"] {
            assert!(format_range(text).contains("invalid port"), "{text}: {}", format_range(text));
        }
        assert!(format_range("9-8").contains("empty range"));
    }
}
