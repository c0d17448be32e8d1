//! Decides whether the claims of an entry name their customer. A public issuer gives anybody a token for any audience, with
//! a branch, an environment or a job of their choice.
//!
//! For the known public issuers, a list has the claims that only one customer can have. For any other, a list has those that say
//! nothing about who has the token, and an entry needs one that is not on it.

use super::{Condition, Expected};

/// The claims of an entry would admit strangers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unbounded {
    /// The claims of which it needs one, if its issuer is known to be public.
    pub remedies: Vec<&'static str>,
}

impl Unbounded {
    /// Checks the `claims` of an entry for the issuer at `host` and `path`.
    ///
    /// # Errors
    /// None of them names a customer.
    pub fn check(host: &str, path: &str, claims: &[Condition]) -> Result<(), Self> {
        let place =
            format!("{}{}", host.trim_end_matches('.'), path.trim_end_matches('/')).to_ascii_lowercase();
        let public = PUBLIC.iter().find(|(places, _)| places.contains(&&*place)).map(|(_, anchors)| *anchors);
        let names_customer = |claim: &str, expected: &Expected| match public {
            Some(anchors) => anchors.iter().any(|anchor| anchor.is_met(claim, expected)),
            None => !says_nothing(claim) && is_specific(expected),
        };
        let is_anchor = |Condition { claim, any_of }: &Condition| {
            !any_of.is_empty() && any_of.iter().all(|expected| names_customer(claim, expected))
        };
        if claims.iter().any(is_anchor) {
            return Ok(());
        }
        let mut remedies: Vec<_> = public.unwrap_or_default().iter().map(Anchor::claim).collect();
        remedies.dedup();
        Err(Self { remedies })
    }
}

/// A claim that has the customer.
enum Anchor {
    /// As its whole value.
    Whole(&'static str),
    /// After this text, and up to this character.
    Within(&'static str, &'static str, char),
}

use Anchor::{Whole, Within};

impl Anchor {
    const fn claim(&self) -> &'static str {
        match self {
            Whole(claim) | Within(claim, ..) => claim,
        }
    }

    fn is_met(&self, claim: &str, expected: &Expected) -> bool {
        let (head, is_whole) = fixed_start(expected);
        claim == self.claim()
            && match self {
                Whole(_) => is_whole,
                // Anybody can register `acme-2`, so `acme*` names nobody.
                Within(_, before, end) => head.strip_prefix(before).is_some_and(|rest| {
                    rest.split_once(*end).map_or(is_whole && !rest.is_empty(), |(name, _)| !name.is_empty())
                }),
            }
    }
}

/// The text with which each matching value begins, and whether that is all of it.
fn fixed_start(expected: &Expected) -> (&str, bool) {
    match expected {
        Expected::Exact(text) => (&**text, true),
        Expected::Pattern(text) => text.split_once('*').map_or((&**text, true), |(head, _)| (head, false)),
    }
}

fn says_nothing(claim: &str) -> bool {
    let name = claim.rsplit(['.', '/']).next().unwrap_or(claim).to_ascii_lowercase();
    // `name` inside an object is the name of that object, such as a ServiceAccount.
    claim == "name" || ANYBODYS.split_whitespace().any(|word| word == name)
}

/// Whether it fixes more than the words with which the values of all customers begin, or else the domain of an address.
fn is_specific(expected: &Expected) -> bool {
    let (head, is_whole) = fixed_start(expected);
    let is_own =
        |word: &str| !FRAME.split_whitespace().any(|usual| usual.starts_with(&word.to_ascii_lowercase()));
    let (Expected::Exact(text) | Expected::Pattern(text)) = expected;
    let domain = text.rsplit_once('@').map(|(_, domain)| domain);
    is_whole
        || head.split(|letter: char| !letter.is_alphanumeric()).any(is_own)
        || domain.is_some_and(|domain| domain.contains('.') && !domain.contains('*'))
}

/// Claims that are the same for all, or that each customer chooses.
const ANYBODYS: &str = "iss aud exp iat nbf jti typ ver nonce acr amr auth_time scope scp token_use token_type gty idtyp \
    email_verified given_name family_name nickname locale region zone ref ref_type ref_path ref_protected base_ref head_ref branch \
    build_branch build_tag build_source vcs-ref tag sha env environment environment_protected deployment_tier workflow \
    job_workflow_ref event_name pipeline_source pipeline_slug step_key runner_environment repository_visibility \
    project_visibility user_access_level run_attempt run_number build_number terraform_run_phase";
/// Words that frame the names in a subject.
const FRAME: &str = "repo repository owner project path id org organization account tenant team user namespace workspace \
    pipeline environment env ref refs heads tags type branch job app client service system serviceaccount arn aws iam sts role \
    urn spiffe http https global deploy";

/// Issuers that many customers share, by host and path. One whose URL names the customer is like a private one.
const PUBLIC: [(&[&str], &[Anchor]); 8] = [
    (
        &["token.actions.githubusercontent.com"],
        &[
            Whole("repository_id"),
            Whole("repository_owner_id"),
            Whole("repository_owner"),
            Whole("enterprise_id"),
            Within("repository", "", '/'),
            // Not `job_workflow_ref`: anybody can call a public workflow.
            Within("workflow_ref", "", '/'),
            Within("sub", "repo:", '/'),
            Within("sub", "repository_id:", ':'),
            Within("sub", "repository_owner:", ':'),
            Within("sub", "repository_owner_id:", ':'),
        ],
    ),
    (
        &["gitlab.com"],
        &[
            Whole("project_id"),
            Whole("namespace_id"),
            Whole("job_project_id"),
            Whole("job_namespace_id"),
            Within("project_path", "", '/'),
            Within("namespace_path", "", '/'),
            Within("sub", "project_path:", '/'),
            Within("sub", "project_id:", ':'),
        ],
    ),
    (
        &["accounts.google.com"],
        &[
            Whole("sub"),
            Whole("email"),
            Whole("google.compute_engine.project_id"),
            Whole("google.compute_engine.project_number"),
        ],
    ),
    (
        &[
            "login.microsoftonline.com/common/v2.0",
            "login.microsoftonline.com/organizations/v2.0",
            "login.microsoftonline.com/consumers/v2.0",
            // The tenant of all personal accounts.
            "login.microsoftonline.com/9188040d-6c67-4c5b-b112-36a304b66dad/v2.0",
            "sts.windows.net/9188040d-6c67-4c5b-b112-36a304b66dad",
        ],
        &[Whole("oid"), Whole("sub")],
    ),
    (
        &["agent.buildkite.com"],
        &[
            Whole("organization_id"),
            Whole("organization_slug"),
            Whole("pipeline_id"),
            Within("sub", "organization:", ':'),
        ],
    ),
    (
        &["app.terraform.io", "app.eu.terraform.io"],
        &[
            Whole("terraform_organization_id"),
            Whole("terraform_organization_name"),
            Within("sub", "organization:", ':'),
        ],
    ),
    (
        &["oidc.vercel.com"],
        &[Whole("owner_id"), Whole("owner"), Whole("project_id"), Within("sub", "owner:", ':')],
    ),
    (
        &["api.pulumi.com/oidc"],
        &[
            Whole("org"),
            Within("sub", "pulumi:deploy:org:", ':'),
            Within("sub", "pulumi:environments:org:", ':'),
        ],
    ),
];
