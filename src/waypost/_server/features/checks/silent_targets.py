"""Report the targets that probes cannot connect to, and keep their status during a pause.

A probe without a connection shows a silence, like a missed renewal, and ``eviction_pause`` judges
both alike. The instance does not become suspect and still receives calls, so its check keeps its
status only while consumers have no better instance. A check that a lock session depends on always
fails on time.

Checks run at different moments, so the first one to fail in an outage looks like a single dead
instance. It becomes critical on time, and gets its status back when the others have failed too.
"""

import asyncio
from typing import Final

import msgspec

from waypost._protocol.health_checks import Check, CheckState
from waypost._server.catalog.checks import confirmed_by, has_lock_session
from waypost._server.features.checks.assignment import is_remote
from waypost._server.features.checks.probe_result import ProbeResult
from waypost._server.features.checks.proposals import Proposals
from waypost._server.features.checks.roster import RosterEntry
from waypost._server.registry.node import Node

_REVIEW_S: Final = 1.0
"""The time between decisions about a silent target. Most intervals are too long to wait for."""


class _Failure(msgspec.Struct):
    """The two results between which the pause decides, and the timer of the next decision."""

    before: ProbeResult
    result: ProbeResult
    timer: asyncio.TimerHandle


class SilentTargets:
    """Applies the eviction pause to the probes of the checks that are assigned to this node."""

    def __init__(self, node: Node, proposals: Proposals) -> None:
        self._node = node
        self._proposals = proposals
        self._loop = asyncio.get_running_loop()
        self._failures: dict[RosterEntry, _Failure] = {}

    def may_be_cut_off(self, entry: RosterEntry, check: Check, result: ProbeResult) -> bool:
        """Return True if a lost route is a likely reason why a probe got no connection.

        Loopback has no route to lose. A refusal is more often a crash than a firewall, so it is
        doubted only for an instance with a session, which would end if the provider had crashed.
        ``OwnedSessions.port_tested`` decides that from the way the session's connection ended.
        """
        record = (self._node.catalog.service(entry.key[0]) or {}).get(entry.key[1])
        return is_remote(check) and (not result.is_refused or bool(record and record.session))

    def probed(self, entry: RosterEntry, state: CheckState, result: ProbeResult) -> None:
        """Record the result of a probe, whether or not it changes the check's status."""
        check, pause = state.check, self._node.eviction_pause
        if not result.is_silent:
            self.forget(entry)
            # The silence outlasts a first good probe, which would otherwise allow a deregistration.
            if result.status == state.status:
                pause.heard(entry.key)
        elif state.output and state.status != "critical" and not self._node.is_cut_off:
            pause.overdue(entry.key, check.interval_ms, check.interval_ms + check.probe_timeout_ms)

    def report(self, entry: RosterEntry, state: CheckState, result: ProbeResult) -> None:
        """Propose a check's new status, unless the pause keeps the current one."""
        if not result.is_silent:
            self._node.eviction_pause.heard(entry.key)
        elif state.status != "critical":
            self.forget(entry)
            timer = self._loop.call_later(_REVIEW_S, self._review, entry)
            self._failures[entry] = _Failure(ProbeResult(state.status, state.output), result, timer)
            if self._keeps_status(state, entry):
                return
        self._proposals.report(entry, result)

    def forget(self, entry: RosterEntry) -> None:
        """Stop deciding about a check."""
        if (failure := self._failures.pop(entry, None)) is not None:
            failure.timer.cancel()

    def _review(self, entry: RosterEntry) -> None:
        failure, state = self._failures[entry], self._proposals.state_of(entry)
        if state is None or self._node.eviction_pause.noticed_ns(entry.key) is None:
            self.forget(entry)
            return
        failure.timer = self._loop.call_later(_REVIEW_S, self._review, entry)
        result = failure.before if self._keeps_status(state, entry) else failure.result
        if result.status != state.status and not entry.is_proposing:
            self._proposals.report(entry, result)

    def _keeps_status(self, state: CheckState, entry: RosterEntry) -> bool:
        catalog, pause = self._node.catalog, self._node.eviction_pause
        return (
            pause.keeps(entry.key)
            and pause.has_no_substitute(entry.key)
            and not has_lock_session(catalog, entry.key)
            and not confirmed_by(catalog, state)  # A good status would confirm restored instances.
        )
