//! The entries of release 0.2.0: one for each key of a service, whoever sent it, in JSON.
//!
//! This release reads those that 0.2.0 wrote. Beside each of its own records it writes one as a *marker*, which tells
//! another version of the service that the key has run, even if that version may not read the record.

use bytes::Bytes;
use data_encoding::BASE64;
use serde::{Deserialize, Serialize};

use crate::record::{Answer, Instance, State};

/// An entry of release 0.2.0, or a marker.
#[derive(Debug, Serialize, Deserialize)]
pub struct FlatEntry {
    /// In a marker, the service of the record. The store looks for it at the start of the value.
    pub(crate) service: Option<String>,
    /// SHA-256 of method, target and body, in hex.
    pub(crate) fingerprint: String,
    /// Member ID and generation of the sidecar that runs the request.
    node: u64,
    life: u64,
    state: FlatState,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum FlatState {
    Running,
    Unknown,
    NotKept,
    /// Header values are decoded as Latin-1, which can represent any bytes. The body is in base64.
    Answered {
        status: u16,
        headers: Vec<(String, String)>,
        body: String,
    },
}

impl FlatEntry {
    /// Returns the value of a marker. It never has the response.
    pub(crate) fn marker(service: &str, fingerprint: &str, state: &State) -> Bytes {
        let (Instance { member, generation }, state) = match state {
            State::Running(instance) => (*instance, FlatState::Running),
            State::Unknown => (Instance::default(), FlatState::Unknown),
            State::NotKept(_) | State::Answered(_) => (Instance::default(), FlatState::NotKept),
        };
        let (fingerprint, service) = (fingerprint.to_owned(), Some(service.to_owned()));
        let marker = Self { service, fingerprint, node: member, life: generation, state };
        serde_json::to_vec(&marker).unwrap_or_default().into()
    }

    /// Reads the value of an entry; `None` if it has another format.
    pub fn decode(value: &[u8]) -> Option<Self> {
        serde_json::from_slice(value).ok()
    }

    /// Whether the entry only stands for a record of a later release.
    pub fn is_marker(&self) -> bool {
        self.service.is_some()
    }

    /// Returns the state of the request, as a record would have it.
    pub fn into_state(self) -> State {
        match self.state {
            FlatState::Running => State::Running(Instance { member: self.node, generation: self.life }),
            FlatState::Unknown => State::Unknown,
            FlatState::NotKept => State::NotKept(None),
            FlatState::Answered { status, headers, body } => {
                let field = |(name, value): (String, String)| {
                    let value: Option<Bytes> =
                        value.chars().map(|letter| u8::try_from(letter).ok()).collect();
                    Some((name, value?))
                };
                match (headers.into_iter().map(field).collect(), BASE64.decode(body.as_bytes())) {
                    (Some(headers), Ok(body)) => {
                        State::Answered(Answer { status, headers, body: body.into() })
                    }
                    _ => State::NotKept(Some(status)),
                }
            }
        }
    }
}
