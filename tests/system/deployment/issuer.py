"""An OIDC issuer at the gateway, which also renews the workloads' JWT files like a kubelet."""

import contextlib
import http.server
import json
import ssl
import threading
import time
from pathlib import Path
from typing import Final, Self

import jwt
from cryptography.hazmat.primitives.asymmetric import ec

from tests.support.certificates import Certificates
from tests.support.jwts import sign
from tests.support.namespaces import GATEWAY

AUDIENCE: Final = "waypost"
_JWT_LIFETIME_S: Final = 3
"""The rules accept a JWT for 10 s longer, which leaves enough time for a late renewal."""
_RENEWAL_S: Final = 1.0


class Issuer(contextlib.ExitStack):
    """Serves its keys and renews the files during a ``with`` block, while ``is_up`` is true."""

    def __init__(self, certificates: Certificates) -> None:
        super().__init__()
        self.is_up = True
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._files: dict[str, Path] = {}
        self._has_ended = threading.Event()
        self._server = self.enter_context(_KeyServer(self, certificates))
        self.url = f"https://{GATEWAY}:{self._server.server_address[1]}"

    def __enter__(self) -> Self:
        for work in self._server.serve_forever, self._renew:
            thread = threading.Thread(target=work, daemon=True)
            thread.start()
            self.callback(thread.join)
        self.callback(self._server.shutdown)
        self.callback(self._has_ended.set)
        return self

    def provide(self, subject: str, path: Path) -> None:
        """Keep a current JWT for a subject in a file."""
        self._write(subject, path)
        self._files[subject] = path

    def document(self, path: str) -> object:
        """Return the key set or the discovery document."""
        if path != "/keys":
            return {"issuer": self.url, "jwks_uri": f"{self.url}/keys"}
        key = jwt.algorithms.ECAlgorithm.to_jwk(self._key.public_key(), as_dict=True)
        return {"keys": [key | {"kid": "1", "alg": "ES256"}]}

    def _renew(self) -> None:
        while not self._has_ended.wait(_RENEWAL_S):
            if self.is_up:
                for subject, path in self._files.copy().items():
                    self._write(subject, path)

    def _write(self, subject: str, path: Path) -> None:
        now = int(time.time())
        claims = {"iss": self.url, "aud": AUDIENCE, "sub": subject}
        claims |= {"iat": now, "exp": now + _JWT_LIFETIME_S}
        draft = path.with_suffix(".new")
        draft.write_text(sign(claims, self._key, "ES256", kid="1"))
        draft.replace(path)


class _KeyServer(http.server.ThreadingHTTPServer):
    def __init__(self, issuer: Issuer, certificates: Certificates) -> None:
        super().__init__((GATEWAY, 0), _KeyHandler)
        self.issuer = issuer
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(certificates.path("server.crt"), certificates.path("server.key"))
        # A paused node must not block the others in its handshake.
        self.socket = tls.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)

    def handle_error(self, *_: object) -> None:
        """Ignore the connections that faults break."""


class _KeyHandler(http.server.BaseHTTPRequestHandler):
    server: _KeyServer

    def do_GET(self) -> None:
        if not self.server.issuer.is_up:
            self.send_error(503)
            return
        body = json.dumps(self.server.issuer.document(self.path)).encode()
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass
