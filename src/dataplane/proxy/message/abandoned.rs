//! The HTTP/1 connection of a request that has a slot and no client any more. Many applications do not notice that, and work
//! on. So the connection and its slot stay until the application has closed. Some, such as Node.js and uvicorn, close at a FIN
//! and still work on, so the job gets its usual time before that is sent.

use std::{any::Any, rc::Rc, sync::Arc, time::Duration};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::body::Upload;
use outrigger_net::Stream;
use outrigger_rt::clock;
use outrigger_snapshot::Slot;

/// An application that still sends after this time may have an endless stream, and needs a reset to notice.
const MAX_SENDING: Duration = Duration::from_secs(5);
/// Hardly any job takes this many times the mean.
const USUAL_JOBS: u32 = 4;

/// What a connection keeps for as long as its application may be working on its request.
pub(crate) struct Occupied {
    pub(crate) slot: Rc<Slot>,
    /// Its place among the connections to the application.
    pub(crate) _permit: Arc<dyn Any>,
    /// How long the application may be silent.
    pub(crate) patience: Duration,
    /// The mean time of its jobs; zero if that is not known.
    pub(crate) job: Duration,
    pub(crate) upload: Option<Rc<Upload>>,
}

/// Tells the application with a FIN that the request is not wanted, and discards its response.
#[expect(clippy::disallowed_methods, reason = "one for each slot on the worker's runtime, with a time limit")]
pub(super) fn see_off(mut stream: Stream, occupied: Occupied) {
    tokio::task::spawn_local(async move {
        let (began, mut buffer) = (clock::now(), vec![0; 16 * 1024]);
        let (mut last_data, mut longest_pause) = (None, Duration::ZERO);
        if stream.tcp().is_some_and(outrigger_net::has_peer_closed) {
            return;
        }
        occupied.slot.note_abandoned(began);
        if !occupied.upload.as_ref().is_some_and(|upload| upload.is_starved()) {
            let finishing = (occupied.job * USUAL_JOBS).min(occupied.patience);
            let _ = tokio::time::timeout(finishing, stream.read(&mut buffer)).await;
        }
        // A connection that has failed ends at the next read.
        let _ = tokio::time::timeout(MAX_SENDING, stream.shutdown()).await;
        while let Ok(read) = tokio::time::timeout(occupied.patience, stream.read(&mut buffer)).await {
            if !matches!(read, Ok(1..)) {
                return;
            }
            let now = clock::now();
            longest_pause = longest_pause.max(last_data.map_or(Duration::ZERO, |(_, last)| now.since(last)));
            let first = last_data.map_or(now, |(first, _)| first);
            last_data = Some((first, now));
            if now.since(first) > MAX_SENDING {
                break;
            }
        }
        let _ = stream.reset_on_close();
        drop(stream);
        // The application notices at its next write.
        tokio::time::sleep((2 * longest_pause).min(occupied.patience)).await;
        drop(occupied);
    });
}
