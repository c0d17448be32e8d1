//! Whose reports decide about a canary or a rollout: those of the service that it concerns, and of the callers that the
//! instances of that service admit. Any other member could only lie.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use bytes::Bytes;

use super::shared_rules::SharedRules;
use crate::OWNERSHIP_RULES;
use outrigger_config::{Config, Record, RecordKind, Succession};
use outrigger_membership::Member;
use outrigger_policy::authz::{EnforcementMode, Policy, Port};
use outrigger_process::{
    calls::MemberCalls,
    queries::{Question, reply},
    state::ProcessState,
};
use outrigger_rpc::Refusal;
use outrigger_rt::clock;
use outrigger_store::{Level, Readable as _, Store, Subject};
use outrigger_store_core::key::Key;
use outrigger_types::{
    Mono,
    kubernetes::{SERVICES_PREFIX, Service},
};

/// Question to a member: which of these services a sidecar admits as callers.
pub const CALLERS_METHOD: &str = "rules/callers";

/// How long the answer of a service is kept after its last use.
const ANSWER_LIFETIME: Duration = Duration::from_secs(3600);

/// Names of services.
type Names = BTreeSet<String>;

/// The services whose reports count; `None` if those of all do.
pub(super) struct Judges(pub(super) Option<Names>);

/// What a sidecar keeps about callers between two checks.
#[derive(Debug, Default)]
pub struct KnownCallers {
    /// By the services that were asked: the callers in their last answer, and when that was last used.
    answers: Mutex<BTreeMap<Names, (Names, Mono)>>,
    own: Mutex<Option<OwnRules>>,
}

/// The compiled rules of this sidecar, and what they were compiled from.
#[derive(Debug)]
struct OwnRules {
    bundle: Weak<Config>,
    has_namespaces: bool,
    policy: Arc<Policy>,
}

/// What the instances of a service have said about their callers.
#[derive(Default)]
struct Answers {
    /// The callers in the latest answers, which may be from an earlier check.
    admitted: Option<Names>,
    /// Whether that is not all: no instance answers now.
    is_incomplete: bool,
    /// Whether the service cannot tell at all: it is outside of the mesh.
    cannot_tell: bool,
}

impl Judges {
    const ALL: Self = Self(None);

    /// Returns the judges of a change to how `services` are called.
    pub(super) async fn of_calls_to(
        mut services: Names,
        store: &Store,
        calls: &MemberCalls,
        (state, known): (&ProcessState, &KnownCallers),
    ) -> Self {
        let asked = services.clone();
        for service in &asked {
            services.extend(accounts_behind(service, store).await);
        }
        let view = calls.proved_view().await;
        let names: Names = view.members.iter().filter_map(service_of).map(str::to_owned).collect();
        let mut instances = calls.store_users(&view, |facts| services.contains(&*facts.service));
        instances.retain(|member| member.is_identified);
        let running = state.running();
        let is_own = services.contains(&*running.bundle.directory.local.name);
        let mut answers = Vec::from_iter(is_own.then(|| known.admitted(state, names.clone())));
        let responses = calls.ask_all::<Names>(instances, CALLERS_METHOD, &names).await;
        answers.extend(responses.into_iter().filter_map(|(_, _, response)| response.ok()));
        let answer = (!answers.is_empty()).then(|| answers.into_iter().flatten().collect());
        let answers = Answers {
            is_incomplete: answer.is_none(),
            cannot_tell: services.is_disjoint(&names),
            admitted: known.latest(asked, answer, clock::now()),
        };
        let rules = || SharedRules::for_services(&services, &running, state.tenants.has_namespaces());
        let callers = answers.callers(&names, rules);
        Self(callers.map(|callers| &callers | &services))
    }

    /// Returns the judges of changes to shared entries, given by their keys and new texts.
    pub(super) async fn of_changes(
        changes: Vec<(&str, Option<&str>)>,
        store: &Store,
        calls: &MemberCalls,
        (state, known): (&ProcessState, &KnownCallers),
    ) -> Self {
        let present: Vec<Record> =
            state.running().shared.records.iter().map(|one| one.record.clone()).collect();
        let (succession, mut judges) = (Succession::of(&present), BTreeSet::new());
        for (key, text) in changes {
            let new = text.and_then(|text| Record::from_key(key, Bytes::copy_from_slice(text.as_bytes())));
            for record in present.iter().filter(|record| record.key() == key).chain(&new) {
                let Subject::Service(service) = (OWNERSHIP_RULES.classify)(key, &record.text).subject else {
                    return Self::ALL;
                };
                let mut services: BTreeSet<String> =
                    succession.later_versions(&service).iter().map(ToString::to_string).collect();
                services.insert(service);
                if record.kind == RecordKind::Policy {
                    let Self(Some(callers)) = Self::of_calls_to(services, store, calls, (state, known)).await
                    else {
                        return Self::ALL;
                    };
                    services = callers;
                }
                judges.extend(services);
            }
        }
        Self((!judges.is_empty()).then_some(judges))
    }

    /// Whether the reports of the sidecars of `service` count.
    pub(super) fn include(&self, service: &str) -> bool {
        self.0.as_ref().is_none_or(|services| services.contains(service))
    }
}

impl Answers {
    /// Returns those of `names` that are known to be callers; `None` if nobody can know who is.
    fn callers(self, names: &Names, rules: impl FnOnce() -> SharedRules) -> Option<Names> {
        if !self.is_incomplete {
            return self.admitted;
        }
        let rules = rules();
        // Only the service can bring this about. Without judges, its canary could never fail.
        if self.cannot_tell && self.admitted.is_none() && !rules.name_callers() {
            return None;
        }
        let is_caller = |name: &&String| {
            let otherwise = self.admitted.as_ref().map_or(rules.is_open, |admitted| admitted.contains(*name));
            rules.admit(name).unwrap_or(otherwise)
        };
        Some(names.iter().filter(is_caller).cloned().collect())
    }
}

impl KnownCallers {
    /// Keeps the `answer` of `services`. Without one, returns the one before.
    fn latest(&self, services: Names, answer: Option<Names>, now: Mono) -> Option<Names> {
        let mut answers = self.answers.lock().unwrap_or_else(PoisonError::into_inner);
        answers.retain(|_, (_, used)| now.since(*used) < ANSWER_LIFETIME);
        let answer = answer.or_else(|| Some(answers.remove(&services)?.0))?;
        answers.insert(services, (answer.clone(), now));
        Some(answer)
    }

    /// Returns those of `services` from which this sidecar takes some requests, with or without their certificates.
    fn admitted(&self, state: &ProcessState, mut services: Names) -> Names {
        let bundle = state.running().bundle;
        let policy = self.policy(&bundle, state.tenants.has_namespaces());
        if policy.mode() == EnforcementMode::Enforce && !policy.may_allow_requests(None, Port::Undecided) {
            let domain = &bundle.directory.trust_domain;
            services.retain(|service| {
                domain.service(service).is_ok_and(|id| policy.may_allow_requests(Some(&id), Port::Undecided))
            });
        }
        services
    }

    /// Compiles the rules of `bundle`, unless they are those of the last call.
    fn policy(&self, bundle: &Arc<Config>, has_namespaces: bool) -> Arc<Policy> {
        let mut own = self.own.lock().unwrap_or_else(PoisonError::into_inner);
        own.take_if(|own| own.bundle.as_ptr() != Arc::as_ptr(bundle) || own.has_namespaces != has_namespaces);
        let compile = || {
            let policy = Arc::new(bundle.directory.policy(has_namespaces));
            OwnRules { bundle: Arc::downgrade(bundle), has_namespaces, policy }
        };
        Arc::clone(&own.get_or_insert_with(compile).policy)
    }
}

/// Responds to another sidecar.
pub fn answer_callers(
    state: &ProcessState,
    known: &KnownCallers,
    question: &Question,
) -> Result<Bytes, Refusal> {
    reply(&known.admitted(state, question.parse()?))
}

/// Returns the accounts of the pods behind a port of a Kubernetes Service, such as `web.prod_80`.
async fn accounts_behind(service: &str, store: &Store) -> Vec<String> {
    let read = async {
        let (name, namespace) = service.rsplit_once('_')?.0.split_once('.')?;
        let key = Key::new(&format!("{SERVICES_PREFIX}{namespace}/{name}")).ok()?;
        serde_json::from_slice::<Service>(&store.get(&key, Level::Eventual).await.ok()??.value).ok()
    };
    read.await.into_iter().flat_map(|service| service.pods).filter_map(|pod| pod.identity).collect()
}

fn service_of(member: &Arc<Member>) -> Option<&str> {
    Some(&member.facts.as_ref().filter(|_| member.is_identified)?.service)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &[&str]) -> Names {
        names.iter().map(ToString::to_string).collect()
    }

    /// The callers of `shop` among four services, with these shared rules.
    fn callers(answers: Answers, rules: &[&'static str]) -> Option<Names> {
        let record = |text: &&'static str| Record::new(RecordKind::Intention, "a".into(), (*text).into());
        let records: Vec<_> = rules.iter().map(record).collect();
        let rules = || SharedRules::new(&names(&["shop"]), &records, "mesh.local", true);
        answers.callers(&names(&["batch", "cart", "web", "web.prod"]), rules)
    }

    const WEB: &str = "{ source: web, action: allow, destination: shop }";
    const ELSEWHERE: &str = "{ source: batch, action: allow, destination: bank }";

    #[test]
    fn while_no_instance_answers_the_last_answer_and_the_shared_rules_name_the_judges() {
        let silent = |admitted| Answers { admitted, is_incomplete: true, cannot_tell: false };
        let cart = || Some(names(&["cart"]));
        assert_eq!(callers(silent(None), &[ELSEWHERE]), Some(names(&[])));
        assert_eq!(callers(silent(None), &[WEB, ELSEWHERE]), Some(names(&["web"])));
        assert_eq!(callers(silent(cart()), &[WEB]), Some(names(&["cart", "web"])));
        assert_eq!(callers(silent(cart()), &["{ source: 'c*', action: deny }"]), Some(names(&[])));
        // A prefix reaches into no namespace.
        assert_eq!(callers(silent(None), &["{ source: 'w*', action: allow }"]), Some(names(&["web"])));
        assert_eq!(callers(Answers { admitted: cart(), ..Answers::default() }, &[WEB]), cart());
    }

    #[test]
    fn a_service_that_cannot_tell_is_judged_by_all_only_if_no_shared_rule_names_its_callers() {
        let old = || Answers { admitted: None, is_incomplete: true, cannot_tell: true };
        assert_eq!(callers(old(), &[WEB]), Some(names(&["web"])));
        assert_eq!(callers(old(), &[ELSEWHERE]), None);
    }

    #[test]
    fn an_answer_is_kept_while_it_is_used() {
        let (known, web) = (KnownCallers::default(), Some(names(&["web"])));
        let ask = |service, answer, minutes: u64| {
            known.latest(names(&[service]), answer, Mono::ZERO.after(Duration::from_secs(60 * minutes)))
        };
        assert_eq!(ask("shop", web.clone(), 0), web);
        assert_eq!((ask("shop", None, 50), ask("bank", None, 50)), (web.clone(), None));
        assert_eq!((ask("shop", None, 100), ask("shop", None, 200)), (web, None));
    }
}
