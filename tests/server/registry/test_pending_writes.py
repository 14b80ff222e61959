import pytest

from waypost._server.registry.writes import pending
from waypost.errors import TimedOut


async def test_each_unanswered_write_times_out_at_its_own_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    writes = pending.AwaitedWrites()
    monkeypatch.setattr(pending, "WRITE_TIMEOUT_S", 0.01)
    ticket, answered = writes.expect()
    monkeypatch.setattr(pending, "WRITE_TIMEOUT_S", 0.05)
    late_ticket, late = writes.expect()
    monkeypatch.setattr(pending, "WRITE_TIMEOUT_S", 600)
    _, patient = writes.expect()
    writes.answered(ticket, 7, [1])

    with pytest.raises(TimedOut, match="may still be"):
        await late
    writes.answered(late_ticket, 8, [1])
    assert (await answered).revision == 7
    assert not patient.done()
