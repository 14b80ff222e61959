"""The copy of a pickled application registers when it is served."""

import pytest

from tests.interop.deploy.fleet import START_TIMEOUT_S, empty_fleet
from tests.support.waiting import wait_until

APPS = """
import os, waypost
from shop.asgi import app as inner

class Object:
    def __init__(self):
        self.routes = [self.__call__]  # Frameworks have cycles like this one.

    async def __call__(self, *args):
        await inner(*args)

async def function(*args):
    await inner(*args)

def wsgi(environ, start_response):
    start_response("200 OK", [])
    return []

if os.environ["CASE"] == "function":
    function = waypost.asgi.registered(function, "orders")
"""
PICKLE = """
import os, pickle, sys, apps, sanic, waypost
def sanic_app():
    app = waypost.asgi.registered(sanic.Sanic("orders"), "orders")
    app.add_route(apps.wsgi, "/unused")  # Sanic needs a route, and any importable function will do.
    app.router.finalize()
    app.router.reset()  # Sanic cannot unpickle its routes otherwise.
    app.signal_router.reset()
    return app
with open("app.pickle", "wb") as file:
    pickle.dump({hooked}, file)
os.execvp(sys.argv[1], sys.argv[1:])
"""
UNPICKLE = 'import pathlib, pickle\napp = pickle.loads(pathlib.Path("app.pickle").read_bytes())'
UVICORN = "uvicorn copied:app --port 8000"
CASES = {
    "object": (
        'waypost.asgi.registered(waypost.asgi.registered(apps.Object(), "orders"), "shop")',
        UVICORN,
    ),
    "function": ("apps.function", UVICORN),
    "sanic": ("sanic_app()", UVICORN),
    "wsgi": (
        'waypost.wsgi.registered(apps.wsgi, "orders")',
        "waitress-serve --listen 127.0.0.1:8000 copied:app",
    ),
}


@pytest.mark.parametrize("case", CASES)
async def test_unpickled_application_registers(case: str) -> None:
    hooked, command = CASES[case]
    async with empty_fleet(f"python driver.py {command}", 1) as fleet:
        (fleet.folder / "apps.py").write_text(APPS)
        (fleet.folder / "driver.py").write_text(PICKLE.format(hooked=hooked))
        (fleet.folder / "copied.py").write_text(UNPICKLE)
        fleet.environment["CASE"] = case
        fleet.spawn(fleet.ports[0])

        await wait_until(lambda: fleet.serving == fleet.ports, timeout_s=START_TIMEOUT_S)
        assert "not registered" not in fleet.log
