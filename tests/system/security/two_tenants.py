"""The logins of two tenants, and a proxy through which they share connections to a node."""

import contextlib
import json
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import jwt
from cryptography.hazmat.primitives.asymmetric import ec

from tests.support.downloads import installed
from tests.support.jwts import sign
from tests.support.ports import free_port
from tests.support.processes import Process

ISSUER, AUDIENCE = "https://issuer.invalid", "waypost"
SUBJECTS = 100
"""The number of subjects with which the hostile tenant logs in."""
_KEY = ec.generate_private_key(ec.SECP256R1())


def key_file(directory: Path) -> str:
    """Write the issuer's public key, and return the file's path."""
    key = jwt.algorithms.ECAlgorithm.to_jwk(_KEY.public_key(), as_dict=True)
    (directory / "jwks").write_text(json.dumps({"keys": [key]}))
    return str(directory / "jwks")


def login_of(subject: str, key: ec.EllipticCurvePrivateKey = _KEY) -> dict[str, str]:
    """Return the body of a request to ``/v1/acl/login``."""
    claims = {"iss": ISSUER, "aud": AUDIENCE, "sub": subject, "exp": int(time.time()) + 3600}
    return {"BearerToken": sign(claims, key, "ES256")}


@contextlib.contextmanager
def pooling_proxy(directory: Path, node: str) -> Iterator[str]:
    """Run nginx in front of a node's HTTP port, and yield its address.

    All clients share the connections to the node. No request is repeated, so a lost one shows.
    """
    port, config = free_port(), directory / "nginx.conf"
    modules = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    config.write_text(
        f"""
        daemon off; master_process off; pid {directory}/nginx.pid;
        worker_rlimit_nofile 16384;
        events {{ worker_connections 8192; }}
        http {{
            {" ".join(f"{module}_temp_path {directory}/nginx;" for module in modules)}
            access_log off;
            client_max_body_size 4m; client_body_buffer_size 4m; large_client_header_buffers 4 64k;
            upstream nodes {{ server {node} max_fails=0; keepalive 8; }}
            server {{
                listen 127.0.0.1:{port} backlog=4096;
                location / {{
                    proxy_pass http://nodes;
                    proxy_http_version 1.1;
                    proxy_set_header Connection "";
                    proxy_set_header Host $http_host;
                    proxy_next_upstream off;
                    proxy_buffering off;
                    proxy_read_timeout 10m;
                }}
            }}
        }}
        """
    )

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with Process([installed("nginx", "nginx-light"), "-e", "stderr", "-c", config]) as nginx:
        nginx.expect(is_listening, "it listens")
        yield f"127.0.0.1:{port}"
