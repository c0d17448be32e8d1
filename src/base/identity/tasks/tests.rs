//! Which entry admits a token, which entries would admit strangers, and how tokens are saved.

use data_encoding::BASE64URL_NOPAD;

use super::*;
use crate::{external::Roots, jwt::Refusal};

/// `claim=exact` or `claim~pattern`, with `|` between values and spaces between claims.
fn conditions(text: &str) -> Vec<Condition> {
    let condition = |text: &str| {
        let at = text.find(['=', '~']).unwrap();
        let kind = if text[at..].starts_with('=') { Expected::Exact } else { Expected::Pattern };
        Condition {
            claim: text[..at].into(),
            any_of: text[at + 1..].split('|').map(|one| kind(one.into())).collect(),
        }
    };
    text.split_whitespace().map(condition).collect()
}

fn entry(service: &str, claims: &str) -> TaskEntry {
    let keys = KeyPlace::Direct(UrlSource::parse("https://id.example/keys", Roots::System).unwrap());
    TaskEntry {
        name: service.into(),
        issuer: TaskIssuer { name: "https://id.example".into(), keys },
        audience: "mesh".into(),
        claims: conditions(claims),
        service: service.into(),
        tags: Tags::default(),
    }
}

fn claims(text: &str) -> Claims {
    text.split(' ')
        .filter_map(|pair| pair.split_once('='))
        .map(|(name, value)| (name.into(), value.into()))
        .collect()
}

#[test]
fn a_claim_is_matched_exactly_unless_a_pattern_is_written() {
    for (written, value, expected) in [
        ("sub=web", "web", true),
        ("sub=web", "web2", false),
        ("sub=web", "Web", false),
        ("sub=web*", "web2", false),
        ("sub=web*", "web*", true),
        ("sub=a|b", "b", true),
        ("sub~web", "web2", false),
        ("sub~web*", "web", true),
        ("sub~web*", "aweb", false),
        ("sub~a*a", "a", false),
        ("sub~a*b*c", "a-c-b-c", true),
        ("sub~a*b*c", "a-c-c", false),
        ("sub~a*b*b*c", "abc", false),
        ("sub~a.?*", "ab.", false),
    ] {
        let token = claims(&format!("aud=mesh sub={value}"));
        assert_eq!(entry("web", written).admits(&token), expected, "{written} {value}");
    }
    assert!(!entry("web", "sub~*").admits(&claims("aud=mesh")), "a missing claim matches nothing");
}

#[test]
fn a_token_becomes_one_service_or_learns_why_not() {
    let entries =
        [entry("web", "team=a job=web"), entry("cart", "team=a job=cart|both"), entry("pay", "job=both")];
    let chosen = |token: &str, service| {
        choose(&entries.each_ref(), &claims(token), service).map(|entry| entry.service.to_string())
    };
    assert_eq!(chosen("aud=other aud=mesh team=a job=web", None), Ok("web".to_owned()));
    assert_eq!(chosen("aud=other team=a job=web", None), Err(Mismatch::Audience(vec!["other".into()])));
    let unmet = vec![("team".into(), vec!["b".into()])];
    assert_eq!(chosen("aud=mesh team=b job=web", None), Err(Mismatch::Claims(unmet)));
    assert_eq!(chosen("aud=mesh team=a job=web", Some("cart")), Err(Mismatch::OtherService("web".into())));
    let both = "aud=mesh team=a job=both";
    assert_eq!(chosen(both, None), Err(Mismatch::Ambiguous(vec!["cart".into(), "pay".into()])));
    assert_eq!(chosen(both, Some("pay")), Ok("pay".to_owned()));
}

#[test]
fn an_entry_must_name_its_customer() {
    let github = "token.actions.githubusercontent.com";
    let cases: [(&str, &[&str], &[&str]); 7] = [
        (
            github,
            &[
                "repository_id=7",
                "repository~acme/*",
                "sub~repo:acme/*:ref:refs/heads/main",
                "ref=main repository=a/b",
            ],
            &[
                "",
                "sub~*",
                "sub~repo:*",
                "sub~repo:acme*",
                "sub~repo:*/shop:*",
                "sub~repo:acme/*|repo:*",
                "sub=environment:prod",
                "repository~*/shop",
                "repository_id~7*",
                "repository_owner~acme*",
                "ref=refs/heads/main environment=prod workflow=deploy actor=ada",
                "job_workflow_ref=acme/ci/.github/workflows/a.yml@refs/heads/main",
            ],
        ),
        (
            "GitLab.com./",
            &["namespace_path=acme", "sub~project_path:acme/*"],
            &["sub~project_path:*", "user_login=ada"],
        ),
        (
            "accounts.google.com",
            &["sub=1234", "google.compute_engine.project_id=acme"],
            &[
                "email~*@gmail.com",
                "email~*.iam.gserviceaccount.com",
                "google.compute_engine.instance_name=web",
            ],
        ),
        ("login.microsoftonline.com/common/v2.0", &["oid=1"], &["appid=1", "tid=1"]),
        ("sts.windows.net/1111/", &["oid=1", "xms_mirid~/subscriptions/2222/*"], &["ver=1.0", "oid~*"]),
        ("agent.buildkite.com", &["organization_slug=acme"], &["pipeline_slug=shop", "sub~organization:*"]),
        (
            "id.example",
            &[
                "sub=web",
                "nomad_job_id=web",
                "sub~system:serviceaccount:prod:*",
                "sub~web-*",
                "email~*@acme.example",
            ],
            &[
                "",
                "sub~*",
                "sub~**",
                "sub~*:*",
                "sub~*:ref:main",
                "sub~re*",
                "sub~project_path:*",
                "sub~system:serviceaccount:*",
                "email~*@*",
                "aud=mesh iss=https://id.example email_verified=true",
                "ref=main environment=prod scope=openid",
            ],
        ),
    ];
    for (issuer, good, bad) in cases {
        let (host, path) = issuer.split_at(issuer.find('/').unwrap_or(issuer.len()));
        for (all, expected) in [(good, true), (bad, false)] {
            for text in all {
                assert_eq!(
                    Unbounded::check(host, path, &conditions(text)).is_ok(),
                    expected,
                    "{issuer}: {text}"
                );
            }
        }
    }
}

#[test]
fn a_token_is_found_as_people_save_it() {
    let parts = [&br#"{"alg":"RS256"}"#[..], br#"{"sub":"web"}"#, b"signature"];
    let token = parts.map(|part| BASE64URL_NOPAD.encode(part)).join(".");
    for text in [
        format!("{token}\r\n"),
        format!("{}\n  {}\n", &token[..9], &token[9..]),
        format!("\"{token}\"\n"),
        format!("Authorization: Bearer {token}"),
        format!("export TOKEN='{token}'\n"),
        format!(r#"{{"count":1,"value":"{token}"}}"#),
        format!(r#"{{"access_token":"opaque","id_token":"{token}"}}"#),
        format!(r#"{{"status":{{"token":"{token}"}}}}"#),
    ] {
        assert_eq!(saved_token(&text).unwrap().expose(), token, "{text}");
    }
    for text in ["", " \n", r#"{"error":"invalid_client"}"#] {
        assert_eq!(saved_token(text).unwrap_err(), Refusal::Missing, "{text}");
    }
    assert!(matches!(saved_token(&token[..30]), Err(Refusal::Malformed(_))));
}
