"""A client of the REST API that checks the format of every error response."""

import asyncio
from typing import Any

import httpx2

from tests.support.nodes import LocalServer
from waypost._server.listeners import HttpListener

INSTANCE = {"host": "127.0.0.1", "port": 9, "ttl": 0}


class RestHarness:
    """A running server, and shortcuts for requests that return JSON."""

    def __init__(self, server: LocalServer) -> None:
        self.node = server.node
        self.registry = server.registry
        self.features = server.features
        self.client = server.client
        self.host, self.port = server.host_and_port("http")
        listener = server.listener(HttpListener)
        assert listener is not None
        self.http = listener.server

    async def get(self, path: str, status: int = 200, **options: Any) -> Any:
        return (await self.request("GET", path, status, **options)).json()

    async def put(self, path: str, body: object, status: int | None = None) -> Any:
        return (await self.request("PUT", path, status, json=body)).json()

    async def post(self, path: str, body: object = None, status: int | None = None) -> Any:
        return (await self.request("POST", path, status, json=body)).json()

    async def delete(self, path: str, status: int | None = None) -> Any:
        return (await self.request("DELETE", path, status)).json()

    async def request(
        self, method: str, path: str, status: int | None = None, **options: Any
    ) -> httpx2.Response:
        response = await self.client.request(method, path, **options)
        assert status is None or response.status_code == status, response.text
        if response.is_error and method != "HEAD":
            check_problem(response)
        return response

    async def register(self, service: str, instance_id: str, **fields: object) -> Any:
        return await self.put(f"{path_of(service)}/instances/{instance_id}", {**INSTANCE, **fields})

    async def raw(self, request: bytes) -> bytes:
        """Send bytes on a new connection, and read until the server closes it."""
        reader, writer = await asyncio.open_connection(self.host, self.port)
        try:
            writer.write(request)
            return await reader.read()
        finally:
            writer.close()
            await writer.wait_closed()


def path_of(service: str) -> str:
    return f"/api/v1/services/{service}"


def check_problem(response: httpx2.Response) -> None:
    """Check that an error response is a problem document (RFC 9457)."""
    assert response.headers["content-type"] == "application/problem+json"
    problem = response.json()
    assert problem["status"] == response.status_code
    assert problem["type"] == f"urn:waypost:error:{problem['code']}"
    assert problem["title"]
    assert problem["detail"]
    assert problem["retryable"] in (True, False)
