"""The cost of a request does not grow with the registry, and large responses block no client.

The tests count function calls instead of time, so the results are the same on every machine.
"""

import asyncio
import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf
from typing import Any

import pytest

from benchmarks.operations import LONG_OVER_HTTP, OVER_HTTP, ApiClients, Operations, contents
from tests.support.nodes import LocalServer, running_server
from waypost._compat.consul import unsupported
from waypost._compat.consul.app import ConsulApi
from waypost._compat.eureka.app import EurekaApi
from waypost._server.api.rest.app import RestApi
from waypost._server.runtime import scheduler
from waypost._server.runtime.wakeups import wakeups

pytestmark = [
    pytest.mark.slow,
    pytest.mark.needs("consul", "eureka", "nacos"),
    pytest.mark.open_registry("Its requests and budgets are those of an open registry."),
]


FEW, MANY = 100, 6_400


@pytest.fixture
def loop_factory() -> Callable[[], asyncio.AbstractEventLoop]:
    """Use asyncio's loop, because the profiler cannot see the iterations of uvloop."""
    return asyncio.new_event_loop


@contextmanager
def without_periodic_work(loop: Any) -> Iterator[None]:
    """Postpone the earlier timers and the garbage collector, whose calls would be counted too."""
    # A request can set the node's shared timer again, which would then run all overdue work.
    shared = wakeups()
    if shared._timer is not None:
        shared._timer.cancel()
    shared._timer, shared._next_s = None, -inf
    timers, loop._scheduled = loop._scheduled, []
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
        loop._scheduled = sorted(timers + loop._scheduled)
        shared._next_s = inf
        shared._set_timer()


async def calls_of(operation: Callable[[], object]) -> tuple[int, int]:
    """Count the node's function calls for a request, in total and in the longest iteration."""
    iterations = [0]

    def called(frame: Any, event: str, arg: Any) -> None:
        if event == "call" and frame.f_code.co_name == "_run_once":
            iterations.append(0)
        iterations[-1] += event in ("call", "c_call")

    loop: Any = asyncio.get_running_loop()
    await asyncio.sleep(0)  # The timers that are due run before the request.
    while loop._ready:  # That work can set new timers, so it must end before they are postponed.
        await asyncio.sleep(0)
    with without_periodic_work(loop):
        sys.setprofile(called)
        try:
            await asyncio.to_thread(operation)
        finally:
            sys.setprofile(None)
    return sum(iterations), max(iterations)


async def costs(
    count: int, operations: Callable[[ApiClients], Operations], rounds: int
) -> dict[str, list[tuple[int, int]]]:
    """Return each request's cost in each round."""
    async with running_server(dns_port=0) as server:
        await server.registry.write(list(contents(count)))
        addresses = server.native_address, server.http_address, server.addresses["dns"]
        found: dict[str, list[tuple[int, int]]] = {}
        for _ in range(rounds):
            # In a slow round, the node closes the native connection, which does not respond.
            clients = await asyncio.to_thread(ApiClients(*addresses).__enter__)
            for name, operation in operations(clients):
                found.setdefault(name, []).append(await calls_of(operation))
            clients.__exit__()
        return found


async def test_small_request_costs_the_same_in_a_large_registry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(scheduler, "TIME_SLICE_S", 600)  # Each further slice costs 100 calls.

    few, many = [await costs(count, ApiClients.short, 4) for count in (FEW, MANY)]

    # The first round builds indexes, and each round adds to the history that some requests read.
    extra = {name: min(many[name][n][0] - few[name][n][0] for n in (1, 2, 3)) for name in few}
    assert {name: calls for name, calls in extra.items() if calls > 600} == {}


async def test_long_response_is_built_over_many_iterations(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(scheduler, "TIME_SLICE_S", 0.0005)

    found = await costs(2_500, ApiClients.long, 1)

    assert {name: calls for name, [calls] in found.items() if calls[1] > calls[0] / 4 + 2_000} == {}


async def test_every_route_is_measured(server: LocalServer) -> None:
    lines = [*OVER_HTTP, *(f"GET {path}" for path in LONG_OVER_HTTP)]
    lines.append("POST /api/v1/session")  # It needs a secured registry, and reads one identity.
    lines += ["POST /v1/acl/login", "POST /v1/acl/logout", "GET /v1/acl/token/self"]  # So do these.
    lines += ["PUT /v1/agent/leave", "PUT /v1/agent/force-leave/m1"]  # These need an agent.
    request = [line.partition("?")[0].split() for line in lines]
    registry = server.registry
    apis = {
        "": RestApi(server.features, registry.unfiltered),
        "/v1/": ConsulApi(server.features, registry.unfiltered, ""),
        "/eureka/": EurekaApi(server.features, registry.unfiltered),
    }

    for prefix, api in apis.items():
        found = [(method, api.router.find(path.removeprefix(prefix))) for method, path in request]
        measured = {(method, each[0].path) for method, each in found if each}
        assert measured >= {
            (method, path)
            for path, resource in api.router.resources.items()
            for method, route in resource.methods.items()
            if method != "HEAD" and route.handler.__module__ != unsupported.__name__
        }
