"""With declared affinity, clients whose session lives in one process work over two replicas."""

import sys
from pathlib import Path

import pytest

from tests.interop.applications.servers import FASTMCP, GRADIO, install, restart

pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(1500),  # A test may have to install its packages.
]

SOCKETIO = """
import socketio, uvicorn

server = socketio.AsyncServer(async_mode="asgi")
server.on("shout", lambda _, text: text.upper())
uvicorn.run(socketio.ASGIApp(server), host="0.0.0.0")
"""
SOCKETIO_CLIENT = """
import os, socketio, sys

for _ in range(int(sys.argv[1])):
    client = socketio.Client(reconnection=False)
    client.connect("http://app.waypost", wait_timeout=30)
    print(client.call("shout", "a"), flush=True)
os._exit(0)  # A disconnect would wait for the open poll.
"""
GRADIO_CLIENT = """
import gradio_client, sys

for _ in range(int(sys.argv[1])):
    client = gradio_client.Client("http://app.waypost", verbose=False, analytics_enabled=False)
    print(client.predict("a", api_name="/shout"))
"""
MCP_CLIENT = """
import asyncio, fastmcp, sys

async def session():
    # Only the older versions of the protocol have sessions.
    async with fastmcp.Client("http://app.waypost/mcp", mode="legacy") as client:
        assert client.transport.get_session_id()
        print((await client.call_tool("shout", {"text": "a"})).data)

for _ in range(int(sys.argv[1])):
    asyncio.run(session())
"""
APPLICATIONS = {
    "python-socketio[client]==5.20.0": (SOCKETIO, SOCKETIO_CLIENT),
    "gradio==6.34.0": (GRADIO, GRADIO_CLIENT),
    "fastmcp==4.2.12": (FASTMCP.replace("stateless_http=True, ", ""), MCP_CLIENT),
}


@pytest.mark.parametrize("requirement", APPLICATIONS)
def test_all_sessions_complete(
    requirement: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server, client = APPLICATIONS[requirement]
    install(monkeypatch, requirement)
    monkeypatch.setenv("GRADIO_ANALYTICS_ENABLED", "False")
    (tmp_path / "client.py").write_text(client)

    restart(tmp_path, "app", "sessions", "--", sys.executable, "-c", server.replace("(1.5)", "(0)"))
