"""Probe the checks that were registered through this agent.

The registry lists the checks, so they survive a restart of the agent. The timing and thresholds
are those of a node (see ``features.checks``). Probes continue during an outage, and the agent
reports each result until the catalog has the same status.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

from msgspec import structs

from waypost._client.rng import random
from waypost._protocol.commands import ReportCheck
from waypost._protocol.health_checks import CheckKey, CheckState, CheckStatus, agent_of, cut_output
from waypost._server.features.checks.probe import Probes
from waypost._server.features.checks.probe_result import ProbeResult
from waypost._server.features.checks.schedule import SOON_S, appears_in_s, judge, next_s, second_s
from waypost._server.transport.dialer import Dialer
from waypost.model._limits import ITEMS_MAX

log = logging.getLogger("waypost.agent")

_RUNS_ON_AGENT: Final = " This check runs on an agent, so only the agent's options apply."


class LocalChecks:
    """The checks that this agent runs."""

    def __init__(self, dialer: Dialer, on_change: Callable[[], None]) -> None:
        """``on_change`` is called when a check has a new result to report."""
        self._on_change = on_change
        self._probes = Probes(dialer)
        self._running: dict[CheckKey, _RunningCheck] = {}

    def update(self, states: Iterable[CheckState]) -> None:
        """Run exactly these checks, and note the results that the catalog has for them."""
        before, self._running = self._running, {}
        for state in states:
            key = state.service, state.id, state.node, state.check.id
            if key in before and before[key].stored.check == state.check:
                self._running[key] = before.pop(key)
                self._running[key].stored = state
            else:
                self._running[key] = _RunningCheck(state, self._probes, self._on_change)
        for removed in before.values():
            removed.task.cancel()

    def results(self) -> list[ReportCheck]:
        """Return the results that the catalog lacks, as many as fit in one report."""
        changed = (
            ReportCheck(*key, *each.result)
            for key, each in self._running.items()
            if each.result is not None and each.result != (each.stored.status, each.stored.output)
        )
        return list(islice(changed, ITEMS_MAX))


class _RunningCheck:
    """The task that probes one check."""

    def __init__(self, stored: CheckState, probes: Probes, on_change: Callable[[], None]) -> None:
        self.stored = stored
        self.result: tuple[CheckStatus, str] | None = None
        """The status and output to report, or None before the first result."""
        self._probes = probes
        self._on_change = on_change
        self.task = asyncio.get_running_loop().create_task(self._run())

    async def _run(self) -> None:
        check, clock = self.stored.check, asyncio.get_running_loop().time
        # A program often registers shortly before it listens, so a new check gets a grace period.
        appears_by_s = clock() + (0 if self.stored.output else check.interval_ms / 1000)
        is_first, streak = True, 0
        await asyncio.sleep(random() * SOON_S)
        while True:
            began_s, delay_s = clock(), next_s(check, random())
            found = await self._probe()
            status = self.stored.status if self.result is None else self.result[0]
            if found.is_busy:
                log.warning("The check %r was skipped. %s", check.id, found.output)
            elif is_first and found.status == "critical" and clock() < appears_by_s:
                if status == "critical" and self.result is None:
                    self._publish(found)
                delay_s = appears_in_s(check, appears_by_s - clock())
            else:
                has_changed, streak = judge(check, status, found.status, streak)
                if has_changed or is_first:
                    is_first, streak = False, 0
                    self._publish(found)
                elif abs(streak) == 1:
                    delay_s = second_s(check)
            await asyncio.sleep(began_s + delay_s - clock())

    async def _probe(self) -> ProbeResult:
        _, origin = agent_of(self.stored.check)
        check = structs.replace(self.stored.check, registered_from=origin)
        try:
            return await self._probes.probe(check)
        except Exception as error:  # The check must not keep its status if this task ends.
            log.exception("The probe for check %r failed unexpectedly.", check.id)
            return ProbeResult("critical", f"The probe failed: {error}")

    def _publish(self, found: ProbeResult) -> None:
        output = found.output + _RUNS_ON_AGENT * found.is_forbidden
        self.result = found.status, cut_output(output)
        self._on_change()
