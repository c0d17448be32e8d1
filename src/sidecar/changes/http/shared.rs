//! Shared configuration, one entry at a time: reads the requests that write and delete routes, authorization rules,
//! policies and rate limits. `state::entry` carries them out.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, Method, Request, header::IF_MATCH};

use super::state::entry::{self, EntryRequest};
use crate::backend::SharedBackend;
use outrigger_admin::{
    Problem,
    body::{Body, read_body},
    query::{Query, number, parse_flag, percent_decode},
    response::{self, AdminResponse},
};
use outrigger_store::Store;
use outrigger_store_core::key::Key;
use outrigger_types::{RecordKind, decode_text};

/// Writes or deletes the entry in `path`, which is percent-encoded.
pub(super) async fn handle(
    backend: &Arc<dyn SharedBackend>,
    store: &Store,
    kind: RecordKind,
    path: &str,
    request: Request<Body>,
) -> Result<AdminResponse, Problem> {
    let name =
        percent_decode(path).ok_or_else(|| Problem::bad_request("the name is not percent-encoded UTF-8"))?;
    let mut query = Query::parse(request.uri().query())?;
    let from_query = query.take_as("if_revision", "a revision", number)?;
    let mut flag =
        |name| query.take_as(name, "`true`, `false` or empty", parse_flag).map(Option::unwrap_or_default);
    let (is_forced, is_dry_run) = (flag("force")?, flag("dry_run")?);
    let message = query.take("message");
    query.finish()?;
    let if_revision = match (from_query, if_match(request.headers())?) {
        (Some(_), Some(_)) => {
            return Err(Problem::bad_request("`if_revision` and `If-Match` cannot be combined"));
        }
        (from_query, from_header) => from_query.or(from_header),
    };
    let is_delete = *request.method() == Method::DELETE;
    let text = as_utf8(read_body(request).await?);
    let key = Key::new(&format!("{}{name}", kind.prefix())).map_err(Problem::invalid)?;
    let request =
        EntryRequest { key, text: (!is_delete).then_some(text), if_revision, message, is_dry_run, is_forced };
    let (result, outcome) = entry::change(backend, store, &request).await?;
    let response = result.map_or_else(|problem| problem.to_response(), |entry| response::document(&entry));
    Ok(response::with_detail(response, format!("{}: {outcome}", request.key)))
}

/// Converts a text to UTF-8 from the encoding it was saved in.
fn as_utf8(text: Bytes) -> Bytes {
    match decode_text(&text) {
        Ok(decoded) if decoded.as_bytes() != text => Bytes::from(decoded.into_owned()),
        // Errors are reported by the validation.
        _ => text,
    }
}

/// The revision in `If-Match`, with or without quotes (RFC 9110 §13.1.1).
fn if_match(headers: &HeaderMap) -> Result<Option<u64>, Problem> {
    let mut all = headers.get_all(IF_MATCH).iter();
    let Some(first) = all.next() else { return Ok(None) };
    let text = first.to_str().ok().filter(|_| all.next().is_none());
    let bare =
        text.map(|text| text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(text));
    let revision = bare.and_then(number);
    let expected = "`If-Match` must be one revision, such as `If-Match: \"17\"`";
    revision.map(Some).ok_or_else(|| Problem::bad_request(expected))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use outrigger_admin::testing::{Reply, Running, start_with};

    const OWN: &str = "X-Outrigger: 1\r\n";

    async fn put(api: &Running, path: &str, fields: &str, text: &str) -> Reply {
        api.send(&format!("PUT {path}"), &format!("{OWN}{fields}"), text).await
    }

    async fn delete(api: &Running, path: &str) -> Reply {
        api.send(&format!("DELETE {path}"), OWN, "").await
    }

    #[tokio::test]
    async fn an_entry_is_stored_verbatim_under_its_name() {
        let api = start_with(crate::http::fake::register).await;
        let written = put(&api, "/v1/routes/a%2Fcanary", "", "service: api # v2\n").await;
        assert_eq!(written.status, 200, "{}", written.body);
        let (result, found) = (written.json(), api.get("/v1/kv?key=routes/a/canary").await.json());
        assert_eq!((&result["key"], &result["revision"]), (&json!("routes/a/canary"), &found["revision"]));
        assert_eq!(found["value"], "service: api # v2\n");
        let intention = put(&api, "/v1/intentions/web", "", "{}").await.json();
        assert_eq!((&intention["key"], &intention["warnings"]), (&json!("intentions/web"), &json!("beware")));
        assert_eq!(delete(&api, "/v1/routes/a/canary").await.status, 200);
        let not_found = delete(&api, "/v1/routes/a/canary").await;
        assert_eq!(not_found.status, 404);
        assert!(not_found.body.contains("no route `a/canary` in the store"), "{}", not_found.body);
    }

    #[tokio::test]
    async fn an_invalid_entry_is_rejected_before_it_is_written() {
        let api = start_with(crate::http::fake::register).await;
        let refused = put(&api, "/v1/routes/a", "", "wrong").await;
        assert_eq!(refused.status, 422, "{}", refused.body);
        assert_eq!(refused.json()["findings"], json!({ "errors": 1, "records": [] }));
        assert_eq!(api.get("/v1/kv?key=routes/a").await.status, 404);
    }

    #[tokio::test]
    async fn an_entry_with_unknown_names_is_written_only_with_force() {
        let api = start_with(crate::http::fake::register).await;
        assert_eq!(put(&api, "/v1/routes/a", "", "nobody").await.status, 422);
        assert_eq!(put(&api, "/v1/routes/a?force=false", "", "nobody").await.status, 422);
        assert_eq!(put(&api, "/v1/routes/a?force=perhaps", "", "nobody").await.status, 400);
        let written = put(&api, "/v1/routes/a?force&if_revision=0", "", "nobody").await;
        assert_eq!((written.status, &written.json()["warnings"]), (200, &json!("nobody is called so")));
        // A direct write of the key is not rejected, but returns a warning.
        let body = json!({ "key": "routes/a", "value": "nobody" }).to_string();
        assert_eq!(put(&api, "/v1/kv", "", &body).await.json()["warnings"], "nobody is called so");
    }

    #[tokio::test]
    async fn a_write_can_be_conditional_on_the_revision() {
        let api = start_with(crate::http::fake::register).await;
        let first = put(&api, "/v1/routes/a?if_revision=0", "", "1").await;
        assert_eq!(first.status, 200, "{}", first.body);
        let revision = first.json()["revision"].as_u64().unwrap();
        let late = put(&api, "/v1/routes/a", "If-Match: \"0\"\r\n", "2").await;
        assert_eq!((late.status, late.json()["revision"].as_u64()), (409, Some(revision)));
        let from_header = format!("If-Match: \"{revision}\"\r\n");
        assert_eq!(put(&api, "/v1/routes/a", &from_header, "2").await.status, 200);
        assert_eq!(delete(&api, &format!("/v1/routes/a?if_revision={revision}")).await.status, 409);
        for (path, fields) in [
            ("/v1/routes/a?if_revision=x", ""),
            ("/v1/routes/a?if=1", ""),
            ("/v1/routes/a?if_revision=1", "If-Match: 1\r\n"),
            ("/v1/routes/a", "If-Match: *\r\n"),
            ("/v1/routes/a", "If-Match: 1\r\nIf-Match: 2\r\n"),
            ("/v1/routes/%ff", ""),
        ] {
            assert_eq!(put(&api, path, fields, "3").await.status, 400, "{path} {fields}");
        }
        assert_eq!(api.get("/v1/kv?key=routes/a").await.json()["value"], "2");
    }

    #[tokio::test]
    async fn texts_are_stored_as_utf8_however_they_were_saved() {
        let api = start_with(crate::http::fake::register).await;
        let utf16 = |text: &str| text.chars().flat_map(|letter| [letter, '\0']).collect::<String>();
        for (name, text) in [("a", "\u{feff}{\"x\": 1}".to_owned()), ("b", utf16("{\"x\": 1}"))] {
            assert_eq!(put(&api, &format!("/v1/routes/{name}"), "", &text).await.status, 200);
            let stored = api.get(&format!("/v1/kv?key=routes/{name}")).await.json()["value"].take();
            assert_eq!(stored, "{\"x\": 1}");
        }
    }

    #[tokio::test]
    async fn a_write_that_is_not_applied_yet_is_reported_as_pending() {
        let api = start_with(crate::http::fake::register).await;
        let kv = async |key: &str| {
            let text = format!("{{\"key\": \"{key}\", \"value\": \"1\"}}");
            put(&api, "/v1/kv", "", &text).await.json()["pending"].as_str().map(str::to_owned)
        };
        assert_eq!(put(&api, "/v1/routes/a", "", "1").await.json()["pending"], Value::Null);
        assert_eq!(kv("routes/a").await, None);
        api.backend.behind.store(true, std::sync::atomic::Ordering::Relaxed);
        let pending = put(&api, "/v1/routes/a", "", "2").await.json()["pending"].take();
        assert!(pending.as_str().is_some_and(|text| text.contains("still applies revision 0")), "{pending}");
        assert!(kv("routes/a").await.is_some(), "a route written through /v1/kv must also be pending");
        assert_eq!(kv("settings/a").await, None, "a key that the sidecar does not apply must not be pending");
        assert!(delete(&api, "/v1/routes/a").await.body.contains("pending"));
    }

    #[tokio::test]
    async fn without_a_store_writing_a_shared_entry_returns_404() {
        let api = start_with(crate::http::fake::register).await;
        api.backend.alone.store(true, std::sync::atomic::Ordering::Relaxed);
        assert_eq!(put(&api, "/v1/routes/a", "", "1").await.status, 404);
        assert_eq!(api.get("/v1/intentions").await.status, 200);
        assert_eq!(put(&api, "/v1/routes/", "", "1").await.status, 404);
        assert_eq!(api.send("POST /v1/routes/a", OWN, "1").await.status, 405);
    }
}
