//! The ports of Services that a route attaches to.

use serde_json::Value;

use crate::gateway::{
    BEYOND_SHARE, Port, QUOTA_EXCEEDED, Services,
    object::{Metadata, items},
    spec::is_service,
    status::Cause,
};

/// A parent reference to a Service.
#[derive(Clone, Debug)]
pub(crate) struct Parent {
    /// As written.
    pub(crate) reference: Value,
    /// Namespace and name of the Service.
    pub(crate) service: (String, String),
    /// At least one port, or why the route is not accepted here.
    pub(crate) ports: Result<Vec<u16>, Cause>,
}

/// Returns the parents of `route` that are Services. Others belong to other controllers.
pub(crate) fn parents(route: &Value, services: &Services) -> Vec<Parent> {
    let is_ours = |reference: &&Value| {
        let names = reference["group"].as_str().zip(reference["kind"].as_str());
        names.is_some_and(|(group, kind)| is_service(group, kind))
    };
    let parent = |reference: &Value| {
        let namespace = reference["namespace"].as_str().unwrap_or(Metadata::of(route).namespace);
        let service = (namespace.to_owned(), reference["name"].as_str().unwrap_or_default().to_owned());
        let ports = ports(reference, &service, services);
        Parent { reference: reference.clone(), service, ports }
    };
    items(&route["spec"]["parentRefs"]).iter().filter(is_ours).map(parent).collect()
}

fn ports(reference: &Value, key: &(String, String), services: &Services) -> Result<Vec<u16>, Cause> {
    let missing = |message: String| Cause::new("NoMatchingParent", message);
    let (service, name) = (services.get(key), &key.1);
    let service = service.ok_or_else(|| missing(format!("the Service `{name}` does not exist")))?;
    if service.is_headless {
        return Err(Cause::unsupported(format!(
            "the Service `{name}` is headless: its callers choose a pod"
        )));
    }
    if service.is_beyond_share {
        return Err(Cause::new(QUOTA_EXCEEDED, format!("the Service `{name}` {BEYOND_SHARE}")));
    }
    let is_named = |port: &&Port| {
        reference["port"].as_u64().is_none_or(|number| number == u64::from(port.number))
            && reference["sectionName"].as_str().is_none_or(|section| section == port.name)
    };
    let named: Vec<&Port> = service.ports.iter().filter(is_named).collect();
    if named.is_empty() {
        return Err(missing(format!("the Service `{name}` has no such TCP port")));
    }
    let http: Vec<u16> = named.iter().filter(|port| !port.is_opaque).map(|port| port.number).collect();
    if http.is_empty() {
        return Err(Cause::unsupported(format!(
            "the `appProtocol` of the Service `{name}` is not plaintext HTTP"
        )));
    }
    Ok(http)
}
