//! The ways around this sidecar: how a caller can reach the application, or the application a host, without being checked.
//!
//! A restriction is in force only where it has no way around it. So whatever reports a rule, a rate limit or a list of hosts as
//! enforced asks here first. A port that the file lists in `mtls.open_ports` is open on purpose, and does not count.

use std::net::SocketAddr;

use super::state::{InboundCapture, Running};
use outrigger_config::{ALL_SERVICES, exposure_remedy};
use outrigger_net::{self as net, capture::report::Fault};
use outrigger_types::SERVER_SERVICE;

/// Injection sets it for the sidecar of a pod without capture. Its configuration is the same as with capture.
const WITHOUT_CAPTURE_VARIABLE: &str = "OUTRIGGER_WITHOUT_CAPTURE";

impl Running {
    /// Says how callers get around the sidecar, and what to do about it. Asks the kernel where the application listens, because
    /// that may have changed a moment ago. Blocks for about a millisecond.
    pub fn inbound_bypass(&self) -> Option<String> {
        self.bundle.listeners.inbound.as_ref()?;
        if is_pod_without_capture() && self.bundle.listeners.mtls.open_ports.is_empty() {
            let text = "its pod has no capture, so callers reach the application's ports directly; inject it with capture, or list \
                        the ports that may be open in `mtls.open_ports`";
            return Some(text.to_owned());
        }

        match &self.inbound_capture {
            InboundCapture::ByNeighbour => None,
            InboundCapture::Gone => Some(
                "the firewall rules of capture are gone, so callers reach its ports directly; `outrigger status` there has the remedy"
                    .to_owned(),
            ),
            InboundCapture::WithoutIpv6 => {
                Some("callers reach its ports directly over IPv6; `outrigger iptables apply` there has the remedy".to_owned())
            }
            InboundCapture::Leaking(ports) => {
                Some(format!("{}; `outrigger status` there has the remedy", Fault::Open(ports.clone())))
            }
            InboundCapture::AsConfigured => {
                let address = reachable_at(self.bundle.uncaptured_application()?)?;
                let remedy = exposure_remedy(address.port());
                Some(format!("callers reach the application at {address}, past the sidecar; {remedy}"))
            }
        }
    }

    /// Says why calls get past the list of allowed hosts, or because of it past the firewall. `None` also without a list.
    pub fn outbound_bypass(&self) -> Option<String> {
        let local = &self.bundle.directory.local;
        let list = local.egress.as_ref()?;

        // The list of all services also reaches the servers, which have no application to confine.
        if list.policy.as_deref() == Some(ALL_SERVICES) && &*local.name == SERVER_SERVICE {
            return None;
        }
        if let Some(missed) = &self.capture.missed_rule
            && self.capture.takes_hosts
        {
            return Some(missed.describe_enforced_list());
        }

        if self.is_user_shared {
            return Some(
                "a program in its pod runs as the sidecar's user, and so calls other hosts directly"
                    .to_owned(),
            );
        }

        let is_captured = self.bundle.listeners.transparent && !is_pod_without_capture();
        (!is_captured)
            .then(|| "it has no capture, so the application calls other hosts past the sidecar".to_owned())
    }
}

fn is_pod_without_capture() -> bool {
    std::env::var_os(WITHOUT_CAPTURE_VARIABLE).is_some_and(|value| value == "true")
}

/// Returns an address at which other machines can call `application`, unless a firewall stops them.
fn reachable_at(application: SocketAddr) -> Option<SocketAddr> {
    if let Some(address) = net::exposed_at(application) {
        return Some(address);
    }

    // If the sidecar itself calls the application over the network, others can. A bridge for containers is no such network.
    let source = net::source_towards(application)?;
    net::outward_addresses().contains(&source).then_some(application)
}
