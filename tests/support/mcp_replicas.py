"""Replicas that respond to protocol checks as a test specifies, and record all other requests.

The SDKs' real servers are in ``tests/interop/deploy/test_mcp_a2a_api.py``.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import httpx2
import pytest

from tests.support.nodes import LocalServer, running_server
from tests.support.ports import free_port
from tests.support.waiting import wait_until

CLOCK = "/mcp/com.example/clock"
OFFICIAL = "io.modelcontextprotocol.registry/official"
STREAM = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n"
AGENT_CARD = {
    "name": "Planner",
    "description": "Plans trips",
    "version": "2",
    "supportedInterfaces": [{"url": "http://planner/rpc", "protocolBinding": "JSONRPC"}],
    "skills": [{"id": "plan", "name": "plan", "tags": ["travel"], "examples": ["weather in Rome"]}],
    "signatures": [{}],
}


def http_response(value: object, status: int = 200) -> bytes:
    body = json.dumps(value)
    return f"HTTP/1.1 {status} OK\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode()


def chunk(data: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(data), data)


class ScriptedReplica:
    """An MCP server or A2A agent that passes its checks unless ``check_response`` is changed."""

    def __init__(self) -> None:
        self.port = free_port()  # No other test may take the port after ``kill``.
        self.path = ""
        """The path of the replica's instance in the REST API."""
        self.check_response = http_response(
            {"result": {"supportedVersions": []}, "error": {"code": -32001}}
        )
        self.requests: list[dict[str, str]] = []
        """The headers of each complete request. The key "" holds the request line."""
        self.writers: set[asyncio.StreamWriter] = set()

    @property
    def origin(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    async def start(self) -> None:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", self.port)

    def kill(self) -> None:
        self._server.close()
        for writer in self.writers:
            writer.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writers.add(writer)
        with suppress(OSError, asyncio.IncompleteReadError):
            while not writer.is_closing():
                await self._respond(reader, writer)
        self.writers.discard(writer)
        writer.close()

    async def _respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        line, *fields = (await reader.readuntil(b"\r\n\r\n")).decode()[:-4].split("\r\n")
        headers = dict(each.split(": ", 1) for each in fields) | {"": line}
        await reader.readexactly(int(headers.get("content-length", 0)))
        if "waypost-probe" in headers:
            return writer.write(self.check_response)
        self.requests.append(headers)
        return writer.write(http_response({"port": self.port}))


class Scenario:
    """Registers scripted replicas with a server, and reads the server's listings."""

    def __init__(self, server: LocalServer) -> None:
        self.server = server
        self.request = server.request
        self.replicas: list[ScriptedReplica] = []

    async def add(
        self,
        service: str = "clock",
        *,
        check_response: bytes = b"",
        body: Any = None,
        **described: Any,
    ) -> ScriptedReplica:
        """Register a new replica over HTTP, and wait for its check."""
        replica = ScriptedReplica()
        replica.check_response = check_response or replica.check_response
        self.replicas.append(replica)
        await replica.start()
        server = {"name": f"com.example/{service}", "description": "Tells time", "version": "1.0.0"}
        body = body or {"mcp": server | described}
        replica.path = f"/api/v1/services/{service}/instances/{replica.port}"
        address = {"host": "127.0.0.1", "port": replica.port, "ttl": 0}
        await self.request(replica.path, 201, method="PUT", json=address | body)

        def is_checked() -> bool:
            states = self.server.registry.unfiltered.catalog.checks.own(
                (service, str(replica.port))
            )
            return all(
                each.output and (check_response or each.status == "passing") for each in states
            )

        await wait_until(is_checked, "the replica has been checked")
        return replica

    async def remove(self, replica: ScriptedReplica) -> None:
        await self.request(replica.path, method="DELETE")

    async def get(self, path: str, **params: Any) -> Any:
        return (await self.request(path, params=params)).json()

    async def post(
        self, path: str, body: object, status: int = 200, **more: Any
    ) -> httpx2.Response:
        return await self.request(path, status, method="POST", json=body, **more)

    async def urls(self, name: str = "com.example/clock") -> list[str]:
        server = (await self.get(f"/v0.1/servers/{name}"))["server"]
        return [remote["url"] for remote in server["remotes"]]

    async def listed(self, **params: Any) -> list[str]:
        servers = (await self.get("/v0.1/servers", **params))["servers"]
        return [
            "{name} {version} {status}".format(**each["server"], **each["_meta"][OFFICIAL])
            .removeprefix("com.example/")
            .removesuffix(" active")
            for each in servers
        ]


@pytest.fixture
async def scenario() -> AsyncIterator[Scenario]:
    """Provide a server to which the test can add replicas. A ``conftest.py`` imports this."""
    async with running_server() as server:
        scenario = Scenario(server)
        yield scenario
        for replica in scenario.replicas:
            replica.kill()
        await wait_until(
            lambda: not any(replica.writers for replica in scenario.replicas),
            "the replicas have no connections",
        )
