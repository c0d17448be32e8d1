//! Audit log: one line for each change through the admin API, with client, change and outcome. Reads are not logged.
//! The lines have the target `outrigger::audit`, which no log level disables.

use http::{Method, Request};

use super::{
    caller::Caller,
    endpoints::{KEYRING, KV},
    response::{AdminResponse, Author, Detail},
};
use outrigger_telemetry::{log::AUDIT, metrics::AdminResult, truncate_str};

/// Most bytes of a target or a detail in a line.
const MAX_FIELD_LEN: usize = 256;

/// A change in progress. If it is dropped before its end (the client disconnected), the outcome is logged as unknown.
pub(super) struct Audit {
    who: String,
    method: Method,
    what: String,
    /// The author, once the client is authenticated.
    pub(super) author: Option<String>,
    ended: bool,
}

impl Audit {
    pub(super) fn begin<B>(caller: &Caller, request: &Request<B>) -> Self {
        let target = match request.uri().path() {
            // A key does not belong into the query. If a client sends one there, keep it out of the log.
            KEYRING => KEYRING,
            // The same holds for values. The query of a DELETE names the key and has no value.
            KV if *request.method() != Method::DELETE => KV,
            _ => request.uri().path_and_query().map_or("", |target| target.as_str()),
        };
        Self {
            who: caller.to_string(),
            method: request.method().clone(),
            what: truncate_str(target, MAX_FIELD_LEN).to_owned(),
            author: None,
            ended: false,
        }
    }

    /// Logs the outcome.
    pub(super) fn end(mut self, response: &AdminResponse, result: AdminResult) {
        self.ended = true;
        let detail =
            response.extensions().get::<Detail>().map_or("", |detail| truncate_str(&detail.0, MAX_FIELD_LEN));
        let author =
            response.extensions().get::<Author>().map(|author| author.0.as_str()).or(self.author.as_deref());
        let (who, method, what) = (&self.who, &self.method, &self.what);
        let (outcome, status) = (result.as_str(), response.status().as_u16());
        if result == AdminResult::Ok {
            tracing::info!(target: AUDIT, who, author, %method, what, outcome, status, detail, "change through the admin API");
        } else {
            tracing::warn!(target: AUDIT, who, author, %method, what, outcome, status, detail, "change through the admin API");
        }
    }
}

impl Drop for Audit {
    fn drop(&mut self) {
        if !self.ended {
            let (who, method, what) = (&self.who, &self.method, &self.what);
            let detail = "the client disconnected; the change continues";
            tracing::warn!(target: AUDIT, who, author = self.author.as_deref(), %method, what, outcome = "unknown", detail, "change through the admin API");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_texts_are_cut_at_a_whole_character() {
        assert_eq!(truncate_str("short", MAX_FIELD_LEN), "short");
        assert_eq!(truncate_str(&"é".repeat(200), MAX_FIELD_LEN).len(), 256);
        assert_eq!(truncate_str(&format!("x{}", "é".repeat(200)), MAX_FIELD_LEN).len(), 255);
    }
}
