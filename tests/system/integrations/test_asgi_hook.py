"""The ASGI hook leaves applications usable. tests/interop/deploy runs them on real servers."""

import asyncio
import select
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

import falcon.asgi
import flask
import httpx
import pytest
from aiohttp import test_utils, web
from fastapi import FastAPI, Request, Response
from litestar import Litestar
from quart import Quart
from starlette.applications import Starlette
from starlette.testclient import TestClient

import waypost
from tests.support.processes import Process, run_process
from tests.support.waiting import wait_until
from waypost.integrations._inbound import first_request


@pytest.fixture(autouse=True)
def reset_hooks() -> Iterator[None]:
    yield
    first_request.note_call("orders")


def is_registering() -> bool:
    return any(thread.name == "waypost orders" for thread in threading.enumerate())


@pytest.mark.parametrize("framework", [FastAPI, Starlette, Litestar, falcon.asgi.App, Quart])
async def test_application_object_is_modified_in_place(framework: Callable[..., Any]) -> None:
    app = framework(__name__) if framework is Quart else framework()

    assert waypost.asgi.registered(app, "orders") is app
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
        assert "x-waypost-ready" in (await client.get("http://test/.waypost-ready")).headers
        assert (await client.get("http://test/missing")).status_code == 404
    assert not is_registering()


@pytest.mark.parametrize("url", ["http://test", "http://127.0.0.1", "http://test:{port}"])
async def test_asgi_test_client_does_not_probe_other_servers(url: str) -> None:
    app = waypost.asgi.registered(Starlette(), "orders")

    with socket.create_server(("127.0.0.1", 0)) as tcp, socket.socket(socket.AF_UNIX) as unix:
        unix.bind("")
        unix.listen()
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
            await client.get(url.format(port=tcp.getsockname()[1]))

        assert not is_registering()
        assert not select.select([tcp], [], [], 0)[0], "The other server was probed."


def test_child_of_a_gunicorn_worker_sends_no_first_request() -> None:
    code = """
import os, threading, gunicorn.arbiter
from waypost.integrations._inbound import first_request
first_request.request_soon("orders")
first_request.note_call("orders")
if not os.fork():
    os._exit(threading.active_count() - 1)
assert os.wait()[1] == 0
"""

    result = run_process([sys.executable, "-c", code])

    assert result.code == 0, result.err


def test_other_applications_of_the_class_are_unchanged() -> None:
    waypost.asgi.registered(Starlette(), "orders")

    assert TestClient(Starlette()).get("/.waypost-ready").status_code == 404


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_later_routes_mounts_and_middleware_still_work(
    backend: Any, caplog: pytest.LogCaptureFixture
) -> None:
    app, admin = waypost.asgi.registered(FastAPI(), "orders"), FastAPI()
    admin.get("/users")(lambda: "users")
    app.mount("/admin", admin)

    @app.middleware("http")
    async def authenticate(request: Request, call_next: Any) -> Any:
        return await call_next(request) if "key" in request.headers else Response(status_code=401)

    with TestClient(app, root_path="/api", backend=backend) as client:
        assert client.get("/api/admin/users", headers={"key": "1"}).json() == "users"
        assert client.get("/api/admin/users").status_code == 401
        assert "x-waypost-ready" in client.get("/.waypost-ready").headers
        assert not is_registering()
    assert not [record for record in caplog.records if record.name.startswith("waypost")]


@pytest.mark.parametrize("framework", [FastAPI, Starlette])
async def test_invalid_middleware_fails_the_startup(
    framework: type[Starlette], caplog: pytest.LogCaptureFixture
) -> None:
    app = waypost.asgi.registered(framework(), "orders")
    middleware: Any = int
    app.add_middleware(middleware, unknown=1)
    events: asyncio.Queue[Any] = asyncio.Queue()
    events.put_nowait({"type": "lifespan.startup"})

    with pytest.raises(TypeError):
        await app({"type": "lifespan"}, events.get, events.put)
    assert "startup failed" in caplog.text
    await wait_until(lambda: not is_registering(), "the registration thread ends")


@pytest.mark.parametrize("app", [flask.Flask("orders"), lambda: FastAPI(title="orders")])
def test_wsgi_application_or_factory_is_refused(app: object) -> None:
    with pytest.raises(TypeError, match="not an ASGI application"):
        waypost.asgi.registered(app, "orders")


@pytest.mark.parametrize(
    "app", [FastAPI(), FastAPI().__call__, web.Application(), lambda: flask.Flask("orders")]
)
def test_wsgi_hook_refuses_other_applications_and_factories(app: object) -> None:
    with pytest.raises(TypeError, match="not a WSGI application"):
        waypost.wsgi.registered(app, "orders")


async def test_aiohttp_test_server_is_not_registered() -> None:
    app = waypost.aiohttp.registered(web.Application(), "orders")

    async with test_utils.TestClient(test_utils.TestServer(app)) as client:
        assert (await client.get("/missing")).status == 404
        assert not is_registering()


def test_aiohttp_client_does_not_import_the_server() -> None:
    code = "import sys, waypost; waypost.aiohttp; assert 'aiohttp.web' not in sys.modules"

    result = run_process([sys.executable, "-c", code])

    assert result.code == 0, result.err


def test_hook_on_a_mounted_application_warns() -> None:
    program = """
import uvicorn, waypost
from starlette.applications import Starlette
from waypost.integrations._inbound import startup
startup.WARN_S = 0
outer = waypost.asgi.registered(Starlette(), "shop", registry="static:a=127.0.0.1:1")
outer.mount("/api", waypost.asgi.registered(Starlette(), "orders"))
uvicorn.run(outer, port=0, log_level="error")
"""
    with Process([sys.executable, "-c", program]) as server:
        server.wait_for_stderr("not a mounted one")
        first, second, *_ = server.err.splitlines()

    assert "shop is not registered, because the registry's" in first
    assert "not a mounted one" in second
