//! The API server of the cluster in which this process runs, by `kube`.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt as _, future::BoxFuture, stream::BoxStream};
use http::{Method, Request, header::CONTENT_TYPE};
use kube::{
    Api, Client, Config,
    api::{ApiResource, DynamicObject},
    runtime::watcher::{self, Event},
};
use serde_json::Value;

use crate::{
    api_server::{Action, ApiError, ApiServer, Kind, Selector, WatchEvent},
    cluster::Cluster,
};
use outrigger_types::error_chain;

/// Why there is no client for the cluster.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The variables or files that Kubernetes gives to a pod are missing.
    #[error("this is no pod, or the token of its ServiceAccount is not mounted: {0}")]
    NoPod(kube::config::InClusterError),
    /// They cannot be used.
    #[error("invalid token or certificate of the cluster: {0}")]
    Client(Box<kube::Error>),
}

/// The cluster of this pod, with the rights of its ServiceAccount. Sends nothing yet. Needs a runtime.
///
/// # Errors
/// See [`ConnectError`].
pub fn in_cluster() -> Result<Cluster, ConnectError> {
    let mut config = Config::incluster().map_err(ConnectError::NoPod)?;
    config.connect_timeout = Some(CONNECT_TIMEOUT);
    config.write_timeout = Some(REQUEST_TIMEOUT);
    // The only deadline of a list, and of the start of a watch.
    config.read_timeout = Some(Duration::from_secs(WATCH_SECONDS.into()) + REQUEST_TIMEOUT);
    // Callers repeat what they still need.
    config.default_retry = false;
    let client = Client::try_from(config).map_err(|error| ConnectError::Client(error.into()))?;
    Ok(Cluster::new(Arc::new(KubeClient(client))))
}

struct KubeClient(Client);

impl ApiServer for KubeClient {
    fn send(&self, path: String, action: Action) -> BoxFuture<'_, Result<Value, ApiError>> {
        let (method, query, content_type, body) = match action {
            Action::Get => (Method::GET, "", "application/json", None),
            Action::Delete => (Method::DELETE, "", "application/json", None),
            Action::Create(body) => (Method::POST, "", "application/json", Some(body)),
            Action::Apply(body) => (
                Method::PATCH,
                "?fieldManager=outrigger&force=true",
                "application/apply-patch+yaml",
                Some(body),
            ),
            Action::Merge(body) => {
                (Method::PATCH, "?fieldManager=outrigger", "application/merge-patch+json", Some(body))
            }
        };
        let request = Request::builder().method(method).uri(path + query).header(CONTENT_TYPE, content_type);
        let request = request.body(body.map(|body| body.to_string().into_bytes()).unwrap_or_default());
        Box::pin(async move {
            let request = request.map_err(|error| unreachable(&error))?;
            // Not `Client::request`, which logs a response that it cannot parse: that of a review has the token.
            let response = tokio::time::timeout(REQUEST_TIMEOUT, self.0.request_text(request)).await;
            let text = response.map_err(|error| unreachable(&error))?.map_err(api_error)?;
            serde_json::from_str(&text).map_err(|error| unreachable(&error))
        })
    }

    fn watch(&self, kind: Kind) -> BoxStream<'static, Result<WatchEvent, ApiError>> {
        let (group, version) = kind.api_version.split_once('/').unwrap_or(("", kind.api_version));
        let resource = ApiResource {
            group: group.to_owned(),
            version: version.to_owned(),
            api_version: kind.api_version.to_owned(),
            kind: kind.name.to_owned(),
            plural: kind.plural.to_owned(),
        };
        let config = watcher::Config::default().timeout(WATCH_SECONDS).page_size(PAGE_SIZE);
        let config = match kind.selector {
            Selector::All => config,
            Selector::Labels(labels) | Selector::OwnNamespace(labels) => config.labels(labels),
            Selector::Name(name) => config.fields(&format!("metadata.name={name}")),
        };
        let api = match kind.selector {
            Selector::OwnNamespace(_) => Api::default_namespaced_with(self.0.clone(), &resource),
            Selector::All | Selector::Labels(_) | Selector::Name(_) => {
                Api::all_with(self.0.clone(), &resource)
            }
        };
        let events = watcher::watcher::<DynamicObject>(api, config);
        events.filter_map(move |event| std::future::ready(convert(event, kind))).boxed()
    }
}

fn convert(event: watcher::Result<Event<DynamicObject>>, kind: Kind) -> Option<Result<WatchEvent, ApiError>> {
    use watcher::Error::{InitialListFailed, NoResourceVersion, WatchError, WatchFailed, WatchStartFailed};
    Some(match event {
        Ok(Event::Init) => return None,
        Ok(Event::InitApply(object)) => Ok(WatchEvent::Listed(json(object, kind))),
        Ok(Event::InitDone) => Ok(WatchEvent::ListEnded),
        Ok(Event::Apply(object)) => Ok(WatchEvent::Applied(json(object, kind))),
        Ok(Event::Delete(object)) => Ok(WatchEvent::Deleted(json(object, kind))),
        Err(InitialListFailed(error) | WatchStartFailed(error) | WatchFailed(error)) => Err(api_error(error)),
        Err(WatchError(status)) => Err(api_error(kube::Error::Api(status))),
        Err(error @ NoResourceVersion) => Err(unreachable(&error)),
    })
}

fn json(DynamicObject { mut metadata, data, .. }: DynamicObject, kind: Kind) -> Value {
    metadata.managed_fields = None;
    let mut object = if let Value::Object(fields) = data { fields } else { serde_json::Map::new() };
    object.insert("metadata".to_owned(), serde_json::to_value(metadata).unwrap_or_default());
    // The items of a list may lack them.
    object.insert("apiVersion".to_owned(), kind.api_version.into());
    object.insert("kind".to_owned(), kind.name.into());
    object.into()
}

fn api_error(error: kube::Error) -> ApiError {
    match error {
        kube::Error::Api(status) => ApiError::Refused { status: status.code, message: status.message },
        // Each of these errors repeats its cause.
        other => unreachable(std::error::Error::source(&other).unwrap_or(&other)),
    }
}

fn unreachable(error: &dyn std::error::Error) -> ApiError {
    ApiError::Unreachable(error_chain(error))
}

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A watch is renewed this often, at its position. A connection that has died silently is noticed no sooner.
const WATCH_SECONDS: u32 = 30;
/// Whole objects are in memory only for one page.
const PAGE_SIZE: u32 = 100;
