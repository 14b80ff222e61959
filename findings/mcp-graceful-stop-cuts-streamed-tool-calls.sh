#!/usr/bin/env bash
# mcp 2.4.1, sse-starlette 4.0.1, uvicorn 0.58.0: uvicorn's graceful stop waits for running requests, but
# the MCP SDK ends a tool call's event stream as soon as that stop begins. Event streams are the
# default response for protocol version 2025-11-25, so a rolling restart loses the running calls.
#
# Observed: after SIGTERM, the call has status 200 but no result. With json_response=True, it completes.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check mcp==2.4.1 sse-starlette==4.0.1 uvicorn==0.58.0
cd "$folder"
cat > tools.py <<'PYTHON'
import asyncio

from mcp.server import MCPServer

server = MCPServer("shop", log_level="CRITICAL")


@server.tool()
async def pack() -> str:
    print("running", flush=True)
    await asyncio.sleep(3)
    return "packed"


def stream():
    return server.streamable_http_app(stateless_http=True)


def json():
    return server.streamable_http_app(stateless_http=True, json_response=True)
PYTHON
bin/python - <<'PYTHON'
import http.client
import json
import socket
import subprocess

CALL = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": {"name": "pack"}}
HEADERS = {
    "accept": "application/json, text/event-stream",
    "content-type": "application/json",
    "mcp-protocol-version": "2025-11-25",
}
seen = {}
for kind in "stream", "json":
    listener = socket.create_server(("127.0.0.1", 0))
    command = f"bin/uvicorn tools:{kind} --factory --log-level critical --fd {listener.fileno()}"
    with subprocess.Popen(command.split(), pass_fds=[listener.fileno()], stdout=subprocess.PIPE) as server:
        client = http.client.HTTPConnection(*listener.getsockname(), timeout=60)
        client.request("POST", "/mcp", json.dumps(CALL), HEADERS)
        server.stdout.readline()
        server.terminate()
        response = client.getresponse()
        try:
            body = response.read()
        except http.client.IncompleteRead as error:
            body = error.partial
    seen[kind] = response.status, b"packed" in body
print(seen)
assert seen == {"stream": (200, False), "json": (200, True)}
PYTHON
