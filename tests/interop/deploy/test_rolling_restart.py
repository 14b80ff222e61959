"""Test rolling restarts of web servers that the wrapper registers, with traffic."""

import asyncio
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx
import pytest

import waypost
from tests.support.downloads import from_pypi
from tests.support.network_guard.plugin import guard_environment
from tests.support.ports import free_port
from tests.support.processes import Cli, Process

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")

PINS = ("uvicorn==0.38.0", "granian==3.0.0", "gunicorn==23.0.0")
REQUESTS = 2_000
CONCURRENCY = 8
APPLICATION = """
import time

async def asgi_app(scope, receive, send):
    import asyncio
    if scope["type"] == "http":
        await asyncio.sleep(0.01)
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"well"})

def wsgi_app(environ, start_response):
    time.sleep(0.01)
    start_response("200 OK", [("Content-Length", "4")])
    return [b"well"]
"""
SERVERS = {
    # The test does not read uvicorn's output, so an access log would fill the pipe and block it.
    "uvicorn": "uvicorn application:asgi_app --lifespan off --no-access-log --workers 2 "
    "--port {port}",
    "granian": "granian --interface asginl application:asgi_app --workers 2 --port {port}",
    "gunicorn": "gunicorn application:wsgi_app --threads 8 -w 2 -b 127.0.0.1:{port}",
}


@pytest.fixture(scope="session")
def installed() -> Path:
    return from_pypi(*PINS)


@pytest.mark.parametrize(
    "server",
    [
        "uvicorn",
        pytest.param("granian", marks=pytest.mark.prove),
        pytest.param("gunicorn", marks=pytest.mark.prove),
    ],
)
def test_no_request_fails_while_every_instance_is_replaced(
    tmp_path: Path, installed: Path, server: str
) -> None:
    (tmp_path / "application.py").write_text(APPLICATION)
    cli = Cli(tmp_path)
    cli.env |= guard_environment(installed, tmp_path)
    with cli.serve() as registry, ExitStack() as stack:
        ports = [free_port() for _ in range(2)]
        running = {
            port: stack.enter_context(_instance(cli, registry.address, server, port))
            for port in ports
        }

        def replace_all() -> None:
            for port in ports:
                assert "Drained, confirmed by 1 of 1" in running[port].stop().err
                stack.enter_context(_instance(cli, registry.address, server, port))

        responses = asyncio.run(_call_while(replace_all, registry.address))

    assert responses.total() >= REQUESTS
    assert set(responses) == {"200"}


@contextmanager
def _instance(cli: Cli, registry: str, server: str, port: int) -> Iterator[Process]:
    """Run a server under ``waypost run``, and enter the block once it is registered."""
    command = SERVERS[server].format(port=port).split()
    place = ["--host", "127.0.0.1", "--port", str(port), "--id", f"web-{port}"]
    place += ["--no-patch", "all"]
    with cli.start(
        "run", "web", *place, "--", sys.executable, "-m", *command, server=registry
    ) as running:
        running.wait_for_stderr("Waypost registered web/")
        yield running


async def _call_while(replace_all: Callable[[], None], registry: str) -> Counter[str]:
    """Call the service during ``replace_all``, at least ``REQUESTS`` times. Count the results."""
    responses = Counter[str]()
    async with waypost.connect(registry, cache_dir=None) as client, httpx.AsyncClient() as http:
        web = client.service("web")
        await web.ready()
        change = asyncio.create_task(asyncio.to_thread(replace_all))

        async def call() -> None:
            while not change.done() or responses.total() < REQUESTS:
                try:
                    async with web.call() as instance:
                        at = f"http://{instance.host}:{instance.port}/"
                        responses[str((await http.get(at, timeout=30)).status_code)] += 1
                except (httpx.HTTPError, waypost.WaypostError) as error:
                    responses[repr(error)] += 1

        await asyncio.gather(change, *(call() for _ in range(CONCURRENCY)))
    return responses
