//! `outrigger intentions test`: evaluates the rules, or proposed rules, for a request.

use super::shared;
use crate::change::json::sorted;
use outrigger_api::{
    Received,
    shared::{DryRunDecision, DryRunItem, DryRunOutcome, DryRunReport, DryRunRequest, DryRunSidecar},
};
use outrigger_console::{
    admin::{AdminArgs, printable},
    columns::{cell, format_columns, optional_cell},
    exit,
    failure::{Failure, ensure},
    output::Output,
};

/// Test whether a request would be allowed, by which rule and on which sidecars; sends no request
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Queries all sidecars of the service that use the store. The names of the rules in their files are\n\
                  shown only if you ask a sidecar of that service, or have the operator token.\n\n\
                  Without --method and --path, it also says if a TCP connection would get another answer than the\n\
                  request, for which --expect holds. A service with `protocol: tcp` decides only about connections.\n\n\
                  If a denied caller can go around the sidecar, it names the port, and `--expect denied` fails.\n\n\
                  Exit codes: 0 success, 1 a decision differs from --expect, 2 usage error, 4 cannot reach the\n\
                  sidecar, 5 no sidecar of the service is known, 6 access denied.\n\n\
                  Examples:\n  \
                  outrigger intentions test --from batch --to shop --method POST --path /admin -H 'host: admin.example'\n  \
                  outrigger intentions test --from batch --to shop --with new-rule.yaml --expect denied"
)]
pub(crate) struct TestArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// Caller: a service, a SPIFFE ID or `anonymous`
    #[arg(long, value_name = "SOURCE")]
    from: String,
    /// Called service. Default: the service of the queried sidecar
    #[arg(long, value_name = "SERVICE")]
    to: Option<String>,
    /// Called port. Default: that of the application
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Method of the request. Default: GET
    #[arg(long)]
    method: Option<String>,
    /// Path of the request. Default: /
    #[arg(long)]
    path: Option<String>,
    /// Header of the request, such as `-H 'host: admin.example'`; can be repeated
    #[arg(short = 'H', long = "header", value_name = "NAME: VALUE", value_parser = parse_header)]
    headers: Vec<(String, String)>,
    /// Claim in the token of the end user, such as `--claim scope=read`; can be repeated
    #[arg(long = "claim", value_name = "NAME=VALUE", value_parser = parse_claim)]
    claims: Vec<(String, String)>,
    /// File with proposed rules: one rule, a list, or `intentions` of a configuration; shows their effect
    #[arg(long, value_name = "FILE")]
    with: Option<String>,
    /// Fail if any sidecar decides differently, with the rules of --with if given
    #[arg(long, value_enum)]
    expect: Option<Expected>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum Expected {
    Allowed,
    Denied,
}

/// What the user has asked about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Subject {
    Request,
    /// Neither a method nor a path was given, so the caller may not speak HTTP at all.
    AnyCall,
}

fn parse_header(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once(':').ok_or("expected `NAME: VALUE`")?;
    Ok((name.trim().to_owned(), value.trim().to_owned()))
}

fn parse_claim(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected `NAME=VALUE`")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Runs the command.
pub(super) fn test(args: &TestArgs) -> Result<(), Failure> {
    let with = args.with.as_deref().map(shared::read).transpose()?;
    let has_proposed = with.is_some();
    let request = DryRunRequest {
        from: args.from.clone(),
        to: args.to.clone(),
        port: args.port,
        method: args.method.as_deref().unwrap_or("GET").to_owned(),
        path: args.path.as_deref().unwrap_or("/").to_owned(),
        headers: args.headers.clone(),
        claims: args.claims.clone(),
        with,
    };
    let response: Received<DryRunReport> = args.admin.send("POST", "/v1/intentions", sorted(&request))?;
    let subject =
        if args.method.is_some() || args.path.is_some() { Subject::Request } else { Subject::AnyCall };
    args.output.print(&response, |response| format_decisions(response, has_proposed, subject));
    let is_expected = |item: &DryRunItem| {
        let outcome = if has_proposed { item.with.as_ref() } else { Some(&item.outcome) };
        let action = outcome.and_then(|outcome| outcome.decision.as_ref()).map(|decision| &*decision.action);
        args.expect.is_none_or(|expected| match expected {
            Expected::Allowed => action == Some("allow"),
            Expected::Denied => action == Some("deny") && item.bypass.is_none(),
        })
    };
    // A sidecar never sends an empty list.
    ensure(!response.items.is_empty() && response.items.iter().all(is_expected), exit::FAILED)
}

/// Formats the decisions, one line per sidecar.
fn format_decisions(response: &DryRunReport, has_proposed: bool, subject: Subject) -> String {
    let items = response.items.iter();
    let row = |item: &DryRunItem| {
        let DryRunSidecar { node, service } = item.sidecar.clone().unwrap_or_default();
        [
            optional_cell(node),
            cell(service),
            outcome(item.outcome.clone(), subject) + &way_around(item, &item.outcome),
        ]
    };
    if !has_proposed {
        return format_columns(["NODE", "SERVICE", "DECISION"], items.map(row));
    }
    let rows = items.map(|item| {
        let [node, service, now] = row(item);
        let proposed = item.with.clone().unwrap_or_default();
        let around = way_around(item, &proposed);
        [node, service, now, outcome(proposed, subject) + &around]
    });
    format_columns(["NODE", "SERVICE", "NOW", "WITH THE FILE"], rows)
}

/// What follows a denial that the caller can go around; otherwise empty.
fn way_around(item: &DryRunItem, outcome: &DryRunOutcome) -> String {
    let mut decisions = outcome.decision.iter().chain(&outcome.connection);
    if !decisions.any(|decision| decision.action == "deny") {
        return String::new();
    }
    match (&item.bypass, item.open_port) {
        (Some(bypass), _) => format!(", but {}", printable(bypass)),
        (None, Some(port)) => {
            format!(", but `mtls.open_ports` lets callers use port {port} past the sidecar")
        }
        (None, None) => String::new(),
    }
}

fn outcome(outcome: DryRunOutcome, subject: Subject) -> String {
    if let Some(error) = &outcome.error {
        return format!("unknown: {}", printable(error));
    }
    let request = decision(outcome.decision.unwrap_or_default());
    match outcome.connection.filter(|_| subject == Subject::AnyCall) {
        Some(connection) => format!("GET / is {request}; a TCP connection is {}", decision(connection)),
        None => request,
    }
}

fn decision(DryRunDecision { action, rule, reason, mode, also_asked }: DryRunDecision) -> String {
    let decided = if action == "allow" { "allowed" } else { "denied" };
    let reason = match (&rule, &*reason) {
        (Some(rule), _) => format!("by `{}`", printable(rule)),
        (None, "rule") => "by a rule in its file".to_owned(),
        (None, "default_action") => "because no rule matches".to_owned(),
        (None, "mtls") => "because a client certificate is required".to_owned(),
        (None, "open_port") => "because no rule applies at this port".to_owned(),
        (None, "passthrough_off") => "because only the port of the application is open".to_owned(),
        (None, "request_checks") => "because only requests can pass jwt or ext_authz".to_owned(),
        (None, "rules_unread") => "because the shared rules are not loaded yet".to_owned(),
        (None, _) => String::new(),
    };
    let is_audited = mode.as_deref() == Some("audit") && decided == "denied";
    let audit = if is_audited { ", but allowed by `mode: audit`" } else { "" };
    let also = also_asked.unwrap_or_default();
    let also = if also.is_empty() || decided == "denied" {
        String::new()
    } else {
        format!(", if {} allows it", also.join(" and "))
    };
    format!("{decided} {reason}{audit}{also}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::change::json::parsed;

    #[test]
    fn each_sidecar_is_listed_with_its_decision_and_reason() {
        let response = json!({ "items": [
            { "node": "a", "service": "shop", "action": "allow", "rule": "web", "reason": "rule", "also_asked": ["jwt"],
              "with": { "action": "deny", "rule": "new-1", "reason": "rule", "mode": "audit" } },
            { "node": "b", "service": "shop", "action": "deny", "rule": null, "reason": "default_action",
              "with": { "error": "OR104: unknown" } },
            { "node": "c", "service": "shop", "error": "the version of the node does not support this request" },
        ] });
        assert_eq!(
            format_decisions(&parsed(&response), false, Subject::AnyCall),
            "NODE  SERVICE  DECISION\n\
             a     shop     allowed by `web`, if jwt allows it\n\
             b     shop     denied because no rule matches\n\
             c     shop     unknown: the version of the node does not support this request\n"
        );
        let with = format_decisions(&parsed(&response), true, Subject::AnyCall);
        assert!(with.contains("denied by `new-1`, but allowed by `mode: audit`\n"), "{with}");
        assert!(
            with.contains("denied because no rule matches ") && with.contains("  unknown: OR104: unknown\n"),
            "{with}"
        );
    }

    #[test]
    fn a_denial_names_the_port_at_which_it_can_be_bypassed() {
        let response = json!({ "items": [
            { "node": "a", "service": "shop", "action": "deny", "rule": "r", "bypass": "callers reach port 80" },
            { "node": "b", "service": "shop", "action": "deny", "rule": "r", "open_port": 81 },
            { "node": "c", "service": "shop", "action": "allow", "rule": "r", "bypass": "callers reach port 82" },
        ] });
        assert_eq!(
            format_decisions(&parsed(&response), false, Subject::Request),
            "NODE  SERVICE  DECISION\n\
             a     shop     denied by `r`, but callers reach port 80\n\
             b     shop     denied by `r`, but `mtls.open_ports` lets callers use port 81 past the sidecar\n\
             c     shop     allowed by `r`\n"
        );
    }

    #[test]
    fn headers_and_claims_are_pairs() {
        assert_eq!(parse_header("Host : a:80"), Ok(("Host".to_owned(), "a:80".to_owned())));
        assert_eq!(parse_claim("scope=a=b"), Ok(("scope".to_owned(), "a=b".to_owned())));
        assert!(parse_header("host").is_err() && parse_claim("scope").is_err());
    }
}
