//! Tells `outrigger ca revoke` which members may still accept a certificate. That command has only the directory of the
//! authority, so its request and the report are files there. The sidecar hands the record of trust to each member.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::Signer;
use outrigger_api::mesh::Unanswered;
use outrigger_membership::{Handle, Member};
use outrigger_process::{
    cut_off,
    queries::{live_members, unanswered},
};
use outrigger_rt::{clock, files::replace_private};
use outrigger_store::Store;

/// The members that may lack the record.
#[derive(Serialize, Deserialize)]
struct Report {
    /// When the delivery began, in milliseconds since 1970. It answers all earlier requests.
    began: u64,
    failed: Vec<Unanswered>,
}

/// Asks the sidecar of the authority in `directory` to deliver its record. Returns the members that may lack it. Blocks.
///
/// # Errors
/// The request cannot be written, or the sidecar has not answered in time.
pub fn deliver_record(directory: &Path) -> io::Result<Vec<Unanswered>> {
    let (asked, end) = (clock::wall_ms(), clock::now().after(PATIENCE));
    // After a step of the clock, an old report could look like an answer.
    let _ = fs::remove_file(directory.join(REPORT));
    while clock::now() < end {
        match read::<Report>(&directory.join(REPORT)) {
            Some(report) if report.began >= asked => return Ok(report.failed),
            _ if directory.join(REQUEST).exists() => {}
            _ => replace_private(&directory.join(REQUEST), b"")?,
        }
        std::thread::sleep(POLL_INTERVAL / 10);
    }
    Err(io::Error::new(io::ErrorKind::TimedOut, "the sidecar of this server has not answered"))
}

/// Answers the requests in `directory`. Never returns.
pub(crate) async fn answer_requests(
    directory: PathBuf,
    signer: Signer,
    members: Handle,
    store: Option<Store>,
) {
    let [request, report] = [REQUEST, REPORT].map(|name| Arc::new(directory.join(name)));
    loop {
        clock::next_tick(POLL_INTERVAL).await;
        let (asked, request, report) = (Arc::clone(&request), Arc::clone(&request), Arc::clone(&report));
        if !outrigger_rt::spawn_blocking(move || asked.exists()).await.unwrap_or(false) {
            continue;
        }
        let began = clock::wall_ms();
        signer.update().await;
        let text =
            serde_json::to_vec(&Report { began, failed: deliver(&signer, &members, store.as_ref()).await })
                .unwrap_or_default();
        // In this order, so that the command does not ask again.
        let write = move || replace_private(&report, &text).and(fs::remove_file(&*request));
        if let Ok(Err(error)) = outrigger_rt::spawn_blocking(write).await {
            tracing::warn!(%error, "cannot tell `outrigger ca revoke` which members have the revocation");
            tokio::time::sleep(PATIENCE).await;
        }
    }
}

async fn deliver(signer: &Signer, members: &Handle, store: Option<&Store>) -> Vec<Unanswered> {
    let (view, end) = (members.view(), clock::now().after(DELIVERY_TIME));
    let exchange = |member: Arc<Member>| async move {
        let limit = end.since(clock::now()).min(EXCHANGE_TIMEOUT);
        signer
            .trust()
            .exchange_with(member.address, limit)
            .await
            .err()
            .map(|error| unanswered(&member, &error))
    };
    let exchanges: Vec<_> =
        live_members(&view).filter(|one| !view.is_revoked(one)).cloned().map(exchange).collect();
    let results = stream::iter(exchanges).buffer_unordered(MAX_EXCHANGES).collect::<Vec<_>>();
    let (results, cut_off) = tokio::join!(results, cut_off::members(&view, store, |_| true));
    let cut_off = cut_off.iter().map(|facts| Unanswered {
        node: facts.node.to_string(),
        service: facts.service.to_string(),
        reason: cut_off::REASON.to_owned(),
    });
    let mut failed: Vec<Unanswered> = results.into_iter().flatten().chain(cut_off).collect();
    failed.sort_by(|one, other| one.node.cmp(&other.node));
    failed
}

fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let mut text = Vec::new();
    File::open(path).ok()?.take(MAX_REPORT).read_to_end(&mut text).ok()?;
    serde_json::from_slice(&text).ok()
}

const REQUEST: &str = "delivery.request";
const REPORT: &str = "delivery.report";
/// A line for each of thousands of members.
const MAX_REPORT: u64 = 4 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A handshake and a few round trips between continents.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(2);
/// Each is a handshake on the thread of the admin API.
const MAX_EXCHANGES: usize = 32;
const DELIVERY_TIME: Duration = Duration::from_secs(10);
/// A delivery for another command may have begun just before the request.
const PATIENCE: Duration = Duration::from_secs(25);
