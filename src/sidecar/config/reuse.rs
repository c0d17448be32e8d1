//! Makes the unchanged routes and services of a new configuration the same objects as in the old one. Everything after
//! that (the diff, the next snapshot) skips them by comparing addresses. Pure.

use std::sync::Arc;

use rustc_hash::FxHashMap;

use super::Config;

impl Config {
    /// Replaces each route and service by the one of `previous`, if both are equal.
    pub fn reuse(&mut self, previous: &Self) {
        reuse(&mut self.directory.routes, &previous.directory.routes, |route| &route.name);
        reuse(&mut self.directory.clusters, &previous.directory.clusters, |cluster| &cluster.name);
        if self.directory.by_name == previous.directory.by_name {
            self.directory.by_name.clone_from(&previous.directory.by_name);
        }
    }
}

fn reuse<T: PartialEq>(items: &mut [Arc<T>], previous: &[Arc<T>], name: fn(&T) -> &str) {
    // Only needed for items that have moved.
    let mut by_name: Option<FxHashMap<&str, &Arc<T>>> = None;
    for (index, item) in items.iter_mut().enumerate() {
        let old = match previous.get(index) {
            Some(old) if Arc::ptr_eq(old, item) => continue,
            Some(old) if name(old) == name(item) => Some(old),
            _ => {
                let all = || previous.iter().map(|old| (name(old), old)).collect();
                by_name.get_or_insert_with(all).get(name(item)).copied()
            }
        };
        if let Some(old) = old.filter(|old| *old == item) {
            *item = Arc::clone(old);
        }
    }
}
