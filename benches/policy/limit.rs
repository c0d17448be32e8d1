//! Rate limits: a check with 100 000 active keys, and memory with ten million different keys.

use std::{hint::black_box, num::NonZeroU32, sync::Arc, time::Duration};

use criterion::{BenchmarkGroup, Criterion, measurement::WallTime};
use outrigger::{
    policy::limit::{KeyHasher, KeySource, LimitKey, LimitScope, Period, Rate, RateLimitParams},
    snapshot::RateLimiter,
    telemetry::metrics::{RateLimitMetrics, Registry},
    types::Mono,
};

const LIVE: u64 = 100_000;

fn limiter(burst: u32) -> RateLimiter {
    let params = RateLimitParams {
        name: "bench".into(),
        rate: Rate { count: NonZeroU32::MIN, per: Period::Second },
        burst: NonZeroU32::new(burst).unwrap_or(NonZeroU32::MIN),
        key: LimitKey::SourceAddress,
        scope: LimitScope::Instance,
        shadow: false,
        max_keys: 100_000,
    };
    let metrics = RateLimitMetrics::resolve(&Registry::new(100, 1), "bench");
    RateLimiter::new(params, Arc::default(), KeyHasher::new(1), metrics)
}

/// Keys with the distribution of hashes.
fn key(number: u64) -> u64 {
    number.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

pub(super) fn check(criterion: &mut Criterion) {
    let limiter = limiter(1000);
    let mut now = Mono::from_nanos(1_000_000_000);
    for number in 0..LIVE {
        let _ = limiter.check_key(key(number), now);
    }
    let mut rng = fastrand::Rng::with_seed(1);
    let mut group = criterion.benchmark_group("rate_limit");
    group.bench_function("check_among_100k_keys", |bencher| {
        bencher.iter(|| {
            now = now.after(Duration::from_nanos(100));
            limiter.check_key(black_box(key(rng.u64(0..LIVE))), now)
        });
    });
    // The shared bucket: every key is new, and the table is full.
    group.bench_function("check_of_new_keys_when_full", |bencher| {
        bencher.iter(|| {
            now = now.after(Duration::from_nanos(100));
            limiter.check_key(black_box(key(rng.u64(LIVE..))), now)
        });
    });
    by_address(&mut group);
    group.finish();
    ten_million();
}

/// Includes hashing the client address, as for a request.
fn by_address(group: &mut BenchmarkGroup<'_, WallTime>) {
    let limiter = limiter(1000);
    let mut now = Mono::from_nanos(1_000_000_000);
    let headers = http::HeaderMap::new();
    let source = |number: u32| std::net::IpAddr::from(number.to_be_bytes());
    for number in 0..LIVE as u32 {
        let _ = limiter.check(KeySource { headers: &headers, address: source(number), caller: None }, now);
    }
    let mut rng = fastrand::Rng::with_seed(1);
    group.bench_function("check_by_address_among_100k_keys", |bencher| {
        bencher.iter(|| {
            now = now.after(Duration::from_nanos(100));
            limiter.check(
                KeySource {
                    headers: black_box(&headers),
                    address: source(rng.u32(0..LIVE as u32)),
                    caller: None,
                },
                now,
            )
        });
    });
}

/// Returns the resident memory of this process in bytes, if the kernel provides it.
fn resident() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap_or_default();
    line.trim().trim_end_matches("kB").trim().parse::<u64>().unwrap_or_default() * 1024
}

/// Checks the memory limit instead of measuring.
#[expect(clippy::print_stdout, reason = "a bench reports there")]
fn ten_million() {
    // A token comes back after a second, and the new keys take a tenth of that, so the first buckets stay empty.
    let limiter = limiter(1);
    let mut now = Mono::from_nanos(1_000_000_000);
    for number in 0..LIVE {
        assert!(limiter.check_key(key(number), now).is_ok());
    }
    let full = resident();
    for number in LIVE..LIVE + 10_000_000 {
        now = now.after(Duration::from_nanos(10));
        let _ = limiter.check_key(key(number), now);
        assert!(limiter.keys() <= 100_000);
    }
    let grown = resident().saturating_sub(full);
    println!(
        "ten million keys after the first {LIVE}: {} keys kept, memory grew by {grown} bytes",
        limiter.keys()
    );
    assert!(grown < 1024 * 1024, "{grown} bytes more");
    for number in 0..LIVE {
        assert!(limiter.check_key(key(number), now).is_err(), "a live key keeps its own bucket");
    }
}
