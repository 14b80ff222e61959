"""A server drains even if SIGTERM reaches one worker before the hook can intercept it."""

import signal

from tests.interop.deploy.fleet import empty_fleet
from tests.support.waiting import wait_until

APP = """
import asyncio, atexit, os, pathlib, signal, waypost
from aiohttp import web

async def stop_server_from_second_worker(_):
    file, loop = pathlib.Path("first-worker"), asyncio.get_running_loop()
    if not file.exists():
        file.write_text(str(os.getpid()))
        return
    # The first worker handles the signal late, as on a busy machine.
    os.kill(first := int(file.read_text()), signal.SIGSTOP)
    loop.call_later(0.01, os.kill, os.getppid(), signal.SIGTERM)
    loop.call_later(0.2, os.kill, first, signal.SIGCONT)
    atexit.register(os.kill, first, signal.SIGCONT)  # This worker may exit before the timer fires.

app = waypost.aiohttp.registered(web.Application(), "orders")
app.on_startup.append(stop_server_from_second_worker)
"""


async def test_stopping_worker_does_not_take_over_the_instance() -> None:
    """The worker of aiohttp 3.14.5 (``aiohttp/worker.py``) serves for up to 1 s after SIGTERM."""
    command = "gunicorn early:app -c /dev/null -b 127.0.0.1:8000 -k aiohttp.GunicornWebWorker"
    async with empty_fleet(command, 1) as fleet:
        (fleet.folder / "early.py").write_text(APP)
        await fleet.start(port := fleet.ports[0])
        await wait_until(lambda: "Waypost registered" in fleet.log)

        async with fleet.client.watch("orders") as watch:
            await watch.ready()
            fleet.processes[port].send_signal(signal.SIGTTIN)  # Gunicorn starts a second worker.
            states = []
            while (change := await anext(watch)).kind != "down":
                states.append("suspect" if change.record.suspect else change.record.health)

    assert states[-1] == "draining"
