//! Writes a table of nftables by netlink, so that it needs no program `nft`. Each call needs CAP_NET_ADMIN, and may wait for another
//! program that changes the firewall. The numbers are those of linux/netfilter/nf_tables.h.

use std::io::{self, ErrorKind, Read as _, Write as _};

use super::netlink::{
    NLM_F_DUMP, NLMSG_DONE, NLMSG_ERROR, attribute, encode, message, messages, open, u32_at,
};

const NETLINK_NETFILTER: i32 = 12;
const SUBSYSTEM: u8 = 10;
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
const NEW_TABLE: u8 = 0;
const DELETE_TABLE: u8 = 2;
const NEW_CHAIN: u8 = 3;
const NEW_RULE: u8 = 6;
const GET_RULES: u8 = 7;
const DELETE_RULES: u8 = 8;
const NEW_SET: u8 = 9;
const NEW_ELEMENTS: u8 = 12;
const DELETE_ELEMENTS: u8 = 14;
const NLM_F_CREATE: u16 = 0x400;
const NLM_F_APPEND: u16 = 0x800;
const NLA_F_NESTED: u16 = 0x8000;
const FAMILY_INET: u8 = 1;
const HOOK_OUTPUT: u32 = 3;
const RULE_USERDATA: u16 = 7;
/// The length of `nfgenmsg`.
const HEADER_LEN: usize = 4;
/// An attribute has less than 64 KiB.
const ELEMENTS_IN_MESSAGE: usize = 1024;

/// A table of the family `inet`.
pub struct Table<'a> {
    /// Its name.
    pub name: &'a str,
    /// Its sets.
    pub sets: Vec<AddressSet>,
    /// Its chains.
    pub chains: Vec<OutputChain>,
    /// Each rule gets it. At most 127 bytes.
    pub comment: String,
}

/// A set of addresses of one IP version.
pub struct AddressSet {
    /// Its name.
    pub name: &'static str,
    /// 4 or 16.
    pub address_length: u32,
    /// In network byte order.
    pub addresses: Vec<Vec<u8>>,
}

/// A chain for the packets that this machine sends. The kernel routes a packet again if the chain changes its destination.
pub struct OutputChain {
    /// Its name.
    pub name: &'static str,
    /// Chains with a lower one come first.
    pub priority: i32,
    /// Each ends at its first step that does not hold.
    pub rules: Vec<Vec<Step>>,
}

/// Bytes of a packet.
#[derive(Clone, Copy)]
pub struct Field {
    /// 1 for the header of IP, 2 for that of TCP.
    pub header: u32,
    /// From the start of the header.
    pub offset: u32,
    /// In bytes.
    pub length: u32,
}

/// A part of a rule. All work with one value.
#[derive(Clone)]
pub enum Step {
    /// Loads what this one of `nft_meta_keys` names.
    Meta(u32),
    /// Loads what this one of `nft_ct_keys` names, as the caller has sent it.
    Original(u32),
    /// The same, as the called side sends it.
    Reply(u32),
    /// Loads from the packet.
    Read(Field),
    /// Loads these bytes.
    Value(Vec<u8>),
    /// Keeps these bits.
    Mask(Vec<u8>),
    /// The value must start with these bytes.
    Is(Vec<u8>),
    /// It must not.
    IsNot(Vec<u8>),
    /// The value must not be in this set.
    NotIn(&'static str),
    /// Writes an address, and corrects the checksum of TCP, and that of IPv4.
    WriteAddress(Field),
    /// Writes a port, and corrects the checksum of TCP.
    WritePort(Field),
    /// Drops the packet.
    Drop,
}

impl Table<'_> {
    /// Creates the table, or replaces its rules and addresses in one step. Its chains stay, so that no packet misses one.
    ///
    /// # Errors
    /// If the kernel refuses. Nothing is changed then.
    pub fn write(&self) -> io::Result<()> {
        let table = text(1, self.name);
        let mut batch =
            [request(NEW_TABLE, NLM_F_CREATE, &[&table]), request(DELETE_RULES, 0, &[&table])].concat();
        for (id, set) in (1..).zip(&self.sets) {
            // The types `ipv4_addr` and `ipv6_addr` of the program nft.
            let kind = if set.address_length == 4 { 7 } else { 8 };
            let (name, keys) = (text(2, set.name), [number(4, kind), number(5, set.address_length)].concat());
            batch.extend(request(NEW_SET, NLM_F_CREATE, &[&table, &name, &keys, &number(10, id)]));
            batch.extend(request(DELETE_ELEMENTS, 0, &[&table, &name]));
            for addresses in set.addresses.chunks(ELEMENTS_IN_MESSAGE) {
                let elements: Vec<_> =
                    addresses.iter().map(|address| nested(1, &[data(1, address)])).collect();
                batch.extend(request(NEW_ELEMENTS, NLM_F_CREATE, &[&table, &name, &nested(3, &elements)]));
            }
        }
        let comment = encode(RULE_USERDATA, &self.user_data());
        for chain in &self.chains {
            let hook = nested(4, &[number(1, HOOK_OUTPUT), number(2, chain.priority.cast_unsigned())]);
            batch.extend(request(
                NEW_CHAIN,
                NLM_F_CREATE,
                &[&table, &text(3, chain.name), &hook, &text(7, "route")],
            ));
            for rule in &chain.rules {
                let steps = nested(4, &rule.iter().map(Step::encode).collect::<Vec<_>>());
                let parts: [&[u8]; 4] = [&table, &text(2, chain.name), &steps, &comment];
                batch.extend(request(NEW_RULE, NLM_F_CREATE | NLM_F_APPEND, &parts));
            }
        }
        commit(&batch)
    }

    /// Whether the kernel has as many rules in the table as this one, each with its comment.
    pub fn is_written(&self) -> bool {
        let rules = self.chains.iter().map(|chain| chain.rules.len()).sum();
        user_data_of_rules(self.name) == Some(vec![self.user_data(); rules])
    }

    /// A comment, as the program nft stores it.
    fn user_data(&self) -> Vec<u8> {
        [&[0, self.comment.len() as u8 + 1], self.comment.as_bytes(), &[0]].concat()
    }
}

/// Deletes the table `name` of the family `inet`, if there is one.
///
/// # Errors
/// If the kernel has listed rules in it, and does not delete them.
pub fn delete(name: &str) -> io::Result<()> {
    match commit(&request(DELETE_TABLE, 0, &[&text(1, name)])) {
        Err(error) if user_data_of_rules(name).is_some_and(|rules| !rules.is_empty()) => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

impl Step {
    fn encode(&self) -> Vec<u8> {
        let register = |kind| number(kind, 1);
        let place = |field: &Field| {
            [number(2, field.header), number(3, field.offset), number(4, field.length)].concat()
        };
        let write =
            |field, checksum: &[Vec<u8>]| ("payload", [&[register(5), place(field)], checksum].concat());
        let (name, parts) = match self {
            Self::Meta(key) => ("meta", vec![register(1), number(2, *key)]),
            Self::Original(key) => ("ct", vec![register(1), number(2, *key), encode(3, &[0])]),
            Self::Reply(key) => ("ct", vec![register(1), number(2, *key), encode(3, &[1])]),
            Self::Read(field) => ("payload", vec![register(1), place(field)]),
            Self::Value(bytes) => ("immediate", vec![register(1), data(2, bytes)]),
            Self::Mask(bits) => {
                let (length, zeros) = (number(3, bits.len() as u32), vec![0; bits.len()]);
                ("bitwise", vec![register(1), register(2), length, data(4, bits), data(5, &zeros)])
            }
            Self::Is(bytes) => ("cmp", vec![register(1), number(2, 0), data(3, bytes)]),
            Self::IsNot(bytes) => ("cmp", vec![register(1), number(2, 1), data(3, bytes)]),
            Self::NotIn(set) => ("lookup", vec![text(1, set), register(2), number(5, 1)]),
            // 6 and 7 are the kind and the offset of the header's checksum. 8 asks to correct that of TCP, too.
            Self::WriteAddress(field) if field.length == 4 => {
                write(field, &[number(6, 1), number(7, 10), number(8, 1)])
            }
            Self::WriteAddress(field) => write(field, &[number(8, 1)]),
            Self::WritePort(field) => write(field, &[number(6, 1), number(7, 16)]),
            // Register 0 holds the verdict, and the verdict 0 is `NF_DROP`.
            Self::Drop => ("immediate", vec![number(1, 0), nested(2, &[nested(2, &[number(1, 0)])])]),
        };
        nested(1, &[text(1, name), nested(2, &parts)])
    }
}

/// The kernel applies all `requests` or none, and answers only with errors.
fn commit(requests: &[u8]) -> io::Result<()> {
    let border = |kind| message(kind, 0, &[0, 0, 0, SUBSYSTEM]);
    let batch = [&border(BATCH_BEGIN), requests, &border(BATCH_END)].concat();
    let mut socket = open(NETLINK_NETFILTER)?;
    // The batch must be one datagram. In a user namespace, the usual limit stays.
    let _ = rustix::net::sockopt::set_socket_send_buffer_size_force(&socket, batch.len().max(1 << 18));
    socket.write_all(&batch)?;
    // The start is enough: an error repeats the request.
    let mut response = [0; 20];
    match socket.read(&mut response) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(()),
        Err(error) => Err(error),
        Ok(_) => {
            Err(io::Error::from_raw_os_error(u32_at(&response, 16).unwrap_or(0).cast_signed().wrapping_neg()))
        }
    }
}

/// `None` if the kernel does not answer.
fn user_data_of_rules(table: &str) -> Option<Vec<Vec<u8>>> {
    let mut socket = open(NETLINK_NETFILTER).ok()?;
    socket.write_all(&request(GET_RULES, NLM_F_DUMP, &[&text(1, table)])).ok()?;
    let (mut response, mut found) = (vec![0; 32 * 1024], Vec::new());
    loop {
        let length = socket.read(&mut response).ok()?;
        for (kind, body) in messages(&response[..length]) {
            match kind {
                NLMSG_DONE => return Some(found),
                NLMSG_ERROR => return None,
                _ => {
                    found
                        .push(attribute(body.get(HEADER_LEN..)?, RULE_USERDATA).unwrap_or_default().to_vec());
                }
            }
        }
    }
}

fn request(kind: u8, flags: u16, attributes: &[&[u8]]) -> Vec<u8> {
    let body = [&[FAMILY_INET, 0, 0, 0][..], &attributes.concat()].concat();
    message(u16::from_be_bytes([SUBSYSTEM, kind]), flags, &body)
}

fn number(kind: u16, value: u32) -> Vec<u8> {
    encode(kind, &value.to_be_bytes())
}

fn text(kind: u16, value: &str) -> Vec<u8> {
    encode(kind, &[value.as_bytes(), &[0]].concat())
}

fn data(kind: u16, value: &[u8]) -> Vec<u8> {
    nested(kind, &[encode(1, value)])
}

fn nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    encode(kind | NLA_F_NESTED, &attributes.concat())
}
