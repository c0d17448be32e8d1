//! One HTTP request, from its head to the end of its response. `handle` has the phases in order, and each has a module:
//! `clean`, `route`, `admit`, `forward`, `send`, `respond` and `record`.

mod admit;
mod clean;
mod client_request;
pub mod dry_run;
mod forward;
pub(super) mod handle;
pub(super) mod record;
pub(super) mod respond;
pub(super) mod route;
mod send;
mod waiting;
