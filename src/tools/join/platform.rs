//! The token that a task has from its platform, and its pin. Platforms replace a token while it is in use, and may write it only
//! after the start, so each attempt reads it anew.

use std::path::PathBuf;

use outrigger_console::{exit, failure::Failure, secrets};
use outrigger_identity::{ca::Fingerprint, jwt::Refusal, tasks::saved_token};
use outrigger_types::Secret;

/// Where a task has its token.
#[derive(Debug)]
pub(super) enum PlatformToken {
    Given(Secret),
    File(PathBuf),
}

impl PlatformToken {
    /// Returns the token as it is now.
    ///
    /// # Errors
    /// Why there is none. For a file, that may pass.
    pub(super) fn read(&self) -> Result<Secret, Failure> {
        match self {
            Self::Given(token) => Ok(token.clone()),
            Self::File(file) => {
                let text = secrets::read(file, MAX_FILE)
                    .map_err(|error| Failure::failed(format!("cannot read {}: {error}", file.display())))?;
                parse(&text, &file.display().to_string())
            }
        }
    }

    /// A token in `file`. A pipe can be read only once.
    pub(super) fn in_file(file: PathBuf) -> Result<Self, Failure> {
        let is_pipe = file.exists() && !file.is_file();
        let token = Self::File(file);
        if is_pipe { token.read().map(Self::Given) } else { Ok(token) }
    }
}

/// Returns the token in `text`, which is from `place`. No message repeats it.
pub(super) fn parse(text: &str, place: &str) -> Result<Secret, Failure> {
    saved_token(text).map_err(|refusal| {
        let hint = match refusal {
            _ if text.contains("ort1.") => "an invitation has its own pin; leave out --pin and OUTRIGGER_JOIN_PIN",
            Refusal::Algorithm => "the issuer must sign with RSA, ECDSA or Ed25519",
            _ => "it must be a whole JWT, three parts with dots between them, by itself or in the JSON of its issuer",
        };
        Failure::new(exit::INVALID, format!("{place} has no token of a platform: {refusal}")).with_hint(hint)
    })
}

/// Parses a pin as `ca status` or OpenSSL prints it. No message repeats it, since it may be a misplaced token.
pub(super) fn parse_pin(text: &str) -> Result<Fingerprint, Failure> {
    let text = text.trim().trim_matches(['"', '\'']).to_ascii_lowercase();
    let digits = text.rsplit(['=', ' ']).next().unwrap_or_default().trim_start_matches("sha256");
    digits.replace(':', "").parse().map_err(|_| {
        Failure::new(exit::USAGE, "the pin is not a fingerprint of 64 hexadecimal digits").with_hint(PIN_HINT)
    })
}

pub(super) const PIN_HINT: &str =
    "the pin is the `sha256` of the root that signs, in `outrigger ca status` on a server";
/// The answer of an issuer may have several tokens.
pub(super) const MAX_FILE: u64 = 64 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pin_is_read_as_tools_print_it() {
        let (plain, colons) = ("ab".repeat(32), ["AB"; 32].join(":"));
        for text in [
            format!("{plain}\n"),
            format!("sha256 {plain}"),
            format!("sha256:{plain}"),
            format!("sha256 Fingerprint={colons}"),
        ] {
            assert_eq!(parse_pin(&text).unwrap().to_string(), plain, "{text}");
        }
        assert!(!parse_pin(&plain[1..]).unwrap_err().text.contains("abab"));
    }
}
