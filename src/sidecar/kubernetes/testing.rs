//! An API server in memory, for tests.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::{
    StreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::{
    Action, ApiError, ApiServer, Cluster, Kind, WatchEvent,
    objects::{Name, text},
};

type Event = Result<WatchEvent, ApiError>;

/// Its watches ignore selectors, and its requests change nothing.
#[derive(Default)]
pub(crate) struct FakeApi(Mutex<State>);

#[derive(Default)]
struct State {
    objects: BTreeMap<(String, Name), Value>,
    watches: Vec<(&'static str, mpsc::Sender<Event>)>,
    failure: Option<ApiError>,
    /// By a part of the path. Other requests get an empty object.
    responses: BTreeMap<&'static str, Result<Value, ApiError>>,
    writes: Vec<(String, Value)>,
}

impl FakeApi {
    pub(crate) fn cluster(self: &Arc<Self>) -> Cluster {
        Cluster::new(Arc::<Self>::clone(self))
    }

    pub(crate) fn put(&self, object: Value) {
        let (mut state, kind) = (self.0.lock().unwrap(), text(&object["kind"]).to_owned());
        state.notify(&kind, &WatchEvent::Applied(object.clone()));
        state.objects.insert((kind, Name::of(&object)), object);
    }

    pub(crate) fn delete(&self, kind: &str, name: &str) {
        let mut state = self.0.lock().unwrap();
        let object = state.objects.remove(&(kind.to_owned(), Name::of(&object(kind, name, json!({})))));
        state.notify(kind, &WatchEvent::Deleted(object.unwrap()));
    }

    /// Breaks all watches, and lets new ones fail until this is called with `None`.
    pub(crate) fn fail(&self, failure: Option<ApiError>) {
        let mut state = self.0.lock().unwrap();
        if let Some(error) = &failure {
            state.watches.drain(..).for_each(|(_, watch)| drop(watch.try_send(Err(error.clone()))));
        }
        state.failure = failure;
    }

    pub(crate) fn respond(&self, path: &'static str, response: Result<Value, ApiError>) {
        self.0.lock().unwrap().responses.insert(path, response);
    }

    /// Paths and bodies of the successful writes since the last call, once there are `count`.
    pub(crate) async fn writes(&self, count: usize) -> Vec<(String, Value)> {
        eventually(async || self.0.lock().unwrap().writes.len() >= count).await;
        std::mem::take(&mut self.0.lock().unwrap().writes)
    }
}

impl State {
    fn notify(&self, kind: &str, event: &WatchEvent) {
        let watches = self.watches.iter().filter(|(watched, _)| *watched == kind);
        watches.for_each(|(_, watch)| drop(watch.try_send(Ok(event.clone()))));
    }
}

impl ApiServer for FakeApi {
    fn send(&self, path: String, action: Action) -> BoxFuture<'_, Result<Value, ApiError>> {
        let mut state = self.0.lock().unwrap();
        let response = state.responses.iter().find(|(part, _)| path.contains(**part));
        let response = response.map_or_else(|| Ok(json!({})), |(_, response)| response.clone());
        match (&response, action) {
            (Ok(_), Action::Create(body) | Action::Apply(body) | Action::Merge(body)) => {
                state.writes.push((path, body));
            }
            (Ok(_), Action::Delete) => state.writes.push((path, Value::Null)),
            (Ok(_), Action::Get) | (Err(_), _) => {}
        }
        Box::pin(std::future::ready(response))
    }

    fn watch(&self, kind: Kind) -> BoxStream<'static, Event> {
        let mut state = self.0.lock().unwrap();
        if let Some(error) = state.failure.clone() {
            return stream::iter([Err(error)]).boxed();
        }
        let objects = state.objects.iter().filter(|((stored, _), _)| stored == kind.name);
        let listed = objects.map(|(_, object)| WatchEvent::Listed(object.clone()));
        let listed: Vec<Event> = listed.chain([WatchEvent::ListEnded]).map(Ok).collect();
        let (sender, mut changes) = mpsc::channel(1024);
        state.watches.push((kind.name, sender));
        stream::iter(listed).chain(stream::poll_fn(move |context| changes.poll_recv(context))).boxed()
    }
}

/// `fields` as an object with the name `NAMESPACE/NAME`.
pub(crate) fn object(kind: &str, name: &str, mut fields: Value) -> Value {
    let (namespace, name) = name.split_once('/').unwrap();
    fields["kind"] = kind.into();
    fields["metadata"]["namespace"] = namespace.into();
    fields["metadata"]["name"] = name.into();
    fields
}

pub(crate) fn refused(status: u16) -> ApiError {
    ApiError::Refused { status, message: "no".to_owned() }
}

/// Waits for `condition`, on paused time.
pub(crate) async fn eventually(condition: impl AsyncFn() -> bool) {
    for _ in 0..10_000 {
        if condition().await {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("the condition never held");
}
