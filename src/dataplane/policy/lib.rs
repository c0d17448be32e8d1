//! Pure decisions: routing, load balancing, health, retries, limits, authorization. Time and randomness are arguments;
//! code here cannot use sockets, tasks, locks or clocks.

pub mod affinity;
pub mod authz;
pub mod balance;
pub mod breaker;
pub mod classify;
pub mod concurrency;
pub mod cors;
pub mod deadline;
pub mod ewma;
pub mod fault;
pub mod health;
pub mod idempotency;
pub mod latency;
pub mod limit;
pub mod locality;
pub mod outlier;
pub mod overload;
pub mod panic_threshold;
pub mod percent;
mod request;
pub mod retry;
pub mod route;
pub mod slow_start;
pub mod traffic;
pub mod usual;
pub mod window;
