//! Watches the server certificates for clients outside of the mesh.

use std::{sync::Arc, time::Duration};

use outrigger_identity::edge::EdgeTls;
use outrigger_types::error_chain;

/// Interval at which the files are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Applies new certificates, forever. Invalid files are logged once, and the current certificates stay in use.
pub(super) async fn watch_certificates(tls: Arc<EdgeTls>) {
    // The last error, and the number of checks in a row that found it.
    let (mut problem, mut checks) = (String::new(), 0_u64);
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let edge_tls = Arc::clone(&tls);
        // A file on an unreachable file server must not block the control runtime.
        let Ok(result) = outrigger_rt::spawn_blocking(move || edge_tls.reload_if_changed()).await else {
            continue;
        };
        match result {
            Ok(changed) => {
                if changed {
                    tracing::info!("new certificates for clients outside of the mesh applied");
                }
                checks = 0;
            }
            Err(error) => {
                let text = error_chain(&error);
                checks = if checks > 0 && text == problem { checks + 1 } else { 1 };
                problem = text;
                // Files are written one after the other, so only an error that two checks see is real.
                if checks == 2 {
                    tracing::error!(
                        problem,
                        "invalid certificates for clients outside of the mesh; keeping the current ones"
                    );
                }
            }
        }
    }
}
