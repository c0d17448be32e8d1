//! Path normalisation for authorization. Some servers decode percent-escapes, ignore path parameters (`;v=1`), merge
//! slashes and treat backslashes as slashes; others use the path as sent. A sidecar cannot know which kind its
//! application is, so rules are matched against all interpretations.

use std::{borrow::Cow, cell::OnceCell};

/// All interpretations of a path.
pub(super) struct PathVariants<'a> {
    pub(super) raw: &'a str,
    /// Path parameters removed after decoding, and before decoding.
    normalised: OnceCell<[Cow<'a, str>; 2]>,
    has_dot_segments: OnceCell<bool>,
}

impl<'a> PathVariants<'a> {
    pub(super) fn new(raw: &'a str) -> Self {
        Self { raw, normalised: OnceCell::new(), has_dot_segments: OnceCell::new() }
    }

    /// The normalised paths: of a server that decodes before it removes parameters, and of one that removes them first,
    /// so that an escaped character after a `;` belongs to the parameter. Both equal the sent path if it needs no
    /// normalisation; checking that costs one pass over the bytes.
    pub(super) fn normalised(&self) -> impl Iterator<Item = &str> {
        self.variants().iter().map(|variant| &**variant)
    }

    /// Whether the path needs no normalisation.
    pub(super) fn is_normalised(&self) -> bool {
        matches!(self.variants()[0], Cow::Borrowed(_))
    }

    /// Whether some server sees a `.` or `..` segment in the path.
    pub(super) fn has_dot_segments(&self) -> bool {
        let has_dots = |path: &str| {
            path.split('/').any(|segment| {
                matches!(
                    segment.as_bytes(),
                    [b'.'] | [b'.', b'.'] | [b'.', b';', ..] | [b'.', b'.', b';', ..]
                )
            })
        };
        *self.has_dot_segments.get_or_init(|| {
            if self.is_normalised() { has_dots(self.raw) } else { has_dots(&percent_decode(self.raw)) }
        })
    }

    fn variants(&self) -> &[Cow<'a, str>; 2] {
        self.normalised.get_or_init(|| [normalise_path(self.raw), normalise_params_first(self.raw)])
    }
}

/// Normalises a path; borrowed if it does not change.
pub(super) fn normalise_path(path: &str) -> Cow<'_, str> {
    let bytes = path.as_bytes();
    let is_special = |at: usize, byte: u8| {
        matches!(byte, b'%' | b';' | b'\\') || (byte == b'/' && bytes.get(at + 1) == Some(&b'/'))
    };
    if !bytes.iter().enumerate().any(|(at, byte)| is_special(at, *byte)) {
        return Cow::Borrowed(path);
    }
    Cow::Owned(resolve_segments(&percent_decode(path)))
}

/// Normalises a path for a server that removes parameters before decoding; borrowed if the path does not change.
fn normalise_params_first(path: &str) -> Cow<'_, str> {
    match normalise_path(path) {
        Cow::Owned(_) if path.contains(';') => {
            let stripped = path.split('/').map(|segment| segment.split(';').next().unwrap_or_default());
            Cow::Owned(resolve_segments(&percent_decode(&stripped.collect::<Vec<_>>().join("/"))))
        }
        other => other,
    }
}

/// Decodes escapes of visible ASCII characters once; other escapes are converted to upper case.
fn percent_decode(path: &str) -> String {
    let slash = |byte: u8| if byte == b'\\' { '/' } else { char::from(byte) };
    let mut output = String::with_capacity(path.len());
    let mut rest = path;
    while let Some(at) = rest.find(['%', '\\']) {
        output.push_str(&rest[..at]);
        let digits = rest[at..].strip_prefix('%').and_then(|rest| rest.get(..2));
        let digits = digits.filter(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()));
        let consumed = match digits.and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) if byte.is_ascii_graphic() => {
                output.push(slash(byte));
                3
            }
            Some(_) => {
                output.push_str(&rest[at..at + 3].to_ascii_uppercase());
                3
            }
            None => {
                output.push(slash(rest.as_bytes()[at]));
                1
            }
        };
        rest = &rest[at + consumed..];
    }
    output.push_str(rest);
    output
}

/// Decodes all escapes once, as applications do with the value of a cookie.
pub(super) fn percent_decode_value(value: &str) -> String {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let mut decoded = Vec::with_capacity(value.len());
    let mut rest = value.as_bytes();
    while let [first, tail @ ..] = rest {
        rest = tail;
        if let (b'%', [high, low, after @ ..]) = (first, tail)
            && let Some((high, low)) = digit(high).zip(digit(low))
        {
            decoded.push((high * 16 + low) as u8);
            rest = after;
        } else {
            decoded.push(*first);
        }
    }
    String::from_utf8_lossy(&decoded).into_owned()
}

/// Removes path parameters and empty segments, and resolves the `.` and `..` that decoding revealed.
fn resolve_segments(path: &str) -> String {
    let mut segments: Vec<&str> = Vec::new();
    let mut trailing_slash = false;
    for segment in path.split('/') {
        let name = segment.split(';').next().unwrap_or_default();
        trailing_slash = matches!(name, "" | "." | "..");
        match name {
            "" | "." => {}
            ".." => {
                segments.pop();
            }
            name => segments.push(name),
        }
    }
    let mut output: String = segments.iter().flat_map(|name| ["/", name]).collect();
    if trailing_slash || segments.is_empty() {
        output.push('/');
    }
    output
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalisation_decodes_escapes_drops_parameters_and_merges_slashes() {
        for (raw, normalised) in [
            ("/%61dmin", "/admin"),
            ("//admin", "/admin"),
            ("/admin;x=1/b;y", "/admin/b"),
            ("/admin%3Bx=1", "/admin"),
            ("/a%2fb%5Cc", "/a/b/c"),
            ("/public/..%3bx/admin", "/admin"),
            ("/%2e%2E;/x", "/x"),
            ("/admin//", "/admin/"),
            (";", "/"),
            ("/caf%c3%a9", "/caf%C3%A9"),
            ("/%2561dmin", "/%61dmin"),
            ("/%00", "/%00"),
            ("/%zz%+1", "/%zz%+1"),
            ("/é%c3", "/é%C3"),
        ] {
            assert_eq!(normalise_path(raw), normalised, "{raw}");
            assert!(matches!(normalise_path(raw), Cow::Owned(_)), "{raw}");
        }
    }

    #[test]
    fn an_escaped_slash_in_a_path_parameter_yields_two_variants() {
        let readings = PathVariants::new("/;%2fadmin/admin");
        assert_eq!(readings.normalised().collect::<Vec<_>>(), ["/admin/admin", "/admin"]);
        let readings = PathVariants::new("/x;%2f../admin");
        assert_eq!(readings.normalised().collect::<Vec<_>>(), ["/admin", "/x/admin"]);
    }

    #[test]
    fn a_plain_path_has_one_variant() {
        for path in ["/", "/a/b.c", "/ADMIN", "*", "", "/a/"] {
            assert!(PathVariants::new(path).is_normalised(), "{path}");
            assert!(PathVariants::new(path).normalised().all(|variant| variant == path));
        }
    }
}
