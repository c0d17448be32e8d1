//! The operators: `/v1/operators`. Their tokens are in no request and no response.

use serde::{Deserialize, Serialize};

use crate::Document;

/// The operators that a sidecar knows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct OperatorList {
    /// One item for each key, also for those that are ended or have expired.
    pub items: Vec<OperatorItem>,
    /// The name of the operator who asks, if one does.
    pub own: Option<String>,
    /// The service of the sidecar.
    pub service: String,
}

impl Document for OperatorList {
    const KIND: Option<&'static str> = Some("OperatorList");
}

/// An operator.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct OperatorItem {
    /// Its name; `initial` for the key in `admin.operator_token`.
    pub name: String,
    /// `admin` or `reader`.
    pub role: String,
    /// `active`, `expired` or `ended`.
    pub state: String,
    /// The public key of its token.
    pub key: String,
    /// When it expires, in RFC 3339.
    pub expires_at: Option<String>,
    /// When it was ended, in RFC 3339.
    pub ended_at: Option<String>,
}

/// Request to add or to end an operator.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum OperatorChange {
    /// Add this operator.
    Add(NewOperator),
    /// End all keys with this name.
    End(String),
}

/// An operator to add.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NewOperator {
    /// Its name.
    pub name: String,
    /// `admin` or `reader`.
    pub role: String,
    /// The public key of its token.
    pub key: String,
    /// When it expires, in RFC 3339. Default: never.
    #[serde(default)]
    pub expires_at: Option<String>,
    /// In place of an operator's credential: the signature of a root certificate's key, which `outrigger operators add`
    /// makes on a server.
    #[serde(default)]
    pub root_signature: Option<String>,
}

impl NewOperator {
    /// What [`Self::root_signature`] signs. It is not DER, so no such signature is also one of a certificate.
    pub fn signed_bytes(&self) -> Vec<u8> {
        let Self { name, role, key, expires_at, .. } = self;
        format!("outrigger new operator 1\n{}", serde_json::json!([name, role, key, expires_at])).into_bytes()
    }
}

/// Where a change of the operators is in force. It stays, and reaches the other sidecars later.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct OperatorReport {
    /// Names of the sidecars that enforce it.
    pub done: Vec<String>,
    /// The sidecars that run, or may run, and do not enforce it.
    pub failed: Vec<OperatorFailure>,
    /// Names of the members that have left. They learn of it when they return.
    pub missed: Vec<String>,
    /// Names of the sidecars of release 0.5 or earlier. They accept the token of `initial`, also after its end, and no other.
    pub older: Vec<String>,
}

impl Document for OperatorReport {
    const KIND: Option<&'static str> = Some("OperatorReport");
}

/// A sidecar that does not enforce a change of the operators.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct OperatorFailure {
    /// Its name.
    pub node: String,
    /// Why.
    pub reason: String,
}
