//! Subsets of the endpoints of a service, and how traffic is divided among their priorities and zones.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering::Relaxed},
};

use super::{ClusterParams, Endpoint};
use outrigger_policy::{
    balance::Balancer,
    load::Length,
    locality::{self, GroupState, LoadSplit, TOTAL_SHARE},
};
use outrigger_types::{Circuit, Mono, Tags};

/// Index of a selection of a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SelectionId(pub(super) usize);

impl SelectionId {
    /// All endpoints of the service.
    pub const ALL: Self = Self(0);
}

/// The endpoints of a service with certain tags.
#[derive(Debug)]
pub struct Selection {
    /// The tags.
    pub tags: Tags,
    /// Endpoints that have all tags of one of these are left out.
    without: Vec<Tags>,
    /// Never empty; sorted by priority and zone.
    groups: Vec<Group>,
    members: usize,
}

/// Endpoints that are balanced together: those of one priority, and of one zone if the service routes by zone.
#[derive(Debug)]
pub struct Group {
    /// 0 is used first.
    pub priority: u8,
    /// Their zone; `None` if the service does not route by zone, or if it is unknown.
    pub zone: Option<Box<str>>,
    /// Indices into the endpoints of the service, ascending; `None` if the group has all of them.
    members: Option<Vec<usize>>,
    endpoints: Vec<Arc<Endpoint>>,
    balancer: Balancer,
    /// Share of the traffic, in parts of [`TOTAL_SHARE`].
    share: AtomicU32,
}

impl Group {
    /// Share of the traffic, from 0 to 1.
    pub fn share(&self) -> f64 {
        f64::from(self.share.load(Relaxed)) / f64::from(TOTAL_SHARE)
    }

    /// Its endpoints.
    pub fn endpoints(&self) -> &[Arc<Endpoint>] {
        &self.endpoints
    }

    /// Their indices among all endpoints of the service.
    pub fn indices(&self) -> impl Iterator<Item = usize> + Clone {
        (0..self.endpoints.len()).map(|at| self.members.as_ref().map_or(at, |members| members[at]))
    }

    fn pick(
        &self,
        tried: &[usize],
        key: (Option<u64>, Length),
        now: Mono,
        rng: &mut fastrand::Rng,
    ) -> Option<usize> {
        let Some(members) = &self.members else {
            return self.balancer.pick_for(&self.endpoints, tried, key, now, rng);
        };
        let tried: Vec<usize> = tried.iter().filter_map(|index| members.binary_search(index).ok()).collect();
        let picked = self.balancer.pick_for(&self.endpoints, &tried, key, now, rng)?;
        members.get(picked).copied()
    }
}

impl Selection {
    /// Selects those of `endpoints` that have all of `tags`, and not all tags of one of `without`. `seed` is the one of [`Balancer::new`].
    pub fn new(
        params: &ClusterParams,
        (tags, without): (Tags, Vec<Tags>),
        endpoints: &[Arc<Endpoint>],
        seed: u64,
    ) -> Self {
        let locality_of = |endpoint: &Arc<Endpoint>| {
            let zone = endpoint.tags.zone().filter(|_| params.zones.groups_by_zone());
            (endpoint.priority, zone.map(Box::<str>::from))
        };
        let mut chosen: Vec<usize> =
            (0..endpoints.len()).filter(|&index| is_selected(&endpoints[index], &tags, &without)).collect();
        let members = chosen.len();
        chosen.sort_by_cached_key(|&index| (locality_of(&endpoints[index]), index));
        let group = |indices: &[usize]| {
            let group_endpoints: Vec<Arc<Endpoint>> =
                indices.iter().map(|&index| Arc::clone(&endpoints[index])).collect();
            let (priority, zone) = group_endpoints.first().map(locality_of).unwrap_or_default();
            let balancer = Balancer::new(&params.balance, &group_endpoints, seed);
            let has_all = !group_endpoints.is_empty() && group_endpoints.len() == endpoints.len();
            let members = (!has_all).then(|| indices.to_vec());
            Group { priority, zone, members, endpoints: group_endpoints, balancer, share: AtomicU32::new(0) }
        };
        let same_locality =
            |&one: &usize, &other: &usize| locality_of(&endpoints[one]) == locality_of(&endpoints[other]);
        let mut groups: Vec<Group> = chosen.chunk_by(same_locality).map(group).collect();
        if groups.is_empty() {
            groups.push(group(&[]));
        }
        groups.shrink_to_fit();
        Self { tags, without, groups, members }
    }

    /// Whether `endpoint` is among its endpoints.
    pub(super) fn contains(&self, endpoint: &Endpoint) -> bool {
        is_selected(endpoint, &self.tags, &self.without)
    }

    /// Whether `other` selects by the same tags.
    pub(super) fn is_like(&self, other: &Self) -> bool {
        self.tags == other.tags && self.without == other.without
    }

    /// Number of endpoints.
    pub fn len(&self) -> usize {
        self.members
    }

    /// Whether no endpoint matches.
    pub fn is_empty(&self) -> bool {
        self.members == 0
    }

    /// Its groups, sorted by priority and zone.
    pub fn groups(&self) -> &[Group] {
        &self.groups
    }

    /// Share of the traffic that goes to lower priorities than the first, 0 to 1.
    pub fn failover(&self) -> f64 {
        let first = self.groups.first().map_or(0, |group| group.priority);
        // Not `sum`, which gives -0 without terms.
        self.groups.iter().filter(|group| group.priority > first).fold(0.0, |sum, group| sum + group.share())
    }

    /// All its endpoints.
    pub fn endpoints(&self) -> impl Iterator<Item = &Arc<Endpoint>> {
        self.groups.iter().flat_map(|group| &group.endpoints)
    }

    /// Index, among all endpoints of the service, of the one for the next attempt: eligible and not in `tried`.
    ///
    /// The group is chosen by its share of the traffic, randomly or by `key`. A key stays in its group as long as the
    /// shares do not change. If the group has no eligible endpoint, the others follow, first those with a share. Takes
    /// no lock and does not allocate.
    pub(super) fn pick(
        &self,
        tried: &[usize],
        key: (Option<u64>, Length),
        now: Mono,
        rng: &mut fastrand::Rng,
    ) -> Option<usize> {
        if let [only] = self.groups.as_slice() {
            return only.pick(tried, key, now, rng);
        }
        let draw = match key.0 {
            // The balancer of the group uses the same key, so the choice of the group uses other bits of it.
            Some(key) => scale_to_share(key.wrapping_mul(0x9e37_79b9_7f4a_7c15)),
            None => rng.u32(0..TOTAL_SHARE),
        };
        let first = self.group_for(draw);
        if let Some(picked) = self.groups[first].pick(tried, key, now, rng) {
            return Some(picked);
        }
        let others = |with_share: bool| {
            let has_share = move |group: &Group| (group.share.load(Relaxed) > 0) == with_share;
            let others = self.groups.iter().enumerate().filter(move |(index, _)| *index != first);
            others.map(|(_, group)| group).filter(move |group| has_share(group))
        };
        others(true).chain(others(false)).find_map(|group| group.pick(tried, key, now, rng))
    }

    /// Index of the group for the number `draw`, which is below [`TOTAL_SHARE`].
    fn group_for(&self, draw: u32) -> usize {
        let mut remaining = draw;
        let mut last = 0;
        for (index, group) in self.groups.iter().enumerate() {
            let share = group.share.load(Relaxed);
            if remaining < share {
                return index;
            }
            remaining -= share;
            if share > 0 {
                // The last group with a share gets the rounding remainder.
                last = index;
            }
        }
        last
    }

    /// Divides the traffic by the state of the endpoints at `now`. Returns which priorities are in panic mode.
    pub(super) fn update_shares(
        &self,
        params: &ClusterParams,
        local_zone: Option<&str>,
        panic_threshold: u8,
        now: Mono,
    ) -> u16 {
        let states = self.groups.iter().map(|group| {
            let count = |predicate: &dyn Fn(&Endpoint) -> bool| {
                let matching = group.endpoints.iter().filter(|endpoint| predicate(endpoint));
                u32::try_from(matching.count()).unwrap_or(u32::MAX)
            };
            GroupState {
                priority: group.priority,
                zone: group.zone.as_deref(),
                // A new endpoint has not failed, so it sends no traffic to other priorities or zones.
                total: count(&|one| !one.live.awaits_check()),
                usable: count(&Endpoint::is_usable),
                // Endpoints that are due for a probe count as available; otherwise no request would ever probe them.
                available: count(&|one| one.is_usable() && one.circuit(now) != Circuit::Open),
            }
        });
        let states: Vec<GroupState<'_>> = states.collect();
        let LoadSplit { shares, panic } =
            locality::split_load(&states, &params.zones, local_zone, panic_threshold);
        self.groups.iter().zip(shares).for_each(|(group, share)| group.share.store(share, Relaxed));
        panic
    }
}

fn is_selected(endpoint: &Endpoint, tags: &Tags, without: &[Tags]) -> bool {
    endpoint.tags.contains_all(tags) && !without.iter().any(|tags| endpoint.tags.contains_all(tags))
}

/// Maps `key` to a number below [`TOTAL_SHARE`].
const fn scale_to_share(key: u64) -> u32 {
    (((key >> 32) * TOTAL_SHARE as u64) >> 32) as u32
}
