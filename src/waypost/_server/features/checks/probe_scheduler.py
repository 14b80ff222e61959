"""Start the probes of this node's checks on time, within a limit on concurrent probes.

If a probe is slow to complete, a second probe starts in parallel, in a cluster from another member.
A failure can therefore be confirmed within the interval plus the timeout (see ``schedule``).

The concurrent probes are limited by two separate pools, called *lanes*. If a critical check's probe
times out, the check moves to the slow lane until its target responds. Unresponsive targets
therefore cannot delay the probes of healthy targets. Each tenant has a share of each lane.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import Final

from waypost._protocol.health_checks import BY_AGENT, NodeName
from waypost._server.features.checks.alias import result_of_alias
from waypost._server.features.checks.assignment import has_agent
from waypost._server.features.checks.members import Members
from waypost._server.features.checks.peer_probes import member_after
from waypost._server.features.checks.probe_result import ProbeResult
from waypost._server.features.checks.prober import Prober
from waypost._server.features.checks.proposals import Proposals
from waypost._server.features.checks.results import ResultJudge
from waypost._server.features.checks.roster import RosterEntry
from waypost._server.features.checks.schedule import needs_second, next_s, second_s
from waypost._server.registry.node import Node
from waypost._server.runtime.scheduler import ACCOUNT
from waypost._server.tenants import FairQueue, SharedLimit
from waypost.errors import WaypostError

log = logging.getLogger("waypost.health_checks")

_NO_AGENT: Final = ProbeResult(
    "critical", "The check was registered through an agent that no longer serves this instance."
)


class _Lane:
    """A limit on concurrent probes, with a queue of waiting checks.

    An ``account`` is the identity that owns a check. Checks without an owner, as in an open
    registry, may use the whole lane.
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
    """Runs the probes of the checks, and passes their results on to a ``ResultJudge``.

    A check's timer calls ``probe_now``, which sets the next timer and starts a task. If the check's
    lane is full, the check waits in the lane's queue until another task is done.
    """

    def __init__(
        self,
        node: Node,
        members: Members,
        prober: Prober,
        *,
        regular_slots: int,
        slow_slots: int,
        random: Random,
        tasks: "set[asyncio.Task[None]]",
        is_held: Callable[[], bool],
    ) -> None:
        """Create the object.

        Args:
            node: The node that runs the checks.
            members: The members that can run probes.
            prober: Performs a single probe.
            regular_slots: The size of the regular lane.
            slow_slots: The size of the lane for checks that time out.
            random: The source of the jitter between probes.
            tasks: The set that holds the running probe tasks, for the owner to cancel them.
            is_held: Returns True while no results may be written.
        """
        self._node = node
        self._members = members
        self._prober = prober
        self._lane = _Lane(regular_slots)
        self._slow_lane = _Lane(slow_slots)
        self._random = random
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()

        self.proposals = Proposals(node, is_held, self.probe_in)
        self._judge = ResultJudge(node, self.proposals, prober.is_shared, self.probe_in)
        self._has_warned = False
        """True once a warning about a skipped probe has been logged.

        Later skipped probes are logged at debug level.
        """
        self.probed = 0
        """The number of probes that have finished."""

    def clear_queues(self) -> None:
        """Forget the checks that are waiting for room in a lane."""
        self._lane.waiting.clear()
        self._slow_lane.waiting.clear()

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
            # The agent probes the target itself. This node only verifies that the agent exists.
            if not has_agent(self._node.catalog, entry.key, check):
                self._judge.take(entry, _NO_AGENT, is_sure=True)
            return
        if check.kind == "alias":
            # No result is accepted during a pending write, so evaluate again after that write.
            entry.is_late = entry.is_proposing
            self._judge.take(entry, result_of_alias(self._node.catalog, entry.state), is_sure=True)
            return

        self._begin_or_queue(entry)

    def _begin_or_queue(self, entry: RosterEntry) -> None:
        times_out = entry.is_slow and entry.state.status == "critical"
        lane = self._slow_lane if times_out else self._lane
        entry.account = self._node.catalog.owners.owner_of_check(entry.key)
        if lane.has_room(entry.account):
            self._begin_first(entry, lane)
        else:
            entry.is_waiting = True
            lane.waiting.push(entry.account, entry)

    def _begin_first(self, entry: RosterEntry, lane: _Lane) -> None:
        """Start a probe in a lane that has room, and schedule a second probe if one is needed."""
        entry.is_waiting = False
        if not entry.is_mine:
            return

        entry.began_s = self._loop.time()
        if needs_second(entry.state, entry.streak, is_shared=self._prober.is_shared(entry)):
            delay_s = second_s(entry.state.check)
            entry.second_timer = self._loop.call_later(delay_s, self._begin_second, entry, lane)
        self._start_task(entry, lane, entry.prober)

    def _begin_second(self, entry: RosterEntry, lane: _Lane) -> None:
        """Start a second probe while the first is running, if the concurrency limit allows."""
        entry.second_timer = None
        if lane.has_room(entry.account):
            self._start_task(entry, lane, member_after(entry.prober, self._members.living))

    def _start_task(self, entry: RosterEntry, lane: _Lane, member: NodeName) -> None:
        lane.count(entry.account, 1)
        task = self._loop.create_task(self._run(entry, member))
        entry.probes.add(task)
        self._tasks.add(task)
        task.add_done_callback(partial(self._on_task_done, entry, entry.account, lane))

    def _on_task_done(
        self, entry: RosterEntry, account: str, lane: _Lane, task: "asyncio.Task[None]"
    ) -> None:
        """Release a finished probe's slot, and start the probes that were waiting."""
        entry.probes.discard(task)
        self._tasks.discard(task)
        lane.count(account, -1)

        while lane.free:
            waiting = lane.waiting.pop(lane.shares)
            if waiting is None:
                break
            self._begin_first(waiting, lane)

        if entry.is_late:
            self.probe_now(entry)

    async def _run(self, entry: RosterEntry, member: NodeName) -> None:
        """Run one probe from ``member``, and process its result."""
        ACCOUNT.set(entry.account)
        check = entry.state.check
        preferred = self._members.preferred_for(entry, self._members.all)
        # This node is a stand-in if the check belongs on another node, which is unavailable.
        is_stand_in = preferred not in ("", self._node.name)
        result = await self._prober.probe(entry, member, preferred)

        self.probed += 1
        entry.is_slow = result.is_slow
        if entry.second_timer is not None:  # The scheduled second probe is not needed.
            entry.second_timer.cancel()
            entry.second_timer = None

        if result.status == "critical" and entry.state.status != "critical":
            # This node may have just lost its network, which it takes seconds to notice. A write
            # would wait in a queue and be committed after the outage, so wait for the quorum here.
            with suppress(WaypostError):
                await self._node.barrier()

        # From here on, ``entry.probes`` has only the check's other probes.
        task = asyncio.current_task()
        assert task is not None
        entry.probes.discard(task)

        # The target may accept connections only from its own machine, so this proves no failure.
        if is_stand_in and (result.is_refused or result.is_forbidden):
            return
        # A probe that was skipped because the node is busy reveals nothing about the target.
        has_settled_status = bool(entry.state.output) and not entry.grace_ends_s
        if result.is_busy and has_settled_status:
            self._log_skipped(entry, result)
            return

        # The check may have moved to another node or been redefined during the probe.
        if entry.is_mine and entry.state.check is check:
            if result.status == entry.state.status:
                entry.cancel_probes()  # There is nothing left to confirm.
            self._judge.take(entry, result, is_sure=False)

    def _log_skipped(self, entry: RosterEntry, result: ProbeResult) -> None:
        level = logging.DEBUG if self._has_warned else logging.WARNING
        log.log(
            level, "Check %s could not be probed and keeps its status: %s", entry.key, result.output
        )
        self._has_warned = True
