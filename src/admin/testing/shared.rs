//! The answers of the fake backend about shared configuration.

use super::*;
use bytes::Bytes;
use std::collections::HashSet;

impl SharedBackend for Fake {
    fn routes(&self) -> Value {
        json!([{ "name": "shop/all" }])
    }

    fn intentions(&self) -> Value {
        json!({ "items": [] })
    }

    fn evaluate_request(self: Arc<Self>, asked: Bytes, token: Option<Secret>) -> ReportFuture {
        Box::pin(async move { Ok(json!({ "asked": asked.len(), "token": token.is_some() })) })
    }

    fn policies(&self) -> Value {
        json!({ "items": [] })
    }

    fn rate_limits(&self) -> Value {
        json!({ "items": [] })
    }

    fn check_shared(
        self: Arc<Self>,
        kind: RecordKind,
        _: String,
        text: Bytes,
        unknown: UnknownNames,
    ) -> ReportFuture {
        Box::pin(async move {
            if text == "nobody" {
                return match unknown {
                    UnknownNames::Refused => {
                        Err(Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "nobody is called so")
                            .with("findings", json!({ "errors": 1 })))
                    }
                    UnknownNames::Accepted => Ok(json!({ "warnings": "nobody is called so" })),
                };
            }
            if text == "wrong" {
                let problem = Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "wrong");
                return Err(problem.with("findings", json!({ "errors": 1 })));
            }
            Ok(json!({ "warnings": (kind == RecordKind::Intention).then_some("beware") }))
        })
    }

    fn check_all_shared(
        self: Arc<Self>,
        entries: Vec<(String, Bytes)>,
        changed: HashSet<String>,
    ) -> ReportFuture {
        Box::pin(async move {
            let is_wrong = |(key, text): &(String, Bytes)| changed.contains(key) && text == "wrong";
            match entries.iter().any(is_wrong) {
                true => Err(Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "wrong")
                    .with("findings", json!({ "errors": 1 }))),
                false => Ok(Value::Null),
            }
        })
    }

    fn vote(self: Arc<Self>, entries: Vec<(String, Bytes)>, changed: HashSet<String>) -> ReportFuture {
        let is_refused =
            |(key, text): &(String, Bytes)| changed.contains(key) && text.starts_with(b"refused");
        let vote = if entries.iter().any(is_refused) { "no" } else { "yes" };
        Box::pin(async move {
            Ok(json!({ "votes": [{ "node": "other", "vote": vote, "reason": "it does not fit" }] }))
        })
    }

    fn is_equivalent(&self, _: &str, one: &Bytes, other: &Bytes) -> bool {
        one.trim_ascii() == other.trim_ascii()
    }

    fn sidecars(self: Arc<Self>, asked: SidecarsQuery) -> ReportFuture {
        Box::pin(async move {
            Ok(
                json!({ "key": asked.key, "revision": asked.revision, "wait_ms": asked.wait.as_millis() as u64 }),
            )
        })
    }

    fn canary_progress(self: Arc<Self>) -> ReportFuture {
        Box::pin(async { Ok(json!({})) })
    }

    fn request_stats(self: Arc<Self>) -> ReportFuture {
        Box::pin(async { Ok(json!({})) })
    }
}
