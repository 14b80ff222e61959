#!/usr/bin/env bash
# A Python gRPC server cannot make client certificates optional.
#
# Versions: grpcio 1.74.0, trustme 1.2.1.
#
# ssl_server_credentials(..., root_certificates=CA, require_client_auth=False) looks like Python's
# ssl.CERT_OPTIONAL or Go's VerifyClientCertIfGiven, which verify a certificate if the client has one.
# In fact, the server never requests a certificate, so even a client with a valid one is anonymous.
# One port therefore cannot serve both clients with certificates and clients with tokens.
#
# Observed for the same client with a valid certificate:
#   require_client_auth=True: [b'orders']
#   require_client_auth=False: None
set -euo pipefail
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check grpcio==1.74.0 trustme==1.2.1

venv/bin/python - <<'PYTHON'
from concurrent.futures import ThreadPoolExecutor

import grpc
import trustme

authority = trustme.CA()
root = authority.cert_pem.bytes()


def key_and_certificate(name):
    issued = authority.issue_cert(name)
    return issued.private_key_pem.bytes(), issued.cert_chain_pems[0].bytes()


who = grpc.unary_unary_rpc_method_handler(lambda _, call: repr(call.peer_identities()).encode())
for is_required, expected in ((True, "[b'orders']"), (False, "None")):
    handler = grpc.method_handlers_generic_handler("Test", {"Who": who})
    server = grpc.server(ThreadPoolExecutor(1), [handler])
    own = grpc.ssl_server_credentials([key_and_certificate("127.0.0.1")], root, is_required)
    port = server.add_secure_port("127.0.0.1:0", own)
    server.start()
    shown = grpc.ssl_channel_credentials(root, *key_and_certificate("orders"))
    with grpc.secure_channel(f"127.0.0.1:{port}", shown) as channel:
        seen = channel.unary_unary("/Test/Who")(b"", timeout=10).decode()
    server.stop(0).wait()
    print(f"require_client_auth={is_required}: {seen}")
    assert seen == expected
PYTHON
