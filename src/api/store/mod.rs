//! Keys, leases and servers of the store.
