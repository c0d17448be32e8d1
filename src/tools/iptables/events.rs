//! Waits until the kernel reports a change of the firewall, of the network, or of a file.

use std::{io, os::fd::OwnedFd, path::Path, time::Duration};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::inotify::{self, CreateFlags, WatchFlags},
    io::Errno,
    net::{self, AddressFamily, Protocol, SocketFlags, SocketType, netlink},
};

/// `NFNLGRP_NFTABLES`.
const FIREWALL_GROUPS: [u32; 1] = [7];
/// `RTNLGRP_TC`, `RTNLGRP_IPV4_IFADDR`, `RTNLGRP_IPV4_RULE`, `RTNLGRP_IPV6_IFADDR` and `RTNLGRP_IPV6_RULE`. Routes change too
/// often on some machines.
const NETWORK_GROUPS: [u32; 5] = [4, 5, 8, 9, 19];

pub(super) struct Events {
    sockets: Vec<OwnedFd>,
    /// `None` if the user has reached the kernel's limit.
    files: Option<OwnedFd>,
}

impl Events {
    pub(super) fn new() -> io::Result<Self> {
        let mut sockets = vec![subscribe(None, &NETWORK_GROUPS)?];
        // The kernel may have only the legacy iptables.
        sockets.extend(subscribe(Some(netlink::NETFILTER), &FIREWALL_GROUPS));
        Ok(Self { sockets, files: inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok() })
    }

    /// Lets [`Self::wait`] return when `file` is replaced. Does nothing while its directory is missing.
    pub(super) fn watch(&self, file: &Path) {
        if let (Some(files), Some(directory)) = (&self.files, file.parent()) {
            let _ = inotify::add_watch(files, directory, WatchFlags::MOVED_TO);
        }
    }

    /// Waits for at most `limit`. Returns whether the firewall or the network has changed.
    pub(super) fn wait(&self, limit: Duration) -> bool {
        let mut all: Vec<_> =
            self.sockets.iter().chain(&self.files).map(|one| PollFd::new(one, PollFlags::IN)).collect();
        // A signal only shortens the wait.
        let _ = poll(&mut all, Timespec::try_from(limit).ok().as_ref());
        if let Some(files) = &self.files {
            discard(files);
        }
        self.sockets.iter().map(discard).sum::<usize>() > 0
    }
}

fn subscribe(protocol: Option<Protocol>, groups: &[u32]) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = net::socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)?;
    net::bind(
        &socket,
        &netlink::SocketAddrNetlink::new(0, groups.iter().map(|group| 1 << (group - 1)).sum()),
    )?;
    Ok(socket)
}

/// Reads the waiting reports, and returns their number. One that the kernel had no room for also counts.
fn discard(source: &OwnedFd) -> usize {
    const MAX_REPORTS: usize = 10_000;
    let mut buffer = [0; 4096];
    (0..MAX_REPORTS)
        .take_while(|_| matches!(rustix::io::read(source, &mut buffer), Ok(_) | Err(Errno::NOBUFS)))
        .count()
}
