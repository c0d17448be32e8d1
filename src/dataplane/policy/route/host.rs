//! Host normalisation: removes the port and converts to the spelling that patterns are compared with.

use std::borrow::Cow;

/// The end of every host that names a service.
pub const MESH_DOMAIN: &str = ".mesh";

/// Returns the host of an authority (`Host`, `:authority`) without its port. An IPv6 literal keeps its brackets, as in
/// patterns: `[::1]:80` becomes `[::1]`.
///
/// Text that is not `host:port` is returned unchanged; the authority is validated elsewhere.
pub fn host_without_port(authority: &str) -> &str {
    if authority.starts_with('[') {
        return match authority.find(']') {
            Some(end) => &authority[..=end],
            None => authority,
        };
    }
    match authority.split_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => authority,
    }
}

/// Converts to lower case and removes the trailing dot of an absolute name. Allocates only for hosts in mixed case.
pub fn normalise_host(host: &str) -> Cow<'_, str> {
    lower_case(host.strip_suffix('.').unwrap_or(host))
}

/// Like [`normalise_host`] for a host that may have a port, which stays.
pub fn normalise_authority(authority: &str) -> String {
    let (host, port) = authority.split_at(host_without_port(authority).len());
    format!("{}{port}", normalise_host(host))
}

/// Converts to lower case. Allocates only for text in mixed case.
pub(crate) fn lower_case(text: &str) -> Cow<'_, str> {
    if text.bytes().any(|byte| byte.is_ascii_uppercase()) {
        Cow::Owned(text.to_ascii_lowercase())
    } else {
        Cow::Borrowed(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_is_taken_off_and_nothing_else() {
        let cases = [
            ("example.com", "example.com"),
            ("example.com:8080", "example.com"),
            ("example.com:", "example.com"),
            ("127.0.0.1:80", "127.0.0.1"),
            ("[::1]:80", "[::1]"),
            ("[::1]", "[::1]"),
            ("[::1", "[::1"),
            ("::1", "::1"),
            ("example.com:http", "example.com:http"),
            ("", ""),
        ];
        for (authority, host) in cases {
            assert_eq!(host_without_port(authority), host, "{authority}");
        }
    }

    #[test]
    fn an_authority_loses_the_dot_before_its_port() {
        assert_eq!(normalise_authority("API.test.:8080"), "api.test:8080");
        assert_eq!(normalise_authority("api.test."), "api.test");
    }

    #[test]
    fn only_a_host_in_mixed_case_is_copied() {
        assert!(matches!(normalise_host("example.com."), Cow::Borrowed("example.com")));
        assert_eq!(normalise_host("Example.COM"), "example.com");
    }
}
