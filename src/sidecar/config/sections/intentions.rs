//! `intentions`: rules about who may call this service.

use std::sync::Arc;

use rustc_hash::FxHashMap;
use serde_json::{Map, Value, json};

use super::{
    egress::MODES,
    ext_authz::EXT_AUTHZ,
    jwt,
    mtls::Mtls,
    rule_parts::{EXCEPT, PORTS, SOURCE, non_empty_list, permissions, show_permissions},
};
use crate::{
    codec::{Codec, Plain, Words, text},
    codes,
    dead_conditions::{self, Comparison},
    fields::{AllowMissing, Fields, each, named_entries},
    form,
    keys::keys,
    report::{Report, error, fault, warning},
    role::Role as SidecarRole,
    show::{json_list, json_mapping, put},
    span::Span,
    suggest::closest,
    tree::{Content, Entry, Node},
    value,
};
use outrigger_identity::jwt::JwtParams;
use outrigger_policy::authz::{
    Action, ClaimMatch, EnforcementMode, Intentions, IntentionsParams, Permission, RuleParams, RuleSource,
    Scope, shadowed_rules,
};
use outrigger_snapshot::ExtAuthzParams;

/// Values of `action` and `default_action`.
pub(crate) const ACTIONS: [(&str, Action); 2] = [("allow", Action::Allow), ("deny", Action::Deny)];

/// Keys with rules about callers.
const RULE_KEYS: [&str; 4] = ["mode", "default_action", "roles", "rules"];

type Role = (Arc<str>, Arc<[Permission]>);

/// A rule with its position.
struct ParsedRule {
    params: RuleParams,
    span: Span,
    source: Span,
}

keys! {
    static INTENTIONS: IntentionsParams = "intentions", "rules: [{ source: web, action: allow }]" {
        "mode" => mode: Words(&MODES); aliases ["dry_run"],
        "default_action" => default_action: Words(&ACTIONS); aliases ["default"],
        "roles" => roles: ROLES,
        "rules"; aliases ["policies", "sources"],
        "jwt"; aliases ["request_authentication", "jwt_rules", "providers"],
        "ext_authz"; aliases ["forward_auth"],
    }
    rest { rules: _ }
}

/// Reads the rules of `intentions`; `fields` is its mapping, if present.
pub(crate) fn read(
    root: &Fields<'_>,
    sidecar: SidecarRole,
    fields: Option<&Fields<'_>>,
    mtls: &Mtls,
    jwt: Option<&JwtParams>,
    report: &mut Report,
) -> Intentions {
    let default_action = if mtls.has_identities() { Action::Deny } else { Action::Allow };
    // A section with only `jwt` or `ext_authz` has no rules about callers.
    let has_any = |fields: &Fields<'_>, keys: &[&str]| keys.iter().any(|key| fields.get(key).is_some());
    let has_rules =
        |fields: &&Fields<'_>| has_any(fields, &RULE_KEYS) || !has_any(fields, &["jwt", "ext_authz"]);
    let Some(fields) = fields.filter(has_rules) else {
        if default_action == Action::Deny && sidecar == SidecarRole::Server {
            warning(codes::NO_INTENTIONS, root.span, "`intentions` is missing, so no caller is allowed")
                .of_mapping()
                .label("every caller would be rejected")
                .help("for example `intentions: { rules: [{ source: \"*\", action: allow }] }`")
                .add_to(report);
        }
        return Intentions::Absent(default_action);
    };
    let mut params = IntentionsParams {
        mode: EnforcementMode::Enforce,
        default_action: Action::Deny,
        roles: Vec::new(),
        rules: Vec::new(),
    };
    INTENTIONS.fill(&mut params, fields, report);
    let read = |node: &Node, report: &mut Report| rules(node, &params.roles, report);
    let rules = fields.or("rules", Vec::new(), report, read);
    check_names(&rules, report);
    warn_permissive(fields, &params, report);
    check_effect(&rules, mtls, report);
    for rule in &rules {
        dead_conditions::warn_on_rule(&rule.params, jwt, rule.span, report);
    }
    params.rules = rules.into_iter().map(|rule| rule.params).collect();
    Intentions::Configured(params)
}

/// Formats the section as in the file; `None` if it is missing, which differs from a section without rules.
pub(crate) fn show(
    rules: &Intentions,
    jwt: Option<&JwtParams>,
    ext_authz: Option<&ExtAuthzParams>,
) -> Option<Value> {
    let mut fields = match rules {
        Intentions::Absent(_) if jwt.is_none() && ext_authz.is_none() => return None,
        Intentions::Absent(_) => Map::new(),
        Intentions::Configured(params) => {
            let mut fields = INTENTIONS.to_map(params);
            put(&mut fields, "rules", json_list(params.rules.iter().map(show_rule)));
            fields
        }
    };
    put(&mut fields, "jwt", jwt.map(jwt::show));
    put(&mut fields, "ext_authz", ext_authz.map(|params| EXT_AUTHZ.show(params)));
    Some(Value::Object(fields))
}

fn show_rule(rule: &RuleParams) -> Value {
    let mut fields = RULE.to_map(rule);
    match &rule.scope {
        Scope::Everything => {}
        Scope::Permissions(granted) => put(&mut fields, "permissions", show_permissions(granted)),
        Scope::Role(name, _) => put(&mut fields, "role", &**name),
    }
    let claims = rule.claims.iter().map(|ClaimMatch { name, values }| (name, json!(values)));
    put(&mut fields, "claims", json_mapping(claims));
    Value::Object(fields)
}

const ROLES: Plain<Vec<Role>> = Plain {
    read: roles,
    show: |roles| json_mapping(roles.iter().map(|(name, granted)| (name, show_permissions(granted)))),
};

fn roles(node: &Node, report: &mut Report) -> Option<Vec<Role>> {
    let entries = named_entries(node, "roles to permissions", report)?;
    let mut roles = Vec::with_capacity(entries.len());
    for entry in entries {
        if !form::is_name(&entry.key, "") {
            form::bad_name(entry.key_span, "role", "").add_to(report);
            continue;
        }
        if let Some(permissions) = permissions(&entry.value, report) {
            // Any rule may use the role, also one that allows.
            dead_conditions::check_permissions(&permissions, Some(&entry.value), Comparison::Strict, report);
            roles.push((entry.key.as_str().into(), permissions));
        }
    }
    Some(roles)
}

fn rules(node: &Node, roles: &[Role], report: &mut Report) -> Option<Vec<ParsedRule>> {
    let mut position = 0;
    let known: FxHashMap<&str, &Role> = roles.iter().map(|role| (&*role.0, role)).collect();
    each(node, "rules", report, |node, report| {
        position += 1;
        rule(node, position, &known, report)
    })
}

keys! {
    static RULE: RuleParams = "rule", "source: web, action: allow" {
        "name" => name: text(|node, report| form::name(node, "rule", "/", report)),
        "source" => source: SOURCE; needs "web"; aliases ["from", "principal", "principals"],
        "action" => action: Words(&ACTIONS); needs "allow",
        "permissions"; aliases ["to", "permission"],
        "role",
        "claims"; aliases ["when"],
        "ports" => ports: PORTS; aliases ["port"],
        "except" => except: EXCEPT; aliases ["exclude", "unless", "not"],
    }
    rest { scope: _, claims: _ }
}

fn rule(
    node: &Node,
    position: usize,
    roles: &FxHashMap<&str, &Role>,
    report: &mut Report,
) -> Option<ParsedRule> {
    let fields = Fields::open(node, RULE.section, report)?;
    let mut params = RuleParams::unlimited(format!("rule-{position}").into(), RuleSource::Any, Action::Deny);
    let is_complete = RULE.fill(&mut params, &fields, report);
    let scope = match fields.one_of(&["permissions", "role"], AllowMissing::Yes, report) {
        None => Some(Scope::Everything),
        Some(("permissions", node)) => permissions(node, report).map(Scope::Permissions),
        Some((_, node)) => role(node, roles, report),
    };
    if let Some(node) = fields.get("claims") {
        params.claims = claims(node, report)?;
    }
    params.scope = scope?;
    is_complete?;

    let own = params.scope.permissions().unwrap_or_default();
    dead_conditions::check_permissions(own, node.get("permissions"), params.action.into(), report);
    let excepted = node.at("except.permissions");
    dead_conditions::check_permissions(
        &params.except.permissions,
        excepted,
        params.action.opposite().into(),
        report,
    );
    Some(ParsedRule { params, span: node.span, source: fields.span_of("source") })
}

fn role(node: &Node, roles: &FxHashMap<&str, &Role>, report: &mut Report) -> Option<Scope> {
    let scalar = value::text_scalar(node, "a role", "admin", report)?;
    if let Some((name, permissions)) = roles.get(scalar.text.as_str()) {
        return Some(Scope::Role(Arc::clone(name), Arc::clone(permissions)));
    }
    let shown = value::shown(scalar);
    error(codes::UNKNOWN_ROLE, node.span, format!("unknown role {shown}"))
        .label("not defined under `intentions.roles`")
        .suggest(closest(&scalar.text, roles.keys().copied(), &[]))
        .fail(report)
}

/// Reads claims with their accepted values; the token must have one of the values for each claim.
fn claims(node: &Node, report: &mut Report) -> Option<Vec<ClaimMatch>> {
    let entries = named_entries(node, "claims to values", report)?;
    if entries.is_empty() {
        return error(codes::MISSING_KEY, node.span, "the mapping of claims is empty")
            .label("needs at least one")
            .help("remove the key if no token is required")
            .fail(report);
    }
    let text = |node: &Node, report: &mut Report| value::text(node, report).map(Box::from);
    let claim = |entry: &Entry| {
        let values = match &entry.value.content {
            Content::Scalar(_) => vec![text(&entry.value, report)?],
            Content::List(_) | Content::Map(_) => non_empty_list(&entry.value, "values", report, text)?,
        };
        Some(ClaimMatch { name: entry.key.as_str().into(), values })
    };
    entries.iter().map(claim).collect()
}

fn check_names(rules: &[ParsedRule], report: &mut Report) {
    let mut seen: FxHashMap<&str, Span> = FxHashMap::default();
    for ParsedRule { params, span, .. } in rules {
        if let Some(first) = seen.get(&*params.name) {
            error(codes::DUPLICATE_NAME, *span, format!("duplicate rule name `{}`", params.name))
                .repeated(*first)
                .add_to(report);
        } else {
            seen.insert(&params.name, *span);
        }
    }
}

/// Warns about settings that allow more than they seem to.
fn warn_permissive(fields: &Fields<'_>, params: &IntentionsParams, report: &mut Report) {
    if let Some(node) = fields.get("default_action").filter(|_| params.default_action == Action::Allow) {
        warning(codes::ALLOWS_BY_DEFAULT, node.span, "callers without a matching rule have full access")
            .label("all other callers are allowed")
            .help("keep `deny`, and add rules for the callers")
            .add_to(report);
    }
    if let Some(node) = fields.get("mode").filter(|_| params.mode == EnforcementMode::Audit) {
        warning(codes::ONLY_AUDITED, node.span, "no request is rejected")
            .label("denied requests are only counted and logged")
            .help("set `mode: enforce` when the rules work as expected")
            .add_to(report);
    }
}

/// Reports rules without effect. Whoever writes one that denies believes that something is closed, so that is a fault.
fn check_effect(rules: &[ParsedRule], mtls: &Mtls, report: &mut Report) {
    let params: Vec<RuleParams> = rules.iter().map(|rule| rule.params.clone()).collect();
    for (rule, winner) in shadowed_rules(&params, &mtls.domain) {
        warning(codes::SHADOWED_RULE, rules[rule].span, "this rule never decides a request")
            .label(format!("rule `{}` takes precedence", rules[winner].params.name))
            .related(rules[winner].span, "this rule decides instead")
            .help("delete one of the two rules, or make it narrower")
            .add_to(report);
    }
    for rule in rules {
        let denies = rule.params.action == Action::Deny;
        let denies_all = denies && rule.params.source == RuleSource::Any;
        if !mtls.has_identities() && rule.params.source != RuleSource::Anonymous && !denies_all {
            let message = "this rule never matches";
            let finding = if denies {
                fault(codes::DENIAL_WITHOUT_MTLS, rule.source, message)
            } else {
                warning(codes::NO_IDENTITIES, rule.source, message)
            };
            finding
                .label("without mTLS no caller has an identity")
                .help("all callers are `anonymous` while `mtls.mode` is `disabled`")
                .add_to(report);
        } else if let RuleSource::Id(id) = &rule.params.source
            && !mtls.trusts(id.trust_domain())
        {
            let message = format!("no caller can have an identity of `{}`", id.trust_domain());
            let finding = if denies {
                fault(codes::UNCHECKED_DENIAL, rule.source, message)
            } else {
                warning(codes::NOT_FEDERATED, rule.source, message)
            };
            finding
                .label("this rule never matches")
                .help("correct the identity, or set the roots of that trust domain in `mtls.federates_with`")
                .add_to(report);
        }
    }
}
