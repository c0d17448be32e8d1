//! Who has the slots of the local application on one worker. While others wait, a client that stalls loses its slot.

use std::{
    cell::RefCell,
    net::IpAddr,
    rc::{Rc, Weak},
    time::Duration,
};

use super::security::Caller;
use crate::message::{body::Upload, framing::ConnState, http2::ClientStream};
use outrigger_policy::queue::CallerId;
use outrigger_snapshot::Slot;
use outrigger_types::Mono;

/// How long a client may send nothing of its body. Longer than the pause after a few lost packets.
const MAX_UPLOAD_STALL: Duration = Duration::from_secs(10);
/// How long its response may be blocked. The buffers on the way hide a slow reader until it has taken about 2 MB.
const MAX_DOWNLOAD_STALL: Duration = Duration::from_secs(60);

/// Returns what stands for the service of a client.
#[inline]
pub(crate) fn service_id(caller: Option<&Caller>) -> u64 {
    caller.map_or(0, |caller| CallerId::number(caller.source.as_bytes()))
}

/// Returns what stands for the client at `address`.
pub(crate) fn caller_id(caller: Option<&Caller>, address: IpAddr) -> CallerId {
    let address = match address {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    };
    CallerId { service: service_id(caller), instance: CallerId::number(&address.octets()) }
}

/// A request that has a slot.
pub(crate) struct Holder {
    pub(crate) slot: Weak<Slot>,
    /// `None` without a body, and for gRPC, whose streams pause as they like.
    pub(crate) upload: Option<Rc<Upload>>,
    pub(crate) connection: Rc<ConnState>,
    /// `None` on HTTP/1.
    pub(crate) stream: Option<Rc<ClientStream>>,
}

/// The requests of one worker that have a slot, or have had one since the last sweep.
#[derive(Default)]
pub(crate) struct Holders(RefCell<Vec<Holder>>);

impl Holders {
    #[inline]
    pub(crate) fn add(&self, holder: Holder) {
        let mut holders = self.0.borrow_mut();
        // The memory of a request should be used again while it is in the CPU's cache.
        holders.pop_if(|last| last.slot.strong_count() == 0);
        holders.push(holder);
    }

    /// Aborts the requests whose clients have stalled, if others wait.
    pub(super) fn sweep(&self, do_others_wait: bool, now: Mono) {
        self.0.borrow_mut().retain(|holder| {
            let is_aborted = holder.slot.strong_count() > 0 && do_others_wait && holder.has_stalled(now);
            match &holder.stream {
                _ if !is_aborted => {}
                Some(stream) => stream.flow().give_up(),
                None => holder.connection.abort(),
            }
            holder.slot.strong_count() > 0 && !is_aborted
        });
    }
}

impl Holder {
    fn has_stalled(&self, now: Mono) -> bool {
        let writing = match &self.stream {
            Some(stream) => stream.flow().blocked_since(),
            None => self.connection.write_blocked_since(),
        };
        match (writing, self.upload.as_ref().and_then(|upload| upload.starved_since())) {
            (Some(since), _) => now.since(since) > MAX_DOWNLOAD_STALL,
            (None, since) => since.is_some_and(|since| now.since(since) > MAX_UPLOAD_STALL),
        }
    }
}
