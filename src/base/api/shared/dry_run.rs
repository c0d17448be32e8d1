//! Evaluating a request against the authorization rules without sending it.

use serde::{Deserialize, Serialize};

use crate::Document;

/// A hypothetical request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct DryRunRequest {
    /// Client: a service, a SPIFFE ID, or `anonymous`.
    pub from: String,
    /// Target service; defaults to the service of this sidecar.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// The port that is called; defaults to that of the application.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Method of the request.
    #[serde(default = "default_method")]
    pub method: String,
    /// Path of the request.
    #[serde(default = "default_path")]
    pub path: String,
    /// Headers of the request, as names and values.
    #[serde(default)]
    pub headers: Vec<(String, String)>,
    /// Claims of the end user's JWT.
    #[serde(default)]
    pub claims: Vec<(String, String)>,
    /// Additional rules to evaluate, as text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub with: Option<String>,
}

/// The decisions about a hypothetical request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct DryRunReport {
    /// The client.
    pub from: String,
    /// The target service.
    pub to: String,
    /// One item for each sidecar of the target, by node.
    pub items: Vec<DryRunItem>,
}

impl Document for DryRunReport {
    const KIND: Option<&'static str> = Some("Trial");
}

/// The answer of one sidecar.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct DryRunItem {
    /// The sidecar; missing if the queried sidecar finds the request invalid.
    #[serde(flatten)]
    pub sidecar: Option<DryRunSidecar>,
    /// The outcome with the current rules.
    #[serde(flatten)]
    pub outcome: DryRunOutcome,
    /// The outcome with the additional rules.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub with: Option<DryRunOutcome>,
    /// How a denied caller can reach the application past this sidecar.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bypass: Option<String>,
    /// The port of the application, if `mtls.open_ports` lists it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub open_port: Option<u16>,
}

/// The sidecar that answers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DryRunSidecar {
    /// Its name in the mesh.
    pub node: Option<String>,
    /// Its service.
    pub service: String,
}

/// A decision, or why there is none.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct DryRunOutcome {
    /// The decision.
    #[serde(flatten)]
    pub decision: Option<DryRunDecision>,
    /// The decision about a TCP connection to that port, if the port takes both and it differs from that about the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connection: Option<DryRunDecision>,
    /// Why there is no decision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Whether the request is allowed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DryRunDecision {
    /// `allow` or `deny`.
    pub action: String,
    /// The deciding rule, if the client may know its name.
    pub rule: Option<String>,
    /// `rule`, `default_action`, `mtls` or `rules_unread`. At another port than the application's also `passthrough_off`, or
    /// `open_port` if no rule applies there. For a connection also `request_checks`, if a JWT or `ext_authz` is required.
    #[serde(default)]
    pub reason: String,
    /// `enforce` or `audit`, if the rules were evaluated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<String>,
    /// Further checks that the request must pass: `jwt`, `ext_authz`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub also_asked: Option<Vec<String>>,
}

fn default_method() -> String {
    "GET".to_owned()
}

fn default_path() -> String {
    "/".to_owned()
}
