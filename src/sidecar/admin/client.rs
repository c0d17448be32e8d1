//! The client of one request after its authentication, and what its role allows.

use std::sync::Arc;

use http::{HeaderValue, Method, StatusCode, header::WWW_AUTHENTICATE};

use super::{Problem, caller::Caller, endpoints::EXPLAIN, response::AdminResponse};
use outrigger_types::{
    Credential,
    operator::{Operator, SignedRequest},
};

/// Who has sent a request.
#[derive(Clone, Debug)]
pub(super) struct Client {
    pub(super) caller: Caller,
    /// What it has shown, if that is or may be an operator's. The token of this sidecar alone is not passed on.
    pub(super) credential: Option<Credential>,
    /// Its signature of this request, if the key counts here. The ticket and the body are still to be checked.
    pub(super) signed: Option<Arc<SignedRequest>>,
}

impl Client {
    /// A client that has shown nothing of an operator.
    pub(super) fn anonymous(caller: &Caller) -> Self {
        Self { caller: caller.clone(), credential: None, signed: None }
    }

    /// The verified operator, of either role.
    pub(super) fn operator(&self) -> Option<&Operator> {
        self.credential.as_ref()?.operator.as_ref()
    }

    /// Whether it is a verified operator who may change the mesh.
    pub(super) fn may_change(&self) -> bool {
        self.credential.as_ref().is_some_and(Credential::may_change)
    }

    /// Refuses what a reader or a login may not do, even if the same client could do it without its credential.
    pub(super) fn role_refusal(&self, method: &Method, path: &str, is_change: bool) -> Option<AdminResponse> {
        let name = &self.operator()?.name;
        let detail = if self.credential.as_ref().is_some_and(Credential::is_login) {
            (!is_for_dashboard(method, path))
                .then(|| "a login is only for what the dashboard shows".to_owned())
        } else {
            (is_change && !self.may_change())
                .then(|| format!("the operator `{name}` is a reader, and may only read"))
        };
        let mut response = Problem::new(StatusCode::FORBIDDEN, detail?).to_response();
        let challenge =
            "Bearer realm=\"outrigger\", error=\"insufficient_scope\", error_description=\"operator\"";
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
        Some(response)
    }
}

fn is_for_dashboard(method: &Method, path: &str) -> bool {
    match *method {
        Method::GET => path.starts_with("/v1/mesh/") || DASHBOARD_PATHS.contains(&path),
        Method::POST => path == EXPLAIN,
        _ => false,
    }
}

/// What the dashboard reads, besides `/v1/mesh/`.
const DASHBOARD_PATHS: [&str; 9] = [
    "/v1/status",
    "/v1/routes",
    "/v1/members",
    "/v1/raft",
    "/v1/canaries",
    "/v1/rollouts",
    "/v1/state/log",
    "/v1/state/diff",
    "/v1/state/sidecars",
];

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fs, path::Path};

    use super::*;

    fn collect_paths(directory: &Path, found: &mut BTreeSet<String>) {
        for file in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
            if file.is_dir() {
                collect_paths(&file, found);
                continue;
            }
            let text = fs::read_to_string(&file).unwrap();
            let rests = text.split("/v1/").skip(1).filter_map(|rest| rest.split(['"', '`', '?']).next());
            found.extend(rests.filter(|rest| !rest.starts_with("mesh/")).map(|rest| format!("/v1/{rest}")));
        }
    }

    #[test]
    fn a_login_opens_exactly_the_paths_that_the_dashboard_uses() {
        let mut used = BTreeSet::new();
        collect_paths(&Path::new(env!("CARGO_MANIFEST_DIR")).join("dashboard/web"), &mut used);
        assert_eq!(used, DASHBOARD_PATHS.into_iter().chain([EXPLAIN]).map(str::to_owned).collect());
    }
}
