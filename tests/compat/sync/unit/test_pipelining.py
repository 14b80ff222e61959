"""Tests for pipelined HTTP requests."""

import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx2
import pytest

from waypost._compat.sync.pipelining import PipelinedResponse, get_each
from waypost.errors import Unavailable

pytestmark = pytest.mark.slow


async def send_request(
    paths: list[str], responses_per_connection: int
) -> list[tuple[int, int, str]]:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def handle(self) -> None:
            for _ in range(responses_per_connection):
                self.handle_one_request()

        def do_GET(self) -> None:
            self.send_response_only(404 if "unknown" in self.path else 200)
            self.send_header("X-Token", self.headers["Token"])
            self.send_header("Content-Length", str(len(self.path)))
            self.end_headers()
            self.wfile.write(self.path.encode())

    responses: list[tuple[int, int, str]] = []

    def take(number: int, response: PipelinedResponse) -> None:
        assert response.headers[b"x-token"] == b"t"
        responses.append((number, response.status, response.body.decode()))

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        base = httpx2.URL(f"http://127.0.0.1:{server.server_port}/root/")
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        try:
            await get_each(base, tls, {"Token": "t"}, paths, take)
        finally:
            server.shutdown()
    return responses


@pytest.mark.parametrize("responses_per_connection", [1, 7, 100])
async def test_responses_match_paths_when_connections_close_early(
    responses_per_connection: int,
) -> None:
    paths = [f"s{number}" for number in range(120)]

    responses = await send_request(["unknown", *paths], responses_per_connection)

    assert responses == [(0, 404, "/root/unknown")] + [
        (number, 200, f"/root/{path}") for number, path in enumerate(paths, 1)
    ]


async def test_server_that_never_responds_is_unavailable() -> None:
    with pytest.raises(Unavailable):
        await send_request(["s"], 0)
