//! Fetches the keys of an issuer of tasks' tokens, by way of its discovery document unless its entry names their URL.

use bytes::Bytes;
use http::StatusCode;
use serde::Deserialize;

use outrigger_client::{
    excerpt,
    key_sets::{self, FetchError},
};
use outrigger_identity::{
    external::Roots,
    jwt::{KeySet, UrlSource},
    tasks::{KeyPlace, TaskIssuer},
};
use outrigger_types::error_chain;

/// OpenID Connect Discovery 1.0 §3.
#[derive(Deserialize)]
struct Document {
    issuer: String,
    jwks_uri: String,
}

/// Each step has a time limit. Cancel-safe.
///
/// # Errors
/// The URL that has failed, and why.
pub(super) async fn fetch(issuer: &TaskIssuer) -> Result<KeySet, String> {
    let url = match &issuer.keys {
        KeyPlace::Direct(url) => url.clone(),
        KeyPlace::Discovery(url) => {
            keys_url(&get(url).await?, &issuer.name, url).map_err(|problem| format!("{url}: {problem}"))?
        }
    };
    KeySet::from_jwks(&get(&url).await?).map_err(|error| format!("{url}: {error}"))
}

async fn get(url: &UrlSource) -> Result<Bytes, String> {
    key_sets::get(url).await.map_err(|error| {
        let is_closed =
            matches!(error, FetchError::Status(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _));
        let remedy = if is_closed { "; the issuer must serve this to anonymous clients" } else { "" };
        format!("{url}: {}{remedy}", error_chain(&error))
    })
}

/// Reads the `document` that `issuer` has at `from`.
fn keys_url(document: &[u8], issuer: &str, from: &UrlSource) -> Result<UrlSource, String> {
    let document: Document = serde_json::from_slice(document)
        .map_err(|_| "it is no JSON with `issuer` and `jwks_uri`".to_owned())?;
    // §4.3.
    if document.issuer != issuer {
        return Err(format!("it is of another issuer, `{}`", excerpt(&document.issuer)));
    }
    let roots = from.tls.as_ref().map_or(Roots::System, |tls| tls.roots.clone());
    // Plain HTTP is valid on loopback, where an issuer elsewhere must not send this server.
    let url = UrlSource::parse(&document.jwks_uri, roots)
        .ok()
        .filter(|url| url.tls.is_some() || from.tls.is_none());
    url.ok_or_else(|| format!("its `jwks_uri` is no https URL: `{}`", excerpt(&document.jwks_uri)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_document_counts_only_for_its_issuer_and_leads_to_no_plain_http() {
        let roots = Roots::Given("the roots".into());
        let from = UrlSource::parse("https://id.example/d", roots.clone()).unwrap();
        let read = |issuer: &str, keys: &str| {
            let document = serde_json::json!({ "issuer": issuer, "jwks_uri": keys }).to_string();
            keys_url(document.as_bytes(), "https://id.example", &from)
        };
        let url = read("https://id.example", "https://10.0.0.1:6443/keys?v=1").unwrap();
        assert_eq!(
            (url.to_string(), url.tls.unwrap().roots),
            ("https://10.0.0.1:6443/keys?v=1".to_owned(), roots)
        );
        assert!(
            read("https://id.example/", "https://id.example/keys").unwrap_err().contains("another issuer")
        );
        for keys in ["http://127.0.0.1:15000/keys", "http://id.example/keys", "/keys"] {
            assert!(read("https://id.example", keys).unwrap_err().contains("no https URL"), "{keys}");
        }
    }
}
