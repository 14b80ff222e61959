"""Tests for the client's background thread with busy event loops, shutdown and forks."""

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import waypost
from tests.support.waiting import TIMEOUT_S, poll_until
from tests.unit.client.programs import run_python
from waypost._base.os import loop_watchdog
from waypost._base.os.client_thread import client_loop_of
from waypost._client.registry import core_of
from waypost.testing import _controller
from waypost.testing._registry import TemporaryRegistry

pytestmark = pytest.mark.slow


@pytest.fixture
def observer(address: str) -> Iterator[waypost.BlockingRegistry]:
    with waypost.connect(address, cache_dir=None) as registry:
        yield registry


def client_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "waypost client"]


async def test_provider_keeps_its_lease_while_its_loop_is_blocked(
    waypost_registry: TemporaryRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_controller, "RESPONSE_TIMEOUT_S", 30)  # Allow for a busy machine.
    async with (
        waypost.connect(waypost_registry.address, cache_dir=None) as registry,
        registry.register("h1", port=1, ttl=0.5, grace=0),
    ):
        before = (await registry.resolve("h1")).records
        with ThreadPoolExecutor() as threads:
            threads.submit(waypost_registry.clock.advance, 2).result()
        assert (await registry.resolve("h1")).records == before


async def test_view_is_updated_while_its_loop_is_blocked(
    address: str, observer: waypost.BlockingRegistry
) -> None:
    """Otherwise a consumer could pick an instance whose drain it has confirmed."""

    async with waypost.connect(address, cache_dir=None) as registry:
        first = observer.register("h2", port=1)
        view = registry.service("h2")
        await view.ready()
        observer.register("h2", port=2)
        assert first.drain(30).unseen == 0  # This blocks the loop until the client confirms.
        assert [instance.port for instance in view.instances] == [2]


def test_clients_share_a_thread_that_ends_with_the_last_client(address: str) -> None:
    before = set(client_threads())  # The thread of an earlier test may still be ending.

    async def run() -> None:
        async with (
            waypost.connect(address, cache_dir=None) as one,
            waypost.connect(address, cache_dir=None) as two,
        ):
            await asyncio.gather(*(one.register("h3", port=port) for port in range(1, 20)))
            await two.register("h3", port=20)
            with waypost.connect(address, cache_dir=None) as three:
                assert len(three.resolve("h3").records) == 20
                poll_until(lambda: len(client_threads()) == 1, "the clients share one thread")

    asyncio.run(run())
    for thread in set(client_threads()) - before:
        thread.join(TIMEOUT_S)
    assert set(client_threads()) <= before


def test_client_deregisters_when_its_loop_is_closed(
    address: str, observer: waypost.BlockingRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loop_watchdog, "PING_INTERVAL_S", 0.05)

    async def forget() -> None:
        registry = await waypost.connect(address, cache_dir=None).__aenter__()
        await registry.register("h4", port=1)

    watch = observer.watch("h4")
    watch.ready()
    asyncio.run(forget())

    assert [next(watch).kind, next(watch).record.why] == ["up", "session ended"]


def test_canceled_close_still_deregisters(address: str, observer: waypost.BlockingRegistry) -> None:
    async def run() -> None:
        registry = await waypost.connect(address, cache_dir=None).__aenter__()
        await registry.register("h5", port=1)
        # Hold up the client thread, so that the cancellation arrives before it begins the close.
        is_canceled = threading.Event()
        core = core_of(registry)
        client_loop_of(core).soon(is_canceled.wait)
        try:
            closing = asyncio.create_task(registry.close())
            await asyncio.sleep(0)
            closing.cancel()
            with pytest.raises(asyncio.CancelledError):
                await closing
        finally:
            is_canceled.set()
        # Check this now, because the end of this event loop would close the client too.
        assert client_loop_of(core).call(lambda: core.is_closing)

    watch = observer.watch("h5")
    watch.ready()
    asyncio.run(run())

    assert [next(watch).kind, next(watch).kind] == ["up", "down"]


async def test_canceled_read_of_a_watch_loses_no_change(
    address: str, observer: waypost.BlockingRegistry
) -> None:
    async with waypost.connect(address, cache_dir=None) as registry:
        watch = registry.watch("h6")
        await watch.ready()
        received: list[int] = []
        for port in range(1, 30):
            reading = asyncio.ensure_future(anext(watch))
            await asyncio.sleep(0)
            observer.register("h6", port=port)
            reading.cancel()
            await asyncio.wait([reading])
            if not reading.cancelled():
                received.append(reading.result().record.instance.port)
        while len(received) < 29:
            received.append((await anext(watch)).record.instance.port)
        assert received == list(range(1, 30))


FORK = """
import asyncio, os, sys, waypost
async def main():
    async with waypost.connect(sys.argv[1], cache_dir=None) as registry:
        await registry.register("h7", port=1)
        if (child := os.fork()) == 0:
            code = 1
            try:
                await registry.status()
            except waypost.Unavailable as error:
                print(error, flush=True)
                with waypost.connect(sys.argv[1], cache_dir=None) as own:
                    own.register("h7", port=2)
                    code = 0 if len(own.resolve("h7").records) == 2 else 2
            os._exit(code)
        _, status = await asyncio.to_thread(os.waitpid, child, 0)
        print(os.waitstatus_to_exitcode(status), len((await registry.resolve("h7")).records))
asyncio.run(main())
"""


def test_inherited_asyncio_client_raises_in_a_forked_child(address: str) -> None:
    out = run_python(FORK, address)

    assert out == (
        "The client was inherited from the parent process and cannot be used after a fork. "
        "Open a new one with waypost.connect().\n0 1\n"
    )


def test_unclosed_asyncio_client_deregisters_at_exit(
    address: str, observer: waypost.BlockingRegistry
) -> None:
    watch = observer.watch("h8")
    watch.ready()
    run_python(
        """
        import asyncio, sys, waypost
        async def main():
            registry = await waypost.connect(sys.argv[1], cache_dir=None).__aenter__()
            await registry.register("h8", port=1)
        asyncio.run(main())
        """,
        address,
    )

    assert [next(watch).kind, next(watch).record.why] == ["up", "session ended"]


def test_fork_waits_until_the_client_thread_holds_no_lock(address: str) -> None:
    out = run_python(
        """
        import os, sys, threading, time, waypost
        from waypost._base.os import forks
        from waypost._base.os import client_thread
        forks.PAUSE_S, lock, is_held = 60, threading.Lock(), threading.Event()
        def use_library():
            with lock:
                is_held.set()
                time.sleep(0.2)
        with waypost.connect(sys.argv[1], cache_dir=None) as registry:
            registry.status()
            assert client_thread._threads.run_soon(use_library)
            is_held.wait()
            if os.fork() == 0:
                os._exit(lock.locked())
            print(os.wait()[1], registry.status().engine != "")
        """,
        address,
    )

    assert out == "0 True\n"
