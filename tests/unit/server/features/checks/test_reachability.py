"""Tests for the limits on address tests."""

import asyncio

import pytest

from tests.support.waiting import wait_until
from waypost._client.probes.dialing import NotDialled
from waypost._server.features.checks.reachability import (
    QUEUED_MAX,
    TESTS_PER_S_MAX,
    BackgroundTests,
    Reachability,
)
from waypost._server.transport.dialer import Dialer
from waypost.model import Instance


async def test_tests_beyond_the_rate_limit_are_refused() -> None:
    reachability = Reachability(Dialer())
    tests = (reachability.test("127.0.0.1", 1, "") for _ in range(2 * TESTS_PER_S_MAX + 1))

    results = await asyncio.gather(*tests, return_exceptions=True)

    assert not any(isinstance(result, NotDialled) for result in results[:TESTS_PER_S_MAX])
    assert any(isinstance(result, NotDialled) for result in results)


async def test_one_tenant_leaves_tests_for_another() -> None:
    reachability = Reachability(Dialer())
    accounts = [*(f"s{number}@guest" for number in range(TESTS_PER_S_MAX)), "web"]
    tests = (reachability.test("127.0.0.1", 1, "", account) for account in accounts)

    results = await asyncio.gather(*tests, return_exceptions=True)

    assert any(isinstance(result, NotDialled) for result in results)
    assert not isinstance(results[-1], NotDialled)


async def test_addresses_are_skipped_while_the_queue_is_full() -> None:
    tests, queued = BackgroundTests(Reachability(Dialer())), list[None]()

    def seen_as() -> str:
        queued.append(None)
        return ""

    for number in range(QUEUED_MAX + 5):
        tests.add(Instance("web", str(number), "127.0.0.1", 1), seen_as)
    tests.close()

    assert len(queued) == QUEUED_MAX


async def test_new_address_replaces_a_queued_one_while_the_queue_is_full(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO", "waypost.health_checks")
    tests = BackgroundTests(Reachability(Dialer()))
    for number in range(QUEUED_MAX + 1):
        tests.add(Instance("web", str(number), "127.0.0.1", 1), str)

    tests.add(Instance("web", "0", "127.0.0.1", 2), str)
    await wait_until(lambda: "web/0 failed" in caplog.text, "the address test has failed")
    tests.close()

    assert "127.0.0.1:2 " in tests.take_warnings("web", "0")[0]


async def test_oldest_unreported_failure_is_dropped_at_the_limit(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("waypost._server.features.checks.reachability._RETAINED_MAX", 1)
    caplog.set_level("INFO", "waypost.health_checks")
    tests = BackgroundTests(Reachability(Dialer()))

    for name in ("old", "new"):
        tests.add(Instance("web", name, "127.0.0.1", 1), str)
        await wait_until(
            lambda name=name: f"web/{name} failed" in caplog.text, "the address test has failed"
        )
    tests.close()

    assert tests.take_warnings("web", "old") == ()
    assert tests.take_warnings("web", "new")
