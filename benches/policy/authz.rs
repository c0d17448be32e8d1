//! Authorization: decisions with a thousand rules.

use std::hint::black_box;

use criterion::{BenchmarkId, Criterion};
use http::{HeaderMap, HeaderValue, Method};
use outrigger::{
    policy::{
        authz::{
            Action, EnforcementMode, Exceptions, Intentions, IntentionsParams, Permission, Policy, Port,
            Request, RuleParams, RuleSource, Scope,
        },
        route::PathPattern,
    },
    types::TrustDomain,
};

/// Creates `count` rules: of ten, eight are for one service each, one is for a prefix, and one denies access to a
/// service.
fn policy(count: usize, domain: &TrustDomain) -> Policy {
    let under = |prefix: &str| {
        let path = PathPattern::Prefix(prefix.into());
        Scope::Permissions([Permission { methods: vec![Method::GET], path, ..Permission::default() }].into())
    };
    let rule = |index: usize| RuleParams {
        name: format!("rule-{index}").into(),
        source: match index % 10 {
            0 => RuleSource::ServicePrefix(format!("batch{}-", index / 10).into()),
            _ => RuleSource::Service(format!("service{index}").into()),
        },
        action: if index % 10 == 1 { Action::Deny } else { Action::Allow },
        scope: under(if index % 10 == 1 { "/admin" } else { "/api/v1" }),
        claims: Vec::new(),
        ports: Vec::new(),
        except: Exceptions::default(),
    };
    let rules = (0..count).map(rule).collect();
    let params = IntentionsParams {
        mode: EnforcementMode::Enforce,
        default_action: Action::Deny,
        roles: Vec::new(),
        rules,
    };
    Policy::compile(&Intentions::Configured(params), domain)
}

pub(super) fn decide(criterion: &mut Criterion) {
    let domain = TrustDomain::default();
    let headers = HeaderMap::new();
    let mut group = criterion.benchmark_group("authz_decide");
    for count in [10_usize, 1000] {
        let policy = policy(count, &domain);
        let middle = count / 2;
        for (name, caller, path) in [
            ("exact", Some(format!("service{}", middle + 4)), "/api/v1/items/42"),
            ("prefix", Some(format!("batch{}-nightly", middle / 10)), "/api/v1/items/42"),
            ("default", Some("stranger".to_owned()), "/api/v1/items/42"),
            ("anonymous", None, "/api/v1/items/42"),
            ("two_readings", Some(format!("service{}", middle + 4)), "/api/v1/items/4%2F2"),
        ] {
            let caller = caller.and_then(|name| domain.service(&name).ok());
            let host = HeaderValue::from_static("api");
            let request = Request {
                port: Port::Application(8080),
                source: caller.as_ref(),
                method: &Method::GET,
                path,
                headers: Some(&headers),
                host: &host,
                upgrade: None,
                claims: None,
            };
            group.bench_function(BenchmarkId::new(name, count), |bencher| {
                bencher.iter(|| policy.decide(black_box(&request)));
            });
        }
    }
    group.finish();
}
