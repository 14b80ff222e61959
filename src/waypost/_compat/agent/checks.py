"""Probe the checks that were registered through this agent.

The registry lists the checks, so they survive a restart of the agent. The timing and thresholds
are those of a node (see ``features.checks``). Probes continue during an outage, and the agent
reports each result until the catalog has the same status.

Each check counts toward the *account* of its owner, and each account gets a fair share of the
probes and of each batch of results (see ``tenants``).
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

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
"""The bytes that each result counts on top of its text. This caps a batch at 64 results."""
_NO_SLOT: Final = ProbeResult(
    "critical",
    "This check's owner has too many probes on the agent. Use longer intervals.",
    is_busy=True,
)
_RUNS_ON_AGENT: Final = " This check runs on an agent, so only the agent's options apply."


class _Outcome(NamedTuple):
    status: CheckStatus
    output: str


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
        """Whether a check is critical or has a warning, and the catalog may not know that."""
        return any(
            running.has_unsent_status and running.status != "passing"
            for running in self._running.values()
        )

    def unsent_critical_hashes(self) -> list[bytes]:
        """Return the hashes of some checks that are critical, but may be passing in the catalog.

        A heartbeat carries these hashes when the results cannot be sent. The registry then fails
        those checks, so warnings are left out. The choice is random, so that repeated calls name
        all critical checks.
        """
        failed = [
            running
            for running in self._running.values()
            if running.has_unsent_status and running.status == "critical"
        ]
        shuffled = sorted(failed, key=lambda _: random())
        chosen = in_turns(shuffled, lambda running: running.account)[:FAILED_MAX]
        return [check_hash(running.stored) for running in chosen]

    def take_batch(self) -> list[ReportCheck]:
        """Return one batch of the results that the catalog may lack, for the caller to send.

        The checks in the batch count as unconfirmed until the caller calls ``confirm``.
        """
        unsent = list[ReportCheck]()
        for key, running in self._running.items():
            if running.result is not None and running.needs_report:
                result = ReportCheck(
                    *key,
                    running.result.status,
                    running.result.output,
                    has_timed_out=running.has_timed_out,
                    is_answered=running.is_answered,
                )
                unsent.append(result)

        batch = list[ReportCheck]()
        size = 0
        for result in in_turns(unsent, self._account_of, _size_of):
            batch.append(result)
            self._running[_key_of(result)].is_unconfirmed = True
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
                running.is_unconfirmed = False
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

    ``stored`` is the state that the catalog is known to have, and ``result`` is what the probes
    have found. The result is sent for as long as the two may differ (see ``needs_report``).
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
        self.result: _Outcome | None = None
        """The status and output to report, or None before the first result."""
        self._abbreviated_output = ""
        """The result's output in the form of ``stored``, in which a long output is a hash."""
        self.has_timed_out = stored.has_timed_out
        """Whether the check is critical only because its probes time out (see ``CheckState``).

        The agent tracks this itself, because the catalog may not receive every result.
        """
        self.is_answered = False
        """True if the result's status is the target's own answer, such as an HTTP status."""
        self.is_unconfirmed = False
        """True if a result was sent, and it is unknown whether the registry has stored it."""

        self._must_publish = True
        """True if the next regular result is published even if it has the current status."""
        self._streak = 0
        """The results in a row that were better (positive) or worse (negative) than the status."""
        self._skipped_since_s: float | None = None
        """The start of the current series of skipped probes, or None if the latest probe ran."""

        self._probes = probes
        self._slots = slots
        self._on_change = on_change
        self.task = asyncio.get_running_loop().create_task(self._run())

    @property
    def status(self) -> CheckStatus:
        return self.stored.status if self.result is None else self.result.status

    @property
    def has_unsent_status(self) -> bool:
        """Whether the catalog may lack the status that the probes have found."""
        if self.result is None:
            return False
        timeout_became_failure = self.stored.has_timed_out and not self.has_timed_out
        is_different = self.result.status != self.stored.status or timeout_became_failure
        return is_different or self.is_unconfirmed

    @property
    def needs_report(self) -> bool:
        """Whether the catalog may lack the status or the output of ``result``."""
        return self.has_unsent_status or self._abbreviated_output != self.stored.output

    async def _run(self) -> None:
        ACCOUNT.set(self.account)
        check = self.stored.check
        clock = asyncio.get_running_loop().time

        # A program often registers shortly before it listens, so a new check gets a grace period.
        is_new = not self.stored.output  # A check has no output before its first result.
        grace_ends_s = clock() + (check.interval_ms / 1000 if is_new else 0)

        await asyncio.sleep(random() * SOON_S)  # Spread the first probes of many checks.
        while True:
            began_s = clock()
            regular_delay_s = next_s(check, random())
            result = await self._probe()

            was_skipped = result.is_busy
            if not was_skipped:
                self._skipped_since_s = None

            is_in_grace_period = self._must_publish and clock() < grace_ends_s
            if was_skipped:
                delay_s = self._handle_skipped(result, began_s, regular_delay_s)
            elif is_in_grace_period and result.status == "critical":
                delay_s = self._handle_failure_in_grace_period(result, grace_ends_s - clock())
            else:
                delay_s = self._handle_regular(result, regular_delay_s)

            await asyncio.sleep(began_s + delay_s - clock())

    def _handle_skipped(self, result: ProbeResult, began_s: float, regular_delay_s: float) -> float:
        """Handle a probe that a limit has prevented, and return the delay before the next one.

        The check keeps its status, unless its probes have been skipped for ``SKIPPED_S``.
        """
        if self._skipped_since_s is None:
            self._skipped_since_s = began_s
        if asyncio.get_running_loop().time() - self._skipped_since_s >= SKIPPED_S:
            self._publish(result)
            self._must_publish = True

        # Each probe counts toward the limits for at least ``COUNTED_S``, so retry just after that.
        return min(regular_delay_s, COUNTED_S + random())

    def _handle_failure_in_grace_period(self, result: ProbeResult, grace_left_s: float) -> float:
        """Handle a new check's failure, and return the delay before the next probe.

        The failure must not change the status. If the check was registered as critical, its first
        failure is still published, so that users can see the cause in the output.
        """
        if self.status == "critical" and self.result is None:
            self._publish(result)
        return appears_in_s(self.stored.check, grace_left_s)

    def _handle_regular(self, result: ProbeResult, regular_delay_s: float) -> float:
        """Apply the check's thresholds to a result, and return the delay before the next probe."""
        check = self.stored.check
        has_changed, self._streak = judge(check, self.status, result.status, self._streak)
        if has_changed or self._must_publish or self._fails_for_new_reason(result):
            self._must_publish = False
            self._streak = 0
            self._publish(result)
            return regular_delay_s

        # The first result that differs from the status is verified early, by a second probe.
        is_first_deviation = abs(self._streak) == 1
        return second_s(check) if is_first_deviation else regular_delay_s

    async def _probe(self) -> ProbeResult:
        # The catalog's ``registered_from`` names both this agent and the client that registered the
        # check. The probe needs only the client, which decides where the probe may connect.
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

    def _fails_for_new_reason(self, result: ProbeResult) -> bool:
        """Return True if a critical check now fails for another reason."""
        is_still_critical = self.status == "critical" and result.status == "critical"
        if self.result is None or not is_still_critical:
            return False
        return is_other_failure(self.stored.check, self.result.output, _output_of(result))

    def _publish(self, result: ProbeResult) -> None:
        """Make a probe's result the one to report."""
        # After a failure of another kind, a timeout is not the only reason for a critical status.
        had_only_timeouts = self.status != "critical" or self.has_timed_out
        self.has_timed_out = result.is_slow and had_only_timeouts
        self.is_answered = result.is_answered

        output = _output_of(result)
        self.result = _Outcome(result.status, output)
        self._abbreviated_output = abbreviated(output)
        self._on_change()
