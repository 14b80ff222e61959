"""Tests for the limits on address tests."""

import asyncio

from waypost._server.registry.operations.reachability import (
    QUEUED_MAX,
    TESTS_PER_S_MAX,
    BackgroundTests,
    Reachability,
)
from waypost._server.transport.dialer import Dialer, NotDialled
from waypost.model import Instance


async def test_tests_beyond_the_rate_limit_are_refused() -> None:
    reachability = Reachability(Dialer())
    tests = (reachability.test("127.0.0.1", 1, "") for _ in range(2 * TESTS_PER_S_MAX + 1))

    results = await asyncio.gather(*tests, return_exceptions=True)

    assert not any(isinstance(result, NotDialled) for result in results[:TESTS_PER_S_MAX])
    assert any(isinstance(result, NotDialled) for result in results)


async def test_addresses_are_skipped_while_the_queue_is_full() -> None:
    tests, queued = BackgroundTests(Reachability(Dialer())), list[None]()

    def seen_as() -> str:
        queued.append(None)
        return ""

    for number in range(QUEUED_MAX + 5):
        tests.add(Instance("web", str(number), "127.0.0.1", 1), seen_as)
    tests.close()

    assert len(queued) == QUEUED_MAX
