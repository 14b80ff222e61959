"""Secured clients that each register and watch, for tests of their spread over the nodes."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

import waypost
from tests.support.nodes import LocalServer
from tests.support.secured import administer, allow, connection_string_for
from tests.support.waiting import TIMEOUT_S, wait_until
from waypost._client.link import channel
from waypost._server.api.native import server as native_server
from waypost._server.cluster import client_counts

CLIENTS = 24
"""Enough clients that an empty node among five is too far below the average."""


def rebalance_quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the waits that keep a real cluster from reacting to every restart."""
    monkeypatch.setattr(client_counts, "QUIET_NS", 1_000_000_000)
    monkeypatch.setattr(client_counts, "STEPS", 1)
    monkeypatch.setattr(native_server, "STABLE_CHECKS", 1)
    monkeypatch.setattr(channel, "SPREAD_S", 0.1)


async def enforce(server: LocalServer) -> str:
    """Require tokens, and return one that may register and resolve."""
    token = await allow(server, "shop", register=["*"], resolve=["*"])
    await administer(server, "enforce", anyway=True)
    return token


@asynccontextmanager
async def fleet(server: LocalServer, token: str) -> AsyncIterator[None]:
    """Run clients that know only one node. On exit, fail if any provider has been removed."""
    address, stacks = (
        connection_string_for(server, token),
        [AsyncExitStack() for _ in range(CLIENTS)],
    )

    async def start(number: int) -> tuple[waypost.Registry, waypost.Watch]:
        # The clients share an event loop with the nodes, which a busy machine can stall.
        connecting = waypost.connect(address, cache_dir=None, timeout=TIMEOUT_S)
        client = await stacks[number].enter_async_context(connecting)
        await client.register("orders", id=f"o-{number}", host="127.1.0.1", port=1, ttl=60)
        watch = await stacks[number].enter_async_context(client.watch("orders"))
        await watch.ready()
        return client, watch

    try:
        # The clients start in turn, so that no handshake waits for all the others.
        (client, watch), *_ = [await start(number) for number in range(CLIENTS)]
        yield
        await client.register("orders", id="last", host="127.1.0.1", port=1)
        async for change in watch:
            assert change.kind != "down", change
            if change.record.instance.id == "last":
                break
    finally:
        await asyncio.gather(*(stack.aclose() for stack in stacks))


async def wait_until_spread(servers: Iterable[LocalServer]) -> None:
    """Wait until these nodes hold all clients of a fleet, and none is far from the average."""
    nodes = [server.node for server in servers]

    def is_spread() -> bool:
        counts = [len(node.sessions) for node in nodes]
        watchers = sum(len(node.observers.watches) for node in nodes)
        deviation = max(abs(count - CLIENTS / len(nodes)) for count in counts)
        return sum(counts) == watchers == CLIENTS and deviation < client_counts.DEVIATION_MIN

    await wait_until(
        is_spread, f"the clients are spread over {len(nodes)} nodes", timeout_s=3 * TIMEOUT_S
    )
