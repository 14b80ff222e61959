"""Call an HTTP API without a connection."""

import asyncio
import json
from typing import Any
from unittest.mock import Mock, patch

from tests.support.nodes import LocalServer
from waypost._server.api.http_server.app import ChunkedResponse, HttpApi
from waypost._server.api.http_server.request import HttpClient, Request, RequestHead
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.listeners import HttpListener
from waypost._server.runtime import scheduler
from waypost.errors import WaypostError


def mounted_api(server: LocalServer, segment: str) -> Any:
    """Return the API that serves the paths with this first segment, such as "v1"."""
    listener: Any = server.listener(HttpListener)
    return listener.server.dispatcher.mounted[segment]


async def count_iterations(server: LocalServer, path: str) -> tuple[Any, int]:
    """Return the JSON at a path, and the number of event loop iterations that the request took.

    The time slice is empty, so the handler yields at every opportunity, even on a fast machine.
    """
    client = DirectClient(mounted_api(server, path.split("/")[1]))
    with patch.object(scheduler, "TIME_SLICE_S", -1):
        request = client.request("GET", path, headers={"accept": "application/json"})
        task, iterations = asyncio.create_task(request), 0
        while not task.done():
            await asyncio.sleep(0)
            iterations += 1
    return json.loads(task.result()[1]), iterations


class DirectClient:
    """A client that calls the API directly, with any source address."""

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
        request = Request.of(Mock(), HttpClient(address=host, info=Mock()), head)
        request.body = body
        try:
            response = await self.api.start(request, *self.api.find(request))
        except WaypostError as error:
            response = self.api.error_response(error)
        if isinstance(response, ChunkedResponse):
            return response.status_code, b"".join(response.parts)
        assert isinstance(response, BufferedResponse)
        return response.status_code, response.body
