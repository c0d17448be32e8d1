"""Somebody else's mutating webhook, as Vault's: it adds a container with an HTTP probe to the pods that have its label."""

import base64
import contextlib
import http.server
import json
import ssl
import threading
from collections.abc import Iterator

from tools.kubernetes import images
from tools.kubernetes.cluster import NODE
from tools.kubernetes.site import apply, folder, kubectl, run, thing

LABEL = {"agent": "wanted"}
# Its port is that of gossip, so the sidecar has to move after it was added.
AGENT = {"name": "agent", "image": images.BUSYBOX, "command": ["httpd", "-f", "-p", "7946", "-h", "/etc"],
         "ports": [{"name": "agent", "containerPort": 7946}],
         "readinessProbe": {"httpGet": {"path": "/hosts", "port": "agent"}, "periodSeconds": 1, "timeoutSeconds": 5}}


class Review(http.server.BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        review = json.loads(self.rfile.read(int(self.headers["content-length"])))
        patch = json.dumps([{"op": "add", "path": "/spec/containers/-", "value": AGENT}])
        review["response"] = {"uid": review.pop("request")["uid"], "allowed": True, "patchType": "JSONPatch",
                              "patch": base64.b64encode(patch.encode()).decode()}
        body = json.dumps(review).encode()
        self.send_response(200)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@contextlib.contextmanager
def registered() -> Iterator[None]:
    key, certificate = folder() / "webhook.key", folder() / "webhook.crt"
    run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=webhook", "-addext",
        f"subjectAltName=IP:{NODE}", "-keyout", key, "-out", certificate)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    with http.server.ThreadingHTTPServer((NODE, 0), Review) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        client = {"url": f"https://{NODE}:{server.server_port}/", "caBundle": base64.b64encode(certificate.read_bytes()).decode()}
        hook = {"name": "agent.example.org", "clientConfig": client, "admissionReviewVersions": ["v1"], "sideEffects": "None",
                "objectSelector": {"matchLabels": LABEL},
                "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}]}
        try:
            apply("default", thing("MutatingWebhookConfiguration", "agent", "admissionregistration.k8s.io/v1", webhooks=[hook]))
            yield
        finally:
            server.shutdown()
            kubectl("delete mutatingwebhookconfiguration agent --ignore-not-found")
