//! Lets the machine's firewall see the real destination of the calls that only a list of hosts captures (ADR 0095).
//!
//! The kernel redirects before it filters, so a rule for a user and a destination would never match. One chain gives the first
//! packet of such a call its destination back, and another one redirects it again after all filters. iptables cannot do that, so
//! the table is the same with either tool. The first chain also drops such calls of the users in `RedirectRules::stopped_users`.

use std::{
    collections::BTreeSet,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use super::{networks::Family, rules::RedirectRules};
use outrigger_net::{
    capture::report::STRANGERS,
    nftables::{self, AddressSet, Field, OutputChain, Step, Table},
};

const TABLE: &str = "outrigger_hosts";
/// Right after NAT, and after all chains of other programs.
const SHOW_PRIORITY: i32 = -99;
const REDIRECT_PRIORITY: i32 = i32::MAX;

// From linux/netfilter/nf_tables.h.
const META_USER: u32 = 10;
const META_IP_VERSION: u32 = 15;
const META_PROTOCOL: u32 = 16;
const CT_SOURCE_PORT: u32 = 11;
const CT_DESTINATION_PORT: u32 = 12;
const TCP: u8 = 6;
const PORT: Field = Field { header: 2, offset: 2, length: 2 };
const FLAGS: Field = Field { header: 2, offset: 13, length: 1 };
const SYN: u8 = 0x02;
const FIN_SYN_RST_ACK: u8 = 0x17;

/// What differs between the IP versions.
struct Version {
    /// As in `NFPROTO_IPV4`.
    number: u8,
    set: &'static str,
    destination: Field,
    ct_source: u32,
    ct_destination: u32,
    loopback: IpAddr,
}

/// Writes the table if `rules` need it, and the kernel lacks it or has another.
///
/// # Errors
/// If the kernel refuses, as newer ones do in a user namespace.
pub(super) fn restore(rules: &RedirectRules) -> io::Result<()> {
    table(rules).filter(|table| !table.is_written()).map_or(Ok(()), |table| table.write())
}

/// Whether the kernel has the table, if `rules` need it.
pub(super) fn is_installed(rules: &RedirectRules) -> bool {
    table(rules).is_none_or(|table| table.is_written())
}

/// # Errors
/// If the kernel has the table, and does not delete it.
pub(super) fn remove() -> io::Result<()> {
    nftables::delete(TABLE)
}

fn table(rules: &RedirectRules) -> Option<Table<'static>> {
    let (listener, members) = rules.outbound.zip(rules.members_beside_hosts.as_ref())?;
    let mut hasher = DefaultHasher::new();
    (listener, members, &rules.stopped_users).hash(&mut hasher);
    // A test call goes the way of a call to a member.
    let members: BTreeSet<IpAddr> = members.iter().copied().chain(STRANGERS).collect();
    let versions = Family::ALL.map(Version::of);
    let chain = |name, priority, rule: fn(&Version, u16) -> Vec<Step>| OutputChain {
        name,
        priority,
        rules: versions.iter().map(|version| rule(version, listener)).collect(),
    };

    let mut first = chain("show_destination", SHOW_PRIORITY, Version::show);
    for version in &versions {
        first.rules.extend(rules.stopped_users.iter().map(|user| version.stop(listener, *user)));
    }

    Some(Table {
        name: TABLE,
        sets: versions.iter().map(|version| version.members(&members)).collect(),
        chains: vec![first, chain("redirect_again", REDIRECT_PRIORITY, Version::redirect)],
        comment: format!("r{:x}", hasher.finish()),
    })
}

impl Version {
    fn of(family: Family) -> Self {
        match family {
            Family::V4 => Self {
                number: 2,
                set: "members_ipv4",
                destination: Field { header: 1, offset: 16, length: 4 },
                ct_source: 19,
                ct_destination: 20,
                loopback: Ipv4Addr::LOCALHOST.into(),
            },
            Family::V6 => Self {
                number: 10,
                set: "members_ipv6",
                destination: Field { header: 1, offset: 24, length: 16 },
                ct_source: 21,
                ct_destination: 22,
                loopback: Ipv6Addr::LOCALHOST.into(),
            },
        }
    }

    fn members(&self, all: &BTreeSet<IpAddr>) -> AddressSet {
        let own = all.iter().filter(|ip| ip.is_ipv4() == self.loopback.is_ipv4());
        AddressSet {
            name: self.set,
            address_length: self.destination.length,
            addresses: own.map(octets).collect(),
        }
    }

    /// Matches the first packet of a connection that the outbound `listener` is to answer, whatever destination the packet has now.
    fn is_captured(&self, listener: u16) -> Vec<Step> {
        vec![
            Step::Meta(META_IP_VERSION),
            Step::Is(vec![self.number]),
            Step::Meta(META_PROTOCOL),
            Step::Is(vec![TCP]),
            Step::Read(FLAGS),
            Step::Mask(vec![FIN_SYN_RST_ACK]),
            Step::Is(vec![SYN]),
            Step::Reply(CT_SOURCE_PORT),
            Step::Is(listener.to_be_bytes().to_vec()),
            Step::Reply(self.ct_source),
            Step::Is(octets(&self.loopback)),
        ]
    }

    /// Like [`Self::is_captured`], but only for the calls that would go out directly without a list of hosts.
    fn is_captured_for_list(&self, listener: u16) -> Vec<Step> {
        let mut steps = self.is_captured(listener);
        let destination = Step::Original(self.ct_destination);
        if self.loopback.is_ipv4() {
            // The names of the mesh have addresses of loopback.
            steps.extend([
                destination.clone(),
                Step::Mask(vec![255, 0, 0, 0]),
                Step::IsNot(vec![127, 0, 0, 0]),
            ]);
        }
        steps.extend([destination, Step::NotIn(self.set)]);
        steps
    }

    fn stop(&self, listener: u16, user: u32) -> Vec<Step> {
        let mut steps = self.is_captured_for_list(listener);
        steps.extend([Step::Meta(META_USER), Step::Is(user.to_ne_bytes().to_vec()), Step::Drop]);
        steps
    }

    fn show(&self, listener: u16) -> Vec<Step> {
        let mut steps = self.is_captured_for_list(listener);
        steps.extend([Step::Original(self.ct_destination), Step::WriteAddress(self.destination)]);
        steps.extend([Step::Original(CT_DESTINATION_PORT), Step::WritePort(PORT)]);
        steps
    }

    fn redirect(&self, listener: u16) -> Vec<Step> {
        let mut steps = self.is_captured(listener);
        steps.extend([Step::Value(octets(&self.loopback)), Step::WriteAddress(self.destination)]);
        steps.extend([Step::Value(listener.to_be_bytes().to_vec()), Step::WritePort(PORT)]);
        steps
    }
}

fn octets(ip: &IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}
