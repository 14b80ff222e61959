"""Tests for the client's background thread with busy event loops, shutdown and forks."""

import asyncio
import threading
import time
from collections.abc import Iterator

import pytest

import waypost
from tests.unit.client.test_blocking import run_python


@pytest.fixture
def observer(address: str) -> Iterator[waypost.BlockingRegistry]:
    with waypost.connect(address, cache_dir=None) as registry:
        yield registry


def client_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "waypost client"]


async def test_a_provider_whose_event_loop_is_busy_for_longer_than_its_lease_stays_registered(
    address: str, observer: waypost.BlockingRegistry
) -> None:
    async with (
        waypost.connect(address, cache_dir=None) as registry,
        registry.register("h1", port=1, ttl=0.5, grace=0),
    ):
        before = observer.resolve("h1").records
        time.sleep(2)
        assert observer.resolve("h1").records == before


async def test_a_view_is_current_though_the_event_loop_was_busy_while_it_changed(
    address: str, observer: waypost.BlockingRegistry
) -> None:
    """Else a provider that was told that nobody picks it any more would be picked all the same."""

    async with waypost.connect(address, cache_dir=None) as registry:
        first = observer.register("h2", port=1)
        view = registry.service("h2")
        await view.ready()
        observer.register("h2", port=2)
        assert first.drain(30).unseen == 0  # blocks this loop, and needs its client's word
        assert [instance.port for instance in view.instances] == [2]


def test_all_clients_of_a_process_share_one_thread_that_ends_with_the_last(address: str) -> None:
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
                assert len(client_threads()) == 1

    asyncio.run(run())
    for thread in set(client_threads()) - before:
        thread.join(10)
    assert set(client_threads()) <= before


def test_a_client_whose_loop_was_closed_under_it_deregisters(
    address: str, observer: waypost.BlockingRegistry
) -> None:
    async def forget() -> None:
        registry = await waypost.connect(address, cache_dir=None).__aenter__()
        await registry.register("h4", port=1)

    watch = observer.watch("h4")
    asyncio.run(forget())

    assert [next(watch).kind, next(watch).record.why] == ["up", "session ended"]


def test_a_task_that_is_cancelled_while_it_closes_its_client_leaves_nothing_registered(
    address: str, observer: waypost.BlockingRegistry
) -> None:
    async def run() -> None:
        registry = await waypost.connect(address, cache_dir=None).__aenter__()
        await registry.register("h5", port=1)
        closing = asyncio.create_task(registry.close())
        await asyncio.sleep(0)
        closing.cancel()
        with pytest.raises(asyncio.CancelledError):
            await closing

    watch = observer.watch("h5")
    asyncio.run(run())

    assert [next(watch).kind, next(watch).kind] == ["up", "down"]


async def test_a_change_that_a_reader_was_cancelled_too_soon_to_take_is_still_there(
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


def test_a_forked_child_is_told_that_an_asyncio_client_is_its_parents(address: str) -> None:
    out = run_python(FORK, address)

    assert out == (
        "The client was inherited from the parent process and cannot be used after a fork. "
        "Open a new one with waypost.connect().\n0 1\n"
    )


def test_a_program_that_never_closes_its_asyncio_client_deregisters_at_its_end(
    address: str, observer: waypost.BlockingRegistry
) -> None:
    watch = observer.watch("h8")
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
