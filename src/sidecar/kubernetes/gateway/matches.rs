//! Translates one match of a rule into `match` of a route, without its hosts.

use serde::Deserialize as _;
use serde_json::{Map, Value, json};

use crate::gateway::spec::{GrpcMatch, HttpMatch, Kind, MethodMatch, PathType, ValueMatch, ValueType};

/// The conditions of a route.
#[derive(Clone, Debug)]
pub(crate) struct Match {
    path: (PathType, String),
    /// The other keys of `match`.
    conditions: Map<String, Value>,
    /// Among matches with the same [`Match::place`], the highest wins.
    pub(crate) rank: [usize; 3],
}

impl Match {
    /// Translates a match.
    ///
    /// # Errors
    /// Why it cannot be expressed.
    pub(crate) fn read(kind: Kind, written: &Value) -> Result<Self, String> {
        match kind {
            Kind::Http => http(HttpMatch::deserialize(written).map_err(|error| error.to_string())?),
            Kind::Grpc => grpc(&GrpcMatch::deserialize(written).map_err(|error| error.to_string())?),
        }
    }

    /// The same for all matches that the route table does not order by their paths.
    pub(crate) fn place(&self) -> (PathType, &str) {
        let (kind, path) = &self.path;
        match kind {
            PathType::Exact => (*kind, path),
            PathType::PathPrefix => (*kind, path.strip_suffix('/').unwrap_or(path)),
            PathType::RegularExpression => (*kind, ""),
        }
    }

    /// Whether it matches every request.
    pub(crate) fn is_for_all(&self) -> bool {
        self.place() == (PathType::PathPrefix, "") && self.conditions.is_empty()
    }

    pub(crate) fn is_regex(&self) -> bool {
        self.path.0 == PathType::RegularExpression
    }

    /// Turns the prefix of a gRPC service into a regular expression. The route table tries those before all prefixes, but a
    /// service must win over a method.
    pub(crate) fn compete_with_regexes(&mut self) {
        if self.path.0 == PathType::PathPrefix && self.path.1 != "/" {
            self.path =
                (PathType::RegularExpression, format!("{}/{ANY_NAME}", self.path.1.replace('.', r"\.")));
        }
    }

    /// Returns the keys of `match`.
    pub(crate) fn to_json(&self) -> Map<String, Value> {
        let key = match self.path.0 {
            PathType::Exact => "path",
            PathType::PathPrefix => "path_prefix",
            PathType::RegularExpression => "path_regex",
        };
        let mut keys = self.conditions.clone();
        keys.insert(key.to_owned(), json!(self.path.1));
        keys
    }
}

fn http(HttpMatch { path, method, headers, query_params }: HttpMatch) -> Result<Match, String> {
    // A route for it would turn its backends into TCP services, also for the callers of other namespaces.
    if method.as_deref() == Some("CONNECT") {
        return Err("the method CONNECT is not supported".to_owned());
    }
    let (headers, query) =
        (conditions(&headers, str::to_ascii_lowercase), conditions(&query_params, str::to_owned));
    Ok(Match {
        path: (path.r#type, path.value.unwrap_or_else(|| "/".to_owned())),
        rank: [usize::from(method.is_some()), headers.len(), query.len()],
        conditions: lists([
            ("methods", method.into_iter().map(Value::from).collect()),
            ("headers", headers),
            ("query", query),
        ]),
    })
}

fn grpc(
    GrpcMatch { method: MethodMatch { r#type, service, method }, headers }: &GrpcMatch,
) -> Result<Match, String> {
    let is_name = |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._".contains(&byte));
    let path = match (r#type, service.trim_start_matches('.'), method.as_str()) {
        (ValueType::RegularExpression, ..) => {
            (PathType::RegularExpression, format!("/{}/{}", segment(service), segment(method)))
        }
        _ if !is_name(service) || !is_name(method) => return Err("not a gRPC service and method".to_owned()),
        (ValueType::Exact, service, "") => (PathType::PathPrefix, format!("/{service}")),
        (ValueType::Exact, "", method) => (PathType::RegularExpression, format!("/{ANY_NAME}/{method}")),
        (ValueType::Exact, service, method) => (PathType::Exact, format!("/{service}/{method}")),
    };
    let headers = conditions(headers, str::to_ascii_lowercase);
    Ok(Match {
        path,
        rank: [service.len(), method.len(), headers.len()],
        conditions: lists([("headers", headers)]),
    })
}

/// Turns an expression for a whole name into one for a segment of the path.
fn segment(regex: &str) -> String {
    let regex = regex.strip_prefix('^').unwrap_or(regex);
    match regex.strip_suffix('$').filter(|rest| !rest.ends_with('\\')).unwrap_or(regex) {
        "" => ANY_NAME.to_owned(),
        regex => format!("(?:{regex})"),
    }
}

/// Of conditions whose names are the same after `normalise`, only the first counts.
fn conditions(written: &[ValueMatch], normalise: fn(&str) -> String) -> Vec<Value> {
    let mut conditions: Vec<Value> = Vec::new();
    for ValueMatch { r#type, name, value } in written {
        let (name, key) = (normalise(name), if *r#type == ValueType::Exact { "exact" } else { "regex" });
        if conditions.iter().all(|earlier| earlier["name"] != name) {
            conditions.push(json!({ "name": name, key: value }));
        }
    }
    conditions
}

fn lists<const N: usize>(lists: [(&str, Vec<Value>); N]) -> Map<String, Value> {
    let filled = lists.into_iter().filter(|(_, list)| !list.is_empty());
    filled.map(|(key, list)| (key.to_owned(), list.into())).collect()
}

/// Any gRPC service or method.
const ANY_NAME: &str = "[^/]+";
