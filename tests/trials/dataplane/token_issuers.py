"""Tokens that PyJWT signs, with key sets as real issuers serve them: only as `application/jwk-set+json`, like Kubernetes,
or with numbers in the wrong form."""

import base64
import contextlib
import json
import time
from collections.abc import Callable, Iterator
from typing import Any

from harness import cases
from harness.checks import check, wait_for
from harness.hosts import ask
from harness.needs import need_packages
from harness.programs import echo_app
from harness.recorder import Request, Response, recorder
from harness.sidecar import Sidecar, base_config

need_packages(("pyjwt", "jwt"), ("cryptography", "cryptography"))

import jwt
from cryptography.hazmat.primitives.asymmetric import rsa

ISSUER = "https://issuer.example"
KEY = rsa.generate_private_key(65537, 2048)
JWK = jwt.algorithms.RSAAlgorithm.to_jwk(KEY.public_key(), as_dict=True)
MODULUS = KEY.public_key().public_numbers().n.to_bytes(256)
TOKEN = jwt.encode({"iss": ISSUER, "sub": "alice", "exp": time.time() // 1 + 3600}, KEY, "RS256")


def key_set(key: dict[str, Any]) -> Response:
    return Response(body=json.dumps({"keys": [key]}).encode())


@contextlib.contextmanager
def verifying(respond: Callable[[Request], Response]) -> Iterator[Sidecar]:
    with echo_app() as app, recorder(respond) as (address, requests):
        issuer = {"issuer": ISSUER, "audiences": "any", "jwks_url": f"http://{address}/keys", "required": False}
        with Sidecar(base_config(app) | {"intentions": {"default_action": "allow", "jwt": [issuer]}}) as sidecar:
            wait_for(lambda: requests, "the sidecar asks for the keys")
            yield sidecar


def status_of(sidecar: Sidecar, authorization: str) -> int:
    return ask(sidecar.inbound, "/", headers={"authorization": authorization})[0]


def until_accepted(sidecar: Sidecar, what: str) -> None:
    wait_for(lambda: status_of(sidecar, f"Bearer {TOKEN}") == 200, what)
    check(True, what)


def only_the_type_of_key_sets_is_served() -> None:
    def respond(request: Request) -> Response:
        return key_set(JWK) if "application/jwk-set+json" in request.headers["accept"] else Response(406)

    with verifying(respond) as sidecar:
        until_accepted(sidecar, "keys come from a server that only has application/jwk-set+json")


def accepts_modulus(encoded: bytes, what: str) -> None:
    key = JWK | {"n": encoded.decode()}
    check(jwt.decode(TOKEN, jwt.PyJWK(key), ["RS256"])["sub"] == "alice", f"PyJWT accepts {what}")
    with verifying(lambda _: key_set(key)) as sidecar:
        until_accepted(sidecar, f"the sidecar accepts {what}")


def a_modulus_with_a_leading_zero() -> None:
    accepts_modulus(base64.urlsafe_b64encode(b"\0" + MODULUS).rstrip(b"="), "a modulus with a leading zero")


def a_padded_modulus() -> None:
    accepts_modulus(base64.urlsafe_b64encode(MODULUS), "a padded modulus")


def a_token_after_other_white_space_is_verified() -> None:
    with verifying(lambda _: key_set(JWK)) as sidecar:
        until_accepted(sidecar, "a token is accepted")
        forged = jwt.encode({"iss": ISSUER, "sub": "root"}, "x" * 32)
        statuses = [status_of(sidecar, f"Bearer{space}{forged}") for space in ("\t", "\xa0", "\x85")]
        check(statuses == [401] * 3, "a forged token is rejected after any white space", statuses)
        check(status_of(sidecar, f"Bearer\t{TOKEN}") == 200, "a valid one is accepted after a tab")


def an_issuer_that_fails_is_quoted() -> None:
    responses = [Response(403, body=b"anonymous access is forbidden")]
    with verifying(lambda _: responses[-1]) as sidecar:
        wait_for(lambda: "anonymous access" in (sidecar.condition("token-keys-missing") or ""), "a condition has its reason")
        responses.append(key_set(JWK))
        wait_for(lambda: not sidecar.condition("token-keys-missing"), "the condition ends by itself", 30)


CASES = [only_the_type_of_key_sets_is_served, a_modulus_with_a_leading_zero, a_padded_modulus,
         a_token_after_other_white_space_is_verified, an_issuer_that_fails_is_quoted]

if __name__ == "__main__":
    cases.run(CASES, cases.options(__doc__, CASES).parse_args().only)
