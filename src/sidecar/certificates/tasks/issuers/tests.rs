//! When the keys of an issuer are fetched, and what a task is told meanwhile.

use super::*;

/// An Ed25519 key, and a token that it has signed, with the key ID `a` and valid until 2033.
const KEYS: &str =
    r#"{"keys":[{"kty":"OKP","crv":"Ed25519","kid":"a","x":"-BakPYp49ZO59n4PWQI-QNnEebEsHWTfrzHr2cFzvxw"}]}"#;
const TOKEN: &str = "eyJhbGciOiJFZERTQSIsImtpZCI6ImEifQ.eyJleHAiOjIwMDAwMDAwMDB9.\
    RaCSLIfP32sadMl5UWBodSX7WIgijCzI8jvjfGOhpFD7NJQ-CE5JLmaiz1RkyVFYj4unAidCSkEGBjkJzE8bBw";

fn at(seconds: u64) -> Mono {
    Mono::ZERO.after(Duration::from_secs(seconds))
}

/// After fetches at these seconds, each with the ID of its key or an error.
fn known(fetches: &[(u64, Result<&str, &str>)]) -> Known {
    let mut known = Known::default();
    for (second, result) in fetches {
        let keys = |id| KeySet::from_jwks(KEYS.replace(r#""a""#, &format!(r#""{id}""#)).as_bytes()).unwrap();
        known.record(result.map(keys).map_err(str::to_owned), at(*second), at(*second));
    }
    known
}

/// For a token that arrives at this second.
fn judged(known: &Known, second: u64) -> (String, Next) {
    let (token, wall) =
        (Token::read(TOKEN.as_bytes()).unwrap(), Stamp::from_unix(1_800_000_000).system_time());
    let (verdict, next) = known.judge(&token, at(second), (at(second), wall));
    let text = match verdict {
        Ok(_) => "accepted".to_owned(),
        Err(TaskRefusal::Rejected(explanation)) => format!("rejected: {}", explanation.error),
        Err(TaskRefusal::Unavailable(reason)) => format!("later: {reason}"),
    };
    (text, next)
}

#[test]
fn keys_are_fetched_when_they_are_old_or_lack_that_of_a_token_but_never_in_quick_succession() {
    let down = Err("its URL: refused");
    for (fetches, second, verdict, next) in [
        (&[][..], 0, "later: the token's issuer does not answer", Next::Fetch),
        (&[(0, Ok("a"))], 59, "accepted", Next::Nothing),
        (&[(0, Ok("a"))], 60, "accepted", Next::Fetch),
        (&[(0, Ok("b"))], 2, "later: no known key", Next::Nothing),
        (&[(0, Ok("b"))], 3, "later", Next::Fetch),
        (&[(0, Ok("a")), (60, Ok("b"))], 60, "rejected: no current key", Next::Nothing),
        (
            &[(0, down)],
            1,
            "later: it cannot get the keys of the token's issuer from its URL: refused",
            Next::Nothing,
        ),
        (&[(0, down)], 3, "later: it cannot get", Next::Fetch),
        (&[(0, Ok("a")), (3598, down)], 3599, "accepted", Next::Nothing),
        (&[(0, Ok("a")), (3598, down)], 3600, "later: it cannot get", Next::Nothing),
    ] {
        let found = judged(&known(fetches), second);
        assert!(found.0.starts_with(verdict) && found.1 == next, "{fetches:?} at {second}: {found:?}");
    }
    assert_eq!(judged(&Known { is_fetching: true, ..Known::default() }, 9).1, Next::Wait);
}
