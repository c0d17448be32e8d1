//! The compiled rules. Identities and prefixes are in hash maps, so that a lookup costs the same with ten callers and
//! with ten thousand. The rules of one source are a shortlist.

use std::{collections::BTreeSet, sync::Arc};

use http::{HeaderMap, HeaderValue, Method, header};
use rustc_hash::FxHashMap;
use xxhash_rust::xxh64::xxh64;

use super::{
    Action, Decision, EnforcementMode, Exceptions, Intentions, Port, Reason, Request, RuleParams, RuleSource,
    condition::{CompiledRule, ExceptedRequests, View},
};
use crate::{
    overrides::MethodSet,
    route::{Shortlist, key_lengths},
};
use outrigger_types::{
    NamespacePattern, SpiffeId, TrustDomain,
    kubernetes::{is_of_cluster, namespace_of},
};

/// Compiled authorization rules.
///
/// A deny rule wins over all allow rules. If several rules of the winning kind match, the reported one has the most
/// specific source: an exact identity, a pattern with a namespace, the longest prefix, then `*`; ties are resolved by file order.
#[derive(Debug)]
pub struct Policy {
    trust_domain: TrustDomain,
    mode: EnforcementMode,
    default_action: Action,
    is_configured: bool,
    denies_by_header: bool,
    judged_parts: JudgedParts,
    fingerprint: u64,
    names: Vec<Arc<str>>,
    deny: BySource<CompiledRule>,
    allow: BySource<CompiledRule>,
    /// The callers that rules leave out, by the index of the rule. With the action by which they are compared.
    excepted_sources: FxHashMap<usize, (Action, BySource<()>)>,
    /// The ports that rules name, in ascending order.
    ports: Vec<u16>,
    /// What external authorization is not asked about.
    exempt: Option<Box<(BySource<()>, ExceptedRequests)>>,
}

/// The parts of a request on which some rule has a condition.
#[derive(Clone, Copy, Debug, Default)]
pub struct JudgedParts {
    /// Its method.
    pub method: bool,
    /// Its path.
    pub path: bool,
    /// Its host.
    pub host: bool,
}

impl JudgedParts {
    fn of(rules: &[RuleParams]) -> Self {
        let mut parts = Self::default();
        for (permission, _) in rules.iter().flat_map(RuleParams::all_permissions) {
            parts.method |= !permission.methods.is_empty();
            parts.path |= permission.path.is_selective();
            parts.host |= permission.headers.iter().any(|condition| condition.name == header::HOST);
        }
        parts
    }
}

impl Policy {
    /// Compiles the rules. They were validated when they were parsed, so nothing can fail here.
    pub fn compile(intentions: &Intentions, trust_domain: &TrustDomain) -> Self {
        let (mode, default_action, rules) = match intentions {
            Intentions::Absent(action) => (EnforcementMode::Enforce, *action, &[][..]),
            Intentions::Configured(params) => (params.mode, params.default_action, &*params.rules),
        };
        let table = |action| {
            let of_action = rules.iter().enumerate().filter(|(_, rule)| rule.action == action);
            let conditions = of_action.flat_map(|(index, rule)| {
                let forms = [Some(CompiledRule::new(index, rule)), CompiledRule::for_programs(index, rule)];
                forms.into_iter().flatten().map(|form| (&rule.source, form))
            });
            let mut table = BySource::new(conditions, trust_domain);
            let BySource { exact, services, prefix, namespaces, any, anonymous, .. } = &mut table;
            let named = [exact, services, prefix].into_iter().flat_map(|lists| lists.values_mut());
            let patterns = namespaces.values_mut().flatten().map(|(_, list)| list);
            named.chain(patterns).chain([any, anonymous]).for_each(|list| list.finish(CompiledRule::ways));
            table
        };
        let excepting = rules.iter().enumerate().filter(|(_, rule)| !rule.except.sources.is_empty());
        let excepted_sources = excepting
            .map(|(index, rule)| (index, (rule.action.opposite(), BySource::of(&rule.except, trust_domain))));
        let ports: BTreeSet<u16> = rules.iter().flat_map(|rule| &rule.ports).copied().collect();
        Self {
            excepted_sources: excepted_sources.collect(),
            ports: ports.into_iter().collect(),
            exempt: None,
            trust_domain: trust_domain.clone(),
            mode,
            default_action,
            is_configured: matches!(intentions, Intentions::Configured(_)),
            denies_by_header: rules.iter().any(|rule| {
                rule.all_permissions().any(|(one, action)| action == Action::Deny && !one.headers.is_empty())
            }),
            judged_parts: JudgedParts::of(rules),
            fingerprint: xxh64(format!("{intentions:?} {trust_domain}").as_bytes(), 0),
            names: rules.iter().map(|rule| Arc::clone(&rule.name)).collect(),
            deny: table(Action::Deny),
            allow: table(Action::Allow),
        }
    }

    /// Adds what external authorization is not asked about. Call it before [`Policy::confined_to`].
    #[must_use]
    pub fn exempting(mut self, except: &Exceptions) -> Self {
        if !except.is_empty() {
            let requests = ExceptedRequests::new(&except.permissions, Action::Allow);
            self.exempt = Some(Box::new((BySource::of(except, &self.trust_domain), requests)));
            self.fingerprint = xxh64(format!("{except:?}").as_bytes(), self.fingerprint);
        }
        self
    }

    /// For a mesh with pods: in a rule that allows, a pattern without a namespace matches only callers in `namespace`, that
    /// of this sidecar, and those outside the cluster. Anybody with a namespace can choose a name that has a prefix.
    #[must_use]
    pub fn confined_to(mut self, namespace: Option<&str>) -> Self {
        let reach = || Reach::Within(namespace.map(Box::from));
        self.allow.reach = reach();
        // An exception from a denial allows, too.
        let excepted = self.excepted_sources.values_mut().filter(|(action, _)| *action == Action::Allow);
        for sources in excepted.map(|(_, sources)| sources).chain(self.exempt.as_mut().map(|all| &mut all.0))
        {
            sources.reach = reach();
        }
        self.fingerprint = xxh64(format!("{namespace:?}").as_bytes(), self.fingerprint);
        self
    }

    /// Whether every request is allowed because no rules are configured. Then nothing is checked or counted.
    pub fn allows_all(&self) -> bool {
        !self.is_configured && self.default_action == Action::Allow
    }

    /// Fingerprint of everything that decisions depend on: policies with equal fingerprints decide the same.
    pub fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    /// Whether decisions are enforced.
    pub fn mode(&self) -> EnforcementMode {
        self.mode
    }

    /// Returns the name of a rule by the index from a decision of this policy.
    pub fn name(&self, rule: usize) -> Option<&Arc<str>> {
        self.names.get(rule)
    }

    /// Returns the caller's service name if it belongs to this trust domain.
    pub fn service<'a>(&self, caller: &'a SpiffeId) -> Option<&'a str> {
        caller.service().filter(|_| caller.belongs_to(&self.trust_domain))
    }

    /// Checks a request. Allocates only for paths with escapes, parameters or repeated slashes, for conditions on
    /// headers, and for a source with many rules.
    pub fn decide(&self, request: &Request<'_>) -> Decision {
        self.decide_as_sent(request, None)
    }

    /// Like [`Policy::decide`]. Rules that deny also see the fields that the client has `sent`, of which the sidecar
    /// removes or replaces some; rules that allow only see what the application gets.
    pub fn decide_as_sent(&self, request: &Request<'_>, sent: Option<&HeaderMap>) -> Decision {
        self.evaluate(request.source, request.port, Some(&View::new(request, sent)))
    }

    /// Checks a request with each of the methods that it names in place of its own. Returns the first that is denied.
    pub fn deny_named(
        &self,
        request: &Request<'_>,
        sent: Option<&HeaderMap>,
        named: MethodSet,
    ) -> Option<(Method, Decision)> {
        if named.is_empty() || !self.judged_parts.method {
            return None;
        }

        named.methods().find_map(|method| {
            let request = Request { method: &method, ..*request };
            let view = View { is_method_named: true, ..View::new(&request, sent) };
            let decision = self.evaluate(request.source, request.port, Some(&view));
            (decision.action == Action::Deny).then(|| (method.clone(), decision))
        })
    }

    /// The parts of a request on which some rule has a condition.
    #[inline]
    pub fn judged_parts(&self) -> JudgedParts {
        self.judged_parts
    }

    /// Whether external authorization is not asked about anything that `source` sends.
    pub fn is_exempt_source(&self, source: Option<&SpiffeId>) -> bool {
        self.exempt
            .as_ref()
            .is_some_and(|exempt| exempt.0.includes(source, &self.trust_domain, Action::Allow))
    }

    /// Whether external authorization is not asked about `request`.
    pub fn is_exempt(&self, request: &Request<'_>) -> bool {
        self.exempt.as_ref().is_some_and(|exempt| {
            self.is_exempt_source(request.source) || exempt.1.include(&View::new(request, None))
        })
    }

    /// The ports that rules name, in ascending order.
    pub fn ports(&self) -> &[u16] {
        &self.ports
    }

    /// Whether the rule with this index names `source` among its exceptions.
    #[inline]
    pub fn excepts(&self, rule: usize, source: Option<&SpiffeId>) -> bool {
        let includes = |(action, sources): &(Action, BySource<()>)| {
            sources.includes(source, &self.trust_domain, *action)
        };
        !self.excepted_sources.is_empty() && self.excepted_sources.get(&rule).is_some_and(includes)
    }

    /// Whether a rule that denies has a condition on a header.
    pub fn denies_by_header(&self) -> bool {
        self.denies_by_header
    }

    /// Whether a rule for this caller has a condition on the path.
    pub fn reads_path(&self, source: Option<&SpiffeId>) -> bool {
        [(Action::Deny, &self.deny), (Action::Allow, &self.allow)].into_iter().any(|(action, table)| {
            table.find(source, &self.trust_domain, action, CompiledRule::reads_path).is_some()
        })
    }

    /// Checks a connection whose bytes are forwarded unparsed. Conditions cannot be evaluated: an allow rule that has
    /// some never matches, a deny rule always does.
    pub fn decide_connection(&self, source: Option<&SpiffeId>, port: Port) -> Decision {
        self.evaluate(source, port, None)
    }

    /// Whether some request of `source` may be allowed: no rule denies all of them, and a rule or the default action
    /// allows some.
    pub fn may_allow_requests(&self, source: Option<&SpiffeId>, port: Port) -> bool {
        !self.has_rule(Action::Deny, source, port, CompiledRule::is_unconditional)
            && (self.has_rule(Action::Allow, source, port, |_| true)
                || self.default_for(source) == Action::Allow)
    }

    /// Checks a request of which only method and path are known; `None` if its headers or claims decide.
    pub fn decide_target(
        &self,
        source: Option<&SpiffeId>,
        port: Port,
        method: &Method,
        path: &str,
    ) -> Option<Action> {
        let host = &HeaderValue::from_static("");
        let request =
            &Request { source, port, method, path, headers: None, host, upgrade: None, claims: None };
        let view = View::new(request, None);
        let has =
            |action, result| self.has_rule(action, source, port, |rule| rule.matches_target(&view) == result);
        if has(Action::Deny, Some(true)) {
            Some(Action::Deny)
        } else if has(Action::Allow, Some(true)) || self.default_for(source) == Action::Allow {
            (!has(Action::Deny, None)).then_some(Action::Allow)
        } else {
            (!has(Action::Allow, None)).then_some(Action::Deny)
        }
    }

    /// Whether an allow rule matches the request and lists its method, which a rule for all methods does not.
    pub fn allows_method_by_name(&self, request: &Request<'_>) -> bool {
        let view = View::new(request, None);
        self.has_rule(Action::Allow, request.source, request.port, |rule| rule.names_method(&view))
    }

    /// Whether a rule with `action` is about `source` at `port`, and meets `condition`.
    fn has_rule(
        &self,
        action: Action,
        source: Option<&SpiffeId>,
        port: Port,
        condition: impl Fn(&CompiledRule) -> bool,
    ) -> bool {
        let table = if action == Action::Deny { &self.deny } else { &self.allow };
        let counts = |rule: &CompiledRule| {
            rule.applies_at(port) && condition(rule) && !self.excepts(rule.index, source)
        };
        table.find(source, &self.trust_domain, action, counts).is_some()
    }

    fn evaluate(&self, source: Option<&SpiffeId>, port: Port, view: Option<&View<'_>>) -> Decision {
        for (action, table) in [(Action::Deny, &self.deny), (Action::Allow, &self.allow)] {
            let predicate = |rule: &CompiledRule| {
                rule.applies_at(port) && rule.matches(view) && !self.excepts(rule.index, source)
            };
            let found = table
                .search(source, &self.trust_domain, action, |list| list.find(|| view?.haystack(), predicate));
            if let Some(rule) = found {
                return Decision { action, reason: Reason::Rule(rule.index) };
            }
        }
        Decision { action: self.default_for(source), reason: Reason::Default }
    }

    fn default_for(&self, source: Option<&SpiffeId>) -> Action {
        // Other trust domains are allowed only by rules that name their identities, not by the default action.
        let default_applies =
            !self.is_configured || source.is_none_or(|id| id.belongs_to(&self.trust_domain));
        if default_applies { self.default_action } else { Action::Deny }
    }
}

/// One item per rule, indexed by source; lists keep the insertion order.
#[derive(Debug)]
pub(super) struct BySource<T> {
    /// By SPIFFE ID.
    exact: FxHashMap<Box<str>, Shortlist<T>>,
    /// By service name in this trust domain.
    services: FxHashMap<Box<str>, Shortlist<T>>,
    prefix: FxHashMap<Box<str>, Shortlist<T>>,
    /// Distinct key lengths of `prefix`, longest first.
    prefix_lengths: Vec<usize>,
    /// Patterns by the namespace that they name; those for all are under the empty name.
    namespaces: FxHashMap<Box<str>, Vec<(NamespacePattern, Shortlist<T>)>>,
    pub(super) any: Shortlist<T>,
    anonymous: Shortlist<T>,
    reach: Reach,
}

/// The names that `prefix` and `any` match.
#[derive(Debug)]
enum Reach {
    Everywhere,
    /// Those outside the cluster, and those of this namespace.
    Within(Option<Box<str>>),
}

impl Reach {
    fn includes(&self, name: &str) -> bool {
        match self {
            Self::Everywhere => true,
            Self::Within(own) => {
                !is_of_cluster(name) || (own.is_some() && namespace_of(name) == own.as_deref())
            }
        }
    }
}

impl BySource<()> {
    fn of(except: &Exceptions, trust_domain: &TrustDomain) -> Self {
        Self::new(except.sources.iter().map(|source| (source, ())), trust_domain)
    }

    /// Whether a rule with `action` and one of these sources would be about `source`.
    fn includes(&self, source: Option<&SpiffeId>, trust_domain: &TrustDomain, action: Action) -> bool {
        self.find(source, trust_domain, action, |()| true).is_some()
    }
}

impl<T> BySource<T> {
    /// Indexes `items` by their sources.
    pub(super) fn new<'r>(
        items: impl Iterator<Item = (&'r RuleSource, T)>,
        trust_domain: &TrustDomain,
    ) -> Self {
        let mut table = Self {
            exact: FxHashMap::default(),
            services: FxHashMap::default(),
            prefix: FxHashMap::default(),
            prefix_lengths: Vec::new(),
            namespaces: FxHashMap::default(),
            reach: Reach::Everywhere,
            any: Shortlist::default(),
            anonymous: Shortlist::default(),
        };
        for (source, item) in items {
            let list = match source {
                RuleSource::Service(name) => table.services.entry((**name).into()).or_default(),
                RuleSource::Id(id) => match trust_domain.service_of(id) {
                    Some(name) => table.services.entry(name).or_default(),
                    None => table.exact.entry(id.as_str().into()).or_default(),
                },
                RuleSource::ServicePrefix(prefix) => table.prefix.entry((**prefix).into()).or_default(),
                RuleSource::InNamespace(pattern) => {
                    let namespace = pattern.namespace.as_deref().unwrap_or_default();
                    let lists = table.namespaces.entry(namespace.into()).or_default();
                    let at = lists.iter().position(|(known, _)| known == pattern).unwrap_or(lists.len());
                    if at == lists.len() {
                        lists.push((pattern.clone(), Shortlist::default()));
                    }
                    &mut lists[at].1
                }
                RuleSource::Any => &mut table.any,
                RuleSource::Anonymous => &mut table.anonymous,
            };
            list.push(item);
        }
        table.prefix_lengths = key_lengths(&table.prefix);
        table
    }

    /// Returns the first item that `predicate`, most specific source first. `*` means any identity of this trust domain in
    /// an allow rule, and any caller at all in a deny rule.
    fn find(
        &self,
        source: Option<&SpiffeId>,
        trust_domain: &TrustDomain,
        action: Action,
        predicate: impl Fn(&T) -> bool,
    ) -> Option<&T> {
        self.search(source, trust_domain, action, |list| list.find(|| None, &predicate))
    }

    /// Like [`Self::find`], with a function that searches one list.
    fn search<'t>(
        &'t self,
        source: Option<&SpiffeId>,
        trust_domain: &TrustDomain,
        action: Action,
        first_of: impl Fn(&'t Shortlist<T>) -> Option<&'t T>,
    ) -> Option<&'t T> {
        let wildcard = || (action == Action::Deny).then_some(&self.any).and_then(&first_of);
        let Some(id) = source else {
            return first_of(&self.anonymous).or_else(wildcard);
        };
        let exact = self.exact.get(id.as_str()).and_then(&first_of);
        if exact.is_some() || !id.belongs_to(trust_domain) {
            return exact.or_else(wildcard);
        }
        let Some(name) = id.service() else { return first_of(&self.any) };
        let named = self.services.get(name).and_then(&first_of);
        let named = named.or_else(|| self.search_namespaces(name, action, &first_of));
        if named.is_some() || !self.reach.includes(name) {
            return named;
        }
        self.by_prefix(name).chain([&self.any]).find_map(&first_of)
    }

    /// Searches the patterns with a namespace. A shortened name may be of any, so all that deny count for it.
    fn search_namespaces<'t>(
        &'t self,
        name: &str,
        action: Action,
        first_of: impl Fn(&'t Shortlist<T>) -> Option<&'t T>,
    ) -> Option<&'t T> {
        if self.namespaces.is_empty() {
            return None;
        }
        let namespace = namespace_of(name);
        if action == Action::Deny && namespace.is_none() && is_of_cluster(name) {
            let all = self.namespaces.values().flatten();
            return all.filter(|(pattern, _)| pattern.may_cover(name)).find_map(|(_, list)| first_of(list));
        }
        let near = namespace.into_iter().chain([""]).filter_map(|namespace| self.namespaces.get(namespace));
        near.flatten().filter(|(pattern, _)| pattern.covers(name)).find_map(|(_, list)| first_of(list))
    }

    /// Returns the lists for the prefixes of `name`, longest prefix first.
    pub(super) fn by_prefix(&self, name: &str) -> impl Iterator<Item = &Shortlist<T>> {
        self.prefix_lengths.iter().filter_map(|length| self.prefix.get(name.get(..*length)?))
    }

    /// Returns the first item for this caller in a table of deny rules.
    pub(super) fn find_denial(&self, caller: Option<&SpiffeId>, trust_domain: &TrustDomain) -> Option<&T> {
        self.find(caller, trust_domain, Action::Deny, |_| true)
    }
}
