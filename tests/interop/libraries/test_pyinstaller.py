"""Bundles programs with PyInstaller, in an environment that has every supported framework."""

import ast
import os
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

import waypost
from tests.support.downloads import from_pypi
from tests.support.network_guard.plugin import allow_downloads, guard_environment
from tests.support.paths import copy_of_project

_LIBPYTHON = Path(*sysconfig.get_config_vars("LIBDIR", "INSTSONAME"))
pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(900),
    pytest.mark.skipif(
        not _LIBPYTHON.exists(),
        reason="PyInstaller needs libpython, which conda-forge's CPython 3.15 lacks",
    ),
]
# Optional imports of the client libraries lead to these, and would triple the time of a build.
_UNUSED = ("pytest", "_pytest", "trio", "pygments", "pydantic", "setuptools", "gunicorn")

SMALL = """
import importlib
import threading
from http.server import HTTPServer, SimpleHTTPRequestHandler

from waypost.urllib3 import PoolManager

waypost = importlib.import_module("waypost")
server = HTTPServer(("127.0.0.1", 0), SimpleHTTPRequestHandler)
threading.Thread(target=server.serve_forever, daemon=True).start()
balancer = waypost.Balancer(f"static:orders=127.0.0.1:{server.server_port}")
print(PoolManager(balancer).request("GET", "http://orders/").status)
waypost.instrument(registry=f"static:orders=127.0.0.1:{server.server_port}")
import urllib.request, urllib3

URL = "http://orders.waypost/"
print(urllib.request.urlopen(URL).status, urllib3.request("GET", URL).status)
print(all(getattr(waypost, name) for name in waypost.__all__), bool(waypost.asgi.registered))
for attempt in (
    lambda: getattr(waypost, "GRPC".lower()),
    lambda: waypost.ServiceRegistry(**{"EMBEDDED".lower(): True}),
):
    try:
        attempt()
    except Exception as error:
        print(error)
"""

LARGE = """
import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import aiohttp, grpc, httpx, requests, uvicorn
import waypost
import waypost.grpc.aio


async def app(scope, receive, send):
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 204})
        await send({"type": "http.response.body"})


def in_thread(function, *arguments, **options):
    threading.Thread(target=function, args=arguments, kwargs=options, daemon=True).start()


async def call_async(balancer):
    async with aiohttp.ClientSession(middlewares=[waypost.aiohttp.balanced(balancer)]) as session:
        print((await session.get("http://orders/")).status)
    async with waypost.grpc.aio.channel("echo", balancer) as channel:
        print(await channel.unary_unary("/t.T/Echo")(b"aio"))


registry = waypost.ServiceRegistry(embedded=True)
hooked = waypost.asgi.registered(app, "orders", registry=registry.address)
# Avoid uvloop, which can crash the process if it still runs at exit (CPython gh-124619).
in_thread(uvicorn.run, hooked, port=0, loop="asyncio", log_level="error")
methods = {"Echo": grpc.unary_unary_rpc_method_handler(lambda request, _: request)}
server = grpc.server(ThreadPoolExecutor(1), [grpc.method_handlers_generic_handler("t.T", methods)])
port = server.add_insecure_port("127.0.0.1:0")
in_thread(waypost.grpc.serve, server, "echo", port=port, registry=registry.address)
with waypost.connect(registry.address) as client:
    for name in ("orders", "echo"):
        next(iter(client.watch(name)))

balancer = waypost.Balancer(registry.address)
print(httpx.Client(transport=waypost.httpx.Transport(balancer)).get("http://orders/").status_code)
session = requests.Session()
session.mount("http://", waypost.requests.Adapter(balancer))
print(session.get("http://orders/").status_code)
consumer = waypost.ServiceConsumer("orders", registry)
print(consumer.call_service(consumer.get_service_url()).status_code)
asyncio.run(call_async(balancer))
print(waypost.grpc.channel("echo", balancer).unary_unary("/t.T/Echo")(b"blocking"))
server.stop(0)

from waypost._base.protocol.exact_version import exact_version
from waypost._server.app import ServerThread
from waypost._server.config import ServerConfig
from waypost._base.net.event_loop import new_event_loop

config = ServerConfig(native_port=0, http_port=0, apis=("consul", "eureka", "xds"))
node = ServerThread(config, loop_factory=new_event_loop).start()
print(httpx.get(f"http://{node.server.http_address}/console/main.js").status_code, exact_version())
node.stop()

from waypost._cli.main import main

sys.argv[1:] = ["resolve", "orders", "--json", "--server", registry.address]
main()
"""


def bundle(folder: Path, program: str, *options: str, path: tuple[Path, ...] = ()) -> set[str]:
    """Build ``dist/program``, and return the names of the bundled Python modules."""
    (folder / "program.py").write_text(program)
    environment = os.environ | guard_environment(*path, from_pypi("pyinstaller==6.22.3"))
    environment["PYINSTALLER_CONFIG_DIR"] = str(folder / "cache")
    command = [sys.executable, "-m", "PyInstaller", "--log-level=WARN", *options, "program.py"]
    subprocess.run(command, cwd=folder, env=environment, check=True)
    _, modules = ast.literal_eval((folder / "build/program/PYZ-00.toc").read_text())
    return {name for name, *_ in modules}


def output_of(program: Path) -> list[str]:
    environment = {"HOME": str(program.parent)}
    return subprocess.check_output([program], env=environment, text=True, timeout=120).splitlines()


def install_wheel(folder: Path) -> Path:
    """Install a copy of the project that has a recorded commit, as the sdist has."""
    source, target = copy_of_project(folder / "source"), folder / "packages"
    (source / "src/waypost/_base/protocol/commit.txt").write_text("1a2b3c4d\n")
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", target]
    with allow_downloads():
        subprocess.run([*pip, source], check=True)
    return target


def test_bundle_leaves_out_unused_libraries(tmp_path: Path) -> None:
    modules = bundle(tmp_path, SMALL, "--exclude-module=setuptools")

    assert output_of(tmp_path / "dist/program/program") == [
        "200",
        "200 200",
        "True True",
        *(
            f"This bundle lacks {name}. Run PyInstaller again with --hidden-import {name}."
            for name in ("waypost.integrations.grpc", "waypost._server")
        ),
    ]
    unused = {"aiohttp", "anyio", "celery", "grpc", "httpx", "httpx2", "requests", "sanic"}
    assert not modules & unused


@pytest.mark.needs("consul", "eureka", "xds")
def test_single_file_from_a_wheel_runs_servers_and_clients(tmp_path: Path) -> None:
    excluded = [f"--exclude-module={name}" for name in _UNUSED]
    options = "--onefile", "--collect-submodules=google.protobuf", *excluded
    bundle(tmp_path, LARGE, *options, path=(install_wheel(tmp_path),))
    output = output_of(tmp_path / "dist/program")

    assert output[:7] == [
        *["204"] * 4,
        "b'aio'",
        "b'blocking'",
        f"200 {waypost.__version__}+g1a2b3c4d",
    ]
    assert '"orders-' in "".join(output[7:])
