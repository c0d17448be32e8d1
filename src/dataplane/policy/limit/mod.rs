//! Rate limits: checks whether a request is within the rate, and how long to wait if not. Uses GCRA from the `governor`
//! crate; time is an argument. `keys` stores the state per key and limits the number of keys; `snapshot` has the lock
//! around it.

mod keys;
mod share;
#[cfg(test)]
mod tests;

use std::{
    cell::Cell,
    hash::{DefaultHasher, Hasher},
    net::IpAddr,
    num::NonZeroU32,
    sync::Arc,
    time::Duration,
};

use governor::{
    Quota, RateLimiter, clock::Clock, middleware::StateInformationMiddleware, nanos::Nanos, state::StateStore,
};
use http::{HeaderMap, HeaderName};

use outrigger_types::{Mono, SpiffeId};

pub use keys::KeyTable;
pub use share::{Grant, Share, ShareBucket, UNDIVIDED_BURST, Usage};

/// A rate limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RateLimitParams {
    /// Unique name per direction; a metric label.
    pub name: Arc<str>,
    /// Refill rate of the tokens.
    pub rate: Rate,
    /// Maximum requests at once after a pause.
    pub burst: NonZeroU32,
    /// Which requests share a bucket.
    pub key: LimitKey,
    /// Whose requests count together.
    pub scope: LimitScope,
    /// Shadow mode: requests over the limit are counted, not rejected.
    pub shadow: bool,
    /// Maximum number of tracked keys.
    pub max_keys: u32,
}

/// Where a rate limit holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LimitScope {
    /// At each instance.
    Instance,
    /// For all instances of this sidecar's service together.
    Mesh,
}

/// Requests per unit of time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    /// Number of requests.
    pub count: NonZeroU32,
    /// Unit of time.
    pub per: Period,
}

impl Rate {
    /// Returns the requests per second.
    pub fn per_second(self) -> f64 {
        f64::from(self.count.get()) / self.per.duration().as_secs_f64()
    }
}

/// Time unit of a rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Period {
    /// `/s`
    Second,
    /// `/m`
    Minute,
    /// `/h`
    Hour,
}

impl Period {
    /// All units with their configuration values.
    pub const WORDS: [(&'static str, Self); 3] =
        [("s", Self::Second), ("m", Self::Minute), ("h", Self::Hour)];

    /// Returns the length of the unit.
    pub const fn duration(self) -> Duration {
        match self {
            Self::Second => Duration::from_secs(1),
            Self::Minute => Duration::from_secs(60),
            Self::Hour => Duration::from_secs(3600),
        }
    }
}

/// The part of a request that selects its bucket.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum LimitKey {
    /// One bucket for all requests.
    Route,
    /// One bucket per client address. IPv6 addresses are grouped by /64, since a client usually has a whole one.
    SourceAddress,
    /// One bucket per calling service; callers without a certificate share one.
    SourceService,
    /// One bucket per value of this header; requests without it share one.
    Header(HeaderName),
}

/// The parts of a request that a [`LimitKey`] can name.
#[derive(Clone, Copy, Debug)]
pub struct KeySource<'r> {
    /// Its headers.
    pub headers: &'r HeaderMap,
    /// The address of the client.
    pub address: IpAddr,
    /// The identity in the client's certificate.
    pub caller: Option<&'r SpiffeId>,
}

impl LimitKey {
    /// Passes the bytes of the key of a request to `write`.
    #[inline]
    pub fn write(&self, source: KeySource<'_>, mut write: impl FnMut(&[u8])) {
        match self {
            Self::Route => {}
            Self::SourceAddress => match source.address.to_canonical() {
                IpAddr::V4(address) => write(&address.octets()),
                IpAddr::V6(address) => write(&address.octets()[..8]),
            },
            Self::SourceService => {
                write(source.caller.map_or("", |id| id.service().unwrap_or(id.as_str())).as_bytes());
            }
            Self::Header(name) => {
                for value in source.headers.get_all(name) {
                    write(value.as_bytes());
                    write(&[0]);
                }
            }
        }
    }
}

/// Result of a rate limit check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitResult {
    /// The request is within the limit.
    Allowed {
        /// Tokens left.
        remaining: u32,
    },
    /// The request is over the limit.
    Denied {
        /// Time until the next request is allowed; never zero.
        wait: Duration,
    },
}

/// Time at which a bucket is full again, as nanoseconds of [`Mono`]. Once this time has passed, the state can be
/// removed.
pub type FullAt = u64;

impl RateLimitParams {
    /// Takes a token from the bucket with the state `full_at` (`None` for a new one). `full_at` changes only if a token
    /// is available.
    pub fn check(&self, full_at: &mut Option<FullAt>, now: Mono) -> LimitResult {
        take_token(self.interval(), self.burst, full_at, now)
    }

    /// Returns the refill time of one token.
    pub fn interval(&self) -> Duration {
        (self.rate.per.duration() / self.rate.count.get()).max(Duration::from_nanos(1))
    }
}

#[inline]
fn take_token(interval: Duration, burst: NonZeroU32, full_at: &mut Option<FullAt>, now: Mono) -> LimitResult {
    let quota = Quota::with_period(interval).unwrap_or(Quota::per_second(NonZeroU32::MIN)).allow_burst(burst);
    let bucket = Bucket(Cell::new(*full_at));
    let clock = FixedClock(Cell::new(Nanos::new(0)));
    let limiter = RateLimiter::<(), _, _, StateInformationMiddleware>::new(quota, &bucket, &clock);
    let at = Nanos::new(now.as_nanos());
    clock.0.set(at);
    let verdict = match limiter.check_key(&()) {
        Ok(state) => LimitResult::Allowed { remaining: state.remaining_burst_capacity() },
        Err(until) => LimitResult::Denied { wait: until.wait_time_from(at).max(Duration::from_nanos(1)) },
    };
    *full_at = bucket.0.get();
    verdict
}

/// Adapter for governor's state store: holds the one state that was already looked up.
struct Bucket(Cell<Option<FullAt>>);

impl StateStore for &Bucket {
    type Key = ();

    fn measure_and_replace<T, F, E>(&self, (): &(), decide: F) -> Result<T, E>
    where
        F: Fn(Option<Nanos>) -> Result<(T, Nanos), E>,
    {
        let (outcome, next) = decide(self.0.get().map(Nanos::new))?;
        self.0.set(Some(next.as_u64()));
        Ok(outcome)
    }
}

/// Adapter for governor's clock: returns the time that was set. Starts at zero, the origin of [`Mono`].
struct FixedClock(Cell<Nanos>);

impl Clock for &FixedClock {
    type Instant = Nanos;

    fn now(&self) -> Nanos {
        self.0.get()
    }
}

/// Hashes bucket keys into 64 bits. The hash is keyed with a secret, so that a client cannot cause a collision with
/// another client's bucket.
#[derive(Clone, Debug)]
pub struct KeyHasher(DefaultHasher);

impl KeyHasher {
    /// Creates a hasher keyed with `secret`.
    pub fn new(secret: u64) -> Self {
        // SipHash gets the secret first, so its state is unknown to clients from then on.
        let mut hasher = DefaultHasher::new();
        hasher.write_u64(secret);
        hasher.write_u64(secret.rotate_left(32) ^ 0x6f75_7472_6967_6765);
        Self(hasher)
    }

    /// Returns the bucket key of a request.
    pub fn key(&self, key: &LimitKey, source: KeySource<'_>) -> u64 {
        if matches!(key, LimitKey::Route) {
            return 0;
        }
        let mut hasher = self.0.clone();
        key.write(source, |bytes| hasher.write(bytes));
        hasher.finish()
    }
}
