"""Probe the checks that were registered through this agent.

The registry lists the checks, so they survive a restart of the agent. The timing and thresholds
are those of a node (see ``features.checks``). Probes continue during an outage, and the agent
reports each result until the catalog has the same status.

Each tenant has a share of the probes and of each batch of results.

A *listing* is the registry's list of this machine's checks, in which outputs are ``abbreviated``.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from msgspec import structs

from waypost._os.rng import random
from waypost._protocol.health_checks import (
    Check,
    CheckKey,
    CheckState,
    CheckStatus,
    abbreviated,
    agent_of,
    check_hash,
    cut_output,
)
from waypost._protocol.native.commands import ReportCheck
from waypost._server.features.checks.probe import Probes
from waypost._server.features.checks.probe_result import ProbeResult
from waypost._server.features.checks.schedule import (
    SOON_S,
    appears_in_s,
    is_other_failure,
    judge,
    next_s,
    second_s,
)
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.scheduler import ACCOUNT
from waypost._server.runtime.slots import Slots
from waypost._server.tenants import SharedLimit, in_turns
from waypost._server.transport.dialer import COUNTED_S, Dialer

log = logging.getLogger("waypost.agent")

PROBES_MAX: Final = 512
"""The limit on concurrent probes, and on probes per second, which leaves most of a core free."""
SKIPPED_S: Final = 30.0
"""How long a check keeps its status without a probe. It is three times the default timeout."""
BATCH_BYTES: Final = 64 << 10
"""The size of a batch of results, which takes a node a few milliseconds to store."""
FAILED_MAX: Final = 16
"""The number of failed checks that a heartbeat can name, which keeps it within one packet."""
_RESULT_BYTES: Final = 1_024
"""The size that a result counts in addition to its text, so that a batch has at most 64."""
_NO_SLOT: Final = ProbeResult(
    "critical",
    "This check's owner has too many probes on the agent. Use longer intervals.",
    is_busy=True,
)
_RUNS_ON_AGENT: Final = " This check runs on an agent, so only the agent's options apply."


class LocalChecks:
    """The checks that this agent runs."""

    def __init__(self, dialer: Dialer, on_change: Callable[[], None]) -> None:
        """``on_change`` is called when a check has a new result to report."""
        self._on_change = on_change
        self._slots = Slots(SharedLimit(PROBES_MAX))
        self._probes = Probes(dialer)
        self._running: dict[CheckKey, _RunningCheck] = {}

    def update(self, by_account: Mapping[str, list[CheckState]]) -> None:
        """Run exactly these checks of these accounts, and note the catalog's results for them."""
        before = self._running
        self._running = {}
        for account, states in by_account.items():
            for state in states:
                key = state.service, state.id, state.node, state.check.id
                old = before.get(key)
                if old is not None and old.account == account and old.stored.check == state.check:
                    self._running[key] = before.pop(key)
                    old.stored = state
                else:
                    self._running[key] = _RunningCheck(
                        account, state, self._probes, self._slots, self._on_change
                    )

        for removed in before.values():
            removed.task.cancel()

    @property
    def has_unsent_failures(self) -> bool:
        """Whether a check has failed, and the catalog has another status."""
        return any(
            running.has_unsent_status and running.status != "passing"
            for running in self._running.values()
        )

    def unsent_failures(self) -> list[bytes]:
        """Return the hashes of some checks that have failed, and may be passing in the catalog.

        The choice is random, so that repeated calls name all of them.
        """
        failed = [
            running
            for running in self._running.values()
            if running.has_unsent_status and running.status == "critical"
        ]
        shuffled = sorted(failed, key=lambda _: random())
        chosen = in_turns(shuffled, lambda running: running.account)[:FAILED_MAX]
        return [check_hash(running.stored) for running in chosen]

    def results(self) -> list[ReportCheck]:
        """Return one batch of the results that the catalog may lack, for the caller to send.

        The checks in the batch are marked as ``is_unsure`` until the caller calls ``confirm``.
        """
        unsent = list[ReportCheck]()
        for key, running in self._running.items():
            if running.result is None:
                continue
            is_listed = running.listed == (running.stored.status, running.stored.output)
            if running.may_differ or not is_listed:
                result = ReportCheck(
                    *key,
                    *running.result,
                    has_timed_out=running.has_timed_out,
                    is_answered=running.is_answered,
                )
                unsent.append(result)

        batch = list[ReportCheck]()
        size = 0
        for result in in_turns(unsent, self._account_of, _size_of):
            batch.append(result)
            self._running[_key_of(result)].is_unsure = True
            size += _size_of(result)
            if size >= BATCH_BYTES:
                break
        return batch

    def _account_of(self, result: ReportCheck) -> str:
        return self._running[_key_of(result)].account

    def confirm(self, results: Iterable[ReportCheck]) -> None:
        """Record that the registry has stored some results."""
        for result in results:
            if running := self._running.get(_key_of(result)):
                running.is_unsure = False
                output = abbreviated(result.output)
                running.stored = structs.replace(
                    running.stored,
                    status=result.status,
                    output=output,
                    has_timed_out=result.has_timed_out,
                )


def _key_of(result: ReportCheck) -> CheckKey:
    return result.service, result.id, result.node, result.check_id


def _output_of(result: ProbeResult) -> str:
    hint = _RUNS_ON_AGENT if result.is_forbidden else ""
    return cut_output(result.output + hint)


def _size_of(result: ReportCheck) -> int:
    return _RESULT_BYTES + len(result.service) + len(result.check_id) + len(result.output)


class _RunningCheck:
    """The task that probes one check.

    ``stored`` is the state that the catalog is known to have, from a listing or a confirmed batch.
    ``result`` is the state that the probes have produced. It is sent while the two may differ.
    """

    def __init__(
        self,
        account: str,
        stored: CheckState,
        probes: Probes,
        slots: Slots,
        on_change: Callable[[], None],
    ) -> None:
        self.account = account
        self.stored = stored
        self.result: tuple[CheckStatus, str] | None = None
        """The status and output to report, or None before the first result."""
        self.listed: tuple[CheckStatus, str] | None = None
        """The result as a listing would show it."""
        self.has_timed_out = stored.has_timed_out
        """Whether the check is critical only because its probes time out (see ``CheckState``).

        The agent tracks this itself, because the catalog may not receive every result.
        """
        self.is_answered = False
        self.is_unsure = False
        """True if a result was sent, and it is unknown whether the registry has stored it."""

        self._probes = probes
        self._slots = slots
        self._on_change = on_change
        self.task = asyncio.get_running_loop().create_task(self._run())

    @property
    def status(self) -> CheckStatus:
        if self.result is None:
            return self.stored.status
        status, _ = self.result
        return status

    @property
    def has_unsent_status(self) -> bool:
        """Whether a probe has produced a status that the catalog may lack."""
        return self.result is not None and self.may_differ

    @property
    def may_differ(self) -> bool:
        """Whether the catalog may have another status, or a timeout that has become a failure."""
        has_new_cause = self.stored.has_timed_out and not self.has_timed_out
        return self.is_unsure or self.status != self.stored.status or has_new_cause

    async def _run(self) -> None:
        ACCOUNT.set(self.account)
        check = self.stored.check
        clock = asyncio.get_running_loop().time
        # A program often registers shortly before it listens, so a new check gets a grace period.
        appears_by_s = clock() + (0 if self.stored.output else check.interval_ms / 1000)
        is_first = True  # True if the next result is published even if the status is the same.
        streak = 0  # The results in a row that differ from the status, as counted by ``judge``.
        skipped_since_s = math.inf  # This is infinite unless the latest probe was skipped.

        await asyncio.sleep(random() * SOON_S)
        while True:
            began_s = clock()
            delay_s = next_s(check, random())
            result = await self._probe()
            status = self.status
            skipped_since_s = min(skipped_since_s, began_s) if result.is_busy else math.inf

            if result.is_busy:
                # The probe was skipped. Retry soon, and report it only if that goes on for long.
                delay_s = min(delay_s, COUNTED_S + random())
                if clock() - skipped_since_s >= SKIPPED_S:
                    self._publish(result)
                    is_first = True
            elif is_first and result.status == "critical" and clock() < appears_by_s:
                # A failure in the grace period only explains a status that is critical anyway.
                if status == "critical" and self.result is None:
                    self._publish(result)
                delay_s = appears_in_s(check, appears_by_s - clock())
            else:
                has_changed, streak = judge(check, status, result.status, streak)
                if has_changed or is_first or self._has_new_cause(result):
                    is_first = False
                    streak = 0
                    self._publish(result)
                elif abs(streak) == 1:  # The first deviating result is confirmed early.
                    delay_s = second_s(check)

            await asyncio.sleep(began_s + delay_s - clock())

    async def _probe(self) -> ProbeResult:
        _, origin = agent_of(self.stored.check)
        check = structs.replace(self.stored.check, registered_from=origin)
        try:
            return await self._probe_in_slot(check)
        except Exception as error:  # The check must not keep its status if this task ends.
            log.exception("The probe for check %r failed unexpectedly.", check.id)
            return ProbeResult("critical", f"The probe failed: {error}")

    async def _probe_in_slot(self, check: Check) -> ProbeResult:
        try:
            async with asyncio.timeout(SKIPPED_S):
                await self._slots.take(self.account)
        except TimeoutError:
            return _NO_SLOT

        loop = asyncio.get_running_loop()
        until_s = loop.time() + COUNTED_S
        try:
            await pause()  # Hundreds of probes in one iteration would delay all requests.
            return await self._probes.probe(check)
        finally:
            # Keep the slot for at least ``COUNTED_S``, so that the slots also limit the rate.
            loop.call_at(until_s, self._slots.release, self.account)

    def _has_new_cause(self, result: ProbeResult) -> bool:
        """Return True if a critical check now fails for another reason."""
        is_still_critical = self.status == "critical" and result.status == "critical"
        if self.result is None or not is_still_critical:
            return False
        _, last_output = self.result
        return is_other_failure(self.stored.check, last_output, _output_of(result))

    def _publish(self, result: ProbeResult) -> None:
        """Make a probe's result the one to report."""
        had_other_failure = self.status == "critical" and not self.has_timed_out
        self.has_timed_out = result.is_slow and not had_other_failure
        self.is_answered = result.is_answered

        output = _output_of(result)
        self.result = result.status, output
        self.listed = result.status, abbreviated(output)
        self._on_change()
