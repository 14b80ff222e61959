"""An attempt lasts until its response body ends, in every HTTP adapter."""

import asyncio
import gc
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple

import pytest

import waypost
from tests.support.callers import caller
from tests.support.replicas import replicas
from tests.support.waiting import wait_until
from tests.unit.integrations.outcome_recorder import OutcomeRecorder

pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize("name", ["httpx", "httpx2 async", "requests", "urllib3", "aiohttp"]),
]
URL = "http://orders/"


class Streamer(NamedTuple):
    open: Callable[[], Awaitable[Any]]
    read: Callable[[Any], Awaitable[bytes]]
    close: Callable[[Any], Awaitable[None]]


@asynccontextmanager
async def streamer(name: str, balancer: waypost.Balancer) -> AsyncIterator[Streamer]:
    library = import_module(name.split(maxsplit=1)[0])
    adapter = getattr(waypost, library.__name__)

    async def close(response: Any) -> None:
        response.close()

    def in_thread(function: Callable[..., Any]) -> Any:
        return partial(asyncio.to_thread, function)

    if name == "aiohttp":
        async with library.ClientSession(middlewares=[adapter.balanced(balancer)]) as client:
            yield Streamer(partial(client.post, URL), library.ClientResponse.read, close)
    elif name == "httpx2 async":
        async with library.AsyncClient(transport=adapter.AsyncTransport(balancer)) as client:
            send = partial(client.send, client.build_request("POST", URL), stream=True)
            yield Streamer(send, library.Response.aread, library.Response.aclose)
    elif name == "httpx":
        with library.Client(transport=adapter.Transport(balancer)) as client:
            send = partial(client.send, client.build_request("POST", URL), stream=True)
            yield Streamer(in_thread(send), in_thread(library.Response.read), close)
    elif name == "requests":
        with library.Session() as client:
            client.mount("http://", adapter.Adapter(balancer))
            send = partial(client.post, URL, stream=True)
            yield Streamer(in_thread(send), in_thread(lambda each: each.content), close)
    else:
        with adapter.PoolManager(balancer) as client:
            send = partial(client.request, "POST", URL, preload_content=False)
            yield Streamer(in_thread(send), in_thread(lambda each: each.read()), close)


async def test_attempt_ends_with_its_body(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with replicas("streams") as servers:
        recorder = OutcomeRecorder(servers.balancer(), monkeypatch)
        async with streamer(name, recorder.balancer) as client:
            response = await client.open()
            assert (recorder.in_flight, recorder.outcomes) == (1, [])
            servers.resume.set()

            assert await client.read(response) == b"ab"
            assert (recorder.in_flight, recorder.outcomes) == (0, ["success"])


@pytest.mark.parametrize("fault", ["streams", "breaks off"])
async def test_broken_body_is_a_failure(
    name: str, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with replicas(fault) as servers:
        recorder = OutcomeRecorder(servers.balancer(), monkeypatch)
        async with streamer(name, recorder.balancer) as client:
            with pytest.raises(Exception, match=r"(?i)complete|broken|prematurely|ReadError"):
                response = await client.open()
                for task in servers.connections:
                    task.cancel()
                await client.read(response)

            assert (recorder.in_flight, recorder.outcomes) == (0, ["failed_after_sending"])


async def test_closed_body_is_not_a_failure(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with replicas("streams") as servers:
        recorder = OutcomeRecorder(servers.balancer(), monkeypatch)
        async with streamer(name, recorder.balancer) as client:
            response = await client.open()
            # Another thread could not take the lock, and a finalizer must not wait for it.
            with recorder.route.service._lock:
                await client.close(response)
                assert not recorder._outcomes

            assert (recorder.in_flight, recorder.outcomes) == (0, ["success"])


@pytest.mark.filterwarnings("ignore::ResourceWarning")
async def test_dropped_body_does_not_leak(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with replicas("streams") as servers:
        recorder = OutcomeRecorder(servers.balancer(), monkeypatch)
        async with streamer(name, recorder.balancer) as client:
            await client.open()
            servers.resume.set()

            await wait_until(
                lambda: not recorder.in_flight or gc.collect() < 0,
                "the dropped response ends its attempt",
            )
            assert recorder.outcomes == ["success"]


async def test_overload_is_retried_and_last_response_is_intact(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with replicas("404", *["429"] * 4) as servers:
        recorder = OutcomeRecorder(servers.balancer(), monkeypatch)
        async with caller(name, recorder.balancer) as call:
            assert (await call("GET", URL)).status == 404
            assert (await call("POST", URL)).status == 429
            status, text = await call("GET", URL)

        assert (status, text[:5]) == (429, "get /")
        assert sorted(servers.requests[2:]) == sorted(servers.ports)
        assert (recorder.in_flight, recorder.outcomes) == (0, ["client_error", *["overloaded"] * 4])


async def test_retry_that_cannot_connect_does_not_hide_the_response(name: str) -> None:
    async with (
        replicas(*["429"] * 2, count=1, dead=1) as servers,
        caller(name, servers.balancer(policy="round_robin")) as call,
    ):
        for _ in range(2):
            status, text = await call("GET", URL)
            assert (status, text[:5]) == (429, "get /")
