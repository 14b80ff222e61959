#!/usr/bin/env bash
# ngh2 reports a request that it could not send as if the server had refused it.
#
# Version: ngh2 0.3.0, which wraps nghttp2.
#
# REFUSED_STREAM normally comes from a server, and tells the client that it may retry any request
# (RFC 9113, section 8.7). ngh2 also uses that code when the request's headers exceed the client's
# own max_send_header_block_length, which is 64 KiB by default. send_request raises nothing and
# returns a stream id, although no byte of the request is ever written. A client that retries
# refused streams therefore repeats a request that can never succeed. Only local_error shows the cause.
#
# Observed for two valid headers of 40,000 bytes:
#   stream 1: 0 bytes written, REFUSED_STREAM, outbound header block exceeds max_send_header_block_length
set -euo pipefail
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check ngh2==0.3.0

venv/bin/python - <<'PYTHON'
import ngh2

client = ngh2.Connection(ngh2.Role.CLIENT)
client.initiate_connection()
client.data_to_send()

start = [(b":method", b"GET"), (b":scheme", b"http"), (b":authority", b"shop"), (b":path", b"/")]
stream = client.send_request([*start, (b"a", b"x" * 40_000), (b"b", b"x" * 40_000)], end_stream=True)
written = client.data_to_send()
(closed,) = client.events()
code = ngh2.ErrorCode(closed.error_code)
print(f"stream {stream}: {len(written)} bytes written, {code.name}, {closed.local_error}")
assert (written, code) == (b"", ngh2.ErrorCode.REFUSED_STREAM)
PYTHON
