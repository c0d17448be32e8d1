//! Makes the test connections at one network interface, in one IP version. An outsider's SYN is written to the loopback interface,
//! and a filter of `tc` moves it to that interface, so it meets the firewall as one from the network does. No handshake is
//! completed, so servers normally notice nothing.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6},
    thread,
    time::Duration,
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{Domain, Socket, Type};

use super::{
    Entrance,
    counters::{Counters, Watchers},
};
use crate::{
    extra::Extra,
    tools::{FirewallBackend, ToolError, run as run_tool},
};
use outrigger_net::{
    capture::report::{Inbound, InboundFate, Outbound, OutboundFate, Report, STRANGERS, USUAL_PORT},
    filters::{self, Word},
    syn::Syn,
};
use outrigger_rt::clock;
use outrigger_types::virtual_network;

const WATCHERS: Extra = Extra("test");
/// The priority of the filter, before those of arrival.rs.
const FILTER: u16 = 15003;
/// The routing table with the way to the stranger. In the main one, a routing daemon would announce it.
const TABLE: u16 = 15007;
/// The kernel normally handles a packet before the call that sends it returns. A busy one leaves it to a thread.
const SETTLING_TIME: Duration = Duration::from_millis(30);

/// The connections to make.
pub(super) struct Plan<'a> {
    pub(super) entrance: &'a Entrance,
    /// Where the rules of this IP version are.
    pub(super) place: FirewallBackend,
    pub(super) inbound: &'a [u16],
    pub(super) inbound_listener: Option<u16>,
    pub(super) outbound: &'a [u16],
    pub(super) outbound_listener: Option<u16>,
    /// Whether to call a virtual address, too.
    pub(super) has_names: bool,
    /// Whether the rules leave inbound connections of this IP version out on purpose.
    pub(super) is_excluded: bool,
    /// How long to wait for the sidecar.
    pub(super) patience: Duration,
}

/// Why connections could not be tried.
#[derive(Debug, thiserror::Error)]
pub(super) enum AttemptError {
    #[error(transparent)]
    Tool(#[from] ToolError),
    #[error("cannot send a test packet: {0}")]
    Socket(#[from] io::Error),
    #[error("another program has removed the rules of the test")]
    Disturbed,
}

/// A program's call.
struct Call {
    socket: Socket,
    port: u16,
    to: SocketAddr,
}

/// Adds what the connections of `plan` find to `report`.
///
/// # Errors
/// If some or all cannot be tried. `report` has the others.
pub(super) fn run(plan: &Plan<'_>, report: &mut Report) -> Result<(), AttemptError> {
    let stranger = STRANGERS[usize::from(plan.entrance.address.is_ipv6())];
    let result = try_all(plan, stranger, report);
    remove_route(stranger);
    result.and(WATCHERS.set(plan.place, &[]).map_err(AttemptError::from))
}

/// Removes what a killed test may have left.
pub(super) fn clear_leftovers() {
    remove_filter();
    STRANGERS.into_iter().for_each(remove_route);
    // They count and drop only the packets of tests.
    let _ = WATCHERS.remove_except(&[]);
}

fn try_all(plan: &Plan<'_>, stranger: IpAddr, report: &mut Report) -> Result<(), AttemptError> {
    let Entrance { index, name, address } = plan.entrance;
    // Other ports each time, because the kernel still tracks the connections of the last test.
    let now = clock::wall_ms();
    let ports =
        (20_000 + (now / 10 % 300) as u16 * 100..).zip(plan.inbound_listener.iter().chain(plan.inbound));
    let syns: Vec<Syn> = ports
        .map(|(from, to)| Syn::new((stranger, from).into(), (*address, *to).into(), now as u32))
        .collect();
    let names = plan.has_names.then_some((virtual_network::FIRST.into(), USUAL_PORT));
    let destinations = plan.outbound.iter().map(|port| (stranger, *port)).chain(names);
    let calls = destinations.map(|to| Call::new(to.into())).collect::<io::Result<Vec<Call>>>()?;

    let mut watchers = Watchers::new(plan.place, stranger);
    syns.iter()
        .for_each(|syn| watchers.inbound(syn.source.port(), plan.inbound_listener.unwrap_or_default()));
    calls.iter().for_each(|call| {
        watchers.outbound(call.port, call.to.ip(), plan.outbound_listener.unwrap_or_default());
    });
    let watchers = watchers.finish();
    // Those of a killed test may have counted.
    WATCHERS.set(plan.place, &[])?;
    WATCHERS.set(plan.place, &watchers)?;
    // Without it, the kernel would take the stranger for a forged address, and would not answer.
    remove_route(stranger);
    let route =
        format!("route replace {stranger} dev {name} table {TABLE}\nrule add {}\n", routing_rule(stranger));
    run_tool("ip", &[option(stranger), "-batch", "-"], &route)?;

    let knocked = if syns.is_empty() { Ok(()) } else { knock(&syns, stranger, *index) };
    calls.iter().for_each(Call::start);
    thread::sleep(SETTLING_TIME);
    let counters = Counters(WATCHERS.counters(plan.place)?);
    if counters.0.len() != watchers.len() {
        return Err(AttemptError::Disturbed);
    }
    let deadline = clock::now().after(plan.patience);
    for call in calls {
        let fate = |answer| counters.outbound(call.port, answer, call.to.ip());
        let is_awaited = fate(OutboundFate::Unanswered) == OutboundFate::Unanswered;
        let answer = call.answer(if is_awaited { deadline.since(clock::now()) } else { Duration::ZERO });
        report.outbound.push(Outbound { to: call.to, fate: fate(answer) });
    }
    knocked?;
    for syn in &syns {
        let (port, to) = (syn.source.port(), syn.destination);
        let fate = match counters.inbound(port) {
            _ if Some(to.port()) == plan.inbound_listener => {
                report.listening.extend(counters.is_answered(port).then_some(to.ip()));
                continue;
            }
            InboundFate::Open if plan.is_excluded => InboundFate::Excluded,
            _ if plan.is_excluded => continue,
            fate => fate,
        };
        report.inbound.push(Inbound { to, interface: *index, fate });
    }
    Ok(())
}

/// Lets `syns` arrive at `interface`, and then their resets.
fn knock(syns: &[Syn], stranger: IpAddr, interface: u32) -> Result<(), AttemptError> {
    let (ether_type, source_at, source) = match stranger {
        IpAddr::V4(ip) => (filters::IPV4, 12, ip.octets().to_vec()),
        IpAddr::V6(ip) => (filters::IPV6, 8, ip.octets().to_vec()),
    };
    let words: Vec<Word> = ((source_at..).step_by(4).zip(source.as_chunks().0))
        .map(|(at, bytes)| Word { at, mask: u32::MAX, value: u32::from_be_bytes(*bytes) })
        .collect();
    // A `sockaddr_ll` for the loopback interface, which safe code cannot build. Its protocol and its index are where this has its port
    // and its flow label, and the kernel does not read the family.
    let loopback = SocketAddrV6::new(Ipv6Addr::UNSPECIFIED, ether_type, 1, 0).into();
    let socket = Socket::new(Domain::PACKET, Type::DGRAM, None)?;
    socket.set_nonblocking(true)?;
    // A killed test may have left its filter.
    let sent = filters::remove(FILTER)
        .and_then(|_| filters::add(FILTER, ether_type, 1, &words, interface))
        .map_err(|error| AttemptError::from(ToolError::Filters(error)))
        .and_then(|()| {
            for packet in [Syn::packet, Syn::abort] {
                syns.iter().try_for_each(|syn| socket.send_to(&packet(syn), &loopback).map(drop))?;
                thread::sleep(SETTLING_TIME);
            }
            Ok(())
        });
    remove_filter();
    sent
}

fn remove_filter() {
    if filters::remove(FILTER).unwrap_or(false) {
        filters::remove_unused_qdisc();
    }
}

fn remove_route(stranger: IpAddr) {
    let commands = format!("rule del {}\nroute del {stranger} table {TABLE}\n", routing_rule(stranger));
    // Fails if there is none.
    let _ = run_tool("ip", &[option(stranger), "-force", "-batch", "-"], &commands);
}

fn routing_rule(stranger: IpAddr) -> String {
    format!("priority 8 to {stranger} lookup {TABLE}")
}

const fn option(ip: IpAddr) -> &'static str {
    if ip.is_ipv4() { "-4" } else { "-6" }
}

impl Call {
    fn new(to: SocketAddr) -> io::Result<Self> {
        let socket = Socket::new(Domain::for_address(to), Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        // As in `outrigger_net::knock`.
        socket.set_tcp_quickack(false)?;
        socket.set_linger(Some(Duration::ZERO))?;
        let any: IpAddr =
            if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        socket.bind(&SocketAddr::new(any, 0).into())?;
        let port = socket.local_addr()?.as_socket().map_or(0, |own| own.port());
        Ok(Self { socket, port, to })
    }

    fn start(&self) {
        // The counters and `answer` tell what has become of it.
        let _ = self.socket.connect(&self.to.into());
    }

    /// The sidecar resets the calls that it has accepted, which is an answer, too.
    fn answer(&self, patience: Duration) -> OutboundFate {
        let mut waiting = [PollFd::new(&self.socket, PollFlags::OUT)];
        if !poll(&mut waiting, Timespec::try_from(patience).ok().as_ref()).is_ok_and(|ready| ready > 0) {
            return OutboundFate::Unanswered;
        }
        match self.socket.take_error().ok().flatten().map(|error| error.kind()) {
            None | Some(io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe) => {
                OutboundFate::Connected
            }
            Some(io::ErrorKind::ConnectionRefused) => OutboundFate::Redirected,
            Some(_) => OutboundFate::Unanswered,
        }
    }
}
