//! Reads the token of `join` from an option, a variable or a file. No message repeats it.

use std::path::PathBuf;

use super::platform::{self, MAX_FILE, PIN_HINT, PlatformToken, parse_pin};
use outrigger_console::{
    exit,
    failure::{Failure, context},
    secrets,
};
use outrigger_identity::{
    ca::{Fingerprint, JoinToken},
    tasks::saved_token,
};
use outrigger_types::{Secret, counted};

/// Where the token is.
#[derive(clap::Args, Clone, Debug)]
pub(super) struct TokenArgs {
    /// The token from `outrigger invite`, or with --pin that of the platform. Other users of this machine can see it while
    /// the command runs
    #[arg(long, env = "OUTRIGGER_JOIN_TOKEN", hide_env_values = true, value_parser = secret)]
    token: Option<Secret>,
    /// File with the token, or with the whole line of `outrigger invite`
    #[arg(long, value_name = "FILE", env = "OUTRIGGER_JOIN_TOKEN_FILE")]
    token_file: Option<PathBuf>,
    /// Join with an OIDC token of the platform. The token goes only to a server with this root, or a later one: the sha256
    /// in `outrigger ca status`
    #[arg(long, value_name = "SHA256", env = "OUTRIGGER_JOIN_PIN")]
    pin: Option<String>,
}

/// What admits a machine.
pub(super) enum Ticket {
    Invitation(JoinToken),
    /// With the pin of the mesh.
    Platform(PlatformToken, Fingerprint),
}

impl TokenArgs {
    /// Whether this is a task, which has the token of its platform.
    pub(super) fn is_of_task(&self) -> bool {
        self.pin.as_ref().is_some_and(|pin| !pin.is_empty())
    }

    pub(super) fn read(&self) -> Result<Ticket, Failure> {
        let pin = self.pin.as_deref().filter(|_| self.is_of_task()).map(parse_pin).transpose()?;
        let is_token = |file: &PathBuf| {
            !file.exists() && ["ort1.", "eyJ"].iter().any(|start| file.to_string_lossy().starts_with(start))
        };
        match (self.token.as_ref().filter(|token| !token.expose().is_empty()), &self.token_file, pin) {
            (Some(token), None, None) => parse(token.expose()).map(Ticket::Invitation),
            (Some(token), None, Some(pin)) => {
                let token = platform::parse(token.expose(), "--token or OUTRIGGER_JOIN_TOKEN")?;
                Ok(Ticket::Platform(PlatformToken::Given(token), pin))
            }
            (None, Some(file), _) if is_token(file) => {
                Err(Failure::new(exit::USAGE, "a token stands in place of its file")
                    .with_hint("pass it in --token or OUTRIGGER_JOIN_TOKEN"))
            }
            (None, Some(file), None) => {
                let text = secrets::read(file, MAX_FILE)
                    .map_err(context(format!("cannot read {}", file.display())))?;
                parse(&text).map(Ticket::Invitation)
            }
            (None, Some(file), Some(pin)) => Ok(Ticket::Platform(PlatformToken::in_file(file.clone())?, pin)),
            (Some(_), Some(_), _) | (None, None, _) => {
                Err(Failure::new(exit::USAGE, "exactly one token is needed").with_hint(
                    "pass it in --token, --token-file, OUTRIGGER_JOIN_TOKEN or OUTRIGGER_JOIN_TOKEN_FILE",
                ))
            }
        }
    }
}

fn secret(text: &str) -> Result<Secret, std::convert::Infallible> {
    Ok(Secret::new(text))
}

/// Ignores the line breaks and quotes that terminals, mail and files of variables add.
fn parse(text: &str) -> Result<JoinToken, Failure> {
    if saved_token(text).is_ok() {
        let error = "the token of a platform needs --pin or OUTRIGGER_JOIN_PIN; it was not sent";
        return Err(Failure::new(exit::USAGE, error).with_hint(PIN_HINT));
    }
    let text = text.rsplit_once("--token").map_or(text, |(_, token)| token);
    // The line of `invite` may go on with options.
    let text = text.split_once("--").map_or(text, |(token, _)| token);
    let text = text.replace(|c: char| c.is_whitespace() || "\"'".contains(c), "");
    text.parse().map_err(|_| {
        let error =
            format!("the token is cut off or damaged: it has {}", counted(text.chars().count(), "character"));
        Failure::new(exit::INVALID, error).with_hint(
            "copy it again: it starts with `ort1.`, and has 151 (216 during a rotation of the root)",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_read_as_people_paste_it_and_no_part_of_it_passes() {
        let token = format!("ort1.{}.{}.{}", "1a".repeat(8), "2b".repeat(32), "3c".repeat(32));
        assert_eq!(token.len(), 151);
        let wrapped = format!("{}\r\n  {}\r\n", &token[..80], &token[80..]);
        let line = |rest| format!("outrigger join 10.0.0.1:15012 --token {token}{rest}\n");
        for text in [wrapped, format!("\"{token}\""), line(""), line(" --restrict-admin")] {
            assert_eq!(parse(&text).unwrap().reveal(), token);
        }
        for length in 0..token.len() {
            assert!(!parse(&token[..length]).unwrap_err().text.contains("2b2b"));
        }
    }
}
