//! A header condition of a rule that denies. It matches each spelling of a value that an application may take for the
//! one in the rule. Rule and request are reduced to the same form, by the syntax of the field.

use std::{borrow::Cow, net::Ipv6Addr};

use http::{HeaderMap, HeaderName, HeaderValue, header};

use super::{Request, is_header_alias, normalise::percent_decode_value};
use crate::route::{
    self, HeaderMatch, ValueMatch, host_without_port, lower_case, normalise_host, value_matches,
};

/// A compiled condition.
#[derive(Debug)]
pub(super) struct DeniedHeader {
    written: HeaderMatch,
    syntax: Syntax,
    /// The condition in reduced form. Each part must match some item of the request.
    parts: Vec<ValueMatch>,
}

/// What does not matter in the value of a field. All but cookies and credentials are lists with `,` (RFC 9110 §5.6.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Syntax {
    /// Case, a trailing dot, and a port that is the default or not in the rule.
    Host,
    /// Other cookies, quotation marks and percent-encoding.
    Cookie,
    /// The case of the scheme, and the spaces after it (RFC 9110 §11.4).
    Credentials,
    /// Case, spaces, quotation marks, and whatever follows this character, unless the rule has it.
    Token(char),
    /// Nothing.
    Opaque,
}

impl DeniedHeader {
    pub(super) fn new(written: &HeaderMatch) -> Self {
        let syntax = Syntax::of(&written.name);
        let exact = |item: &str| ValueMatch::Exact(syntax.reduce(item.trim()).into_owned());
        let items = |text: &str| syntax.items(text).filter(|item| !item.is_empty()).map(exact).collect();
        let mut parts: Vec<ValueMatch> = match &written.value {
            ValueMatch::Exact(text) => items(text),
            ValueMatch::Prefix(text) => {
                let text = text.trim_end_matches(['\r', '\n']);
                let (whole, last) = text.rsplit_once(|at| syntax.is_separator(at)).unwrap_or(("", text));
                let last = last.trim_start();
                // The dot at the end of `admin.` is not that of an absolute name.
                let last = if syntax == Syntax::Host { lower_case(last) } else { syntax.reduce(last) };
                [items(whole), vec![ValueMatch::Prefix(last.into_owned())]].concat()
            }
            ValueMatch::Regex(regex) => {
                let regex = regex.without_line_breaks();
                let has_case = !matches!(syntax, Syntax::Host | Syntax::Token(_));
                vec![ValueMatch::Regex(if has_case { regex } else { regex.ignoring_case() })]
            }
            ValueMatch::Present(_) => Vec::new(),
        };
        if parts.is_empty() {
            parts.push(written.value.clone());
        }
        Self { written: written.clone(), syntax, parts }
    }

    /// Whether the condition matches the request as it is forwarded, or a field that the client has `sent`.
    pub(super) fn matches(&self, request: &Request<'_>, sent: Option<&HeaderMap>) -> bool {
        let name = &self.written.name;
        let forwarded = if name == header::HOST {
            self.matches_value(Some(request.host).filter(|host| !host.is_empty()))
                || (request.host.is_empty() && self.matches_value(Some(request.host)))
        } else if name == header::UPGRADE {
            self.matches_value(request.upgrade)
        } else {
            request.headers.is_some_and(|headers| self.matches_fields(headers))
        };
        // What the sidecar adds, such as the caller and the claims, is absent in every request as it is sent.
        let is_absence = matches!(self.written.value, ValueMatch::Present(false));
        forwarded || (!is_absence && sent.is_some_and(|sent| self.matches_fields(sent)))
    }

    fn matches_value(&self, value: Option<&HeaderValue>) -> bool {
        match value {
            Some(_) => self.matches_values(|| value.into_iter()),
            None => matches!(self.written.value, ValueMatch::Present(false)),
        }
    }

    /// An application may use the first of repeated fields, the last, or all of them joined. It may also take a field of
    /// a similar name for this one (`_` for `-`).
    fn matches_fields(&self, headers: &HeaderMap) -> bool {
        let name = self.written.name.as_str();
        let values = || {
            headers.iter().filter(|(other, _)| is_header_alias(other.as_str(), name)).map(|(_, value)| value)
        };
        route::header_matches(&self.written, headers) || self.matches_values(values)
    }

    fn matches_values<'v, I: Iterator<Item = &'v HeaderValue>>(&self, values: impl Fn() -> I) -> bool {
        // Not skipped if it is not UTF-8: a stray byte must not hide the rest.
        let texts = || values().map(|value| String::from_utf8_lossy(value.as_bytes()));
        let as_written = |text: &str| value_matches(&self.written.value, text.trim().as_bytes());
        texts().any(|text| as_written(&text) || text.split(',').any(as_written))
            || self.parts.iter().all(|part| {
                let is_match = |reading: &str| value_matches(part, reading.as_bytes());
                texts().any(|text| {
                    is_match(&text)
                        || self.syntax.items(&text).any(|item| self.syntax.any_reading(item, is_match))
                })
            })
    }
}

impl Syntax {
    fn of(name: &HeaderName) -> Self {
        match name.as_str().replace('_', "-").as_str() {
            "host" | "x-forwarded-host" => Self::Host,
            "cookie" => Self::Cookie,
            "authorization" | "proxy-authorization" => Self::Credentials,
            "upgrade" => Self::Token('/'),
            name if TOKEN_FIELDS.contains(&name) => Self::Token(';'),
            _ => Self::Opaque,
        }
    }

    fn is_separator(self, character: char) -> bool {
        match self {
            Self::Cookie => character == ';',
            Self::Credentials => false,
            Self::Host | Self::Token(_) | Self::Opaque => character == ',',
        }
    }

    fn items(self, value: &str) -> impl Iterator<Item = &str> {
        value.split(move |at| self.is_separator(at)).map(str::trim)
    }

    /// Returns the form that all spellings of an item have in common.
    fn reduce(self, item: &str) -> Cow<'_, str> {
        match self {
            Self::Host => reduce_host(item).into(),
            Self::Cookie => item.split_once('=').map_or(item.into(), |(name, value)| {
                format!("{}={}", name.trim(), percent_decode_value(value.trim().trim_matches('"'))).into()
            }),
            Self::Credentials => item.split_once([' ', '\t']).map_or(item.into(), |(scheme, rest)| {
                format!("{} {}", scheme.to_ascii_lowercase(), rest.trim_start()).into()
            }),
            Self::Token(_) => item.replace([' ', '\t', '"'], "").to_ascii_lowercase().into(),
            Self::Opaque => item.into(),
        }
    }

    /// Whether `is_match` holds for something that an application may make of an item of a request.
    fn any_reading(self, item: &str, is_match: impl Fn(&str) -> bool) -> bool {
        let reduced = self.reduce(item);
        if is_match(item) || is_match(&reduced) {
            return true;
        }
        match self {
            Self::Host => match host_without_port(&reduced) {
                name if name.len() < reduced.len() => is_match(name),
                name => is_match(&format!("{name}:80")) || is_match(&format!("{name}:443")),
            },
            // For a regex, which has the scheme in one of its usual spellings.
            Self::Credentials => reduced.find(' ').is_some_and(|end| {
                [end.min(1), end]
                    .into_iter()
                    .filter_map(|at| reduced.split_at_checked(at))
                    .any(|(start, rest)| is_match(&(start.to_ascii_uppercase() + rest)))
            }),
            Self::Token(end) => reduced.split_once(end).is_some_and(|(token, _)| is_match(token)),
            Self::Cookie | Self::Opaque => false,
        }
    }
}

fn reduce_host(authority: &str) -> String {
    let name = host_without_port(authority);
    let port = authority[name.len()..].strip_prefix(':').and_then(|port| port.parse::<u16>().ok());
    let address = name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')?.parse::<Ipv6Addr>().ok());
    let name = address.map_or_else(|| normalise_host(name).into_owned(), |address| format!("[{address}]"));
    match port {
        Some(port) => format!("{name}:{port}"),
        None => name,
    }
}

/// Fields whose values have no case, and may have parameters after `;`.
const TOKEN_FIELDS: [&str; 18] = [
    "accept",
    "accept-charset",
    "accept-encoding",
    "accept-language",
    "cache-control",
    "connection",
    "content-encoding",
    "content-language",
    "content-type",
    "expect",
    "origin",
    "pragma",
    "te",
    "transfer-encoding",
    "x-forwarded-proto",
    "x-http-method",
    "x-http-method-override",
    "x-method-override",
];
