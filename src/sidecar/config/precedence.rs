//! Lists the routes in matching order. Substituted values are masked.

use http::{HeaderMap, Method};
use rustc_hash::FxHashMap;

use super::{
    Config,
    mask::{MASK, is_secret_header},
};
use outrigger_api::shared::RouteTarget;
use outrigger_policy::{
    percent::Percent,
    route::{Action, PrecedenceRow, RequestView, RouteParams, RouteTable, Target, ValueMatch},
};
use outrigger_types::{CollectMap as _, is_unsafe_char, short_duration};

/// The route that takes `GET /` for `host`, which names a service of the mesh.
pub fn route_of<'t>(table: &'t RouteTable, host: &str) -> Option<&'t RouteParams> {
    let headers = &HeaderMap::new();
    let request = RequestView { host, path: "/", query: None, method: &Method::GET, headers, upgrade: None };
    let index = table.find_for(table.host_of_service(host), &request)?;
    table.route(index).map(AsRef::as_ref)
}

/// Formats one line per route and host, highest precedence first: rank, name, host, path, other conditions.
pub fn routes_in_order(bundle: &Config) -> String {
    let mut rows = precedence(bundle, &RouteTable::compile(&bundle.directory.routes));
    for row in &mut rows {
        (row.path, row.conditions) = (escape(&row.path), escape(&row.conditions));
    }
    let width = |cell: fn(&PrecedenceRow) -> &str| {
        rows.iter().map(|row| cell(row).chars().count()).max().unwrap_or(0)
    };
    let (name, host, path) = (width(|row| &row.name), width(|row| &row.host), width(|row| &row.path));
    let line = |row: &PrecedenceRow| {
        let PrecedenceRow { rank, route: _, name: route_name, host: hosts, path: paths, conditions } = row;
        let line = format!("{rank:>4}  {route_name:name$}  {hosts:host$}  {paths:path$}  {conditions}");
        format!("{}\n", line.trim_end())
    };
    rows.iter().map(line).collect()
}

/// Writes characters that would act on a terminal as escapes.
fn escape(text: &str) -> String {
    text.chars()
        .map(|one| if is_unsafe_char(one) { one.escape_default().to_string() } else { one.into() })
        .collect()
}

/// Describes the `targets` of the route at `index` of `bundle`, with substituted values masked. A canary may have added
/// targets, so they are recognised by their values.
pub fn masked_targets(bundle: &Config, index: usize, targets: &[Target]) -> Vec<RouteTarget> {
    let written = match bundle.directory.routes.get(index).map(|route| &route.action) {
        Some(Action::Forward { targets, .. }) => targets.as_slice(),
        Some(Action::Redirect(_) | Action::Direct(_)) | None => &[],
    };
    let route = format!("/routes/{index}/");
    let keys: Vec<&str> = bundle.masked.iter().filter_map(|pointer| pointer.strip_prefix(&route)).collect();
    let shown = |value: &str, key: &str, read: &dyn Fn(&Target) -> Option<&str>| {
        let is_substituted =
            |at: usize| keys.iter().any(|known| *known == key || *known == format!("split/{at}/{key}"));
        let is_secret =
            written.iter().enumerate().any(|(at, one)| read(one) == Some(value) && is_substituted(at));
        if is_secret { MASK.to_owned() } else { value.to_owned() }
    };
    let describe = |Target { service, subset, weight, headers: _ }: &Target| {
        let tag = |(name, value): (&str, &str)| {
            let key = format!("subset/{}", name.replace('/', "~1"));
            (name.to_owned(), shown(value, &key, &|one| one.subset.get(name)))
        };
        let service = shown(service, "service", &|one| Some(&*one.service));
        RouteTarget { service, weight: *weight, subset: subset.iter().map(tag).collect_map() }
    };
    targets.iter().map(describe).collect()
}

/// Describes the faults and mirrors of the route at `index` of `bundle`, with substituted values masked.
pub fn side_effects(bundle: &Config, index: usize) -> Vec<String> {
    let Some(traffic) = bundle.directory.routes.get(index).map(|route| &route.traffic) else {
        return Vec::new();
    };
    let share = |percent: Percent| match percent == Percent::ALL {
        true => String::new(),
        false => format!(" for {}%", percent.get()),
    };
    let mut all = Vec::new();
    if let Some(fault) = &traffic.fault {
        let share = share(fault.percent);
        all.extend(fault.delay.map(|delay| ("fault", format!("delay {}{share}", short_duration(delay)))));
        all.extend(fault.abort.map(|status| ("fault", format!("abort {}{share}", status.as_u16()))));
        all.extend(fault.headers.then(|| ("fault", "faults that clients ask for".to_owned())));
    }
    for mirror in &traffic.mirrors {
        let subset = if mirror.subset.is_empty() { String::new() } else { format!(" ({})", mirror.subset) };
        all.push(("mirror", format!("mirror to {}{subset}{}", mirror.service, share(mirror.percent))));
    }
    let shown = |(key, text): (&str, String)| {
        let pointer = format!("/routes/{index}/{key}");
        if bundle.masked.iter().any(|one| one.starts_with(&pointer)) { format!("{key} {MASK}") } else { text }
    };
    all.into_iter().map(shown).collect()
}

/// Returns the rows of `table`, which has the routes of `bundle`, with substituted and secret values masked.
pub fn precedence(bundle: &Config, table: &RouteTable) -> Vec<PrecedenceRow> {
    let mut secret: FxHashMap<&str, Vec<&str>> = FxHashMap::default();
    for pointer in &bundle.masked {
        let parts = pointer.strip_prefix("/routes/").and_then(|rest| rest.split_once('/'));
        let Some((index, key)) = parts else { continue };
        let route = index.parse().ok().and_then(|index: usize| bundle.directory.routes.get(index));
        if let Some(route) = route {
            secret.entry(&route.name).or_default().push(key);
        }
    }
    let mut rows = table.precedence();
    for row in &mut rows {
        if table.route(row.route).is_some_and(|route| matches_secret(route)) {
            MASK.clone_into(&mut row.conditions);
        }
        let Some(keys) = secret.get(&*row.name) else { continue };
        for key in keys {
            match key.strip_prefix("match/") {
                Some(part) if part.starts_with("hosts") => MASK.clone_into(&mut row.host),
                Some(part) if part.starts_with("path") => {
                    let kind = row.path.split(' ').next().unwrap_or_default();
                    row.path = format!("{kind} {MASK}");
                }
                Some(_) => MASK.clone_into(&mut row.conditions),
                None if *key == "name" => row.name = MASK.into(),
                None => {}
            }
        }
    }
    rows
}

fn matches_secret(RouteParams { matcher, .. }: &RouteParams) -> bool {
    let headers = matcher.headers.iter().map(|one| (one.name.as_str(), &one.value));
    let mut all = headers.chain(matcher.query.iter().map(|one| (&*one.name, &one.value)));
    all.any(|(name, value)| is_secret_header(name) && !matches!(value, ValueMatch::Present(_)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ProcessEnvironment, parse};

    #[test]
    fn substituted_values_are_masked_in_the_route_list() {
        let text = "
version: 1
service: { name: web, address: 192.0.2.1:8080 }
services: { api: { endpoints: [127.0.0.1:9000] } }
mtls: { mode: disabled }
routes:
  - { name: open, service: api, match: { path: /open } }
  - name: closed
    service: api
    match: { hosts: [\"${env:PATH}.x\"], path_prefix: \"/${env:PATH}\", headers: [{ name: x-key, exact: \"${env:PATH}\" }] }
";
        let secret = std::env::var("PATH").unwrap();
        let text = text.replace("\"${env:PATH}.x\"", "a.example").replace("/${env:PATH}", "${env:PATH}");
        let (bundle, _) =
            parse("test", &text, &ProcessEnvironment).unwrap_or_else(|error| panic!("{error:?}"));
        let output = routes_in_order(&bundle);
        assert!(!output.contains(&secret), "{output}");
        let lines: Vec<&str> = output.lines().map(str::trim).collect();
        assert_eq!(lines, ["1  closed  a.example  prefix ***   ***", "2  open    *          exact /open"]);
    }
}
