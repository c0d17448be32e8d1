//! The filters of traffic control that move packets from the loopback interface to another one. Talks to the kernel itself, because
//! many machines lack the program `tc`. Reading needs no capability, and a change needs CAP_NET_ADMIN. Each call may wait for another
//! program that changes the network.

use std::io::{self, Read as _};

use super::netlink::{
    LOOPBACK_INDEX, NLM_F_DUMP, NLM_F_NEW, NLMSG_DONE, ask, attribute, change, encode, messages, u32_at,
};
use outrigger_types::preserve_source::{ARRIVAL_PRIORITIES, Arrivals};

/// The type of IPv4 packets, as in Ethernet.
pub const IPV4: u16 = 0x0800;
/// That of IPv6.
pub const IPV6: u16 = 0x86dd;

// From linux/rtnetlink.h, linux/pkt_sched.h, linux/pkt_cls.h and linux/tc_act/tc_mirred.h.
const RTM_NEWQDISC: u16 = 36;
const RTM_DELQDISC: u16 = 37;
const RTM_NEWTFILTER: u16 = 44;
const RTM_DELTFILTER: u16 = 45;
const RTM_GETTFILTER: u16 = 46;
const TCA_KIND: u16 = 1;
const TCA_OPTIONS: u16 = 2;
const TCA_U32_CLASSID: u16 = 1;
const TCA_U32_SEL: u16 = 5;
const TCA_U32_ACT: u16 = 7;
const TCA_ACT_KIND: u16 = 1;
const TCA_ACT_OPTIONS: u16 = 2;
const TCA_MIRRED_PARMS: u16 = 2;
const TC_U32_TERMINAL: u8 = 1;
const TC_ACT_STOLEN: u32 = 4;
const TCA_INGRESS_REDIR: u32 = 3;
/// The attribute of the first action.
const FIRST_ACTION: u16 = 1;
/// The handle and the parent of the qdisc `clsact`, and the parents of its filters for arriving and leaving packets.
const CLSACT: (u32, u32) = (0xffff_0000, 0xffff_fff1);
const INGRESS: u32 = 0xffff_fff2;
const EGRESS: u32 = 0xffff_fff3;
/// The lengths of `tcmsg`, and of `tc_u32_sel` without its keys.
const TCMSG_LEN: usize = 20;
const SELECTOR_LEN: usize = 16;
/// Where `tc_mirred` has its interface.
const MIRRED_INTERFACE_AT: usize = 24;

/// What a packet must have in four bytes.
#[derive(Clone, Copy, Debug)]
pub struct Word {
    /// From the start of the IP header; a multiple of 4.
    pub at: u32,
    /// The bits that count.
    pub mask: u32,
    /// What they must be.
    pub value: u32,
}

/// A filter that the kernel has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listed {
    /// Filters with a lower one come first.
    pub priority: u16,
    /// As given to [`add`].
    pub handle: u8,
    /// The index of the interface for which it was made. `None` for the table that holds the filters of a priority.
    pub class: Option<u32>,
    /// The index of the interface to which it moves packets; 0 if that no longer exists.
    pub target: Option<u32>,
}

/// Adds a filter that lets the packets with all of `words` arrive at `interface`. Each type of packets needs a `priority` of its own.
/// `handle` must not be 0.
///
/// # Errors
/// If the kernel refuses.
pub fn add(priority: u16, packets: u16, handle: u8, words: &[Word], interface: u32) -> io::Result<()> {
    // Fails if it exists, and then belongs to us or to a program that shares it. Any other cause also stops the filter.
    let _ = change(RTM_NEWQDISC, NLM_F_NEW, &qdisc());
    let mut selector = vec![0; SELECTOR_LEN];
    (selector[0], selector[2]) = (TC_U32_TERMINAL, words.len() as u8);
    for Word { at, mask, value } in words {
        selector.extend([mask.to_be_bytes(), value.to_be_bytes(), at.to_ne_bytes(), [0; 4]].concat());
    }
    let mirred = [0, 0, TC_ACT_STOLEN, 0, 0, TCA_INGRESS_REDIR, interface].map(u32::to_ne_bytes).concat();
    let action =
        [encode(TCA_ACT_KIND, b"mirred\0"), encode(TCA_ACT_OPTIONS, &encode(TCA_MIRRED_PARMS, &mirred))];
    let options = [
        encode(TCA_U32_CLASSID, &interface.to_ne_bytes()),
        encode(TCA_U32_ACT, &encode(FIRST_ACTION, &action.concat())),
        encode(TCA_U32_SEL, &selector),
    ];
    let info = u32::from(priority) << 16 | u32::from(packets.to_be());
    let request = [
        header(handle.into(), INGRESS, info),
        encode(TCA_KIND, b"u32\0"),
        encode(TCA_OPTIONS, &options.concat()),
    ];
    change(RTM_NEWTFILTER, NLM_F_NEW, &request.concat())
}

/// Removes the filters of `priority`, which must not be 0. Returns whether there were any.
///
/// # Errors
/// If the kernel has listed some, and does not remove them.
pub fn remove(priority: u16) -> io::Result<bool> {
    if !listed().unwrap_or_default().iter().any(|filter| filter.priority == priority) {
        return Ok(false);
    }
    change(RTM_DELTFILTER, 0, &header(0, INGRESS, u32::from(priority) << 16)).map(|()| true)
}

/// Removes the qdisc of the loopback interface, unless it has a filter.
pub fn remove_unused_qdisc() {
    if [INGRESS, EGRESS].into_iter().all(|parent| list(parent).is_some_and(|filters| filters.is_empty())) {
        // Fails for another program's qdisc of the kind `ingress`, which must stay.
        let _ = change(RTM_DELQDISC, 0, &qdisc());
    }
}

/// The filters for arriving packets, also those of other programs. `None` if the kernel does not answer.
pub fn listed() -> Option<Vec<Listed>> {
    list(INGRESS)
}

/// Returns what the filters of tools/iptables/arrival.rs say: each has its TTL as its handle, and its interface as its class.
/// `None` if the kernel does not answer.
pub fn arrival_filters() -> Option<Arrivals> {
    Some(listed()?.iter().filter_map(Listed::arrival).collect())
}

/// Adds the TTL and the interface of each filter in one part of a response of the kernel to `found`. Returns whether it is the
/// last part; `None` for an error.
pub fn parse_filters(datagram: &[u8], found: &mut Vec<(u8, u32)>) -> Option<bool> {
    let mut filters = Vec::new();
    let is_last = parse(datagram, &mut filters);
    found.extend(filters.iter().filter_map(Listed::arrival));
    is_last
}

impl Listed {
    fn read(body: &[u8]) -> Option<Self> {
        let options = attribute(body.get(TCMSG_LEN..)?, TCA_OPTIONS).unwrap_or_default();
        let path = [TCA_U32_ACT, FIRST_ACTION, TCA_ACT_OPTIONS, TCA_MIRRED_PARMS];
        Some(Self {
            priority: (u32_at(body, 16)? >> 16) as u16,
            handle: u32_at(body, 8)? as u8,
            class: attribute(options, TCA_U32_CLASSID).and_then(|class| u32_at(class, 0)),
            target: (path.into_iter().try_fold(options, attribute))
                .and_then(|mirred| u32_at(mirred, MIRRED_INTERFACE_AT)),
        })
    }

    fn arrival(&self) -> Option<(u8, u32)> {
        ARRIVAL_PRIORITIES.contains(&self.priority).then_some((self.handle, self.class?))
    }
}

fn list(parent: u32) -> Option<Vec<Listed>> {
    let mut socket = ask(RTM_GETTFILTER, NLM_F_DUMP, &header(0, parent, 0)).ok()?;
    let (mut response, mut found) = (vec![0; 32 * 1024], Vec::new());
    loop {
        let length = socket.read(&mut response).ok()?;
        if parse(&response[..length], &mut found)? {
            return Some(found);
        }
    }
}

fn parse(datagram: &[u8], found: &mut Vec<Listed>) -> Option<bool> {
    for (kind, body) in messages(datagram) {
        match kind {
            RTM_NEWTFILTER => found.extend(Listed::read(body)),
            NLMSG_DONE => return Some(true),
            _ => return None,
        }
    }
    Some(false)
}

fn qdisc() -> Vec<u8> {
    [header(CLSACT.0, CLSACT.1, 0), encode(TCA_KIND, b"clsact\0")].concat()
}

/// A `tcmsg`. For a filter, `info` is its priority with its type of packets.
fn header(handle: u32, parent: u32, info: u32) -> Vec<u8> {
    [0, LOOPBACK_INDEX, handle, parent, info].map(u32::to_ne_bytes).concat()
}
