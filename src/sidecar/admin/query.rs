//! Parses the query of a request: each parameter once, percent-decoded, and no unknown ones.

use std::time::Duration;

use super::Problem;
pub use outrigger_types::percent_decode;

/// Most items in one response.
pub const MAX_PAGE_SIZE: usize = 1000;
/// Shorter than the timeouts of proxies in between, and a limit on how long a client that disappeared holds its
/// connection.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// Parameters of a query that are not processed yet.
#[derive(Debug, Default)]
pub struct Query(Vec<(String, String)>);

impl Query {
    /// Parses `name=value&name=value`. A `+` is a plus; only `%20` is a space (RFC 3986).
    ///
    /// # Errors
    /// 400 if a parameter is repeated, or not UTF-8.
    pub fn parse(query: Option<&str>) -> Result<Self, Problem> {
        let mut parameters: Vec<(String, String)> = Vec::new();
        for part in query.unwrap_or_default().split('&').filter(|part| !part.is_empty()) {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            let both = percent_decode(name).zip(percent_decode(value));
            let (name, value) =
                both.ok_or_else(|| Problem::bad_request("the query is not percent-encoded UTF-8"))?;
            if parameters.iter().any(|(known, _)| *known == name) {
                return Err(Problem::bad_request(format!("query parameter `{name}` is repeated")));
            }
            parameters.push((name, value));
        }
        Ok(Self(parameters))
    }

    /// Returns a parameter without removing it.
    pub fn peek(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    /// Removes and returns a parameter.
    pub fn take(&mut self, name: &str) -> Option<String> {
        let at = self.0.iter().position(|(known, _)| known == name)?;
        Some(self.0.swap_remove(at).1)
    }

    /// Removes a parameter and parses it; `expected` describes valid values in the error.
    ///
    /// # Errors
    /// 400 if `read` returns `None`.
    pub fn take_as<T>(
        &mut self,
        name: &str,
        expected: &str,
        read: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, Problem> {
        let read = |text: String| {
            read(&text).ok_or_else(|| Problem::bad_request(format!("`{name}` must be {expected}")))
        };
        self.take(name).map(read).transpose()
    }

    /// Removes `limit`, the maximum number of items in the response.
    pub fn take_limit(&mut self) -> Result<Option<usize>, Problem> {
        self.take_as("limit", "a number from 1 to 1000", |text| {
            text.parse().ok().filter(|limit| (1..=MAX_PAGE_SIZE).contains(limit))
        })
    }

    /// Removes `wait`, the time after which the response comes in any case.
    pub fn take_wait(&mut self) -> Result<Option<Duration>, Problem> {
        self.take_as("wait", "a duration of at most 60s", |text| {
            humantime::parse_duration(text).ok().filter(|wait| *wait <= MAX_WAIT)
        })
    }

    /// Checks that no parameter is left. A misspelt one would otherwise be ignored.
    ///
    /// # Errors
    /// 400 with the name of an unknown parameter.
    pub fn finish(self) -> Result<(), Problem> {
        match self.0.first() {
            Some((name, _)) => Err(Problem::bad_request(format!("unknown query parameter `{name}`"))),
            None => Ok(()),
        }
    }
}

/// Parses a number without a sign, which `parse` would also accept.
pub fn number(text: &str) -> Option<u64> {
    text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse().ok()).flatten()
}

/// Parses the value of a switch, which may be empty.
pub fn parse_flag(text: &str) -> Option<bool> {
    match text {
        "" | "true" | "1" => Some(true),
        "false" | "0" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_decoded_and_taken_out() {
        let mut query = Query::parse(Some("key=a%2Fb%20%c3%bc+&limit=7&&empty")).unwrap();
        assert_eq!(query.take("key").as_deref(), Some("a/b ü+"));
        assert_eq!(query.take("key"), None);
        assert_eq!(query.take("empty").as_deref(), Some(""));
        assert_eq!(query.take_as("limit", "a number", |text| text.parse().ok()).unwrap(), Some(7_u64));
        assert!(query.finish().is_ok());
        assert!(Query::parse(None).unwrap().finish().is_ok());
    }

    #[test]
    fn malformed_duplicate_and_unknown_parameters_are_rejected() {
        for query in ["a=%", "a=%2", "a=%zz", "a=%ff", "%ff=a", "a=1&a=2", "a&%61"] {
            assert!(Query::parse(Some(query)).is_err(), "{query}");
        }
        let mut query = Query::parse(Some("limit=x&lmit=3")).unwrap();
        let refused = query.take_as("limit", "a number", |text| text.parse::<u64>().ok()).unwrap_err();
        assert_eq!(refused.detail(), "`limit` must be a number");
        assert_eq!(query.finish().unwrap_err().detail(), "unknown query parameter `lmit`");
    }
}
