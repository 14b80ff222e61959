"""A server that is not registered, or is registered at a wrong address, logs the reason."""

import pytest

from tests.interop.deploy.fleet import COMMANDS, START_TIMEOUT_S, Fleet, empty_fleet
from tests.support.waiting import wait_until

WARN_SOON = "from waypost._client.lifecycle import settings\nsettings.WARN_S = 0.2\n"
BLOCK = "import time\ntime.sleep(600)\n"
BLOCKED_STARTUP = """
import asyncio, waypost
async def block(*_):
    await asyncio.sleep(600)
"""
ASGI = BLOCKED_STARTUP + 'app = waypost.asgi.registered(block, "orders")'
AIOHTTP = f"""{BLOCKED_STARTUP}
from aiohttp import web
app = web.Application()
app.on_startup.append(block)
web.run_app(waypost.aiohttp.registered(app, "orders"), port=0)
"""
SANIC = f"""{BLOCKED_STARTUP}
import sanic
app = sanic.Sanic("orders")
app.add_route(lambda request: sanic.empty(), "/", name="home")
app.before_server_start(block)
waypost.asgi.registered(app, "orders")
"""
WSGI = """
import flask, waypost
hooked, other = waypost.wsgi.registered(flask.Flask("orders"), "orders"), flask.Flask("other")
"""
CELERY = """
import celery, waypost
app = waypost.celery.registered(celery.Celery(broker="redis://127.0.0.1:1"), "orders")
"""
GUNICORN = """
import time, waypost
when_ready, post_fork = waypost.gunicorn.registered("orders"), lambda _, __: time.sleep(600)
"""
STARTING = "has not finished starting"
CASES = {
    "uvicorn": ("uvicorn late:app --port 8000", ASGI, STARTING),
    "granian": ("granian late:app --port 8000 --interface asgi", ASGI, STARTING),
    "aiohttp": ("python late.py", AIOHTTP, STARTING),
    "sanic": ("sanic late:app --port 8000 --single-process", SANIC, STARTING),
    "unhooked": ("waitress-serve --listen 127.0.0.1:8000 late:other", WSGI, "no patched server"),
    "unix": ("waitress-serve --unix-socket socket late:hooked", WSGI, "no TCP port"),
    "uwsgi": ("uwsgi --module late --http-socket :8000 --lazy-apps", WSGI + BLOCK, STARTING),
    "gunicorn": ("gunicorn shop.wsgi:app -c late.py -b 127.0.0.1:8000", GUNICORN, "no worker has"),
    "celery": ("celery --app late worker --concurrency 1", CELERY, STARTING),
}


async def run_until_logged(fleet: Fleet, text: str) -> None:
    fleet.spawn(fleet.ports[0])
    await wait_until(lambda: text in fleet.log, timeout_s=START_TIMEOUT_S)


@pytest.mark.parametrize("case", CASES)
async def test_late_registration_logs_the_reason(case: str) -> None:
    command, source, reason = CASES[case]
    async with empty_fleet(command, 1) as fleet:
        (fleet.folder / "late.py").write_text(WARN_SOON + source)

        await run_until_logged(fleet, reason)


async def test_unreachable_registry_is_named() -> None:
    async with empty_fleet("uvicorn asgi:app --port 8000", 1) as fleet:
        fleet.environment["WAYPOST"] = "127.0.0.1:1"
        await run_until_logged(fleet, "not registered yet")

        assert "127.0.0.1:1" in fleet.log.partition("not registered yet")[2]


async def test_host_at_which_the_server_does_not_listen_is_reported_once() -> None:
    async with empty_fleet("uvicorn asgi:app --port 8000", 1) as fleet:
        fleet.environment["WAYPOST_INSTANCE_HOST"] = "127.0.0.2"
        await run_until_logged(fleet, "is registered at 127.0.0.2")
        await fleet.stop(fleet.ports[0])

        assert fleet.log.count("is registered at") == 1


async def test_grpc_server_is_registered_at_its_bound_address() -> None:
    async with empty_fleet(COMMANDS["grpc.server"].replace("0.0.0.0", "127.0.0.2"), 1) as fleet:
        await fleet.start(*fleet.ports)

        assert fleet.records[0].instance.host == "127.0.0.2"
