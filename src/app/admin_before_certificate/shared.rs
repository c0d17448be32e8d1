//! The answers about shared configuration while there is no certificate.

use super::WaitingBackend;
use bytes::Bytes;
use http::StatusCode;
use outrigger_admin::SharedBackend;
use outrigger_admin::{Backend, Check, Problem, ReloadMode, ReportFuture, SidecarsQuery};
use outrigger_api::API;
use outrigger_config::{self as config};
use outrigger_membership::KeyringCommand;
use outrigger_process::state::ProcessState;
use outrigger_rt::clock;
use outrigger_store::Store;
use outrigger_store_core::key::Revision;
use outrigger_telemetry::{log::LogHandle, metrics::Registry};
use outrigger_types::{Live, RecordKind, Secret, UnknownNames};
use serde_json::{Value, json};
use std::{collections::HashSet, sync::Arc};
use tokio::sync::watch;

impl SharedBackend for WaitingBackend {
    fn routes(&self) -> Value {
        json!({ "apiVersion": API, "kind": "RouteList", "items": [] })
    }

    fn intentions(&self) -> Value {
        json!({ "apiVersion": API, "kind": "IntentionList", "items": [] })
    }

    fn evaluate_request(self: Arc<Self>, _: Bytes, _: Option<Secret>) -> ReportFuture {
        Box::pin(async move { Err(self.unavailable()) })
    }

    fn policies(&self) -> Value {
        json!({ "apiVersion": API, "kind": "PolicyList", "items": [] })
    }

    fn rate_limits(&self) -> Value {
        json!({ "apiVersion": API, "kind": "RateLimitList", "items": [] })
    }

    fn check_shared(self: Arc<Self>, _: RecordKind, _: String, _: Bytes, _: UnknownNames) -> ReportFuture {
        Box::pin(async move { Err(self.unavailable()) })
    }

    fn check_all_shared(self: Arc<Self>, _: Vec<(String, Bytes)>, _: HashSet<String>) -> ReportFuture {
        Box::pin(async move { Err(self.unavailable()) })
    }

    fn vote(self: Arc<Self>, _: Vec<(String, Bytes)>, _: HashSet<String>) -> ReportFuture {
        Box::pin(async move { Err(self.unavailable()) })
    }

    fn is_equivalent(&self, _: &str, one: &Bytes, other: &Bytes) -> bool {
        one == other
    }

    fn sidecars(self: Arc<Self>, _: SidecarsQuery) -> ReportFuture {
        Box::pin(async move { Err(self.unavailable()) })
    }

    fn canary_progress(self: Arc<Self>) -> ReportFuture {
        Box::pin(async move { Err(self.unavailable()) })
    }

    fn request_stats(self: Arc<Self>) -> ReportFuture {
        Box::pin(async move { Err(self.unavailable()) })
    }
}
