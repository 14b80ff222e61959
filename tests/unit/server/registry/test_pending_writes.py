"""Tests for the timeouts of pending writes."""

import asyncio

import pytest

from waypost._base.protocol.native.provider_wire import Outcomes
from waypost._server.registry.writes import timeouts
from waypost.errors import TimedOut

pytestmark = pytest.mark.virtual_time


def expect(writes: timeouts.AwaitedWrites) -> tuple[int, asyncio.Future[Outcomes]]:
    future = asyncio.Future[Outcomes]()
    return writes.expect([(future, 1)]), future


async def test_each_write_times_out_at_its_own_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    writes = timeouts.AwaitedWrites()
    monkeypatch.setattr(timeouts, "WRITE_TIMEOUT_S", 0.01)
    request_id, completed = expect(writes)
    monkeypatch.setattr(timeouts, "WRITE_TIMEOUT_S", 0.05)
    late_id, late = expect(writes)
    monkeypatch.setattr(timeouts, "WRITE_TIMEOUT_S", 600)
    _, not_due = expect(writes)
    writes.completed(request_id, 7, [1])

    with pytest.raises(TimedOut, match="may still be"):
        await late
    writes.completed(late_id, 8, [1])
    assert (await completed).revision == 7
    assert not not_due.done()


async def test_extension_postpones_the_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    writes = timeouts.AwaitedWrites()
    monkeypatch.setattr(timeouts, "WRITE_TIMEOUT_S", 0.01)
    request_id, extended = expect(writes)
    writes.extend(600)
    await asyncio.sleep(0.02)

    assert not extended.done()
    writes.completed(request_id, 7, [1])
