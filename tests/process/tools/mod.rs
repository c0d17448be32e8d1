//! Commands whose work happens outside of a sidecar: checks, files of the CA, `apply`, `inject` and the demo.

mod advice;
pub(crate) mod apply_files;
mod apply_watch;
mod ca;
mod check;
mod demo;
mod dry_runs;
mod inject;
mod secrets;
mod waiting_to_join;
