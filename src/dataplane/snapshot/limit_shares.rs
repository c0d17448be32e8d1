//! The buckets of a rate limit with the scope `mesh`: workers take tokens, and the crate `rate_limits` collects their
//! usage, sets their shares and removes them.

use std::{
    collections::{HashMap, hash_map::Entry},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
};

use outrigger_policy::limit::{Grant, LimitResult, RateLimitParams, Share, ShareBucket, Usage};
use outrigger_types::Mono;

/// Buckets by key, at most `max_keys` and the common one.
#[derive(Debug)]
pub struct ShareTable {
    /// Clients can compute the keys, so these maps hash them again with a secret.
    shards: [Mutex<Shard>; SHARDS],
    keys: AtomicUsize,
    share: Mutex<Share>,
    is_cut_off: AtomicBool,
}

type Shard = HashMap<u64, ShareBucket>;

impl Default for ShareTable {
    fn default() -> Self {
        let shards = std::array::from_fn(|_| Mutex::default());
        Self {
            shards,
            keys: AtomicUsize::new(0),
            share: Mutex::new(Share::equal(1)),
            is_cut_off: AtomicBool::new(false),
        }
    }
}

impl ShareTable {
    /// The key of all requests of a limit without a key, and of those whose key finds no room.
    pub const COMMON_KEY: u64 = 0;

    /// Takes a token. Also returns whether the key has a bucket of its own.
    pub fn check(&self, key: u64, params: &RateLimitParams, now: Mono) -> (LimitResult, bool) {
        let own = self.bucket(&mut self.shard(key), key, params).map(|bucket| bucket.check(now));
        own.map_or_else(|| (self.check(Self::COMMON_KEY, params, now).0, false), |result| (result, true))
    }

    /// The share of the bucket that decides about `key`.
    pub fn share_of(&self, key: u64) -> Share {
        let find = |key| self.shard(key).get(&key).map(ShareBucket::share);
        find(key).or_else(|| find(Self::COMMON_KEY)).unwrap_or_else(|| self.share())
    }

    /// The share of the busiest key.
    pub fn share(&self) -> Share {
        *lock(&self.share)
    }

    /// Whether the shares stand still, because this instance hears no majority of the instances.
    pub fn is_cut_off(&self) -> bool {
        self.is_cut_off.load(Relaxed)
    }

    /// See [`Self::is_cut_off`].
    pub fn set_cut_off(&self, is_cut_off: bool) {
        self.is_cut_off.store(is_cut_off, Relaxed);
    }

    /// Number of keys, without the common one.
    pub fn keys(&self) -> usize {
        self.keys.load(Relaxed)
    }

    /// Returns the requests of each key since the last call. Linear in the number of keys: not for the data plane.
    pub fn take_usage(&self) -> Vec<(u64, Usage)> {
        let mut usage = Vec::new();
        for shard in &self.shards {
            let mut shard = lock(shard);
            if shard.len() < shard.capacity() / 8 {
                shard.shrink_to_fit();
            }
            let used = shard.iter_mut().filter(|(_, bucket)| bucket.is_used());
            usage.extend(used.map(|(key, bucket)| (*key, bucket.take_usage())));
        }
        usage
    }

    /// Applies `grants`, where `None` removes a bucket that had no further request. `share` is that of the busiest key.
    pub fn apply(&self, params: &RateLimitParams, share: Share, grants: &[(u64, Option<Grant>)], now: Mono) {
        *lock(&self.share) = share;
        for (key, grant) in grants {
            let mut shard = self.shard(*key);
            if let Some(grant) = grant {
                if let Some(bucket) = self.bucket(&mut shard, *key, params) {
                    bucket.apply(params, grant, now);
                }
            } else if shard.get(key).is_some_and(|bucket| !bucket.is_used()) {
                shard.remove(key);
                self.keys.fetch_sub(usize::from(*key != Self::COMMON_KEY), Relaxed);
            }
        }
    }

    /// The bucket of `key`, which is created if there is room. There always is for the common key.
    fn bucket<'s>(
        &self,
        shard: &'s mut Shard,
        key: u64,
        params: &RateLimitParams,
    ) -> Option<&'s mut ShareBucket> {
        let vacant = match shard.entry(key) {
            Entry::Occupied(bucket) => return Some(bucket.into_mut()),
            Entry::Vacant(vacant) => vacant,
        };
        if key != Self::COMMON_KEY {
            let increment = |keys: usize| (keys < params.max_keys as usize).then_some(keys + 1);
            self.keys.try_update(Relaxed, Relaxed, increment).ok()?;
        }
        Some(vacant.insert(ShareBucket::new(params, Share::equal(self.share().instances))))
    }

    fn shard(&self, key: u64) -> MutexGuard<'_, Shard> {
        lock(&self.shards[key as usize % SHARDS])
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A request waits for at most one shard to be scanned.
const SHARDS: usize = 64;
