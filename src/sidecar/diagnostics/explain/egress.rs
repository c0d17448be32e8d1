//! What the list of allowed hosts says about a host outside the mesh. Does not ask DNS.

use std::net::{IpAddr, SocketAddr};

use crate::explain::{
    answer::{Answer, Outcome},
    settings::Local,
};
use outrigger_config::RecordKind;
use outrigger_policy::route::normalise_host;

/// Adds the decision of the list, if there is one. Returns whether the call goes on; otherwise `answer` has its end.
pub(crate) fn admit(local: &Local, host: &str, port: u16, answer: &mut Answer) -> bool {
    let (Some(list), Some(params)) = (local.snapshot.egress(), &local.config.directory.local.egress) else {
        return true;
    };
    if local.parts.state.running().is_list_pending() {
        answer
            .step("egress", "the list of allowed hosts is not enforced: such calls are not redirected yet")
            .problem();
        return true;
    }
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    let is_listed = match ip {
        Some(ip) => list.allows_address(SocketAddr::new(ip, port)),
        None => list.allows_name(&normalise_host(host), port),
    };
    let unless =
        if ip.is_some() { "a listed name has that address" } else { "its address is listed or in the mesh" };
    let why = format!("{host} is not in the list of allowed hosts");
    let step = match (is_listed, list.is_enforced()) {
        (true, _) => answer.step("egress", format!("{host} is in the list of allowed hosts")),
        (false, false) => answer.step("egress", format!("{why}; only logged, by `mode: audit`")).problem(),
        (false, true) => {
            answer.end(Outcome::Rejected, format!("rejected, unless {unless}: {why}"));
            answer.step("egress", why).problem()
        }
    };
    step.at(match &params.policy {
        Some(policy) => local.entry(RecordKind::Policy, policy),
        None => Some(local.section(&["service"]).place("egress")),
    });
    is_listed || !list.is_enforced()
}
