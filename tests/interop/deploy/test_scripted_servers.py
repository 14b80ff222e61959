"""A script forks before it starts its server, or stops the server and keeps running."""

import shlex

import pytest

from tests.interop.deploy.fleet import START_TIMEOUT_S, empty_fleet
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
JOB = f"""{WSGI}
from waypost.integrations._inbound import forked_servers
listener = socket.create_server(("127.0.0.1", 8000))
looks, look = [], forked_servers.own_addresses
forked_servers.own_addresses = lambda: looks.append(None) or look()
subprocess.run("true", preexec_fn=lambda: print("exec:", threading.active_count(), flush=True))
if not os.fork():
    while len(looks) < 3 and threading.enumerate()[-1].name == "waypost fork":
        time.sleep(0.01)
    print("job:", *(thread.name for thread in threading.enumerate()[1:]), flush=True)
    os._exit(0)
os.wait()
"""
TWO_SERVERS = f"""{WSGI}
from wsgiref.simple_server import make_server
with make_server("127.0.0.1", 8000, app) as server:
    server.timeout = 0.01
    while not os.path.exists("stop"):
        server.handle_request()
while os.path.exists("stop"):
    time.sleep(0.01)
make_server("127.0.0.1", int(os.environ["SECOND"]), app).serve_forever()
"""


def python(script: str) -> str:
    return shlex.join(["python", "-c", script])


@pytest.mark.parametrize("case", FORKS)
async def test_server_in_a_forked_child_registers(case: str) -> None:
    async with empty_fleet(python(FORKS[case]), 1) as fleet:
        await fleet.start(*fleet.ports)

        assert "Traceback" not in fleet.log


async def test_child_without_a_socket_of_its_own_does_not_search() -> None:
    async with empty_fleet(python(JOB), 1) as fleet:
        fleet.spawn(fleet.ports[0])
        await wait_until(lambda: "job:" in fleet.log, timeout_s=START_TIMEOUT_S)

        assert "exec: 1\n" in fleet.log
        assert "job: waypost fork" in fleet.log


async def test_registration_follows_the_servers_of_a_script() -> None:
    async with empty_fleet(python(TWO_SERVERS), 2) as fleet:
        first, second = fleet.ports
        fleet.environment["SECOND"] = str(second)
        await fleet.start(first)

        (fleet.folder / "stop").touch()
        await wait_until(lambda: not fleet.records)
        (fleet.folder / "stop").unlink()
        await wait_until(lambda: fleet.serving == [second])
