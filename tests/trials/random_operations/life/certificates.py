"""The certificate of a machine with its key, and what an inbound port says to a caller who presents it."""

import contextlib
import json
import ssl
from datetime import datetime
from enum import Enum
from pathlib import Path

from harness import testnet
from harness.network_mesh import INBOUND_PORT
from harness.programs import outrigger

ANSWER_SECONDS = 1.5
# These alerts say nothing about a ban.
OTHER_ALERTS = ("CERTIFICATE_EXPIRED", "UNKNOWN_CA")


class Answer(Enum):
    SERVED = "serves the request"
    DENIED = "denies the request by a rule"
    REFUSED = "refuses the certificate"
    INVALID = "finds the certificate expired, or its root unknown"
    UNCLEAR = "gives no clear answer"


class Certificate:
    def __init__(self, path: Path, chain: bytes, key: bytes) -> None:
        """Keeps a copy at `path`, because the machine replaces its files."""
        self.path = path
        path.write_bytes(chain)
        path.with_suffix(".key").touch(0o600)
        path.with_suffix(".key").write_bytes(key)
        facts = json.loads(outrigger("cert", "show", path, "-o", "json"))["items"][0]
        self.serial: str = facts["serial"]
        self.issuer: str = facts["issuer"]
        self.begins, self.ends = (datetime.fromisoformat(facts[name]).timestamp() for name in ("not_before", "not_after"))
        # Only the server's view of the client is under test, and this process does not have the clock of the mesh.
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.context.check_hostname, self.context.verify_mode = False, ssl.CERT_NONE
        self.context.set_alpn_protocols(["http/1.1"])
        self.context.load_cert_chain(path, path.with_suffix(".key"))

    def __repr__(self) -> str:
        return f"certificate {self.serial[:8]} ({self.path.name})"

    def present(self, host: testnet.NetworkHost) -> Answer:
        """Sends a request to the inbound port of `host` from that host itself, so that no partition is in the way."""
        try:
            with host.connect(f"{host.address}:{INBOUND_PORT}", ANSWER_SECONDS) as plain, self.context.wrap_socket(plain) as tls:
                # If the connection is closed already, the alert can still be read.
                with contextlib.suppress(OSError):
                    tls.sendall(b"GET / HTTP/1.1\r\nhost: direct\r\nconnection: close\r\n\r\n")
                status = tls.recv(4096)[9:12]
        except ssl.SSLError as error:
            reason = getattr(error, "reason", None) or ""
            if reason.endswith(OTHER_ALERTS):
                return Answer.INVALID
            return Answer.REFUSED if "ALERT" in reason else Answer.UNCLEAR
        except OSError:
            return Answer.UNCLEAR
        return {b"200": Answer.SERVED, b"403": Answer.DENIED}.get(status, Answer.UNCLEAR)
