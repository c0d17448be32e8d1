//! SPIFFE identities of workloads, and patterns that find the service name in identities of other issuers, as in
//! `/ns/*/sa/{service}`. Only parses names; `identity` verifies them. Source: the SPIFFE ID standard, spiffe.io,
//! SPIFFE-ID.md.

use std::{
    fmt,
    hash::{Hash, Hasher},
    ops::Range,
    str::FromStr,
    sync::Arc,
};

const SCHEME: &str = "spiffe://";
/// The service of a server that has no application.
pub const SERVER_SERVICE: &str = "mesh-server";

/// Path prefix of the identity of a service.
const SERVICE_PATH: &str = "/service/";
/// Path of the identity of the certificate authority.
const AUTHORITY_PATH: &str = "/outrigger/ca";
/// Maximum length of an identity that implementations must support (SPIFFE-ID §2.3).
const MAX_ID: usize = 2048;
/// Maximum length of a trust domain (SPIFFE-ID §2.1).
const MAX_TRUST_DOMAIN: usize = 255;
/// Maximum length of a service name, as in the configuration.
const MAX_SERVICE: usize = 64;
/// Default trust domain.
const DEFAULT_TRUST_DOMAIN: &str = "mesh.local";

/// Reason why a text is not a SPIFFE identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// It does not begin with `spiffe://`.
    #[error("it does not begin with `spiffe://`")]
    Scheme,
    /// Empty, too long, or with characters other than lower-case letters, digits, `.`, `-` and `_`.
    #[error("the trust domain may only have lower-case letters, digits, `.`, `-` and `_`")]
    TrustDomain,
    /// No path, an empty segment, `.` or `..`, an invalid character, a query or a fragment.
    #[error("the path needs segments of letters, digits, `.`, `-` and `_`")]
    Path,
    /// More than 2048 bytes.
    #[error("it is longer than 2048 bytes")]
    TooLong,
}

/// A trust domain: identities that are trusted together, such as those of one mesh. Lower case; compared byte by byte.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrustDomain {
    name: Arc<str>,
    /// Path patterns that name services in its identities; empty for Outrigger's own form.
    paths: Arc<[ServicePath]>,
}

impl TrustDomain {
    /// The name of the trust domain.
    pub fn as_str(&self) -> &str {
        &self.name
    }

    /// Sets the path patterns that name services in its identities. Without patterns, the path is `/service/NAME`.
    pub fn with_paths(self, paths: Vec<ServicePath>) -> Self {
        Self { paths: paths.into(), ..self }
    }

    /// Returns the path patterns that name services; empty for `/service/NAME`.
    pub fn paths(&self) -> &[ServicePath] {
        &self.paths
    }

    /// Returns `id` with the service that it names in this trust domain. Identities of other trust domains name no
    /// service.
    pub fn resolve_service(&self, id: SpiffeId) -> SpiffeId {
        let path = id.path();
        let service = match &*self.paths {
            _ if !id.belongs_to(self) => None,
            [] => default_service_range(path),
            paths => {
                paths.iter().find_map(|pattern| pattern.find(path)).filter(|found| found.len() <= MAX_SERVICE)
            }
        };
        SpiffeId { service, ..id }
    }

    /// Returns the service of `id` if `id` is the only identity of that service.
    pub fn service_of(&self, id: &SpiffeId) -> Option<Box<str>> {
        let has_one_path = match &*self.paths {
            [] => true,
            [path] => path.path_for("").is_some(),
            _ => false,
        };
        self.resolve_service(id.clone()).service().filter(|_| has_one_path).map(Box::from)
    }

    /// Returns the identity of a service in this trust domain. Where a service may have several identities, the result
    /// represents all of them, see [`SpiffeId::is_satisfied_by`].
    ///
    /// # Errors
    /// [`IdentityError::Path`] if `name` is not a valid service name: `[a-zA-Z0-9._-]{1,64}`, neither `.` nor `..`.
    pub fn service(&self, name: &str) -> Result<SpiffeId, IdentityError> {
        if !is_segment(name) || name.len() > MAX_SERVICE {
            return Err(IdentityError::Path);
        }
        let path = match &*self.paths {
            [pattern] => pattern.path_for(name).and_then(|path| Some((pattern.find(&path)?, path))),
            _ => None,
        };
        let (service, path) = path.unwrap_or_else(|| {
            (SERVICE_PATH.len()..SERVICE_PATH.len() + name.len(), format!("{SERVICE_PATH}{name}"))
        });
        Ok(self.id(&path, Some(service)))
    }

    /// Returns the identity of the certificate authority as a network server. No service can have it.
    pub fn authority(&self) -> SpiffeId {
        self.id(AUTHORITY_PATH, None)
    }

    fn id(&self, path: &str, service: Option<Range<usize>>) -> SpiffeId {
        let uri = format!("{SCHEME}{self}{path}").into();
        SpiffeId { uri, path_at: SCHEME.len() + self.name.len(), service }
    }
}

impl Default for TrustDomain {
    /// `mesh.local`, which cannot be a public name.
    fn default() -> Self {
        Self { name: DEFAULT_TRUST_DOMAIN.into(), paths: Arc::default() }
    }
}

impl fmt::Display for TrustDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

impl FromStr for TrustDomain {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b".-_".contains(&byte);
        if text.is_empty() || text.len() > MAX_TRUST_DOMAIN || !text.bytes().all(allowed) {
            return Err(IdentityError::TrustDomain);
        }
        Ok(Self { name: text.into(), paths: Arc::default() })
    }
}

/// The identity of a workload: `spiffe://TRUST-DOMAIN/PATH`, in canonical form. Outrigger's own identities have the
/// path `/service/NAME`; other identities can be compared, but name a service only if a [`TrustDomain`] has a pattern
/// for them. Two identities are equal if their texts are equal.
#[derive(Clone)]
pub struct SpiffeId {
    uri: Arc<str>,
    path_at: usize,
    /// Range of the service name in the path.
    service: Option<Range<usize>>,
}

impl PartialEq for SpiffeId {
    fn eq(&self, other: &Self) -> bool {
        self.uri == other.uri
    }
}

impl Eq for SpiffeId {}

impl Hash for SpiffeId {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.uri.hash(state);
    }
}

impl SpiffeId {
    /// The whole identity.
    pub fn as_str(&self) -> &str {
        &self.uri
    }

    /// The name of the trust domain.
    pub fn trust_domain(&self) -> &str {
        &self.uri[SCHEME.len()..self.path_at]
    }

    /// Whether the identity belongs to `domain`.
    pub fn belongs_to(&self, domain: &TrustDomain) -> bool {
        self.trust_domain() == domain.as_str()
    }

    /// The path, with its leading slash.
    pub fn path(&self) -> &str {
        &self.uri[self.path_at..]
    }

    /// The name of the service; `None` if the path names none.
    pub fn service(&self) -> Option<&str> {
        self.path().get(self.service.clone()?)
    }

    /// Returns the same identity without its service name, so that it only matches itself.
    pub fn without_service(&self) -> Self {
        Self { service: None, ..self.clone() }
    }

    /// Whether the proved identity `presented` matches this one: the same identity, or the same service.
    pub fn is_satisfied_by(&self, presented: &Self) -> bool {
        let service = self.service().filter(|_| self.trust_domain() == presented.trust_domain());
        self == presented || service.is_some_and(|name| presented.service() == Some(name))
    }
}

/// Finds the service name in a path of Outrigger's own form.
fn default_service_range(path: &str) -> Option<Range<usize>> {
    let name = path.strip_prefix(SERVICE_PATH)?;
    (!name.contains('/') && name.len() <= MAX_SERVICE).then_some(SERVICE_PATH.len()..path.len())
}

impl FromStr for SpiffeId {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        if text.len() > MAX_ID {
            return Err(IdentityError::TooLong);
        }
        let rest = text.strip_prefix(SCHEME).ok_or(IdentityError::Scheme)?;
        let (domain, path) = rest.split_once('/').ok_or(IdentityError::Path)?;
        // User information, a port or upper case: not allowed in a trust domain.
        domain.parse::<TrustDomain>()?;
        if !path.split('/').all(is_segment) {
            return Err(IdentityError::Path);
        }
        let path_at = SCHEME.len() + domain.len();
        Ok(Self { uri: text.into(), path_at, service: default_service_range(&text[path_at..]) })
    }
}

impl fmt::Display for SpiffeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.uri)
    }
}

impl fmt::Debug for SpiffeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.uri)
    }
}

/// Whether a text is a valid path segment; `.` and `..` are not.
fn is_segment(text: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    !text.is_empty() && text != "." && text != ".." && text.bytes().all(allowed)
}

/// A path pattern in which one segment is the service name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServicePath(Vec<Segment>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Segment {
    /// Matches this text.
    Text(Box<str>),
    /// Matches any text.
    Any,
    /// Matches any text, which is the service name.
    Service,
}

/// The text is not a path pattern with a service name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a path with `{{service}}` as one of its segments")]
pub struct NotServicePath;

impl ServicePath {
    /// Returns the range of the service name in `path`; `None` if `path` does not match.
    fn find(&self, path: &str) -> Option<Range<usize>> {
        let (mut found, mut at) = (None, 1);
        let mut expected = self.0.iter();
        for segment in path.strip_prefix('/')?.split('/') {
            match expected.next()? {
                Segment::Text(text) if **text != *segment => return None,
                Segment::Text(_) | Segment::Any => {}
                Segment::Service => found = Some(at..at + segment.len()),
            }
            at += segment.len() + 1;
        }
        found.filter(|_| expected.next().is_none())
    }

    /// Returns the path of the service `name`; `None` if the pattern has wildcards, so that several paths match.
    fn path_for(&self, name: &str) -> Option<String> {
        self.0.iter().try_fold(String::new(), |mut path, segment| {
            path.push('/');
            path.push_str(match segment {
                Segment::Text(text) => text,
                Segment::Any => return None,
                Segment::Service => name,
            });
            Some(path)
        })
    }
}

impl FromStr for ServicePath {
    type Err = NotServicePath;

    fn from_str(text: &str) -> Result<Self, NotServicePath> {
        let segment = |text: &str| match text {
            "*" => Ok(Segment::Any),
            "{service}" => Ok(Segment::Service),
            text if is_segment(text) => Ok(Segment::Text(text.into())),
            _ => Err(NotServicePath),
        };
        let path = text.strip_prefix('/').ok_or(NotServicePath)?;
        let segments = path.split('/').map(segment).collect::<Result<Vec<_>, _>>()?;
        let names = segments.iter().filter(|segment| **segment == Segment::Service).count();
        if names == 1 { Ok(Self(segments)) } else { Err(NotServicePath) }
    }
}

impl fmt::Display for ServicePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|segment| match segment {
            Segment::Text(text) => write!(f, "/{text}"),
            Segment::Any => f.write_str("/*"),
            Segment::Service => f.write_str("/{service}"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_identity_of_a_service_names_it_and_its_trust_domain() {
        let domain: TrustDomain = "mesh.local".parse().unwrap();
        let id = domain.service("web").unwrap();
        assert_eq!(id.as_str(), "spiffe://mesh.local/service/web");
        assert_eq!(TrustDomain::default(), domain);
        assert_eq!(id.as_str().parse::<SpiffeId>().unwrap(), id);
        assert_eq!((id.trust_domain(), id.path(), id.service()), ("mesh.local", "/service/web", Some("web")));
        assert!(id.belongs_to(&domain) && !id.belongs_to(&"mesh.loca".parse().unwrap()));
    }

    #[test]
    fn foreign_spiffe_ids_parse_but_name_no_service() {
        let id: SpiffeId = "spiffe://mesh.local/ns/shop/sa/web".parse().unwrap();
        assert_eq!((id.path(), id.service()), ("/ns/shop/sa/web", None));
        let below: SpiffeId = "spiffe://mesh.local/service/web/1".parse().unwrap();
        assert_eq!(below.service(), None);
    }

    #[test]
    fn a_trust_domain_can_say_how_its_identities_name_services() {
        let id = |text: &str| text.parse::<SpiffeId>().unwrap();
        let forms = |paths: &[&str]| {
            TrustDomain::default().with_paths(paths.iter().map(|path| path.parse().unwrap()).collect())
        };
        let prod = id("spiffe://mesh.local/ns/prod/sa/web");
        let exact = forms(&["/ns/prod/sa/{service}"]);
        assert_eq!(
            (exact.service("web").unwrap(), exact.service("web").unwrap().service()),
            (prod.clone(), Some("web"))
        );
        assert_eq!(exact.service_of(&prod).as_deref(), Some("web"));
        // A path that would name a service in Outrigger's own form names none here.
        assert_eq!(exact.resolve_service(id("spiffe://mesh.local/service/web")).service(), None);
        let any = forms(&["/ns/*/sa/{service}", "/service/{service}"]);
        let web = any.service("web").unwrap();
        for presented in ["/ns/prod/sa/web", "/ns/test/sa/web", "/service/web"] {
            assert!(
                web.is_satisfied_by(&any.resolve_service(id(&format!("spiffe://mesh.local{presented}")))),
                "{presented}"
            );
        }
        for presented in [
            "spiffe://mesh.local/ns/prod/sa/shop",
            "spiffe://other/ns/prod/sa/web",
            "spiffe://other/service/web",
        ] {
            assert!(!web.is_satisfied_by(&any.resolve_service(id(presented))), "{presented}");
        }
        assert_eq!(any.service_of(&prod), None);
    }

    #[test]
    fn ambiguous_or_malformed_spiffe_ids_are_rejected() {
        use IdentityError::{Path, Scheme, TooLong, TrustDomain as Domain};
        for (text, error) in [
            ("", Scheme),
            ("https://mesh.local/service/web", Scheme),
            ("SPIFFE://mesh.local/service/web", Scheme),
            ("spiffe://", Path),
            ("spiffe://mesh.local", Path),
            ("spiffe://mesh.local/", Path),
            ("spiffe:///service/web", Domain),
            ("spiffe://Mesh.local/service/web", Domain),
            ("spiffe://mesh.local:80/service/web", Domain),
            ("spiffe://user@mesh.local/service/web", Domain),
            ("spiffe://mesh.local//service/web", Path),
            ("spiffe://mesh.local/service/web/", Path),
            ("spiffe://mesh.local/service/../web", Path),
            ("spiffe://mesh.local/service/./web", Path),
            ("spiffe://mesh.local/service/web?x=1", Path),
            ("spiffe://mesh.local/service/web#x", Path),
            ("spiffe://mesh.local/service/we%62", Path),
            ("spiffe://mesh.local/service/web\0", Path),
            ("spiffe://mesh.local/service/wéb", Path),
        ] {
            assert_eq!(text.parse::<SpiffeId>(), Err(error), "{text:?}");
        }
        let long = format!("spiffe://mesh.local/service/{}", "x".repeat(MAX_ID));
        assert_eq!(long.parse::<SpiffeId>(), Err(TooLong));
    }

    #[test]
    fn names_that_would_escape_their_segment_have_no_identity() {
        let domain: TrustDomain = "mesh.local".parse().unwrap();
        for name in ["", ".", "..", "a/b", "a b", "a%2fb", &"x".repeat(65)] {
            assert_eq!(domain.service(name), Err(IdentityError::Path), "{name:?}");
        }
    }

    #[test]
    fn a_service_name_is_extracted_only_from_paths_that_match_the_template() {
        let path: ServicePath = "/ns/*/sa/{service}".parse().unwrap();
        let named = |text: &'static str| path.find(text).map(|found| &text[found]);
        assert_eq!(named("/ns/shop/sa/web"), Some("web"));
        for other in ["/ns/shop/sa", "/ns/shop/sa/web/1", "/ns/shop/sb/web", "/service/web", "ns/shop/sa/web"]
        {
            assert_eq!(named(other), None, "{other}");
        }
        assert_eq!((path.to_string(), path.path_for("web")), ("/ns/*/sa/{service}".to_owned(), None));
        let path: ServicePath = "/{service}/prod".parse().unwrap();
        assert_eq!(path.path_for("web").as_deref(), Some("/web/prod"));
        assert_eq!(path.find("/web/prod"), Some(1..4));
    }

    #[test]
    fn a_path_template_that_is_malformed_or_lacks_exactly_one_service_is_rejected() {
        for text in
            ["", "/", "/service", "{service}", "/a/{service}/{service}", "/a//{service}", "/a*/{service}"]
        {
            assert_eq!(text.parse::<ServicePath>(), Err(NotServicePath), "{text:?}");
        }
    }
}
