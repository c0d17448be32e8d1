//! Has this sidecar meet the servers now and then, so that both sides notice a wrong clock, and notice it soon.

use std::{net::SocketAddr, time::Duration};

use crate::identity::LastProblem;
use outrigger_rt::clock;
use outrigger_trust::{
    Trust, both_clocks,
    core::meetings::{COMPARE_INTERVAL, URGENT_COMPARE_INTERVAL, Verdict},
};

/// Exchanges the record of trust with all servers whenever that is due. `problem` is that of the renewals. Never returns.
pub(crate) async fn compare(trust: Trust, problem: LastProblem) {
    // The start has an exchange of its own.
    let mut last = both_clocks();
    let (mut was_suspicious, mut quiet_since) = (false, last.mono);
    loop {
        clock::next_tick(CHECK_INTERVAL).await;
        let now = both_clocks();
        let Verdict { own_clock, clocks, .. } = trust.verdict();
        let is_wrong = own_clock.is_some() || clocks.iter().any(|clock| clock.is_server);
        let is_suspicious = is_wrong || problem.blocks_renewal();
        // Once more when a problem is over, so that the servers learn of that.
        let has_news = now.has_jumped_since(last) || is_suspicious != was_suspicious;
        if has_news {
            quiet_since = now.mono;
        }
        // Servers that stay away must not be asked by all members all the time.
        let interval = match is_suspicious {
            true if is_wrong => URGENT_COMPARE_INTERVAL,
            true => (now.mono.since(quiet_since) / 4).clamp(URGENT_COMPARE_INTERVAL, COMPARE_INTERVAL),
            false => COMPARE_INTERVAL,
        };
        if has_news || now.mono.since(last.mono) >= interval {
            (last, was_suspicious) = (now, is_suspicious);
            meet_servers(&trust).await;
        }
    }
}

/// Exchanges the record once with each server in it.
pub(crate) async fn meet_servers(trust: &Trust) {
    let held = trust.held();
    let servers: Vec<SocketAddr> =
        held.record().current_servers().iter().filter_map(|one| one.authority).collect();
    trust.exchange_with_all(&servers, EXCHANGE_TIMEOUT, |_| false).await;
}

/// What to say first if the clock of this machine is wrong; otherwise nothing.
pub(crate) fn diagnosis(trust: &Trust) -> String {
    trust.verdict().own_clock.map_or_else(String::new, |clock| {
        format!(
            "the clock of this machine is {}; correct it (`timedatectl set-ntp true`). Until then: ",
            clock.describe()
        )
    })
}

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);
