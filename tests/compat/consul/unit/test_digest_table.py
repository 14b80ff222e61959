"""A table that is refreshed in chunks misses no change made between two chunks."""

import asyncio

import pytest

from tests.support.nodes import LocalServer
from waypost._compat.consul.topics import DigestTable, ServiceTags, tags_digest
from waypost._server.runtime import scheduler


async def test_change_during_a_refresh_gets_a_higher_index(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scheduler, "TIME_SLICE_S", -1)
    names = [f"s{n}" for n in range(100)]
    await asyncio.gather(*(server.register(name, "i") for name in names))
    table = DigestTable(server.registry.unfiltered, tags_digest, lambda: 0)
    refreshing = asyncio.create_task(table.refresh())
    while not table.rows:
        await asyncio.sleep(0)
    passed = next(iter(table.rows))  # A busy scheduler may already have taken a second step.
    await server.register(passed, "i", tags=("new",))
    await asyncio.gather(*(server.register(n, "i", tags=("x",)) for n in names if n != passed))
    await refreshing
    reported = table.index()
    assert table.rows[passed] == ServiceTags(passed, ())
    assert reported < (server.registry.unfiltered.catalog.service_revision(passed) or 0)

    await table.refresh()

    assert table.has_changed(reported)
    assert table.rows[passed] == ServiceTags(passed, ("new",))
