//! Seeds of simulations: a few by default, all with `OUTRIGGER_SEEDS=all`, and only one with `OUTRIGGER_SEED=n`.

use std::{
    env,
    panic::{self, AssertUnwindSafe},
};

/// Returns the seeds to run, of a simulation that has `all` of them.
pub fn seeds(all: u64) -> Vec<u64> {
    select(all, env::var("OUTRIGGER_SEED").ok().as_deref(), env::var("OUTRIGGER_SEEDS").ok().as_deref())
}

/// Runs `check` with each of [`seeds`], and prints the seed with which it fails.
pub fn for_each_seed(all: u64, check: impl Fn(u64)) {
    for seed in seeds(all) {
        if let Err(panic) = panic::catch_unwind(AssertUnwindSafe(|| check(seed))) {
            eprintln!("failed with OUTRIGGER_SEED={seed}");
            panic::resume_unwind(panic);
        }
    }
}

fn select(all: u64, seed: Option<&str>, extent: Option<&str>) -> Vec<u64> {
    let extent = extent.unwrap_or_default();
    assert!(matches!(extent, "" | "all"), "OUTRIGGER_SEEDS must be `all` or unset, not `{extent}`");
    match seed.filter(|seed| !seed.is_empty()) {
        Some(seed) => vec![seed.parse().expect("OUTRIGGER_SEED must be a number")],
        None if extent == "all" => (0..all).collect(),
        None => (0..all.min(DEFAULT_COUNT)).collect(),
    }
}

/// Enough for each size of mesh that the simulations derive from a seed.
const DEFAULT_COUNT: u64 = 12;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_seed_overrides_all_and_the_default_is_twelve() {
        assert_eq!(select(200, None, None).len(), 12);
        assert_eq!(select(10, None, None).len(), 10);
        assert_eq!(select(200, None, Some("all")).len(), 200);
        assert_eq!(select(200, Some("777"), Some("all")), [777]);
    }

    #[test]
    #[should_panic(expected = "OUTRIGGER_SEEDS must be")]
    fn a_misspelled_extent_does_not_run_fewer_seeds() {
        select(200, None, Some("al"));
    }
}
