"""Probe the checks that were registered through this agent, and send their results.

The registry lists the checks, so they survive a restart of the agent. The timing and thresholds
are those of a node (see ``features.checks``), and probes continue during an outage.

If a probe's result changes the check's state, the agent sends that result to the registry until the
catalog has it.

Each check counts toward the account of its owner, and each account gets a fair share of the probes
and of each batch of results.

The requests for listings and results can fail while the agent's heartbeats still succeed, and the
catalog would then keep outdated statuses. ``CheckExchange`` therefore measures how long these
requests have been failing, so that the session can react.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from msgspec import structs

from waypost._base.os.rng import random
from waypost._base.protocol.health_checks import (
    Check,
    CheckKey,
    CheckState,
    CheckStatus,
    abbreviated,
    agent_of,
    check_hash,
    cut_output,
)
from waypost._base.protocol.native import agent_wire, wire
from waypost._base.protocol.native.commands import ReportCheck
from waypost._client.probes.pacer import ProbePacer
from waypost._client.probes.probe import Probes
from waypost._client.probes.probe_result import ProbeResult
from waypost._compat.agent.connections import ExtraConnection
from waypost._server.features.checks.schedule import (
    SOON_S,
    confirmation_delay_s,
    grace_delay_s,
    is_other_failure,
    next_s,
    update_streak,
)
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.locks import Slots
from waypost._server.runtime.scheduler import ACCOUNT
from waypost._server.tenants import SharedLimit, in_turns, tenant_of
from waypost._server.transport.dialer import COUNTED_S, Dialer
from waypost.errors import WaypostError

log = logging.getLogger("waypost.agent")

# The limit on concurrent probes, each of which needs a socket.
PROBES_MAX: Final = 512

# The separate limit for critical checks whose probes time out, so that they delay no others.
SLOW_PROBES_MAX: Final = 256

# The maximum size of a batch of reports, which takes a node a few milliseconds to store.
BATCH_BYTES: Final = 64 << 10

# The maximum number of failed checks that a heartbeat names, which keeps it within one packet.
FAILED_MAX: Final = 16

# The bytes that each report counts on top of its text. This caps a batch at 64 reports.
_REPORT_BYTES: Final = 1_024


class LatestResult(NamedTuple):
    """The state that the agent's probes have determined for a check."""

    status: CheckStatus
    output: str
    # The output in the form that the agent has from the catalog, where a long one is a hash.
    abbreviated_output: str
    is_answered: bool  # True if the status is the target's own answer, such as an HTTP status.


class CheckTracker:
    """Compares what the probes of one check have found with what the catalog has.

    ``record`` sets the latest result. For as long as the catalog may lack it (``needs_report``),
    the agent builds a report with ``to_report``, calls ``mark_sent``, and sends the report. It
    calls ``confirm`` once the registry has stored the report.
    """

    def __init__(self, in_catalog: CheckState) -> None:
        # The check's definition, and the state that the catalog is known to have.
        self.in_catalog = in_catalog
        self.latest: LatestResult | None = None  # None before the first result.
        # Whether the check is critical only because its probes time out. The agent tracks this
        # itself, because the catalog may not receive every result.
        self._has_only_timed_out = in_catalog.has_timed_out
        # True if a report was sent, and it is unknown whether the registry has stored it.
        self._awaits_confirmation = False

    @property
    def status(self) -> CheckStatus:
        return self.in_catalog.status if self.latest is None else self.latest.status

    @property
    def has_unsent_status(self) -> bool:
        """Whether the catalog may lack the status of the latest result."""
        if self.latest is None:
            return False
        timeout_became_failure = self.in_catalog.has_timed_out and not self._has_only_timed_out
        is_different = self.latest.status != self.in_catalog.status or timeout_became_failure
        return is_different or self._awaits_confirmation

    @property
    def needs_report(self) -> bool:
        """Whether the catalog may lack the status or the output of the latest result."""
        if self.latest is None:
            return False
        return self.has_unsent_status or self.latest.abbreviated_output != self.in_catalog.output

    def record(
        self, status: CheckStatus, output: str, *, is_timeout: bool, is_answered: bool
    ) -> None:
        """Store the result of a probe as the latest one."""
        had_no_other_failure = self.status != "critical" or self._has_only_timed_out
        self._has_only_timed_out = is_timeout and had_no_other_failure
        self.latest = LatestResult(status, output, abbreviated(output), is_answered)

    def to_report(self, key: CheckKey) -> ReportCheck:
        assert self.latest is not None
        return ReportCheck(
            *key,
            self.latest.status,
            self.latest.output,
            has_timed_out=self._has_only_timed_out,
            is_answered=self.latest.is_answered,
        )

    def mark_sent(self) -> None:
        self._awaits_confirmation = True

    def confirm(self, report: ReportCheck) -> None:
        self._awaits_confirmation = False
        self.in_catalog = structs.replace(
            self.in_catalog,
            status=report.status,
            output=abbreviated(report.output),
            has_timed_out=report.has_timed_out,
        )


class _LimitedProbes:
    """Runs the probes of all checks within the agent's limits, and logs if they come late."""

    def __init__(self, dialer: Dialer) -> None:
        self._probes = Probes(dialer)
        self._pacer = ProbePacer()
        self._slots = Slots(SharedLimit(PROBES_MAX))
        self._slow_slots = Slots(SharedLimit(SLOW_PROBES_MAX))
        self._was_behind = False

    async def probe(self, check: Check, account: str, *, times_out: bool) -> ProbeResult:
        due_s = asyncio.get_running_loop().time()
        slots = self._slow_slots if times_out else self._slots
        async with slots.hold(account):
            await self._pacer.wait_for_turn(check, (tenant_of(account), times_out))
            if not times_out:  # Such checks are delayed on purpose.
                self._pacer.note_start(check, due_s)
            await pause()  # Probes share the time slices with requests.
            result = await self._probes.probe(check)

        if result.is_busy:
            self._pacer.note_missed()
        self._warn_if_behind()
        return result

    def _warn_if_behind(self) -> None:
        is_behind = self._pacer.is_behind
        if is_behind and not self._was_behind:
            log.warning(
                "This agent cannot run its health checks on time, so it notices failures late. "
                "Use longer intervals."
            )
        self._was_behind = is_behind


class LocalChecks:
    def __init__(self, dialer: Dialer, on_change: Callable[[], None]) -> None:
        """Set up the checks. ``on_change`` is called when a check has a new result to report."""
        self._on_change = on_change
        self._probes = _LimitedProbes(dialer)
        self._running: dict[CheckKey, _RunningCheck] = {}

    def update(self, by_account: Mapping[str, list[CheckState]]) -> None:
        """Run exactly these checks of these accounts, and note the catalog's states of them."""
        before = self._running
        self._running = {}
        for account, states in by_account.items():
            for state in states:
                key = state.service, state.id, state.node, state.check.id
                old = before.get(key)
                if old is not None and old.is_same_check(account, state):
                    self._running[key] = before.pop(key)
                    old.tracker.in_catalog = state
                else:
                    self._running[key] = _RunningCheck(
                        account, state, self._probes, self._on_change
                    )

        for removed in before.values():
            removed.task.cancel()

    @property
    def has_unsent_failures(self) -> bool:
        """Whether a check is critical or has a warning, and the catalog may not know that."""
        return any(
            running.tracker.has_unsent_status and running.tracker.status != "passing"
            for running in self._running.values()
        )

    def unsent_critical_hashes(self) -> list[bytes]:
        """Return the hashes of some checks that are critical, but may be passing in the catalog.

        A heartbeat carries these hashes when the reports cannot be sent. The registry then fails
        those checks, so warnings are left out. The choice is random, so that repeated calls name
        all critical checks.
        """
        failed = [
            running
            for running in self._running.values()
            if running.tracker.has_unsent_status and running.tracker.status == "critical"
        ]
        shuffled = sorted(failed, key=lambda _: random())
        chosen = in_turns(shuffled, lambda running: running.account)[:FAILED_MAX]
        return [check_hash(running.tracker.in_catalog) for running in chosen]

    def take_batch(self) -> list[ReportCheck]:
        """Return one batch of the reports that the catalog may lack, for the caller to send.

        Later batches include these checks again, until the caller calls ``confirm``.
        """
        unsent = [
            running.tracker.to_report(key)
            for key, running in self._running.items()
            if running.tracker.needs_report
        ]

        batch = list[ReportCheck]()
        size = 0
        for report in in_turns(unsent, self._account_of, _size_of):
            batch.append(report)
            self._running[_key_of(report)].tracker.mark_sent()
            size += _size_of(report)
            if size >= BATCH_BYTES:
                break
        return batch

    def _account_of(self, report: ReportCheck) -> str:
        return self._running[_key_of(report)].account

    def confirm(self, reports: Iterable[ReportCheck]) -> None:
        for report in reports:
            running = self._running.get(_key_of(report))
            if running is not None:
                running.tracker.confirm(report)


def _key_of(report: ReportCheck) -> CheckKey:
    return report.service, report.id, report.node, report.check_id


def _output_of(result: ProbeResult) -> str:
    output = result.output
    if result.is_forbidden:
        output += " This check runs on an agent, so only the agent's options apply."
    return cut_output(output)


def _size_of(report: ReportCheck) -> int:
    return _REPORT_BYTES + len(report.service) + len(report.check_id) + len(report.output)


class _RunningCheck:
    """The task that probes one check, and decides which results change its status."""

    def __init__(
        self,
        account: str,
        in_catalog: CheckState,
        probes: _LimitedProbes,
        on_change: Callable[[], None],
    ) -> None:
        self.account = account
        self.tracker = CheckTracker(in_catalog)
        # True until the status comes from a regular probe of this task. The first regular result
        # replaces the status at once, regardless of the check's thresholds.
        self._is_status_provisional = True

        # The number of results in a row that were better (positive) or worse (negative) than the
        # status.
        self._streak = 0

        self._is_slow = False  # Whether the latest probe timed out.

        self._probes = probes
        self._on_change = on_change
        self.task = asyncio.get_running_loop().create_task(self._run())

    def is_same_check(self, account: str, state: CheckState) -> bool:
        return self.account == account and self.tracker.in_catalog.check == state.check

    async def _run(self) -> None:
        ACCOUNT.set(self.account)
        check = self.tracker.in_catalog.check
        clock = asyncio.get_running_loop().time

        # A program often registers shortly before it listens, so a new check gets a grace period.
        # A check has no output before its first result.
        is_new = not self.tracker.in_catalog.output
        grace_ends_s = clock() + (check.interval_ms / 1000 if is_new else 0)

        await asyncio.sleep(random() * SOON_S)  # Spread the first probes of many checks.
        while True:
            began_s = clock()
            regular_delay_s = next_s(check, random())
            result = await self._probe()
            self._is_slow = result.is_slow

            # A regular result ends the grace period early, because the status is then reliable.
            is_in_grace_period = self._is_status_provisional and clock() < grace_ends_s
            if result.is_busy:
                delay_s = self._handle_skipped(result, regular_delay_s)
            elif is_in_grace_period and result.status == "critical":
                delay_s = self._handle_failure_in_grace_period(result, grace_ends_s - clock())
            else:
                delay_s = self._handle_regular(result, regular_delay_s)

            await asyncio.sleep(began_s + delay_s - clock())

    def _handle_skipped(self, result: ProbeResult, regular_delay_s: float) -> float:
        """Handle a probe that a limit has prevented, and return the delay before the next one.

        The check keeps its status. If it is new and critical, its output tells users why.
        """
        has_result = self.tracker.latest is not None or self.tracker.in_catalog.output
        if self.tracker.status == "critical" and not has_result:
            self._record(result)

        # Each probe counts toward the limits for at least ``COUNTED_S``, so retry just after that.
        return min(regular_delay_s, COUNTED_S + random())

    def _handle_failure_in_grace_period(self, result: ProbeResult, grace_left_s: float) -> float:
        """Handle a new check's failure, and return the delay before the next probe.

        The failure must not change the status. If the check was registered as critical, its first
        failure is still reported, so that users can see the cause in the output.
        """
        if self.tracker.status == "critical" and self.tracker.latest is None:
            self._record(result)
        return grace_delay_s(self.tracker.in_catalog.check, grace_left_s)

    def _handle_regular(self, result: ProbeResult, regular_delay_s: float) -> float:
        """Apply the check's thresholds to a result, and return the delay before the next probe."""
        check = self.tracker.in_catalog.check
        has_changed, self._streak = update_streak(
            check, self.tracker.status, result.status, self._streak
        )
        if has_changed or self._is_status_provisional or self._fails_for_new_reason(result):
            self._is_status_provisional = False
            self._streak = 0
            self._record(result)
            return regular_delay_s

        # The first result that differs from the status is verified early, by a second probe.
        is_first_deviation = abs(self._streak) == 1
        return confirmation_delay_s(check) if is_first_deviation else regular_delay_s

    async def _probe(self) -> ProbeResult:
        # The catalog's ``registered_from`` names both this agent and the client that registered the
        # check. The probe needs only the client, which decides where the probe may connect.
        _, origin = agent_of(self.tracker.in_catalog.check)
        check = structs.replace(self.tracker.in_catalog.check, registered_from=origin)
        times_out = self._is_slow and self.tracker.status == "critical"
        try:
            return await self._probes.probe(check, self.account, times_out=times_out)
        except Exception as error:  # The check must not keep its status if this task ends.
            log.exception("The probe for check %r failed unexpectedly.", check.id)
            return ProbeResult("critical", f"The probe failed: {error}")

    def _fails_for_new_reason(self, result: ProbeResult) -> bool:
        latest = self.tracker.latest
        if latest is None or latest.status != "critical" or result.status != "critical":
            return False
        return is_other_failure(self.tracker.in_catalog.check, latest.output, _output_of(result))

    def _record(self, result: ProbeResult) -> None:
        """Store a probe's result as the check's latest one, and have it reported."""
        self.tracker.record(
            result.status,
            _output_of(result),
            is_timeout=result.is_slow,
            is_answered=result.is_answered,
        )
        self._on_change()


class CheckExchange:
    def __init__(self, dialer: Dialer, on_failure: Callable[[WaypostError], None]) -> None:
        """Set up the exchange.

        ``on_failure`` gets the first error of each series of failed requests.
        """
        self.are_results_due = asyncio.Event()
        self.local = LocalChecks(dialer, self.are_results_due.set)
        self._on_failure = on_failure
        self._has_listing = False
        # The time since which requests have been failing, by their kind of frame.
        self._failing_since_s: dict[int, float] = {}

    @property
    def failing_for_s(self) -> float:
        """How long the requests for listings or for results have been failing, or 0."""
        now_s = time.monotonic()
        return now_s - min(self._failing_since_s.values(), default=now_s)

    def reset_failing_time(self) -> None:
        self._failing_since_s.clear()

    def failed_checks(self) -> list[bytes] | None:
        """Return the hashes of checks that the registry should fail, or None for all checks.

        An agent that has never received a listing probes nothing, so none of its checks should
        pass.
        """
        return self.local.unsent_critical_hashes() if self._has_listing else None

    async def fetch_listing(self, connection: ExtraConnection, machine: str) -> bytes | None:
        """Return the encoded listing of a machine, or None after a failure."""
        return await self._request(connection, wire.AGENT_ENTRIES, machine)

    def use_listing(self, listing: agent_wire.AgentEntries) -> None:
        self.local.update(listing.probed)
        self._has_listing = True
        self.are_results_due.set()  # A restored registry can have outdated results.

    async def send_results(
        self, connection: ExtraConnection, batch: agent_wire.AgentResults
    ) -> bool:
        """Send a batch of results, and return True if the registry has stored it."""
        if await self._request(connection, wire.AGENT_RESULTS, batch) is None:
            return False
        self.local.confirm(batch.results)
        return True

    def stop_sending_results(self) -> None:
        """Record that no batch waits for another attempt, so results no longer count as failing."""
        self._failing_since_s.pop(wire.AGENT_RESULTS, None)

    async def _request(
        self, connection: ExtraConnection, kind: int, request: object
    ) -> bytes | None:
        """Send a request, and return the body of the response or None after a failure."""
        was_failing = kind in self._failing_since_s
        # The request counts as failing until it succeeds, so a request that hangs counts too.
        self._failing_since_s.setdefault(kind, time.monotonic())

        try:
            body = await connection.request(kind, wire.encode(request))
        except WaypostError as error:
            if not was_failing:
                self._on_failure(error)
            return None

        self._failing_since_s.pop(kind, None)
        return body
