//! Replays recorded requests against two configurations, to show how a change of routes moves traffic. Weighted splits
//! count by their shares instead of a random draw.

use std::{collections::BTreeMap, sync::Arc};

use super::{Action, MatchCriteria, RouteParams, RouteTable, Sample};
use outrigger_types::Tags;

/// Destination of a request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RouteDestination {
    /// A service, or its endpoints with these tags.
    Service(Arc<str>, Tags),
    /// The sidecar replies by itself.
    LocalReply,
    /// No route matches; the request is forwarded to the original destination of its connection.
    Passthrough,
    /// No route matches; the request fails.
    NoRoute,
}

/// Number of requests by old and new destination.
pub type Flows = BTreeMap<(RouteDestination, RouteDestination), f64>;

/// The routing of one configuration.
#[derive(Debug)]
pub struct Routing<'r> {
    /// Compiled from `routes`.
    table: RouteTable,
    routes: &'r [Arc<RouteParams>],
}

impl<'r> Routing<'r> {
    /// Compiles the routes.
    pub fn new(routes: &'r [Arc<RouteParams>]) -> Self {
        Self { table: RouteTable::compile(routes), routes }
    }

    /// Returns how the sampled requests move from `self` to the routing `after`.
    pub fn replay(&self, after: &Self, samples: &[Sample]) -> Flows {
        let mut flows = Flows::new();
        for sample in samples {
            let requests = f64::from(sample.weight);
            for (flow, share) in redistribute(&self.shares(sample), &after.shares(sample)) {
                *flows.entry(flow).or_default() += share * requests;
            }
        }
        flows
    }

    /// Returns the fields and parameters that the routes match on.
    pub fn criteria(&self) -> &MatchCriteria {
        self.table.criteria()
    }

    /// Returns the probability of each destination of a request; the sum is 1.
    fn shares(&self, sample: &Sample) -> BTreeMap<RouteDestination, f64> {
        let request = sample.view();
        let host = match sample.named_service {
            Some(_) => self.table.host_of_service(request.host),
            None => request.host,
        };
        let found = self.table.find_for(host, &request).and_then(|index| self.routes.get(index));
        let Some(route) = found else {
            let destination = match &sample.named_service {
                Some(service) => RouteDestination::Service(Arc::clone(service), Tags::default()),
                None if sample.allows_passthrough => RouteDestination::Passthrough,
                None => RouteDestination::NoRoute,
            };
            return [(destination, 1.0)].into();
        };
        let targets = match &route.action {
            Action::Forward { targets, .. } => targets,
            Action::Redirect(_) | Action::Direct(_) => return [(RouteDestination::LocalReply, 1.0)].into(),
        };
        let total: u32 = targets.iter().map(|target| target.weight).sum();
        let mut shares = BTreeMap::new();
        for target in targets.iter().filter(|target| target.weight > 0) {
            let destination = RouteDestination::Service(Arc::clone(&target.service), target.subset.clone());
            *shares.entry(destination).or_default() += f64::from(target.weight) / f64::from(total);
        }
        shares
    }
}

/// Returns how one distribution becomes another with as few moves as possible. What a destination loses is split
/// between all that gain, in proportion to their gains.
fn redistribute(
    before: &BTreeMap<RouteDestination, f64>,
    after: &BTreeMap<RouteDestination, f64>,
) -> Vec<((RouteDestination, RouteDestination), f64)> {
    let share = |of: &BTreeMap<RouteDestination, f64>, destination: &RouteDestination| {
        of.get(destination).copied().unwrap_or_default()
    };
    let gains: Vec<(&RouteDestination, f64)> = after
        .iter()
        .map(|(destination, after)| (destination, after - share(before, destination)))
        .filter(|(_, gain)| *gain > EPSILON)
        .collect();
    let gained: f64 = gains.iter().map(|(_, gain)| gain).sum();
    let mut flows = Vec::new();
    for (from, old_share) in before {
        let stays = old_share.min(share(after, from));
        if stays > 0.0 {
            flows.push(((from.clone(), from.clone()), stays));
        }
        if old_share - stays > EPSILON {
            let to = gains.iter().map(|(to, gain)| (*to, (old_share - stays) * gain / gained));
            flows.extend(to.map(|(to, share)| ((from.clone(), to.clone()), share)));
        }
    }
    flows
}

/// Rounding tolerance, below any share: weights are at most 1000, and routes have few targets.
const EPSILON: f64 = 1e-9;

#[cfg(test)]
mod tests {
    use http::{HeaderMap, Method};

    use super::*;
    use crate::{
        retry::RetryParams,
        route::{DirectResponse, HeaderEdits, PathPattern, RequestView, Rewrite, RouteMatch, Target},
        traffic::TrafficParams,
    };

    fn route(path: &str, targets: &[(&str, u32)]) -> Arc<RouteParams> {
        let target = |(service, weight): &(&str, u32)| Target {
            service: (*service).into(),
            subset: Tags::default(),
            weight: *weight,
            headers: None,
        };
        let targets: Vec<Target> = targets.iter().map(target).collect();
        let action = if targets.is_empty() {
            Action::Direct(DirectResponse { status: http::StatusCode::OK, body: bytes::Bytes::new() })
        } else {
            Action::Forward { targets, rewrite: Rewrite::default() }
        };
        Arc::new(RouteParams {
            name: path.into(),
            matcher: RouteMatch { path: PathPattern::Prefix(path.to_owned()), ..RouteMatch::default() },
            action,
            timeout: None,
            retry: RetryParams::none(),
            own_keys: Vec::new(),
            request_headers: HeaderEdits::default(),
            response_headers: HeaderEdits::default(),
            traffic: TrafficParams::default().into(),
        })
    }

    fn sample(path: &str, weight: u32, passes: bool) -> Sample {
        let (headers, method) = (HeaderMap::new(), Method::GET);
        let request =
            RequestView { host: "a", path, query: None, method: &method, headers: &headers, upgrade: None };
        let mut sample = Sample::of(&request, &MatchCriteria::default(), weight).unwrap();
        sample.allows_passthrough = passes;
        sample
    }

    /// Returns `from>to` with the number of requests.
    fn describe(flows: &Flows) -> Vec<String> {
        let name = |destination: &RouteDestination| match destination {
            RouteDestination::Service(name, _) => name.to_string(),
            other => format!("{other:?}"),
        };
        flows.iter().map(|((from, to), count)| format!("{}>{} {count:.1}", name(from), name(to))).collect()
    }

    #[test]
    fn replay_counts_requests_by_their_old_and_new_destination() {
        let before = [route("/", &[("shop", 1)]), route("/old", &[("legacy", 1)])];
        let after = [route("/shop", &[("shop", 88), ("shop-v2", 12)]), route("/ping", &[])];
        let samples = [
            sample("/shop/1", 75, false),
            sample("/shop/2", 25, false),
            sample("/ping", 4, false),
            sample("/other", 2, false),
            sample("/old", 3, true),
        ];
        let flows = Routing::new(&before).replay(&Routing::new(&after), &samples);
        assert_eq!(
            describe(&flows),
            [
                "legacy>Passthrough 3.0",
                "shop>shop 88.0",
                "shop>shop-v2 12.0",
                "shop>LocalReply 4.0",
                "shop>NoRoute 2.0"
            ]
        );
    }

    #[test]
    fn a_changed_split_moves_as_little_traffic_as_possible() {
        let before = [route("/", &[("a", 90), ("b", 10)])];
        let after = [route("/", &[("a", 50), ("b", 30), ("c", 20)])];
        let flows = Routing::new(&before).replay(&Routing::new(&after), &[sample("/", 100, false)]);
        assert_eq!(describe(&flows), ["a>a 50.0", "a>b 20.0", "a>c 20.0", "b>b 10.0"]);
        let same = Routing::new(&before).replay(&Routing::new(&before), &[sample("/", 100, false)]);
        assert_eq!(describe(&same), ["a>a 90.0", "b>b 10.0"]);
    }
}
