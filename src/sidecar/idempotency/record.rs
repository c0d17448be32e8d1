//! The record of one key of one client, as it is stored. It is binary, because each server keeps all records in memory.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use serde::{Deserialize, Serialize};

use crate::names::Hash;
use outrigger_proxy::StoredResponse;

/// What is known about the first request with a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Hash of method, target and body.
    pub(crate) fingerprint: Hash,
    /// Hash of the credentials that a request needs to get the response.
    pub(crate) proof: Hash,
    /// The calling service; empty if it is unknown.
    pub caller: String,
    /// The host of an outbound request.
    pub host: Option<String>,
    /// The ID of the request in the access log; empty once it has a response.
    pub request_id: String,
    /// When the request arrived, in seconds since 1970.
    pub started: u64,
    /// How far the request has come.
    pub state: State,
}

/// How far a request has got. The order of the variants is part of the format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    /// This sidecar runs it.
    Running(Instance),
    /// It may or may not have run.
    Unknown,
    /// It has run, with this status if that is known.
    NotKept(Option<u16>),
    /// It has run, and this was its response.
    Answered(Answer),
}

/// One life of a sidecar; zeros without a mesh.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    /// Its member ID.
    pub member: u64,
    pub(crate) generation: u64,
}

/// A response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    pub(crate) status: u16,
    pub(crate) headers: Vec<(String, Bytes)>,
    pub(crate) body: Bytes,
}

impl Record {
    /// Returns the value for the store.
    pub fn encode(&self) -> Bytes {
        // Writing to memory does not fail. If it did, the key would count as run.
        postcard::to_vec(&(FORMAT, self)).unwrap_or_default().into()
    }

    /// Reads a value of the store; `None` if it is not a record in this format.
    pub fn decode(value: &[u8]) -> Option<Self> {
        postcard::from_bytes(value.strip_prefix(&[FORMAT])?).ok()
    }
}

impl State {
    /// The status of the response, if it is known.
    pub fn status(&self) -> Option<u16> {
        match self {
            Self::Running(_) | Self::Unknown => None,
            Self::NotKept(status) => *status,
            Self::Answered(answer) => Some(answer.status),
        }
    }
}

impl Instance {
    /// Whether it certainly no longer runs its requests, given the generation that its member is known in and whether
    /// that has ended. What is known may be older than the record.
    pub fn is_gone(self, (generation, has_ended): (u64, bool)) -> bool {
        generation > self.generation || (generation == self.generation && has_ended)
    }
}

impl Answer {
    pub(crate) fn of(response: &StoredResponse) -> Self {
        let headers = response.headers.iter();
        let headers =
            headers.map(|(name, value)| (name.to_string(), Bytes::copy_from_slice(value.as_bytes())));
        Self { status: response.status.as_u16(), headers: headers.collect(), body: response.body.clone() }
    }

    pub(crate) fn into_response(self) -> Option<StoredResponse> {
        let mut headers = HeaderMap::new();
        for (name, value) in self.headers {
            headers
                .try_append(HeaderName::try_from(name).ok()?, HeaderValue::from_bytes(&value).ok()?)
                .ok()?;
        }
        Some(StoredResponse { status: StatusCode::from_u16(self.status).ok()?, headers, body: self.body })
    }
}

/// The first byte of a record.
const FORMAT: u8 = 1;
