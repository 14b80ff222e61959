import asyncio

import pytest

from waypost.errors import TimedOut
from waypost.registry import awaited_writes


def test_each_unanswered_write_times_out_at_its_own_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def story() -> None:
        writes = awaited_writes.AwaitedWrites()
        monkeypatch.setattr(awaited_writes, "WRITE_TIMEOUT_S", 0.01)
        ticket, answered = writes.expect()
        monkeypatch.setattr(awaited_writes, "WRITE_TIMEOUT_S", 0.05)
        late_ticket, late = writes.expect()
        monkeypatch.setattr(awaited_writes, "WRITE_TIMEOUT_S", 600)
        _, patient = writes.expect()
        writes.answered(ticket, 7, [1])

        with pytest.raises(TimedOut, match="may still be"):
            await late
        writes.answered(late_ticket, 8, [1])
        assert (await answered).revision == 7
        assert not patient.done()

    asyncio.run(story())
