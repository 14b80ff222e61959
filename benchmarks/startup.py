"""Measure the cost of a new process's first call by name, against a secured registry.

The measurement starts at ``import waypost`` and ends with the provider's response. It includes all
threads. Before it starts, the application has already sent one request to a fixed address, so the
cost of the HTTP library itself is not included.
"""

import contextlib
import json
import statistics
import sys
import tempfile
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import NamedTuple

import waypost
from benchmarks import tls
from benchmarks.against import ROOT, Build
from benchmarks.servers import ours

RUNS = 5
"""The number of processes for each client. The result is their median."""

_PROGRAM = """
import gc, json, os, time

def resident_mb():
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 1e6

url = os.environ["PROVIDER"]
{prepare}
gc.collect()  # Otherwise, a full collection of the library's objects may happen to be due.
mb, began = resident_mb(), time.process_time()
import waypost
{call}
print(json.dumps([(time.process_time() - began) * 1000, resident_mb() - mb]), flush=True)
os._exit(0)
"""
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
"""The code that each application runs before the measurement, and the code that is measured."""
LIBRARIES = ("requests", "httpx", "aiohttp")
"""The packages that a build needs in addition to Waypost's own dependencies."""


class Cost(NamedTuple):
    """The CPU time of a first call, and the resident memory that it adds."""

    cpu_ms: float
    memory_mb: float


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


def first_calls(build: Build, count: int = RUNS) -> dict[str, Cost]:
    """Return the cost of the first call for each of ``CLIENTS``.

    The build's environment must contain ``LIBRARIES``. See ``install_libraries``.
    """
    costs: dict[str, Cost] = {}
    with deployment(build) as environment:
        for name, (prepare, call) in CLIENTS.items():
            program = _PROGRAM.format(prepare=prepare, call=call)
            build.run("-c", program, **environment)  # Compile the modules.
            runs = [json.loads(build.run("-c", program, **environment)) for _ in range(count)]
            costs[name] = Cost(*map(statistics.median, zip(*runs, strict=True)))
    return costs


def install_libraries(build: Build) -> None:
    """Install ``LIBRARIES`` in the environment of a build from ``against.installed``."""
    build.run("-m", "pip", "install", "--quiet", "--disable-pip-version-check", *LIBRARIES)


def main() -> None:
    for name, cost in first_calls(Build("this build", ROOT, sys.executable)).items():
        print(f"  {name:16}{cost.cpu_ms:6.0f} ms of CPU{cost.memory_mb:6.1f} MB")
