"""The rate and the order in which probes start."""

import asyncio
import time

import pytest

from tests.virtual.world import stall
from waypost._base.protocol.health_checks import Check
from waypost._client.probes import pacer
from waypost._client.probes.pacer import HIGH_COST, PROBES_PER_S, ProbePacer

pytestmark = pytest.mark.virtual_time

PLAIN = Check("c", kind="http", target="http://127.0.0.1/", interval_ms=1_000)
TLS = Check("c", kind="http", target="https://127.0.0.1/")
SCRIPT = Check("c", kind="script", args=("true",))


async def seconds_to_start(turns: ProbePacer, check: Check, count: int, group: str = "") -> float:
    began_s = time.monotonic()
    await asyncio.gather(*(turns.wait_for_turn(check, group) for _ in range(count)))
    return time.monotonic() - began_s


@pytest.mark.parametrize(("check", "cost"), [(PLAIN, 1), (TLS, HIGH_COST), (SCRIPT, HIGH_COST)])
async def test_rate_depends_on_the_cost(check: Check, cost: int) -> None:
    seconds = await seconds_to_start(ProbePacer(), check, 500 // cost)

    assert seconds == pytest.approx(500 / PROBES_PER_S, rel=0.2)


async def test_busy_process_keeps_a_quarter_of_the_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pacer, "thread_time", lambda: time.monotonic() * 0.9 + 1)

    seconds = await seconds_to_start(ProbePacer(), PLAIN, 500)

    assert seconds == pytest.approx(4 * 500 / PROBES_PER_S, rel=0.2)


async def test_no_burst_follows_a_stall() -> None:
    turns = ProbePacer()
    probes = [asyncio.create_task(turns.wait_for_turn(TLS)) for _ in range(50)]
    await asyncio.sleep(0)

    stall(10)
    await asyncio.sleep(0.05)

    assert sum(probe.done() for probe in probes) <= 4
    await asyncio.gather(*probes)


@pytest.mark.parametrize(("check", "group"), [(TLS, "other"), (PLAIN, "")])
async def test_long_queue_delays_no_other_group_or_cost(check: Check, group: str) -> None:
    turns = ProbePacer()
    flood = asyncio.create_task(seconds_to_start(turns, TLS, 100))
    await asyncio.sleep(0.01)

    assert await seconds_to_start(turns, check, 1, group) < 0.03
    await flood


async def test_canceled_probes_cost_nothing() -> None:
    turns = ProbePacer()
    flood = asyncio.create_task(seconds_to_start(turns, TLS, 100))
    await asyncio.sleep(0.01)
    flood.cancel()

    assert await seconds_to_start(turns, TLS, 1) < 0.03


async def test_only_a_missed_interval_counts_as_behind() -> None:
    turns = ProbePacer()

    turns.note_start(PLAIN, due_s=time.monotonic() - 0.9)
    assert not turns.is_behind

    turns.note_start(PLAIN, due_s=time.monotonic() - 1.1)
    assert turns.is_behind

    await asyncio.sleep(20)
    assert not turns.is_behind
