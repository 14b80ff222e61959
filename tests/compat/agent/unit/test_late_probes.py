"""An agent's limits delay its probes, but fail no check."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator

import pytest

from waypost._base.protocol.health_checks import Check, CheckState, by_agent
from waypost._client.probes import pacer
from waypost._client.probes.probe import Probes
from waypost._client.probes.probe_result import ProbeResult
from waypost._compat.agent import checks
from waypost._server.transport.dialer import Dialer

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]


class Agent:
    """The checks of an agent. The name of a check says how its probes end."""

    def __init__(self) -> None:
        self.local = checks.LocalChecks(Dialer(), lambda: None)
        self.probe_counts = Counter[str]()

    def run(self, **counts: int) -> None:
        states = list[CheckState]()
        for name, count in counts.items():
            origin = by_agent("m1", "127.0.0.1")
            check = Check("c", name, "tcp", "127.0.0.1:9", 1_000, registered_from=origin)
            states += [
                CheckState(name, str(number), "", check, "passing", "ok", since_ms=0, revision=1)
                for number in range(count)
            ]
        self.local.update({"web": states})

    async def probe(self, check: Check) -> ProbeResult:
        self.probe_counts[check.name] += 1
        if check.name == "hung":
            await asyncio.sleep(10)
            return ProbeResult("critical", "timed out", is_slow=True)
        if check.name == "skipped":
            return ProbeResult("critical", "too many connections", is_busy=True)
        return ProbeResult("passing", "ok")

    def failed(self) -> list[str]:
        return [report.service for report in self.local.take_batch() if report.status != "passing"]


@pytest.fixture
async def agent(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Agent]:
    monkeypatch.setattr(checks, "PROBES_MAX", 8)
    monkeypatch.setattr(checks, "SLOW_PROBES_MAX", 4)
    agent = Agent()
    monkeypatch.setattr(Probes, "probe", agent.probe)
    yield agent
    agent.run()


async def test_agent_that_is_behind_warns_once_and_fails_nothing(
    agent: Agent, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(pacer, "_ROUND_S", 10)
    agent.run(healthy=100, skipped=1)

    await asyncio.sleep(200)

    assert agent.failed() == []
    assert 100 < agent.probe_counts["healthy"] <= 420
    assert agent.probe_counts["skipped"] > 1
    assert caplog.text.count("cannot run its health checks on time") == 1


async def test_hung_targets_fail_and_then_delay_no_other_check(agent: Agent) -> None:
    agent.run(hung=20, healthy=1)
    await asyncio.sleep(100)
    agent.probe_counts.clear()

    await asyncio.sleep(30)

    assert agent.failed() == ["hung"] * 20
    assert agent.probe_counts["healthy"] >= 30
