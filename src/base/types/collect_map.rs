//! Collects pairs into an ordered map without the code that `collect` needs for that.

use std::collections::BTreeMap;

/// For iterators of keys and values.
pub trait CollectMap<K: Ord, V>: Iterator<Item = (K, V)> + Sized {
    /// Like `collect`, which has the compiler generate a whole stable sort for each place that calls it. Of equal keys, the last
    /// value stays. Use `collect` for a large map that is kept, because it fills the nodes better.
    fn collect_map(self) -> BTreeMap<K, V> {
        let mut map = BTreeMap::new();
        for (key, value) in self {
            map.insert(key, value);
        }
        map
    }
}

impl<K: Ord, V, I: Iterator<Item = (K, V)>> CollectMap<K, V> for I {}
