//! `x-request-id`: kept if the request has one, created otherwise.

use std::time::SystemTime;

use http::{HeaderMap, HeaderName, HeaderValue};

use super::hex;
use outrigger_types::Direction;

/// The name of the header.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// Maximum length of an ID from a request; a longer one would be copied into every log line on the way.
const MAX_LENGTH: usize = 128;

/// The ID of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestId {
    /// From the request.
    Received(HeaderValue),
    /// Created here: a UUID as text.
    Generated([u8; 36]),
}

impl RequestId {
    /// Returns the ID as visible ASCII.
    pub fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Received(value) => value.as_bytes(),
            Self::Generated(text) => text,
        }
    }

    /// Returns its bytes if it has the form that sidecars create: a UUID of version 7.
    pub fn uuid(&self) -> Option<[u8; 16]> {
        let text: &[u8; 36] = self.as_bytes().try_into().ok()?;
        let mut digits = [0; 32];
        let others = text.iter().filter(|byte| **byte != b'-');
        digits.iter_mut().zip(others).for_each(|(digit, byte)| *digit = *byte);
        hex::parse(&digits).filter(|_| text[14] == b'7' && [8, 13, 18, 23].iter().all(|at| text[*at] == b'-'))
    }
}

/// Returns the ID of a request: its own, if it has one of 1 to 128 visible ASCII characters. Otherwise creates a UUID of version 7
/// with the time `now`, and adds it to `headers` unless they have such a field.
pub fn ensure(headers: &mut HeaderMap, now: SystemTime, rng: &mut fastrand::Rng) -> RequestId {
    let mut all = headers.get_all(REQUEST_ID).iter();
    let first = all.next();
    if let Some(value) = first.filter(|value| all.next().is_none() && is_valid(value.as_bytes())) {
        return RequestId::Received(value.clone());
    }
    let text = uuid_v7(now, rng);
    // Cannot fail: digits and dashes are visible ASCII.
    if first.is_none()
        && let Ok(value) = HeaderValue::from_bytes(&text)
    {
        headers.insert(REQUEST_ID, value);
    }
    RequestId::Generated(text)
}

/// Takes back what [`ensure`] has added. For the application, it also removes an ID with the form that sidecars create.
pub fn withhold(headers: &mut HeaderMap, id: &RequestId, side: Direction) {
    let is_of_sidecar = match id {
        RequestId::Generated(text) => headers.get(REQUEST_ID).is_some_and(|value| value.as_bytes() == text),
        RequestId::Received(_) => side == Direction::Inbound && id.uuid().is_some(),
    };
    if is_of_sidecar {
        headers.remove(REQUEST_ID);
    }
}

fn is_valid(id: &[u8]) -> bool {
    (1..=MAX_LENGTH).contains(&id.len()) && id.iter().all(u8::is_ascii_graphic)
}

/// Layout of version 7 (RFC 9562 §5.7): 48 bits of Unix milliseconds, version, 12 random bits, variant, 62 random bits.
fn uuid_v7(now: SystemTime, rng: &mut fastrand::Rng) -> [u8; 36] {
    let unix = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let millis = unix.as_millis() & 0xffff_ffff_ffff;
    let random = u128::from(rng.u64(..)) | u128::from(rng.u64(..)) << 64;
    let version_and_variant = 0x7 << 76 | 0b10 << 62;
    let random_bits = 0xfff << 64 | ((1 << 62) - 1);
    let uuid: u128 = millis << 80 | version_and_variant | (random & random_bits);

    let bytes = uuid.to_be_bytes();
    let mut text = [b'-'; 36];
    for (group, at) in [(0..4, 0), (4..6, 9), (6..8, 14), (8..10, 19), (10..16, 24)] {
        hex::write(&bytes[group], &mut text[at..]);
    }
    text
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn ensured(came: &[&[u8]]) -> (RequestId, HeaderMap) {
        let mut headers = HeaderMap::new();
        for value in came {
            headers.append(REQUEST_ID, HeaderValue::from_bytes(value).unwrap());
        }
        let now = SystemTime::UNIX_EPOCH + Duration::from_millis(0x0123_4567_89ab);
        (ensure(&mut headers, now, &mut fastrand::Rng::with_seed(3)), headers)
    }

    #[test]
    fn a_valid_id_is_kept() {
        for id in [&b"a"[..], b"5f1c-2/=+:;~!", &[b'x'; 128]] {
            let (kept, headers) = ensured(&[id]);
            assert_eq!(kept, RequestId::Received(HeaderValue::from_bytes(id).unwrap()));
            assert_eq!(headers[REQUEST_ID].as_bytes(), id);
        }
    }

    #[test]
    fn an_id_that_is_unfit_for_logs_stays_in_the_request() {
        let too_long = [b'x'; 129];
        let cases: [&[&[u8]]; 6] =
            [&[b""], &[&too_long], &[b"two words"], &[b"caf\xe9"], &[b"tab\t"], &[b"a", b"b"]];
        for incoming in cases {
            let (made, headers) = ensured(incoming);
            assert!(matches!(made, RequestId::Generated(_)), "{incoming:?}");
            assert_eq!(
                headers.get_all(REQUEST_ID).iter().map(HeaderValue::as_bytes).collect::<Vec<_>>(),
                incoming
            );
        }
    }

    #[test]
    fn only_the_ids_of_sidecars_are_withheld() {
        let (made, headers) = ensured(&[]);
        assert_eq!(headers[REQUEST_ID].as_bytes(), made.as_bytes());
        let remains = |came: &[&[u8]], side| {
            let (id, mut headers) = ensured(came);
            withhold(&mut headers, &id, side);
            headers.contains_key(REQUEST_ID)
        };
        assert!(!remains(&[], Direction::Outbound) && !remains(&[made.as_bytes()], Direction::Inbound));
        assert!(remains(&[made.as_bytes()], Direction::Outbound));
        assert!(remains(&[b"4711"], Direction::Inbound) && remains(&[b"two words"], Direction::Inbound));
    }

    #[test]
    fn a_generated_id_is_a_uuid_v7_that_starts_with_the_timestamp() {
        let (made, _) = ensured(&[]);
        let text = std::str::from_utf8(made.as_bytes()).unwrap();
        let parts: Vec<_> = text.split('-').collect();
        assert_eq!(parts.iter().map(|part| part.len()).collect::<Vec<_>>(), [8, 4, 4, 4, 12]);
        assert_eq!((parts[0], parts[1]), ("01234567", "89ab"));
        assert!(parts[2].starts_with('7') && parts[3].starts_with(['8', '9', 'a', 'b']), "{text}");
    }
}
