"""A node keeps nothing for the services, keys, sessions and clients that are gone."""

import asyncio
import gc
import logging
import sys
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import closing, suppress
from types import FunctionType, ModuleType
from unittest.mock import Mock

import pytest

from benchmarks.soak import rounds
from tests.unit.integrations.replicas import until
from tests.unit.server.api.mounted import Mounted, mounted
from waypost._protocol import name_caches
from waypost._server.api.dns import replies
from waypost._server.api.nacos import catalog_view as nacos_view
from waypost._server.catalog.deduplication import EXPIRY_MS
from waypost._server.catalog.tables import keys
from waypost._server.registry import observers
from waypost._server.registry.reads import shared
from waypost.errors import Unauthenticated
from waypost.testing._controller import FakeClock

ROUNDS = 20
LEAK_MIN = ROUNDS // 2
SHARED = type | ModuleType | asyncio.AbstractEventLoop | logging.Logger
"""Objects through which the search would reach the test runner."""
BOUNDED = {
    "BackgroundTests._latest",
    "BackgroundTests._queue",
    "ConsensusTrace.writes",
    "Consumers._emptied",
    "History._latest_services",
    "History.latest",
    "InstanceIndex._hints",
    "RepeatedRequests._heads",
    "RepeatedRequests.get",
    "RestApi._encoded",
    "SoloCore._log",
}
"""Tables whose size limit is reached within minutes at one round per second, and their contents."""


def attributes(owner: object) -> Iterator[tuple[str, object]]:
    slots = (name for kind in type(owner).__mro__ for name in getattr(kind, "__slots__", ()))
    for name in sorted({*getattr(owner, "__dict__", ()), *slots} - {"__weakref__", "__dict__"}):
        yield f"{type(owner).__name__}.{name}", getattr(owner, name, None)


def sizes(root: object) -> Counter[str]:
    """Count the items of all containers in ``root`` and in modules, by owning attribute."""
    counts, seen, queue = Counter[str](), set[int](), deque([("", root)])
    while queue:
        path, value = queue.popleft()
        if id(value) in seen or path in BOUNDED or isinstance(value, SHARED):
            continue
        seen.add(id(value))
        if isinstance(value, dict | list | set | deque):
            counts[path] += len(value)
        if type(value).__module__.startswith("waypost") and not isinstance(value, dict | tuple):
            queue.extend(attributes(value))
        elif isinstance(value, FunctionType):
            queue.extend((path, cell) for cell in value.__closure__ or ())
        else:
            queue.extend((path, each) for each in gc.get_referents(value))
    counts["name caches"] = sum(each.cache_info().currsize for each in name_caches._caches)
    for module in [each for name, each in sys.modules.items() if name.startswith("waypost")]:
        for name, value in vars(module).items():
            if isinstance(value, dict | list | set | deque) and not name.startswith("__"):
                counts[f"{module.__name__}.{name}"] = len(value)
    return counts


async def churn(server: Mounted, clock: FakeClock, prefix: str) -> None:
    """Run the rounds, and let their leftovers expire."""
    node, addresses = server.server.node, server.server.addresses
    with closing(rounds.Rounds(addresses)) as load:
        for number in range(ROUNDS + 3):
            if number >= ROUNDS:  # Some tables are only pruned by later requests.
                for _ in range(8):
                    clock.move(EXPIRY_MS * 1_000_000 // 8)
                    node.tick()
                    await server.register("clock", "clock")
            await asyncio.to_thread(load.run, f"{prefix}{number}")
    assert list(load.results) == ["ok"]


async def test_no_table_grows_with_ever_new_names(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name, value in [
        (rounds, "REPLICAS", 1),
        (keys, "GRAVES_MAX", 2),
        (keys, "_FORGOTTEN_SHARE", 2),
        (observers, "_SPARE_NAMES", 0),
        (replies, "CACHE_S", 0),
        (shared, "RETAINED_S", 0),
        (nacos_view, "SWEEP_MS", 0),
    ]:
        monkeypatch.setattr(module, name, value)
    clock = FakeClock()
    async with mounted(clock=clock, dns_port=0, xds_port=0) as server:
        await churn(server, clock, "a")
        before = sizes(server.server)
        await churn(server, clock, "b")

        def grown() -> dict[str, int]:
            return {path: n for path, n in (sizes(server.server) - before).items() if n >= LEAK_MIN}

        with suppress(TimeoutError):  # The node may still be closing the last round's streams.
            await until(lambda: not grown(), 10)
        assert grown() == {}


async def test_usage_counters_of_revoked_identities_are_freed() -> None:
    async with mounted() as server:
        tracker = server.server.node.connection_tracker
        for number in range(ROUNDS):
            revoked = Mock(has_token=True)
            revoked.identity.name, revoked.identity.grants.admin = f"job-{number}", False
            revoked.refresh.side_effect = Unauthenticated("The token was revoked.")
            tracker.usage_of(revoked, "127.0.0.1")
            tracker.exposed(revoked, "127.0.0.1")

        assert (len(tracker._by_identity), len(tracker._exposed)) == (1, 1)
