"""Test the hooks and the client under gevent, eventlet, uWSGI, gunicorn and Celery."""

import asyncio
import os
import shlex
import signal
import subprocess
import sys
import time

import pytest

import waypost
from tests.interop.deploy import posts
from tests.interop.deploy.fleet import COMMANDS, START_TIMEOUT_S, Fleet, empty_fleet, fleet
from tests.support.callers import caller
from tests.support.ports import free_ports
from tests.support.waiting import wait_until

pytestmark = pytest.mark.outside_gate(
    "It starts a real server for each case. The gate has a sample."
)

UWSGI = "uwsgi --module shop.caller:app --http-socket 127.0.0.1:8000"
BUSY_CLIENT_THREAD = """
import waypost
from waypost._client import blocking
from waypost._base.os import client_thread
loop = client_thread.client_loop_of(blocking.current_core(waypost.connect().blocking())).loop
def work():
    sum(range(100_000))
    loop.call_soon(work)
app = waypost.wsgi.registered(print, "orders")
loop.call_soon_threadsafe(work)
"""
FACTORY = """
import flask, waypost
for _ in range(3):
    app = waypost.wsgi.registered(waypost.wsgi.registered(flask.Flask(""), "orders"), "billing")
"""
GEVENT = """
from gevent import monkey; monkey.patch_all()
import gevent, gevent.pywsgi, shop.caller, waypost
app = waypost.wsgi.registered(shop.caller.app, "orders", port=8000)
server = gevent.pywsgi.WSGIServer("127.0.0.1:8000", app)
gevent.signal_handler(15, server.stop)
server.serve_forever()
print("stopped by its own handler")
"""
STOPPED_WHILE_BOOTING = """
import os, signal, time, waypost
from waypost._client.lifecycle import election as module
def stop():
    os.kill(os.getppid(), signal.SIGTERM)
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(0.2)
if os.environ["WHEN"] == "importing":
    stop()
else:
    module.join_workers = lambda *args, join=module.join_workers, **more: (
        stop() or join(*args, **more)
    )
app = waypost.wsgi.registered(print, "orders", port=int(os.environ["PORT"]))
time.sleep(1)
"""
"""An application that is slow to import, and whose server is stopped meanwhile."""
SLOW_CELERY_START = """
import time, celery.worker.pidbox as pidbox
start = pidbox.gPidbox.start
pidbox.gPidbox.start = lambda *args: (time.sleep(1), start(*args), time.sleep(0.1))
"""
"""Delays a Celery 5.7 gevent worker, so that its broker can fail before its control step starts."""


def healths(replicas: Fleet) -> list[str]:
    return [record.health for record in replicas.records]


async def run_to_end(replicas: Fleet) -> int:
    replicas.spawn(port := replicas.ports[0])
    await wait_until(lambda: replicas.processes[port].poll() is not None, timeout_s=START_TIMEOUT_S)
    return replicas.processes[port].returncode


@pytest.mark.parametrize("when", ["early", "late", "connected"])
async def test_client_works_whenever_gevent_patches(when: str) -> None:
    async with empty_fleet(f"python -m shop.greenlets {when}", 1) as replicas:
        running = asyncio.create_task(run_to_end(replicas))
        await wait_until(lambda: replicas.records or running.done(), timeout_s=START_TIMEOUT_S)
        await replicas.client.drain("orders", replicas.records[0].instance.id)

        assert await running == 0
        assert "Traceback" not in replicas.log


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("pass", "waypost.connect().blocking().status()"),
        ("pass", "waypost.wsgi.registered(print, 'orders')"),
        ("client = waypost.connect().blocking(); client.service('a')", "client.status()"),
    ],
)
def test_eventlet_is_refused(before: str, after: str) -> None:
    # Closing a client at exit would wait for a timeout after eventlet's patch.
    patch = "import atexit, eventlet; atexit._clear(); eventlet.monkey_patch()"
    script = f"import waypost; {before}; {patch}; {after}"
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, check=False)

    assert b"Invalid: Waypost does not support eventlet" in result.stderr


@pytest.mark.parametrize(
    "command",
    [
        f"{UWSGI} --master --processes 2 --die-on-term --py-call-uwsgi-fork-hooks",
        f"{UWSGI} --master --threads 2 --die-on-term --lazy-apps",
        UWSGI,
        "waitress-serve --listen 127.0.0.1:8000 shop.caller:app",
        shlex.join(["python", "-c", GEVENT]),
    ],
    ids=["uwsgi", "uwsgi lazy-apps", "uwsgi without master", "waitress", "gevent"],
)
async def test_running_request_finishes_after_the_drain(command: str) -> None:
    async with fleet(command, 1) as replicas, caller("aiohttp") as call:
        (port,) = replicas.ports
        response = asyncio.ensure_future(call("GET", f"http://127.0.0.1:{port}/hold"))
        await wait_until((replicas.folder / "holding").exists)
        async with replicas.client.watch("orders") as watch:
            await watch.ready()
            stopping = asyncio.create_task(replicas.stop(port))
            seen = [await anext(watch) for _ in range(2)]
            await wait_until(lambda: "Waiting up to" in replicas.log)
            (replicas.folder / "holding").unlink()
            seen.append(await anext(watch))

        assert [change.kind for change in seen] == ["up", "changed", "down"]
        assert seen[1].record.health == "draining"
        assert await response == (200, "1")
        await stopping
        assert ("stopped by its own handler" in replicas.log) == ("gevent" in command)


async def test_factory_that_is_called_repeatedly_has_one_instance_per_name() -> None:
    async with (
        empty_fleet("waitress-serve --listen 127.0.0.1:8000 factory:app", 1) as replicas,
        replicas.client.watch("orders") as orders,
        replicas.client.watch("billing") as billing,
    ):
        (replicas.folder / "factory.py").write_text(FACTORY)
        await replicas.start(*replicas.ports)
        await wait_until(lambda: replicas.client.service("billing").instances)
        await replicas.stop(replicas.ports[0])

        assert replicas.log.count("INFO:waypost.integrations:Waypost registered") == 2
        for watch in (orders, billing):
            seen = [await anext(watch) for _ in range(3)]
            assert [change.kind for change in seen] == ["up", "changed", "down"]
            assert seen[1].record.health == "draining"


@pytest.mark.parametrize("when", ["importing", "joining"])
async def test_gunicorn_worker_that_is_stopped_while_it_boots_does_not_register(when: str) -> None:
    async with empty_fleet("gunicorn booting:app -b 127.0.0.1:8000 -c python:shop", 1) as replicas:
        (replicas.folder / "booting.py").write_text(STOPPED_WHILE_BOOTING)
        replicas.environment["WHEN"] = when

        assert await run_to_end(replicas) == 0
        assert "Waypost registered" not in replicas.log


async def test_gunicorn_with_a_script_name_registers() -> None:
    async with empty_fleet("gunicorn wsgi:app -b 127.0.0.1:8000 -c python:shop", 1) as replicas:
        replicas.environment["SCRIPT_NAME"] = "/shop"

        await replicas.start(*replicas.ports)


async def test_uwsgi_workers_open_their_own_client() -> None:
    async with fleet(f"{UWSGI} --master --processes 2", 1) as replicas, caller("aiohttp") as call:
        assert await call("GET", f"http://127.0.0.1:{replicas.ports[0]}/") == (200, "1")


async def test_uwsgi_forks_safely_while_the_client_thread_holds_the_gil() -> None:
    async with empty_fleet(
        "uwsgi --module busy:app --http-socket 127.0.0.1:8000 --master", 1
    ) as replicas:
        (replicas.folder / "busy.py").write_text(BUSY_CLIENT_THREAD)
        await replicas.start(*replicas.ports)


async def test_uwsgi_is_not_drained_while_it_replaces_its_workers() -> None:
    command = f"{UWSGI} --master --lazy-apps --touch-workers-reload wsgi.py"
    async with fleet(command, 1) as replicas, replicas.client.watch("orders") as watch:
        (first,) = await watch.take()
        os.utime(replicas.folder / "wsgi.py", (0, time.time() + 60))
        async for change in watch:
            assert change.record.health == "passing"
            if change.record.session != first.record.session:
                break


@pytest.mark.parametrize(
    ("options", "fix"),
    [
        ("--http 127.0.0.1:8000", "--hook-master-start"),
        ("--socket 127.0.0.1:8000", "port="),
    ],
)
async def test_uwsgi_configuration_that_cannot_work_is_refused(options: str, fix: str) -> None:
    async with empty_fleet(f"uwsgi --module wsgi:app {options}", 1) as replicas:
        assert await run_to_end(replicas) == 1
        assert fix in replicas.log


async def test_documented_uwsgi_command_loses_no_post() -> None:
    """uWSGI 2.0.31 closes a connection after each response, but omits ``Connection: close``.

    ``--http11-socket`` is no way out, because a worker then serves only one client.
    """
    async with fleet(COMMANDS["uWSGI"], 1) as servers:
        balancer = waypost.Balancer(servers.address)
        for load in posts.LOADS[:2]:
            assert not await posts.losses("aiohttp", "orders", balancer, load, 100)


async def test_uwsgi_without_its_own_header_loses_no_post() -> None:
    command = "uwsgi --module wsgi:app --http-socket 127.0.0.1:8000 --master --processes 2"
    async with fleet(command, 1) as servers:
        balancer = waypost.Balancer(servers.address)
        for load in posts.LOADS[:2]:
            assert not await posts.losses("aiohttp", "orders", balancer, load, 100)


async def test_script_that_imports_the_application_is_silent() -> None:
    script = """
import os, time, waypost
from waypost.integrations._servers import declared
looks, look = [], declared.listeners_of
declared.WARN_S, declared.listeners_of = 0, lambda pids: looks.append(None) or look(pids)
waypost.wsgi.registered(print, "orders")
while len(looks) < 3:
    time.sleep(0.01)
"""
    async with empty_fleet(shlex.join(["python", "-c", script]), 1) as replicas:
        assert await run_to_end(replicas) == 0
        assert "not registered" not in replicas.log


async def test_gunicorn_is_critical_while_its_workers_hang_after_a_reload() -> None:
    async with fleet("gunicorn shop.caller:app --bind 127.0.0.1:8000", 1) as replicas:
        (replicas.folder / "stuck").touch()
        replicas.processes[replicas.ports[0]].send_signal(signal.SIGHUP)
        await wait_until(lambda: healths(replicas) == ["critical"], timeout_s=START_TIMEOUT_S)
        assert replicas.records[0].why == "the server does not accept requests"

        (replicas.folder / "stuck").unlink()
        await wait_until(lambda: healths(replicas) == ["passing"])


async def test_preloading_gunicorn_is_silent_while_its_worker_is_stopped() -> None:
    async with fleet("gunicorn wsgi:app -b 127.0.0.1:8000 -c python:shop --preload", 1) as replicas:
        worker = int(subprocess.getoutput(f"pgrep -P {replicas.processes[replicas.ports[0]].pid}"))
        os.kill(worker, signal.SIGSTOP)
        await wait_until(lambda: replicas.records[0].suspect, timeout_s=START_TIMEOUT_S)

        os.kill(worker, signal.SIGCONT)
        await wait_until(lambda: not replicas.records[0].suspect)


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
async def test_celery_worker_is_critical_without_its_broker(pool: str) -> None:
    (port,) = free_ports(1)
    async with empty_fleet(f"{COMMANDS['Celery']} --without-mingle --pool {pool}", 1) as replicas:
        replicas.environment["CELERY_BROKER_URL"] = f"redis://127.0.0.1:{port}"
        with (replicas.folder / "worker.py").open("a") as worker:
            worker.write(SLOW_CELERY_START)
        replicas.spawn(replicas.ports[0])
        command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
        for _ in range(2):
            with subprocess.Popen(
                command, cwd=replicas.folder, stdout=subprocess.DEVNULL
            ) as broker:
                try:
                    await wait_until(
                        lambda: healths(replicas) == ["passing"], timeout_s=START_TIMEOUT_S
                    )
                finally:
                    broker.kill()
            await wait_until(lambda: healths(replicas) == ["critical"])

        assert "firewall" not in replicas.log
