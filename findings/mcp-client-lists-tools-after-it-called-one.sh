#!/usr/bin/env bash
# mcp 2.4.1: the client requests the tool list only after its first tools/call has returned, in order
# to validate the result. A proxy that collects read-only hints from responses therefore has none for
# the first call. Also, if tools/list fails, call_tool raises even though the tool has run.
#
# Observed: tools/call is sent before tools/list. If tools/list is rejected, call_tool raises after
# the tool has run once.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check mcp==2.4.1
"$folder/bin/python" - <<'PYTHON'
import asyncio

import httpx2
from mcp import Client
from mcp.client.streamable_http import streamable_http_client
from mcp.server import MCPServer

server, asked, runs = MCPServer("shop", log_level="ERROR"), [], []


@server.tool()
def buy() -> str:
    runs.append(1)
    return "bought"


class RefusesTheList(httpx2.ASGITransport):
    async def handle_async_request(self, request):
        asked.append(request.headers["mcp-method"])
        if asked[-1] == "tools/list":
            return httpx2.Response(503)
        return await super().handle_async_request(request)


async def main():
    app = server.streamable_http_app()
    async with app.router.lifespan_context(app), httpx2.AsyncClient(transport=RefusesTheList(app)) as http:
        async with Client(streamable_http_client("http://127.0.0.1:8000/mcp", http_client=http)) as client:
            (outcome,) = await asyncio.gather(client.call_tool("buy"), return_exceptions=True)
    print(asked, repr(outcome), f"after {len(runs)} run")
    assert asked[-2:] == ["tools/call", "tools/list"] and isinstance(outcome, Exception) and runs == [1]


asyncio.run(main())
PYTHON
