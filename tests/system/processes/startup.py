"""A secured registry with one provider, and the code of each client's first call by name."""

import contextlib
import tempfile
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer

import waypost
from benchmarks import tls
from benchmarks.against import Build
from benchmarks.servers import ours

_AIOHTTP = """
import asyncio, aiohttp

async def get(url, *middlewares):
    async with aiohttp.ClientSession(middlewares=middlewares) as session:
        (await session.get(url)).raise_for_status()

run = asyncio.new_event_loop().run_until_complete
run(get(url))
"""
CLIENTS = {
    "requests": (
        "import requests; session = requests.Session(); session.get(url)",
        (
            "session.mount('http://', waypost.requests.Adapter())\n"
            "session.get('http://bench/').raise_for_status()"
        ),
    ),
    "httpx": (
        "import httpx; httpx.get(url)",
        (
            "client = httpx.Client(transport=waypost.httpx.Transport())\n"
            "client.get('http://bench/').raise_for_status()"
        ),
    ),
    "aiohttp": (_AIOHTTP, "run(get('http://bench/', waypost.aiohttp.balanced()))"),
    "ServiceConsumer": (
        "import httpx2; httpx2.get(url)",
        "waypost.ServiceConsumer('bench').start().raise_for_status()",
    ),
}
"""For each client, a call to a fixed address that loads its library, and then a call by name."""


class _Provider(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(204)
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        pass


@contextlib.contextmanager
def deployment(build: Build) -> Iterator[dict[str, str]]:
    """Run a secured registry and one provider, and yield the environment for a consumer."""
    with contextlib.ExitStack() as stack:
        secret = stack.enter_context(tls.secret_option())
        node = stack.enter_context(ours(*secret, python=build.python))
        line = tls.enforce(node.native, secret)
        provider = stack.enter_context(HTTPServer(("127.0.0.1", 0), _Provider))
        threading.Thread(target=provider.serve_forever).start()
        stack.callback(provider.shutdown)
        registry = stack.enter_context(waypost.connect(line, cache_dir=None))
        registry.register("bench", host="127.0.0.1", port=provider.server_port)
        yield {
            "WAYPOST": line,
            "PROVIDER": f"http://127.0.0.1:{provider.server_port}/",
            "XDG_CACHE_HOME": stack.enter_context(tempfile.TemporaryDirectory()),
            "PYTHONDONTWRITEBYTECODE": "",  # An installed package has compiled modules.
        }
