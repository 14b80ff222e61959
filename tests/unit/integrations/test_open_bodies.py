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
from tests.unit.integrations.replicas import until

pytestmark = pytest.mark.parametrize(
    "name", ["httpx", "httpx2 async", "requests", "urllib3", "aiohttp"]
)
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


class Recorded:
    """The outcomes and times that reach the pool of a service."""

    def __init__(self, balancer: waypost.Balancer, monkeypatch: pytest.MonkeyPatch) -> None:
        self.balancer = balancer
        self.route = self.balancer._router.route_to("orders")
        self._outcomes: list[str] = []
        finish = self.route.service.pool.finish

        def note(endpoint: Any, elapsed_ns: int, outcome: str, *more: Any, **named: Any) -> None:
            self._outcomes.append(outcome)
            finish(endpoint, elapsed_ns, outcome, *more, **named)

        monkeypatch.setattr(self.route.service.pool, "finish", note)

    @property
    def in_flight(self) -> int:
        service = self.route.service
        assert service.in_flight == sum(each.in_flight for each in service.pool.endpoints)
        return service.in_flight

    @property
    def outcomes(self) -> list[str]:
        self.route.record_ended()
        return self._outcomes


async def test_attempt_ends_with_its_body(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with replicas("streams") as there:
        recorded = Recorded(there.balancer(), monkeypatch)
        async with streamer(name, recorded.balancer) as client:
            response = await client.open()
            assert (recorded.in_flight, recorded.outcomes) == (1, [])
            asyncio.get_running_loop().call_later(0.2, there.go_on.set)

            assert await client.read(response) == b"ab"
            assert (recorded.in_flight, recorded.outcomes) == (0, ["success"])


@pytest.mark.parametrize("fault", ["streams", "breaks off"])
async def test_broken_body_is_a_failure(
    name: str, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with replicas(fault) as there:
        recorded = Recorded(there.balancer(), monkeypatch)
        async with streamer(name, recorded.balancer) as client:
            with pytest.raises(Exception, match=r"(?i)complete|broken|prematurely|ReadError"):
                response = await client.open()
                for task in there.connections:
                    task.cancel()
                await client.read(response)

            assert (recorded.in_flight, recorded.outcomes) == (0, ["failed_after_sending"])


async def test_closed_body_is_no_failure(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with replicas("streams") as there:
        recorded = Recorded(there.balancer(), monkeypatch)
        async with streamer(name, recorded.balancer) as client:
            response = await client.open()
            # Another thread could not take the lock, and a finalizer must not wait for it.
            with recorded.route.service._lock:
                await client.close(response)
                assert not recorded._outcomes

            assert (recorded.in_flight, recorded.outcomes) == (0, ["success"])


@pytest.mark.filterwarnings("ignore::ResourceWarning")
async def test_dropped_body_does_not_leak(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with replicas("streams") as there:
        recorded = Recorded(there.balancer(), monkeypatch)
        async with streamer(name, recorded.balancer) as client:
            await client.open()
            there.go_on.set()

            await until(lambda: not recorded.in_flight or gc.collect() < 0)
            assert recorded.outcomes == ["success"]


async def test_overloaded_instance_is_left_and_the_last_response_is_intact(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with replicas("404", *["429"] * 4) as there:
        recorded = Recorded(there.balancer(), monkeypatch)
        async with caller(name, recorded.balancer) as call:
            assert (await call("GET", URL)).status == 404
            assert (await call("POST", URL)).status == 429
            status, text = await call("GET", URL)

        assert (status, text[:5]) == (429, "get /")
        assert sorted(there.requests[2:]) == sorted(there.ports)
        assert (recorded.in_flight, recorded.outcomes) == (0, ["client_error", *["overloaded"] * 4])


async def test_retry_that_cannot_connect_does_not_hide_the_response(name: str) -> None:
    async with (
        replicas(*["429"] * 2, count=1, dead=1) as there,
        caller(name, there.balancer(policy="round_robin")) as call,
    ):
        for _ in range(2):
            status, text = await call("GET", URL)
            assert (status, text[:5]) == (429, "get /")
