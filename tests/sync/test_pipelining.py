import asyncio
import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx2
import pytest

from waypost.errors import Unavailable
from waypost.sync.pipelining import header_of_each


def ask(paths: list[str], answers_per_connection: int) -> list[str]:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def handle(self) -> None:
            for _ in range(answers_per_connection):
                self.handle_one_request()

        def do_GET(self) -> None:
            is_known = "unknown" not in self.path
            self.send_response_only(200 if is_known else 404)
            if is_known:
                self.send_header("x-index", f"{self.path} for {self.headers['Token']}")
            self.send_header("Content-Length", "2")
            self.end_headers()
            self.wfile.write(b"[]")

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        base = httpx2.URL(f"http://127.0.0.1:{server.server_port}/root/")
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        try:
            return asyncio.run(header_of_each(base, tls, {"Token": "t"}, paths, "X-Index"))
        finally:
            server.shutdown()


@pytest.mark.parametrize("answers_per_connection", [1, 7, 100])
def test_each_path_gets_its_own_answer_however_soon_connections_are_closed(
    answers_per_connection: int,
) -> None:
    paths = [f"s{number}" for number in range(120)]

    found = ask(["unknown", *paths], answers_per_connection)

    assert found == ["", *(f"/root/{path} for t" for path in paths)]


def test_a_server_that_answers_nothing_is_unavailable() -> None:
    with pytest.raises(Unavailable):
        ask(["s"], 0)
