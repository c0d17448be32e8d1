//! Responses of the admin API. Errors are problem documents (RFC 9457). Responses must not be cached.

use bytes::Bytes;
use http::{
    HeaderMap, HeaderValue, Response, StatusCode,
    header::{ACCEPT, ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS},
};
use http_body_util::Full;
use serde_json::Value;

use outrigger_api::{
    Document,
    shared::{EntryConflict, Vote},
    sidecar::{ConditionName, HealthCheck, HealthReport, ProblemDocument, RejectionFindings},
};

/// Outcome of a change, as text for the audit log.
#[derive(Clone, Debug)]
pub struct Detail(pub String);

/// Author of a change as recorded in the store, for the audit log.
#[derive(Clone, Debug)]
pub struct Author(pub String);

/// A response with its whole body.
pub type AdminResponse = Response<Full<Bytes>>;

/// Why a request was rejected or failed.
#[derive(Clone, Debug, PartialEq)]
pub struct Problem {
    status: StatusCode,
    /// Boxed, because most results of the handlers contain a problem.
    document: Box<ProblemDocument>,
}

#[expect(clippy::needless_pass_by_value, reason = "callers pass texts and errors that they no longer need")]
impl Problem {
    /// Creates a problem with the HTTP status `status`; `detail` is a sentence for people.
    pub fn new(status: StatusCode, detail: impl Into<String>) -> Self {
        let document = ProblemDocument {
            problem_type: "about:blank".to_owned(),
            title: status.canonical_reason().unwrap_or("Error").to_owned(),
            status: status.as_u16(),
            detail: detail.into(),
            ..ProblemDocument::default()
        };
        Self { status, document: Box::new(document) }
    }

    /// 400: the request cannot be understood.
    pub fn bad_request(detail: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, detail.to_string())
    }

    /// 404.
    pub fn not_found(detail: impl ToString) -> Self {
        Self::new(StatusCode::NOT_FOUND, detail.to_string())
    }

    /// 409: the request does not fit the current state.
    pub fn conflict(detail: impl ToString) -> Self {
        Self::new(StatusCode::CONFLICT, detail.to_string())
    }

    /// 422: the request contains an invalid value.
    pub fn invalid(detail: impl ToString) -> Self {
        Self::new(StatusCode::UNPROCESSABLE_ENTITY, detail.to_string())
    }

    /// Adds the revision of the conflicting change.
    pub fn with_revision(mut self, revision: u64) -> Self {
        self.document.revision = Some(revision);
        self
    }

    /// Adds where the history starts.
    pub fn with_oldest(mut self, oldest: u64) -> Self {
        self.document.oldest = Some(oldest);
        self
    }

    /// Adds the session for the next request.
    pub fn with_session(mut self, session: String) -> Self {
        self.document.session = Some(session);
        self
    }

    /// Adds the entries that conflict with a change.
    pub fn with_conflicts(mut self, conflicts: Vec<EntryConflict>) -> Self {
        self.document.conflicts = Some(conflicts);
        self
    }

    /// Adds the votes on a rejected change.
    pub fn with_votes(mut self, votes: Vec<Vote>) -> Self {
        self.document.votes = Some(votes);
        self
    }

    /// Adds what is wrong with a configuration.
    pub fn with_findings(mut self, findings: RejectionFindings) -> Self {
        self.document.findings = Some(findings);
        self
    }

    /// The detail text.
    pub fn detail(&self) -> &str {
        &self.document.detail
    }

    /// All that the response says.
    pub fn document(&self) -> &ProblemDocument {
        &self.document
    }

    /// Returns the problem document as a response.
    pub fn to_response(&self) -> AdminResponse {
        let json = self.document.to_json();
        let text = format!("{json}\n");
        with_detail(build_response(self.status, "application/problem+json", text), self.detail().to_owned())
    }
}

/// Adds the outcome of a change for the audit log. Replaces an earlier one.
pub fn with_detail(mut response: AdminResponse, detail: String) -> AdminResponse {
    response.extensions_mut().insert(Detail(detail));
    response
}

/// Describes a change for the audit log: what it was, and its result or why it failed.
pub fn with_outcome(description: &str, result: Result<(AdminResponse, String), Problem>) -> AdminResponse {
    let (response, detail) =
        result.unwrap_or_else(|problem| (problem.to_response(), problem.document.detail));
    with_detail(response, format!("{description}: {detail}"))
}

/// Replies 405 with the allowed methods.
pub fn method_not_allowed(allowed: &'static str) -> AdminResponse {
    let detail = format!("method not allowed; use {allowed}");
    let mut response = Problem::new(StatusCode::METHOD_NOT_ALLOWED, detail).to_response();
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
    response
}

/// A document, with status 200.
pub fn ok(value: &Value) -> AdminResponse {
    json(StatusCode::OK, value)
}

/// A document, with status 200.
pub fn document(document: &impl Document) -> AdminResponse {
    ok(&document.to_json())
}

/// A JSON body.
pub(super) fn json(status: StatusCode, value: &Value) -> AdminResponse {
    // Indented, because many people read it with curl.
    build_response(status, "application/json", format!("{value:#}\n"))
}

/// A problem document that another sidecar has written.
pub(super) fn problem(status: StatusCode, value: &Value) -> AdminResponse {
    build_response(status, "application/problem+json", format!("{value}\n"))
}

/// A response other than JSON, with status 200.
pub fn content(content_type: &'static str, body: impl Into<Bytes>) -> AdminResponse {
    build_response(StatusCode::OK, content_type, body)
}

/// Returns whether a scraper prefers the OpenMetrics text format (RFC 9110 §12.5.1).
pub fn prefers_openmetrics(headers: &HeaderMap) -> bool {
    let accepted = || {
        headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok()).flat_map(|one| one.split(','))
    };
    let quality = |media_type: &str| {
        let ranges = accepted().filter_map(|range| {
            let mut parts = range.split(';').map(str::trim);
            (parts.next()? == media_type).then(|| {
                let quality = parts.find_map(|part| part.strip_prefix("q="));
                quality.map_or(1.0, |quality| quality.parse().unwrap_or(0.0))
            })
        });
        ranges.fold(0.0, f32::max)
    };
    let openmetrics = quality("application/openmetrics-text");
    openmetrics > 0.0 && openmetrics >= quality("text/plain")
}

/// Health: 200 if all checks pass, else 503 with the reasons. `verbose` includes all checks.
pub fn health(checks: Vec<HealthCheck>, verbose: bool) -> AdminResponse {
    health_report(checks, verbose, None)
}

/// Like [`health`], with the current conditions.
pub(super) fn health_report(
    checks: Vec<HealthCheck>,
    verbose: bool,
    conditions: Option<Vec<ConditionName>>,
) -> AdminResponse {
    let reasons: Vec<&str> = checks.iter().filter(|check| !check.ok).map(|check| &*check.detail).collect();
    let ok = reasons.is_empty();
    let reason = (!ok).then(|| reasons.join("; "));
    let report = HealthReport { ok, reason, checks: verbose.then_some(checks), conditions };
    json(if ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, &report.to_json())
}

fn build_response(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> AdminResponse {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    let fields = [
        (CONTENT_TYPE, content_type),
        (CACHE_CONTROL, "no-store"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (CONTENT_SECURITY_POLICY, "default-src 'self'; frame-ancestors 'none'"),
    ];
    response.headers_mut().extend(fields.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scraper_gets_the_format_that_it_ranks_first() {
        for (accept, expected) in [
            (
                "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.3,*/*;q=0.2",
                true,
            ),
            ("text/plain;version=0.0.4;q=0.6,application/openmetrics-text;version=1.0.0;q=0.5", false),
            ("application/openmetrics-text;q=0", false),
            ("application/openmetrics-text", true),
            ("*/*", false),
            ("", false),
        ] {
            let headers = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(accept))]);
            assert_eq!(prefers_openmetrics(&headers), expected, "{accept:?}");
        }
    }
}
