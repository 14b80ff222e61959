"""A script forks before it starts its server, or stops the server and keeps running."""

import shlex

import pytest

from tests.interop.deploy.fleet import empty_fleet
from tests.support.waiting import wait_until

WSGI = """
import multiprocessing, os, socket, subprocess, threading, time, waitress, waypost
app = waypost.wsgi.registered(print, "orders")
"""
FORKS = {
    "process": f"""{WSGI}
serve = lambda: waitress.serve(app, listen="127.0.0.1:8000")
multiprocessing.get_context("fork").Process(target=serve).start()
""",
    "daemon": f"""{WSGI}
if os.fork() or os.fork():
    os._exit(0)
waitress.serve(app, listen="127.0.0.1:8000")
""",
    "daemon with a socket": f"""{WSGI}
listener = socket.create_server(("127.0.0.1", 8000))
if os.fork():
    os._exit(0)
waitress.serve(app, sockets=[listener])
""",
    "asgi without lifespan": """
import os, uvicorn, asgi
if os.fork():
    os.wait()
uvicorn.run(asgi.app, port=8000, lifespan="off")
""",
}
TWO_SERVERS = """
import os, time, waypost
app = waypost.wsgi.registered(print, "orders", port=8000)
from wsgiref.simple_server import make_server
with make_server("127.0.0.1", 8000, app) as server:
    server.timeout = 0.01
    while not os.path.exists("stop"):
        server.handle_request()
while os.path.exists("stop"):
    time.sleep(0.01)
make_server("127.0.0.1", 8000, app).serve_forever()
"""


def python(script: str) -> str:
    return shlex.join(["python", "-c", script])


@pytest.mark.parametrize("case", FORKS)
async def test_server_in_a_forked_child_registers(case: str) -> None:
    async with empty_fleet(python(FORKS[case]), 1) as fleet:
        await fleet.start(*fleet.ports)

        assert "Traceback" not in fleet.log


async def test_registration_follows_the_port_of_a_server_without_a_patch() -> None:
    async with empty_fleet(python(TWO_SERVERS), 1) as fleet:
        await fleet.start(*fleet.ports)

        (fleet.folder / "stop").touch()
        await wait_until(lambda: not fleet.records)
        (fleet.folder / "stop").unlink()
        await wait_until(lambda: fleet.serving == fleet.ports)
