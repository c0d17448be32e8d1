//! The wait of a pod without privileges for its firewall rules. The sidecar starts after it, and the application after the sidecar.

use std::{sync::Arc, time::Duration};

use super::Pod;
use crate::{contact::until_signal, file::GOSSIP_PORT, waiting::Waiting};
use outrigger_console::{
    failure::{Failure, context},
    output::note,
};
use outrigger_iptables::node::Asker;
use outrigger_net::capture::gate::Gate;

impl Pod {
    /// Returns when a real connection has been redirected. Reports each reason for waiting.
    pub(in crate::variables) fn wait_for_capture(&self, name: &str, options: &str) -> Result<(), Failure> {
        let mesh_port = self.machine.pod.as_ref().and_then(|pod| pod.mesh_port).unwrap_or(GOSSIP_PORT);
        let (name, options) =
            (format!("{}/{name}", self.namespace), format!("{options} --mesh-port={mesh_port}"));
        let asker = Asker::new(&name, &options, self.machine.layout().state.join(RECEIPT));
        let asker = Arc::new(asker.map_err(context("cannot ask the agent of the node"))?);
        let waiting = Waiting::about(
            &self.machine,
            "waiting for capture",
            "the agent of its node has not answered yet",
        );
        let asking = async {
            loop {
                let asker = Arc::clone(&asker);
                match outrigger_rt::spawn_blocking(move || asker.attempt()).await.map_err(Failure::failed)? {
                    Ok(warnings) => return Ok(warnings),
                    Err(why) => waiting.report(&why),
                }
                tokio::time::sleep(PAUSE).await;
            }
        };
        until_signal(None, waiting.during(asking))?.lines().for_each(note);
        note("a test call was redirected");
        Gate::of_pod().note_rules().map_err(context("cannot note that the pod has its rules"))
    }
}

/// In the sidecar's volume.
const RECEIPT: &str = "rules-written";
/// An attempt normally waits itself.
const PAUSE: Duration = Duration::from_millis(100);
