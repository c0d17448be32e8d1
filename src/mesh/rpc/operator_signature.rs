//! Signatures of an operator on calls. The token itself is never sent, because the called node may be compromised.

use bytes::Bytes;
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use http::HeaderValue;

use outrigger_identity::operators::{Operators, Signatory};
use outrigger_types::Credential;

/// An operator's signature of one call (its method, its body, the called node and the time), or of the request to the admin
/// API that has led to it.
#[derive(Clone, Debug)]
pub struct OperatorSignature {
    message: Vec<u8>,
    at_ms: u64,
    signature: Vec<u8>,
}

impl OperatorSignature {
    /// The active one of `operators` who has signed, if any.
    pub fn signatory(&self, operators: &Operators) -> Option<Signatory> {
        operators.signatory(&self.signature, &self.message, self.at_ms)
    }

    /// Parses the signature of a call to `node`.
    pub fn parse(value: &HeaderValue, node: u64, method: &str, body: &Bytes) -> Option<Self> {
        let (at, digits) = value.to_str().ok()?.split_once('.')?;
        let at_ms = at.parse().ok()?;
        let signature = HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok()?;
        Some(Self { message: message(node, method, body, at_ms), at_ms, signature })
    }
}

/// Signs a call to `node` with `credential`; `None` if it is not that of an operator.
pub fn sign_call(
    credential: &Credential,
    node: u64,
    method: &str,
    body: &Bytes,
    now_ms: u64,
) -> Option<HeaderValue> {
    let signed = credential.endorse(&message(node, method, body, now_ms))?;
    HeaderValue::from_str(&format!("{now_ms}.{}", HEXLOWER.encode(&signed))).ok()
}

fn message(node: u64, method: &str, body: &Bytes, at_ms: u64) -> Vec<u8> {
    [format!("outrigger operator {node:016x} {method} {at_ms} ").as_bytes(), body].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use outrigger_identity::operators::MAX_CLOCK_SKEW_MS;
    use outrigger_rt::clock;
    use outrigger_types::{OperatorKey, Secret};

    #[test]
    fn an_operator_signature_covers_one_call_to_one_node_for_a_limited_time() {
        let token = "9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60";
        let (operators, body) = (Operators::new(OperatorKey::from_token(token)), Bytes::from_static(b"body"));
        let signed = |token, age| {
            sign_call(
                &Credential::unchecked(Secret::new(token)),
                7,
                "store/command",
                &body,
                clock::wall_ms() - age,
            )
        };
        let counts = |value: &HeaderValue, node, method, body: &'static [u8]| {
            let parsed = OperatorSignature::parse(value, node, method, &Bytes::from_static(body));
            parsed.is_some_and(|signature| signature.signatory(&operators).is_some())
        };
        let value = signed(token, MAX_CLOCK_SKEW_MS - 30_000).unwrap();
        assert!(!value.to_str().unwrap().contains(token) && counts(&value, 7, "store/command", b"body"));
        assert!(!counts(&signed(token, MAX_CLOCK_SKEW_MS + 1).unwrap(), 7, "store/command", b"body"));
        assert!(!counts(&value, 8, "store/command", b"body") && !counts(&value, 7, "store/order", b"body"));
        assert!(!counts(&value, 7, "store/command", b"other"));
        assert!(signed("word", 0).is_none());
        for wrong in ["", "1", "x.00", "1.0g", "."] {
            assert!(!counts(&HeaderValue::from_static(wrong), 7, "store/command", b"body"), "{wrong}");
        }
    }
}
