"""Start the probes of this node's checks on time, within limits on their number and rate.

The concurrent probes are limited by two separate pools. If a critical check's probe times out, the
check moves to the slow pool until its target responds. Unresponsive targets therefore cannot delay
the probes of healthy targets. Each tenant has a share of each pool. A probe that has a slot then
waits for its turn from the pacer. ``schedule`` has the delays.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from random import Random
from typing import Final

from waypost._base.protocol.health_checks import BY_AGENT, NodeName
from waypost._client.probes.pacer import ProbePacer
from waypost._client.probes.probe_result import ProbeResult
from waypost._server.features.checks.alias_checks import result_of_alias
from waypost._server.features.checks.assignment import Members, is_served_by_its_agent
from waypost._server.features.checks.prober import Prober, member_after
from waypost._server.features.checks.results import Results
from waypost._server.features.checks.roster import RosterEntry
from waypost._server.features.checks.schedule import (
    confirmation_delay_s,
    needs_confirmation,
    next_s,
)
from waypost._server.registry.node import Node
from waypost._server.runtime.scheduler import ACCOUNT
from waypost._server.tenants import FairQueue, SharedLimit, tenant_of
from waypost.errors import WaypostError

log = logging.getLogger("waypost.health_checks")

_NO_AGENT: Final = ProbeResult(
    "critical", "The check was registered through an agent that no longer serves this instance."
)


class _Pool:
    """A limit on concurrent probes, with a queue of waiting checks.

    An ``account`` is the identity that owns a check. Checks without an owner, as in an open
    registry, may use the whole pool.
    """

    def __init__(self, slots: int) -> None:
        self.free = slots
        self.shares = SharedLimit(slots)
        self.waiting = FairQueue[RosterEntry]()

    def has_room(self, account: str) -> bool:
        return self.free > 0 and self.shares.room(account) > 0

    def count(self, account: str, probes: int) -> None:
        """Take slots for an account's probes, or release them if ``probes`` is negative."""
        self.free -= probes
        if account:
            self.shares.add(account, probes)


class ProbeScheduler:
    """Runs the probes of the checks, and passes their results on to ``Results``.

    The state of each check is in its ``RosterEntry``. A check cycles through three states:

    1. Idle. Its ``timer`` calls ``probe_now``, which at once sets the timer for the next probe.
    2. Waiting (``is_waiting``), only if its pool is full. It starts when a slot is released.
    3. Probing (``probes`` has one or two tasks). Each task waits for its turn, probes, and passes
       its result to ``Results.take``.

    If the timer fires in state 2 or 3, it only sets ``is_late``. The missed probe then starts as
    soon as the running ones have finished. ``is_mine`` becomes False when the check is removed or
    moves to another node, which ends the cycle in any state.
    """

    def __init__(
        self,
        node: Node,
        members: Members,
        prober: Prober,
        pacer: ProbePacer,
        *,
        regular_slots: int,
        slow_slots: int,
        random: Random,
        tasks: set[asyncio.Task[None]],
        is_held: Callable[[], bool],
    ) -> None:
        """Create the scheduler.

        The runner cancels ``tasks``. ``is_held`` is True while no results may be written.
        """
        self._node = node
        self._members = members
        self._prober = prober
        self._pacer = pacer
        self._pool = _Pool(regular_slots)
        self._slow_pool = _Pool(slow_slots)
        self._random = random
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()

        self.results = Results(node, is_held, prober.is_shared, self.probe_in)

        # True once a warning about a skipped probe has been logged. Later skipped probes are logged
        # at debug level.
        self._has_warned = False

        self.probed = 0  # The number of probes that have finished.

    def clear_queues(self) -> None:
        self._pool.waiting.clear()
        self._slow_pool.waiting.clear()

    def probe_in(self, entry: RosterEntry, delay_s: float) -> None:
        """Schedule a check's next probe, in place of the one that was scheduled."""
        if entry.timer is not None:
            entry.timer.cancel()
        entry.timer = self._loop.call_later(delay_s, self.probe_now, entry)

    def probe_now(self, entry: RosterEntry) -> None:
        """Start or queue a probe. If one is pending, ``is_late`` makes another follow it."""
        if not entry.is_mine:
            return
        if entry.probes or entry.is_waiting:  # Don't overlap with the previous probe.
            entry.is_late = True
            return

        entry.is_late = False
        check = entry.state.check
        # Schedule the next probe within the interval, with jitter to spread the checks out.
        self.probe_in(entry, next_s(check, self._random.random()))

        if check.registered_from.startswith(BY_AGENT):
            self._verify_agent(entry)
        elif check.kind == "alias":
            self._evaluate_alias(entry)
        else:
            self._begin_or_queue(entry)

    def _verify_agent(self, entry: RosterEntry) -> None:
        """Fail a check that an agent on the target's machine probes, if that agent is gone."""
        if not is_served_by_its_agent(self._node.catalog, entry.key, entry.state.check):
            self.results.take(entry, _NO_AGENT, is_from_catalog=True)

    def _evaluate_alias(self, entry: RosterEntry) -> None:
        """Take the result of a check that mirrors another instance's health from the catalog."""
        # ``take`` ignores results while a write for the check is pending. ``is_late`` makes
        # ``Results`` evaluate the check again once that write has been committed.
        entry.is_late = entry.is_proposing
        result = result_of_alias(self._node.catalog, entry.state)
        self.results.take(entry, result, is_from_catalog=True)

    def _begin_or_queue(self, entry: RosterEntry) -> None:
        times_out = entry.is_slow and entry.state.status == "critical"
        pool = self._slow_pool if times_out else self._pool
        entry.account = self._node.catalog.owners.owner_of_check(entry.key)
        entry.queued_s = self._loop.time()
        if pool.has_room(entry.account):
            self._begin_first(entry, pool)
        else:
            entry.is_waiting = True
            pool.waiting.push(entry.account, entry)

    def _begin_first(self, entry: RosterEntry, pool: _Pool) -> None:
        """Start a regular probe in a pool that has room."""
        entry.is_waiting = False
        if entry.is_mine:
            self._start_task(entry, pool, self._run_first(entry, pool))

    async def _run_first(self, entry: RosterEntry, pool: _Pool) -> None:
        """Run a regular probe in its turn, and schedule its confirmation if it needs one."""
        await self._wait_for_turn(entry, pool)
        if pool is self._pool:  # The slow pool delays its checks on purpose.
            self._pacer.note_start(entry.state.check, entry.queued_s)

        entry.began_s = self._loop.time()
        if needs_confirmation(entry.state, entry.streak, is_shared=self._prober.is_shared(entry)):
            delay_s = confirmation_delay_s(entry.state.check)
            entry.confirmation_timer = self._loop.call_later(
                delay_s, self._begin_confirmation, entry, pool
            )
        await self._run(entry, entry.probing_member)

    def _begin_confirmation(self, entry: RosterEntry, pool: _Pool) -> None:
        """Start the confirmation probe on the next member, unless the pool is full."""
        entry.confirmation_timer = None
        if pool.has_room(entry.account):
            self._start_task(entry, pool, self._run_confirmation(entry, pool))

    async def _run_confirmation(self, entry: RosterEntry, pool: _Pool) -> None:
        next_member = member_after(entry.probing_member, self._members.living)
        await self._wait_for_turn(entry, pool)
        await self._run(entry, next_member)

    async def _wait_for_turn(self, entry: RosterEntry, pool: _Pool) -> None:
        await self._pacer.wait_for_turn(entry.state.check, (tenant_of(entry.account), pool))

    def _start_task(
        self, entry: RosterEntry, pool: _Pool, probe: Coroutine[None, None, None]
    ) -> None:
        pool.count(entry.account, 1)
        task = self._loop.create_task(probe)
        entry.probes.add(task)
        self._tasks.add(task)
        task.add_done_callback(partial(self._on_task_done, entry, entry.account, pool))

    def _on_task_done(
        self, entry: RosterEntry, account: str, pool: _Pool, task: asyncio.Task[None]
    ) -> None:
        """Release a finished probe's slot, and start the probes that were waiting."""
        entry.probes.discard(task)
        self._tasks.discard(task)
        pool.count(account, -1)

        while pool.free:
            waiting = pool.waiting.pop(pool.shares)
            if waiting is None:
                break
            self._begin_first(waiting, pool)

        if entry.is_late:
            self.probe_now(entry)

    async def _run(self, entry: RosterEntry, member: NodeName) -> None:
        """Run one probe from ``member``, and process its result."""
        ACCOUNT.set(entry.account)
        check = entry.state.check
        home_node = self._members.preferred_for(entry.key, check, self._members.all)
        result = await self._prober.probe(entry, member, home_node)

        self.probed += 1
        entry.is_slow = result.is_slow
        if entry.confirmation_timer is not None:  # The probe has finished before this timer fired.
            entry.confirmation_timer.cancel()
            entry.confirmation_timer = None

        if result.status == "critical" and entry.state.status != "critical":
            # This node may have just lost its network, which it takes seconds to notice. A write
            # would wait in a queue and be committed after the outage, so wait for the quorum here.
            with suppress(WaypostError):
                await self._node.barrier()

        # Remove this task now, so that ``cancel_probes`` below cancels only the other probe, and so
        # that ``take`` can see whether another probe is still running.
        task = asyncio.current_task()
        assert task is not None
        entry.probes.discard(task)

        if self._is_blocked_from_outside(result, home_node):
            return
        if result.is_busy:
            self._pacer.note_missed()
        if _is_ignorable_skip(entry, result):
            self._log_skipped(entry, result)
            return

        # The check may have moved to another node or been redefined during the probe.
        if entry.is_mine and entry.state.check is check:
            if result.status == entry.state.status:
                entry.cancel_probes()  # There is nothing left to confirm.
            self.results.take(entry, result, is_from_catalog=False)

    def _is_blocked_from_outside(self, result: ProbeResult, home_node: NodeName) -> bool:
        """Return True if a probe may have failed only because it came from another machine.

        A check of a loopback address belongs on ``home_node``, the node on the target's machine. It
        is "" for a check that any node can run. While that node is down, this node probes in its
        place, but the target may accept only local connections.
        """
        is_stand_in = home_node not in ("", self._node.name)
        return is_stand_in and (result.is_refused or result.is_forbidden)

    def _log_skipped(self, entry: RosterEntry, result: ProbeResult) -> None:
        level = logging.DEBUG if self._has_warned else logging.WARNING
        log.log(
            level, "Check %s could not be probed and keeps its status: %s", entry.key, result.output
        )
        self._has_warned = True


def _is_ignorable_skip(entry: RosterEntry, result: ProbeResult) -> bool:
    """Return True if the node was too busy to probe, and the check has a status that it can keep.

    A new check that is critical takes the skipped probe as its result, whose output tells users
    why the target was not probed.
    """
    needs_explanation = entry.state.status == "critical" and not entry.state.output
    return result.is_busy and not needs_explanation
