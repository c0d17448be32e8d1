//! Finds a platform's token in a file or variable, in the forms in which people save one. Does not verify it.

use serde_json::Value;

use crate::jwt::{Refusal, Token};
use outrigger_types::Secret;

/// Returns the token in `text`: by itself, perhaps wrapped or quoted, after `Bearer` or `NAME=`, or in the JSON with which its
/// issuer has answered.
///
/// # Errors
/// Why there is none; the error has nothing of the text.
pub fn saved_token(text: &str) -> Result<Secret, Refusal> {
    let tokens = match serde_json::from_str::<Value>(text) {
        Ok(json @ Value::Object(_)) => {
            PLACES.iter().filter_map(|place| json.pointer(place)?.as_str()).map(str::to_owned).collect()
        }
        _ => vec![bare(text)],
    };
    let checked = |token: &String| match token.len() {
        0 => Err(Refusal::Missing),
        1..=MAX_LENGTH => Token::read(token.as_bytes()).map(|_| Secret::new(token)),
        _ => Err(Refusal::TooLarge),
    };
    // An access token beside an ID token may be no JWT at all.
    tokens.iter().map(checked).reduce(Result::or).unwrap_or(Err(Refusal::Missing))
}

fn bare(text: &str) -> String {
    let text = text.trim_end_matches(|letter: char| letter.is_whitespace() || letter == '=');
    let text = text.rsplit_once(['=', ':']).map_or(text, |(_, value)| value);
    let words = text.split(|letter: char| letter.is_whitespace() || "\"'".contains(letter));
    words.filter(|word| !word.eq_ignore_ascii_case("bearer")).collect()
}

/// OAuth 2.0 and Azure, GitHub Actions, AWS, a TokenRequest of Kubernetes, and others.
const PLACES: [&str; 6] =
    ["/id_token", "/access_token", "/value", "/WebIdentityToken", "/status/token", "/token"];
/// Half of a request to the authority.
const MAX_LENGTH: usize = 16 * 1024;
