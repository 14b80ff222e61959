"""The ASGI hook leaves applications usable. tests/interop/deploy runs them on real servers."""

import asyncio
import sys
import threading
from collections.abc import Callable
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
from waypost._client.lifecycle.hook import hooks_in


def is_registering() -> bool:
    return any(thread.name == "waypost orders" for thread in threading.enumerate())


@pytest.mark.parametrize("framework", [FastAPI, Starlette, Litestar, falcon.asgi.App, Quart])
async def test_application_object_is_modified_in_place(framework: Callable[..., Any]) -> None:
    app = framework(__name__) if framework is Quart else framework()

    assert waypost.asgi.registered(app, "orders") is app
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
        assert hooks_in(app)
        assert (await client.get("http://test/missing")).status_code == 404
    assert not is_registering()


def test_other_applications_of_the_class_are_unchanged() -> None:
    waypost.asgi.registered(Starlette(), "orders")

    assert not hooks_in(Starlette())


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_later_routes_mounts_and_middleware_still_work(
    backend: Any, caplog: pytest.LogCaptureFixture
) -> None:
    app, admin = waypost.asgi.registered(FastAPI(), "orders", port=1), FastAPI()
    admin.get("/users")(lambda: "users")
    app.mount("/admin", admin)

    @app.middleware("http")
    async def authenticate(request: Request, call_next: Any) -> Any:
        return await call_next(request) if "key" in request.headers else Response(status_code=401)

    with TestClient(app, root_path="/api", backend=backend) as client:
        assert client.get("/api/admin/users", headers={"key": "1"}).json() == "users"
        assert client.get("/api/admin/users").status_code == 401
        assert not is_registering()
    assert not [record for record in caplog.records if record.name.startswith("waypost")]


@pytest.mark.parametrize("framework", [FastAPI, Starlette])
async def test_invalid_middleware_fails_the_startup(framework: type[Starlette]) -> None:
    app = waypost.asgi.registered(framework(), "orders", port=1)
    middleware: Any = int
    app.add_middleware(middleware, unknown=1)
    events: asyncio.Queue[Any] = asyncio.Queue()
    events.put_nowait({"type": "lifespan.startup"})

    with pytest.raises(TypeError):
        await app({"type": "lifespan"}, events.get, events.put)
    assert not is_registering()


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
from waypost.integrations._servers import declared
declared.WARN_S = 0.2
outer = waypost.asgi.registered(Starlette(), "shop", registry="static:a=127.0.0.1:1")
outer.mount("/api", waypost.asgi.registered(Starlette(), "orders"))
uvicorn.run(outer, port=0, log_level="error")
"""
    with Process([sys.executable, "-c", program]) as server:
        server.wait_for_stderr("orders is not registered, because no patched server")
        server.wait_for_stderr("shop is not registered, because the registry's")
