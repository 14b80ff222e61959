"""Call an HTTP API without a connection."""

from typing import Any
from unittest.mock import Mock

from waypost._server.api.http_server.app import ChunkedResponse, HttpApi
from waypost._server.api.http_server.request import HttpClient, Request, RequestHead
from waypost._server.api.http_server.responses import BufferedResponse


class DirectClient:
    """A client with a configurable address."""

    def __init__(self, api: HttpApi[Any]) -> None:
        self.api = api

    async def request(
        self,
        method: str,
        path: str,
        *,
        query: str = "",
        body: bytes = b"",
        host: str = "10.0.0.9",
        headers: dict[str, str] | None = None,
    ) -> tuple[int, bytes]:
        """Return the status and the body of the response."""
        head = RequestHead(method, path, path.encode(), query.encode(), headers or {})
        request = Request(Mock(), HttpClient(address=host, info=Mock()), head)
        request.body = body
        response = await self.api.respond(request)
        if isinstance(response, ChunkedResponse):
            return response.status_code, b"".join(response.parts)
        assert isinstance(response, BufferedResponse)
        return response.status_code, response.body
