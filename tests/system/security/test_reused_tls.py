"""Python calls without a session save handshakes, with real servers behind inbound proxies."""

import json
import signal
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.mutual_tls import Mesh, is_open
from tests.support.ports import free_port
from tests.support.processes import Process
from tests.support.waiting import poll_until

pytestmark = pytest.mark.xdist_group("reused TLS")

APP = '''
"""Echoes the cookies and the body, sets a cookie, and records each short body."""
import os

def respond(cookie, body):
    if len(body) < 100:
        with open(os.environ["REQUESTS_FILE"], "ab") as file:
            file.write(body + b"\\n")
    return cookie + body

def wsgi(environ, start):
    body = respond(environ.get("HTTP_COOKIE", "").encode(), environ["wsgi.input"].read())
    start("200 OK", [("set-cookie", "user=1")])
    return [body]

async def asgi(scope, receive, send):
    parts = [await receive()]
    while parts[-1].get("more_body"):
        parts.append(await receive())
    cookie = dict(scope["headers"]).get(b"cookie", b"")
    body = respond(cookie, b"".join(part["body"] for part in parts))
    headers = [(b"set-cookie", b"user=1")]
    await send({"type": "http.response.start", "status": 200, "headers": headers})
    await send({"type": "http.response.body", "body": body})
'''
SERVERS = {
    "gunicorn": "echo:wsgi --pythonpath {folder} --threads 4 --keep-alive 1 -b 127.0.0.1:{port}",
    "uvicorn": "echo:asgi --app-dir {folder} --lifespan off --timeout-keep-alive 0 --port {port}",
}
CALLER = """
import asyncio, json, os, ssl, time, urllib.request
import aiohttp, httpx2, requests, waypost

handshakes = []
shake_hands = ssl.SSLContext.wrap_socket
ssl.SSLContext.wrap_socket = lambda *a, **k: handshakes.append(1) or shake_hands(*a, **k)
URL = f"http://{SERVICE}.waypost/"
consumer = waypost.ServiceConsumer(SERVICE)
kept = []

def with_requests(body):
    kept.append(requests.post(URL, body))
    return kept[-1].content

async def with_aiohttp(body):
    async with aiohttp.request("POST", URL, data=body) as response:
        return await response.read()

def with_consumer(body):
    response = consumer.call_service(consumer.get_service_url(), "POST", content=body)
    return response.content.removeprefix(b"user=1")  # A consumer is a session.

CALLS = {
    "requests": with_requests,
    "urllib": lambda body: urllib.request.urlopen(URL, body).read(),
    "httpx": lambda body: httpx2.post(URL, content=body).content,
    "aiohttp": lambda body: asyncio.run(with_aiohttp(body)),
    "consumer": with_consumer,
}
"""
EVERY_LIBRARY = """
counts = {}
for name, call in CALLS.items():
    handshakes.clear()
    for number in range(30):
        body = f"{name} {number}".encode()
        assert call(body) == body
    counts[name] = len(handshakes)
    large = os.urandom(5_000_001)
    assert call(large) == large

for pause_s in 0.98, 1.0, 1.02:  # These calls coincide with gunicorn's keep-alive timeout.
    time.sleep(pause_s)
    assert with_consumer(bytes(100)) == bytes(100)
print(json.dumps(counts))
"""
FORK = """
def calls_until_reuse():
    for count in range(1, 100):
        handshakes.clear()
        assert with_requests(b"!") == b"secret!"
        if not handshakes:
            return count

assert calls_until_reuse()
session = requests.Session()
session.post(URL, b"!")
assert calls_until_reuse()
if not os.fork():
    session.close()
    os._exit(calls_until_reuse())
in_child = os.waitstatus_to_exitcode(os.wait()[1])
print(json.dumps([in_child > 1, session.post(URL, b"!").text]))
"""


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mesh]:
    with Mesh(tmp_path_factory.mktemp("mesh")) as mesh:
        mesh.allow("web", "--calls", "*")
        (mesh.directory / "echo.py").write_text(APP)
        yield mesh


def serve(mesh: Mesh, server: str) -> Process:
    mesh.allow(server)
    port, own_port = free_port(), free_port()
    program = (
        sys.executable,
        "-m",
        server,
        *SERVERS[server].format(port=own_port, folder=mesh.directory).split(),
    )
    run = "run", server, "--mtls", "--mtls-port", str(port), "--", *program
    record = str(mesh.directory / server)
    process = mesh.start(server, *run, REQUESTS_FILE=record)
    process.wait_for_stderr("with mutual TLS")
    poll_until(lambda: is_open(port), "it listens")
    return process


def call(mesh: Mesh, service: str, code: str) -> Any:
    result = mesh.python("web", f"SERVICE = {service!r}\n{CALLER}\n{code}")
    assert result.code == 0, result.err
    return json.loads(result.out)


@pytest.mark.parametrize("server", SERVERS)
def test_each_post_runs_once_without_a_handshake_or_a_cookie(mesh: Mesh, server: str) -> None:
    serve(mesh, server)

    handshakes = call(mesh, server, EVERY_LIBRARY)

    assert handshakes["requests"] > 0
    assert max(handshakes.values()) < 15, handshakes
    sent = [f"{name} {number}" for name in handshakes for number in range(30)]
    assert (mesh.directory / server).read_text().splitlines() == sent


def test_forked_child_leaves_the_connections_of_its_parent_alone(mesh: Mesh) -> None:
    mesh.serve("forked")

    assert call(mesh, "forked", FORK) == [True, "secret!"]


def test_spares_do_not_delay_a_stop(mesh: Mesh) -> None:
    served = mesh.serve("stopping")
    code = (
        f"SERVICE = 'stopping'\n{CALLER}\nprint(with_requests(b'!'), flush=True); time.sleep(600)"
    )
    caller = mesh.start("web", "run", "--", sys.executable, "-c", code)
    assert "secret!" in caller.read_line()

    served.process.send_signal(signal.SIGTERM)

    assert "Reset" not in served.process.wait().err
