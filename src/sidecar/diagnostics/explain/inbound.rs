//! The answer of the called sidecar: whether it takes a request, by which rule, and within which limits.

use serde::{Deserialize, Serialize};

use crate::{
    diagnosis::{self, catalogue::Kind},
    explain::{
        answer::{Answer, Outcome},
        connection,
        request::{Forwarded, PATH},
        settings::Local,
        traffic,
    },
    members::{Question, Role, Sidecar},
};
use outrigger_policy::authz::{Action, EnforcementMode, Port, Reason, RuleParams, is_header_alias};
use outrigger_proxy::dry_run::{Check, DryRun};
use outrigger_rt::run_blocking;
use outrigger_snapshot::listeners::MtlsMode;
use outrigger_types::{Direction, SpiffeId};

/// What would you do with this request of another sidecar?
#[derive(Serialize, Deserialize)]
pub(crate) struct Inbound {
    pub(crate) request: Forwarded,
}

impl Question for Inbound {
    const TOPIC: &'static str = "explain/inbound";
    type Answer = Answer;

    async fn answer(&self, sidecar: &Sidecar, role: Role) -> Result<Answer, String> {
        let local = Local::of(sidecar, role).await?;
        let mut answer = self.decide(&local)?;

        if answer.ends.iter().any(|end| end.outcome == Outcome::Rejected)
            && let Some(bypass) = run_blocking(|| local.parts.state.running().inbound_bypass())
        {
            answer.step("status", bypass).problem();
        }
        Ok(answer)
    }
}

impl Inbound {
    fn decide(&self, local: &Local) -> Result<Answer, String> {
        let (mut answer, listeners) = (Answer::default(), &local.config.listeners);
        let (service, inbound) = (&local.config.directory.local.name, &local.snapshot.inbound);
        let caller =
            self.request.caller.as_ref().map(|name| local.config.directory.trust_domain.service(name));
        let caller = caller.transpose().map_err(|error| error.to_string())?;
        if let Some((_, port)) = self.request.head.connection() {
            let mut answer =
                connection::inbound(local, self.request.caller.as_deref(), self.request.pod_port.or(port));
            describe_application(local, &mut answer);
            return Ok(answer);
        }
        let head = self.request.head.to_parts()?;
        let mut request =
            match DryRun::new(&local.snapshot, listeners, Direction::Inbound, caller.as_ref(), head) {
                Ok(request) => request,
                Err((status, reason)) => {
                    answer.reject("request", status.as_u16(), &format!("the request is invalid ({reason})"));
                    return Ok(answer);
                }
            };
        let (section, mtls) = (local.section(&["service"]), local.section(&["mtls"]));
        match (listeners.mtls.mode, &caller) {
            (MtlsMode::Strict, None) if request.is_probe() => {
                answer.step("mtls", "a probe needs no certificate, and no rule").at(mtls.place("probes"));
                answer.end(Outcome::Forwarded, format!("forwarded to {service}"));
            }
            (MtlsMode::Strict, None) | (MtlsMode::Disabled, Some(_)) => {
                let why =
                    format!("{service} {} mutual TLS", if caller.is_some() { "has no" } else { "requires" });
                answer.end(Outcome::Rejected, format!("rejected: {why}"));
                answer.step("mtls", why).problem().at(mtls.place("mode"));
            }
            _ => {
                let checks = request.checks(&inbound.route);
                let is_admitted = checks.iter().all(|check| match check {
                    Check::Access => self.authorize(local, caller.as_ref(), &mut request, &mut answer),
                    check => traffic::passes(*check, local, &section, &request, &inbound.route, &mut answer),
                });
                if !is_admitted || !traffic::passes_key(&section, &request, &inbound.route, &mut answer) {
                    return Ok(answer);
                }
                traffic::describe_limit(local, &mut answer);
                traffic::describe_timeout(&section, inbound.route.timeout, &mut answer);
                describe_application(local, &mut answer);
                if checks.contains(&Check::External) && request.is_exempt(self.port(local)) {
                    let place = local.file.place(&["intentions", "ext_authz", "except"]);
                    answer.step("ext_authz", "not asked, by `except`").at(place);
                    answer.end(Outcome::Forwarded, format!("forwarded to {service}"));
                } else if checks.contains(&Check::External)
                    && inbound.authz.mode() == EnforcementMode::Enforce
                {
                    let why = format!("{service} asks an external service about each request");
                    answer.unknown("ext_authz", &why).at(local.file.place(&["intentions", "ext_authz"]));
                } else {
                    answer.end(Outcome::Forwarded, format!("forwarded to {service}"));
                }
            }
        }
        Ok(answer)
    }

    fn port(&self, local: &Local) -> Port {
        local.snapshot.inbound.port_for(self.request.pod_port)
    }

    /// Describes the checks of token and rules. Returns whether the request passes them.
    fn authorize(
        &self,
        local: &Local,
        caller: Option<&SpiffeId>,
        request: &mut DryRun<'_>,
        answer: &mut Answer,
    ) -> bool {
        let (service, section) = (&local.config.directory.local.name, local.section(&["intentions"]));
        let is_enforced = local.snapshot.inbound.authz.mode() == EnforcementMode::Enforce;
        if let Some(name) = self.missing_value(local, caller, request) {
            answer
                .unknown("rule", &format!("{service} checks `{name}`, whose value only a real request has"));
            return false;
        }
        let port = self.port(local);
        if port == Port::Undecided && !local.snapshot.inbound.authz.ports().is_empty() {
            answer.unknown(
                "rule",
                &format!("the rules of {service} name ports, and that of the request is not known"),
            );
            return false;
        }
        let (token, decision) = request.authorize(port);
        // As in a response, the reason is not for everybody: it would help to forge a token.
        match token.map_err(|refusal| if local.is_trusted { format!(" ({refusal})") } else { String::new() })
        {
            Ok(false) => {}
            Ok(true) => {
                answer.step("jwt", "the token is valid").at(section.own("jwt"));
            }
            Err(reason) if is_enforced => {
                answer
                    .reject("jwt", 401, &format!("{service} needs a valid token{reason}"))
                    .at(section.own("jwt"));
                return false;
            }
            Err(reason) => {
                answer
                    .step("jwt", format!("no valid token{reason}; {AUDITED}"))
                    .problem()
                    .at(section.own("jwt"));
            }
        }
        if is_enforced && !local.parts.state.opening.is_open() {
            answer.reject("rule", 503, &format!("{service} has not read the shared rules yet"));
            return false;
        }
        let text =
            local.describe_decision(self.request.caller.as_deref().unwrap_or("anonymous"), port, decision);
        let step = match decision.action {
            Action::Allow => answer.step("rule", text),
            Action::Deny if is_enforced => answer.reject("rule", 403, &text),
            Action::Deny => answer.step("rule", format!("{text}; {AUDITED}")).problem(),
        };
        step.at(match decision.reason {
            Reason::Rule(index) => local.rule_place(index),
            Reason::Default => Some(section.place("default_action")),
        });
        decision.action == Action::Allow || !is_enforced
    }

    /// A part of the request that a check may read, and that the question lacks.
    fn missing_value(&self, local: &Local, caller: Option<&SpiffeId>, request: &DryRun<'_>) -> Option<&str> {
        let inbound = &local.snapshot.inbound;
        let permissions = local.rules().iter().flat_map(RuleParams::all_permissions).map(|(one, _)| one);
        let exempt = inbound.ext_authz.as_ref().map_or(&[][..], |authz| &authz.params.except.permissions);
        let permissions: Vec<_> = permissions.chain(exempt).collect();
        let is_read = |name: &&str| match *name {
            PATH => inbound.authz.reads_path(caller) || !exempt.is_empty(),
            "authorization" if inbound.jwt.is_some() => true,
            _ => permissions
                .iter()
                .flat_map(|one| &one.headers)
                .any(|one| is_header_alias(one.name.as_str(), name)),
        };
        let generated = GENERATED
            .into_iter()
            .filter(|name| request.head().headers.get(*name).is_none_or(http::HeaderValue::is_empty));
        let mut missing: Vec<&str> = generated.collect();
        missing.extend(self.request.withheld.iter().map(String::as_str));
        missing.into_iter().find(is_read)
    }
}

/// Callers take an instance for healthy until their requests fail.
fn describe_application(local: &Local, answer: &mut Answer) {
    let all = diagnosis::conditions(&local.conditions.observe());
    let of_application = Kind::ApplicationUnreachable..=Kind::ApplicationHanging;
    if let Some(worst) = all.into_iter().find(|held| of_application.contains(&held.kind)) {
        answer.step("status", worst.document.text).problem();
    }
}

const AUDITED: &str = "only logged, by `mode: audit`";
/// Headers that sidecars may add to a real request.
const GENERATED: [&str; 4] = ["x-request-id", "traceparent", "x-forwarded-client-cert", "x-forwarded-for"];
