"""The client survives its own faults and those of log handlers, and the application does too."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

import waypost
from tests.support.nodes import running_server
from tests.support.waiting import wait_until
from waypost._base.net import host_names
from waypost._base.os.safe_logging import log, never_raises
from waypost._base.os.tasks import start_task
from waypost._client.balance.pool import ServicePool
from waypost._client.consumer import traffic
from waypost._client.core import ClientCore
from waypost._client.link import channel

GEVENT = """
from gevent import monkey; monkey.patch_all()
import _thread, gevent.event, logging, os
from waypost._base.os import safe_logging
from waypost._base.os import threads
main, logged = _thread.get_native_id(), gevent.event.Event()
class Handler(logging.Handler):
    def emit(self, record):
        gevent.sleep(0.001)
        print(record.getMessage(), _thread.get_native_id() == main)
        logged.set()
logging.root.addHandler(Handler())
reader, writer = os.pipe()
def warn():
    safe_logging.log.warning("lost")
    os.write(writer, b".")
safe_logging.HUB_WAIT_S = 60
{before}
threads.start_thread(warn, "test")
os.read(reader, 1)
{after}
"""
EXITING = """
from gevent import monkey; monkey.patch_all()
import atexit, gevent.hub
@atexit.register  # This runs after Waypost's own handlers.
def end_another_thread():
    threads._destroy_hub()
    print("exit")
from waypost._base.os import threads
threads.HUB_EXIT_S, began = 60, threads.Flag()
def destroy(hub):
    began.set()
    monkey.get_original("time", "sleep")(0.2)
    print("destroyed")
gevent.hub.Hub.destroy = destroy
def wait():
    threads.Flag().wait(0.001)
    print("hub started:", bool(gevent.get_hub()))
threads.start_thread(wait, "test")
began.wait(60)
"""
FORKING = """
from gevent import monkey; monkey.patch_all()
import os, gevent.hub
from waypost._base.os import threads
from waypost._base.os import client_thread
began, has_forked = threads.Flag(), threads.Flag()
gevent.hub.Hub.destroy = lambda hub: (began.set(), has_forked.wait(60))
threads.start_thread(lambda: None, "test")
began.wait(60)
threads.HUB_EXIT_S = 60
if child := os.fork():
    has_forked.set()
    os.waitpid(child, 0)
else:
    threads.Flag.wait = lambda *_: print("waited")
    print("child")
"""


def fail(*_: object, **__: object) -> None:
    raise RuntimeError("injected")


def fail_once(monkeypatch: pytest.MonkeyPatch, owner: object, name: str) -> None:
    first, original = [fail], getattr(owner, name)

    def call(*args: object, **options: object) -> object:
        return (first.pop() if first else original)(*args, **options)

    monkeypatch.setattr(owner, name, call)


@pytest.fixture
def one_fault(client_faults: dict[str, float], caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    yield
    client_faults.clear()
    errors = [str(each.exc_info[1]) for each in caplog.get_records("call") if each.exc_info]
    assert errors == ["injected"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "output"),
    [
        ("", "logged.wait(60); print('end')", "lost True\nend"),
        ("", "print('end')", "end\nlost True"),
        (
            "safe_logging.HUB_WAIT_S = 0.01; errors, end = os.pipe(); os.dup2(end, 2)",
            "print('stderr', os.read(errors, 4).decode())",
            "stderr lost",
        ),
    ],
    ids=["running hub", "exit", "blocked hub"],
)
def test_own_threads_run_no_handler_under_gevent(before: str, after: str, output: str) -> None:
    command = [sys.executable, "-c", GEVENT.format(before=before, after=after)]
    assert subprocess.check_output(command, text=True, timeout=60).strip() == output


@pytest.mark.slow
def test_own_threads_are_outside_their_hubs_at_exit() -> None:
    """With greenlet 3.5.6 and gevent 26.9.0 on CPython 3.11, 1% of clients crashed at exit."""
    output = subprocess.check_output([sys.executable, "-c", EXITING], text=True, timeout=60)
    assert output.splitlines() == ["hub started: False", "destroyed", "exit"]


@pytest.mark.slow
def test_forked_child_does_not_wait_for_the_hubs_of_its_parent() -> None:
    output = subprocess.check_output([sys.executable, "-c", FORKING], text=True, timeout=60)
    assert output.splitlines() == ["child"]


def test_record_goes_to_stderr_if_a_filter_raises(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(log.logger, "filters", [fail])
    log.warning("lost %s", "orders")
    assert "lost orders" in capfd.readouterr().err


def test_record_names_its_caller(caplog: pytest.LogCaptureFixture) -> None:
    log.warning("lost")
    assert "test_record_names_its_caller" in [each.funcName for each in caplog.records]


def test_repeated_fault_is_logged_once(one_fault: None) -> None:
    for _ in range(3):
        never_raises(fail)()


@pytest.mark.virtual_time
@pytest.mark.parametrize("place", [(channel, "open_connection"), (ClientCore, "_restore")])
async def test_provider_registers_after_a_fault(
    place: Any, monkeypatch: pytest.MonkeyPatch, one_fault: None
) -> None:
    fail_once(monkeypatch, *place)
    async with (
        running_server(http_port=None) as server,
        waypost.connect(server.native_address, cache_dir=None) as registry,
        registry.register("orders", port=9) as registration,
    ):
        await wait_until(lambda: registration.state == "registered")


@pytest.mark.virtual_time
async def test_lookup_works_after_a_shortage_of_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    fail_once(monkeypatch, host_names, "start_thread")
    names = host_names.HostNames()
    with pytest.raises(OSError, match="injected"):
        await names.resolve("localhost")
    assert await names.resolve("localhost")


@pytest.mark.virtual_time
async def test_canceled_task_does_not_restart(one_fault: None) -> None:
    async def work() -> None:
        try:
            task.cancel()
            await asyncio.Event().wait()
        finally:
            fail()

    task = start_task("test", work)
    await asyncio.wait([task], timeout=10)
    assert task.cancelled()


@pytest.mark.virtual_time
@pytest.mark.parametrize("place", [(ServicePool, "learn"), (traffic, "bucket_of")])
async def test_call_succeeds_despite_a_fault_in_statistics(
    place: Any, monkeypatch: pytest.MonkeyPatch, one_fault: None
) -> None:
    fail_once(monkeypatch, *place)
    async with (
        running_server(http_port=None) as server,
        waypost.connect(server.native_address, cache_dir=None) as registry,
        registry.register("orders", port=9),
        registry.service("orders").call() as instance,
    ):
        assert instance.port == 9
