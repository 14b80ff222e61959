"""Run the health checks that are assigned to this node, and report status changes.

Every node tracks all checks but runs only some of them (see ``assignment``). A result is written to
the log only when enough consecutive results change the check's status (see ``schedule``). Results
that confirm the current status, including repeated TTL reports, cause no log writes.

If a probe's result differs from the current status, the probe is repeated after a short delay. If a
probe is slow to complete, a second probe starts in parallel. A failure therefore requires two
failed probes, but is still detected within the interval plus the timeout. A new target has a grace
period of one interval. In a cluster, another member runs the second probe (see ``peer_probes``).

If a probe cannot connect and a lost route may be the reason, its result is marked as *silent*.
``catalog.eviction`` decides what that means for the instance, and ``catalog.timeouts`` does so for
other timeouts. A critical check is written again when the cause of its failure changes.

A check that was registered through an agent is probed by that agent. Its node only verifies that
the agent exists, and deregisters the instance if the check stays critical.

A node that has lost contact with the quorum keeps probing but writes no results. When it regains
the quorum, it discards the failures that it has counted and the probes that are still running.
Clients may have been unable to report TTL checks during the outage, so all TTLs restart as well.

The number of concurrent probes is limited by two separate pools, called lanes. If a critical
check's probe times out, the check moves to the second lane until its target responds. Unresponsive
targets therefore cannot delay the probes of healthy targets. Each tenant has a share of each lane.

Each check has a ``RosterEntry`` with its timers and probes. Its ``streak`` counts the consecutive
results that differ from the check's status, and is negative for worse results.
"""

import asyncio
import logging
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import Final

import msgspec

from waypost._protocol.health_checks import (
    BY_AGENT,
    DIALLED_KINDS,
    Check,
    CheckKey,
    CheckState,
    NodeName,
    alias_target,
)
from waypost._server.catalog.checks import confirmed_by
from waypost._server.catalog.leases import has_silent_session
from waypost._server.catalog.state import Applied
from waypost._server.features.checks.alias import result_of_alias
from waypost._server.features.checks.assignment import (
    at_host,
    from_outside,
    has_agent,
    is_remote,
    machine_host,
    owner_of,
    required_node,
)
from waypost._server.features.checks.peer_probes import PeerProbes, member_after
from waypost._server.features.checks.probe import Probes
from waypost._server.features.checks.probe_result import ProbeResult
from waypost._server.features.checks.proposals import Proposals
from waypost._server.features.checks.reaping import Reaper
from waypost._server.features.checks.roster import Roster, RosterEntry
from waypost._server.features.checks.schedule import (
    RECHECKS_LAST_MS,
    appears_in_s,
    is_other_failure,
    judge,
    needs_second,
    next_s,
    recheck_s,
    second_s,
)
from waypost._server.features.checks.ttl_checks import TtlChecks
from waypost._server.indexes import discard_from
from waypost._server.registry.node import Node
from waypost._server.registry.peer_interfaces import PeerChannels
from waypost._server.runtime.chunking import cooperatively
from waypost._server.runtime.scheduler import ACCOUNT
from waypost._server.runtime.tasks import cancel_all
from waypost._server.tenants import FairQueue, SharedLimit
from waypost.errors import Unavailable, WaypostError
from waypost.model import Revision, ServiceName

log = logging.getLogger("waypost.health_checks")

SCAN_S_MIN: Final = 0.002
"""The minimum delay before scanning for changed checks. The delay batches changes into one scan."""
SCAN_SHARE: Final = 20
"""The pause between scans, as a multiple of the time that the last scan took.

With this value, scanning uses at most about 5% of the CPU time.
"""
CONTACT_TIMEOUT_NS: Final = 2_000_000_000
"""How long a member may be unreachable before its health checks move to other members.

The timeout spans many heartbeats, so a brief network delay does not cause a reassignment.
"""
SLOTS: Final = 2_048
"""The maximum number of concurrent probes. Each needs a socket, so few open files reduce it."""
SLOW_SLOTS: Final = 512
"""The maximum number of concurrent probes of the checks that time out, which are less urgent."""
STARTS_PER_S: Final = 1_000
"""The maximum number of newly assigned checks to start per second.

The limit prevents a burst of connections when many checks are assigned together.
"""
RENEW_TTL: Final = "renew a TTL check"
"""The name of the RPC that forwards a TTL renewal to the node that runs the check.

The request body is the check key.
"""

_NO_AGENT: Final = ProbeResult(
    "critical", "The check was registered through an agent that no longer serves this instance."
)

_decode_key = msgspec.msgpack.Decoder(tuple[str, str, str, str]).decode
_encode = msgspec.msgpack.Encoder().encode


class _Lane:
    """A limit on concurrent probes, with a queue of waiting checks.

    Checks without an owner, as in an open registry, may use the whole lane.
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


class CheckRunner:
    """Runs the health checks that are assigned to this node."""

    def __init__(
        self,
        node: Node,
        peers: PeerChannels,
        probes: Probes,
        *,
        slots: tuple[int, int] = (SLOTS, SLOW_SLOTS),
        files: int = 1 << 20,
    ) -> None:
        """Set up the runner. ``files`` is the open-file limit of the process.

        ``slots`` has the sizes of the regular lane and of the lane for checks that time out.
        """
        self._node = node
        self._probes = probes
        self._peer_probes = PeerProbes(node, peers, probes, files)
        self._renewals = peers.channel(RENEW_TTL, self._on_renewal)
        self._random = Random()  # This generator is only used for jitter.
        self._loop = asyncio.get_running_loop()

        self._roster = Roster()
        self._aliases: dict[ServiceName, dict[RosterEntry, None]] = {}
        """The alias checks that this node runs, by target service."""
        self._changed_targets: dict[ServiceName, None] = {}
        """The services whose alias checks are waiting to be reevaluated."""
        self._mirroring: asyncio.Task[None] | None = None
        """The task that reevaluates those alias checks."""

        self._members: tuple[NodeName, ...] = (node.name,)
        self._living: tuple[NodeName, ...] = (node.name,)
        """The members that share the checks now. ``_members`` also has the unreachable ones."""
        regular_slots, slow_slots = slots
        sockets_max = files // 8
        self._lane = _Lane(max(1, min(regular_slots, sockets_max)))
        self._slow_lane = _Lane(max(1, min(slow_slots, sockets_max)))
        # This set holds all running probe tasks, including the tasks of removed checks.
        self._tasks: set[asyncio.Task[None]] = set()

        self._scan_timer: asyncio.TimerHandle | None = None
        self._scan_duration_s = 0.0
        self._is_cut_off = False
        self._proposals = Proposals(node, lambda: self._is_cut_off, self._probe_in)
        self._ttls = TtlChecks(node, self._proposals)
        self._reaper = Reaper(node, self._proposals, lambda: self._living != self._members)

        self._has_warned = False
        """True once a warning about a skipped probe has been logged.

        Later skipped probes are logged at debug level.
        """
        self.probed = 0
        """The number of probes that have finished."""
        self.mine = 0
        """The number of checks that are assigned to this node."""

    def start(self) -> None:
        """Start running health checks. Without checks, the runner uses almost no CPU time."""
        self._node.observers.on_applied.append(self._applied)
        self._node.observers.check_events.listeners.append(self._changed)
        self._scan(is_first=True)
        for entry in self._roster.entries.values():
            self._reaper.restart(entry, after_outage=True)
        self._on_tick()
        self._node.on_tick.append(self._on_tick)

    async def stop(self) -> None:
        """Cancel all timers and probes. This has no effect if the runner is not running."""
        observers = self._node.observers
        if self._applied in observers.on_applied:
            observers.on_applied.remove(self._applied)
            observers.check_events.listeners.remove(self._changed)
            self._node.on_tick.remove(self._on_tick)

        if self._scan_timer is not None:
            self._scan_timer.cancel()
        for entry in self._roster.entries.values():
            self._stop_check(entry)
        self._lane.waiting.clear()
        self._slow_lane.waiting.clear()
        await cancel_all(self._tasks)

    # Check assignment

    def _applied(self, index: Revision, applied: Applied) -> None:
        self._reported(self._node.catalog.checks.reported_at(index))
        self._update_aliases(applied.changed)

    def _changed(self, revision: int, services: Sequence[str]) -> None:  # noqa: ARG002
        self._update_aliases(services)
        if self._scan_timer is None:
            delay_s = max(SCAN_S_MIN, SCAN_SHARE * self._scan_duration_s)
            self._scan_timer = self._loop.call_later(delay_s, self._scan)

    def _on_tick(self) -> None:
        living = self._live_members()
        if living != self._living:
            self._living = living
            for entry in self._roster.entries.values():
                self._assign(entry)

        if self._is_cut_off and not self._node.is_cut_off:
            for entry in self._roster.entries.values():
                self._reaper.restart(entry, after_outage=True)
                self._ttls.restart(entry)
                entry.cancel_probes()
                entry.streak = 0
        self._is_cut_off = self._node.is_cut_off

    def _live_members(self) -> tuple[str, ...]:
        """Update ``_members``, and return those that share the checks.

        A member that can still write to an external log keeps its checks even without a link to
        this node. Otherwise both would run them, and expire the TTLs that the other one renews.
        """
        node = self._node
        status = self._node.engine.status
        now = node.clock()
        self._members = status.members
        return tuple(
            name
            for name in status.members
            if name == node.name
            or name in status.running
            or now - node.peers.last_contact_ns(name) < CONTACT_TIMEOUT_NS
        )

    def _scan(self, *, is_first: bool = False) -> None:
        """Apply the catalog's changes to the roster. The first scan grants no grace period."""
        self._scan_timer = None
        began_s = time.perf_counter()
        changes = self._roster.scan(self._node.catalog.checks)

        for entry in changes.removed:
            self._stop_check(entry)
        for entry in changes.redefined:
            self._stop_check(entry)
            interval_s = entry.state.check.interval_ms / 1000
            entry.appears_by_s = 0.0 if is_first else self._loop.time() + interval_s
            self._assign(entry)
        for entry in changes.updated:
            if entry.is_mine:
                self._reaper.arm(entry)

        self._scan_duration_s = time.perf_counter() - began_s

    def _assign(self, entry: RosterEntry) -> None:
        """Find the node that should run a check, and start or stop the check here accordingly."""
        # Other nodes cannot take over a node-level check, because it has no address that they could
        # probe. Leave such a check assigned to its node, even while that node is down.
        _, _, checked_node, _ = entry.key
        nodes = self._members if checked_node else self._living
        owner = self._best_node(entry, nodes) or owner_of(entry.seed, self._living)
        is_mine = owner == self._node.name

        if is_mine and not entry.is_mine:
            self._start_check(entry)
        elif entry.is_mine and not is_mine:
            self._stop_check(entry)

    def _start_check(self, entry: RosterEntry) -> None:
        entry.is_mine = True
        self.mine += 1
        entry.streak = 0
        entry.prober = self._node.name

        check = entry.state.check
        if check.kind == "ttl":
            self._ttls.start(entry)
        elif check.kind != "manual":
            if check.kind == "alias":
                entry.follows, _ = alias_target(check)
                self._aliases.setdefault(entry.follows, {})[entry] = None
            spread_s = min(check.interval_ms / 1000, 0.1 + self.mine / STARTS_PER_S)
            self._probe_in(entry, self._random.random() * spread_s)

        self._reaper.restart(entry)  # This node does not know how much time has counted.
        self._reaper.arm(entry)

    def _best_node(self, entry: RosterEntry, nodes: Sequence[NodeName]) -> NodeName:
        """Return the node that must run the check, or "" if any of ``nodes`` may run it."""
        check = entry.state.check
        machine = required_node(self._node.catalog, entry.key, check)
        return machine if check.runs_on or machine in nodes else ""

    def _stop_check(self, entry: RosterEntry) -> None:
        discard_from(self._aliases, entry.follows, entry)
        entry.follows = ""
        if entry.is_mine:
            self.mine -= 1
        entry.is_mine = False
        for timer in (entry.timer, entry.second, entry.reap):
            if timer is not None:
                timer.cancel()
        entry.timer = entry.second = entry.reap = None
        entry.cancel_probes()

    # Probing

    def _may_be_cut_off(self, entry: RosterEntry, check: Check, result: ProbeResult) -> bool:
        """Return True if a lost route is a likely reason why a probe got no connection.

        Loopback has no route to lose. A refusal is more often a crash than a firewall, so it is
        doubted only for an instance with a session, which would end if the provider had crashed.
        The doubt ends if the session is still heard a lease later.
        """
        if not is_remote(check):
            return False
        if not result.is_refused:
            return True

        catalog = self._node.catalog
        state = entry.state
        record = catalog.find(state.service, state.id)
        if record is None or (session := catalog.sessions.find(record.session)) is None:
            return False

        silent_ms = self._node.writes.cluster_ms(self._node.clock()) - state.since_ms
        return not state.is_silent or silent_ms < session.ttl_ms or has_silent_session(record)

    def _probe_in(self, entry: RosterEntry, delay_s: float) -> None:
        """Schedule a check's next probe, in place of the one that was scheduled."""
        if entry.timer is not None:
            entry.timer.cancel()
        entry.timer = self._loop.call_later(delay_s, self._probe_now, entry)

    def _probe_now(self, entry: RosterEntry) -> None:
        """Start or queue a probe. If one is pending, ``is_late`` makes another follow it."""
        if not entry.is_mine:
            return
        if entry.probes or entry.is_waiting:  # Don't overlap with the previous probe.
            entry.is_late = True
            return

        entry.is_late = False
        check = entry.state.check
        # Schedule the next probe within the interval, with jitter to spread the checks out.
        self._probe_in(entry, next_s(check, self._random.random()))

        if check.registered_from.startswith(BY_AGENT):
            if not has_agent(self._node.catalog, entry.key, check):
                self._take_result(entry, _NO_AGENT, is_sure=True)
            return
        if check.kind == "alias":
            entry.is_late = entry.is_proposing
            self._take_result(entry, result_of_alias(self._node.catalog, entry.state), is_sure=True)
            return

        times_out = entry.is_slow and entry.state.status == "critical"
        lane = self._slow_lane if times_out else self._lane
        entry.account = self._node.catalog.owners.owner_of_check(entry.key)
        if lane.has_room(entry.account):
            self._begin(entry, lane)
        else:
            entry.is_waiting = True
            lane.waiting.push(entry.account, entry)

    def _begin(self, entry: RosterEntry, lane: _Lane) -> None:
        """Start a probe in a lane that has room, and schedule a second probe if one is needed."""
        entry.is_waiting = False
        if not entry.is_mine:
            return

        entry.began_s = self._loop.time()
        if needs_second(entry.state, entry.streak, is_shared=self._is_shared(entry)):
            delay_s = second_s(entry.state.check)
            entry.second = self._loop.call_later(delay_s, self._begin_second, entry, lane)
        self._probe(entry, lane, entry.prober)

    def _is_shared(self, entry: RosterEntry) -> bool:
        """Return True if another member can confirm that the check's target is unreachable."""
        return len(self._living) > 1 and self._peer_probes.can_request(entry.state.check)

    def _begin_second(self, entry: RosterEntry, lane: _Lane) -> None:
        """Start a second probe while the first is running, if the concurrency limit allows."""
        entry.second = None
        if lane.has_room(entry.account):
            self._probe(entry, lane, member_after(entry.prober, self._living))

    def _probe(self, entry: RosterEntry, lane: _Lane, member: NodeName) -> None:
        lane.count(entry.account, 1)
        task = self._loop.create_task(self._run(entry, member))
        entry.probes.add(task)
        self._tasks.add(task)
        task.add_done_callback(partial(self._ended, entry, entry.account, lane))

    def _ended(
        self, entry: RosterEntry, account: str, lane: _Lane, task: "asyncio.Task[None]"
    ) -> None:
        """Release a finished probe's slot, and start the probes that were waiting."""
        entry.probes.discard(task)
        self._tasks.discard(task)
        lane.count(account, -1)
        while lane.free and (waiting := lane.waiting.pop(lane.shares)) is not None:
            self._begin(waiting, lane)
        if entry.is_late:
            self._probe_now(entry)

    async def _probe_from(self, member: NodeName, entry: RosterEntry, check: Check) -> ProbeResult:
        """Probe from ``member`` if possible, and choose the member for the next probe."""
        result = None
        if member != self._node.name and member in self._living:
            result = await self._peer_probes.request(member, entry.key, entry.state.check)

        if result is None:
            # Record the fallback now, so that an overlapping probe does not run here as well.
            member = entry.prober = self._node.name
            result = await self._probes.probe(check)
        entry.prober = member_after(member, self._living) if result.status == "critical" else member
        return result

    async def _run(self, entry: RosterEntry, member: NodeName) -> None:
        """Run one probe from ``member``, and process its result.

        This node is a *stand-in* if the check belongs on another node, which is unavailable.
        """
        ACCOUNT.set(entry.account)
        check = entry.state.check
        best = self._best_node(entry, self._members)
        is_stand_in = best not in ("", self._node.name)
        requested = self._as_seen_from_here(entry, best)

        try:
            result = await self._probe_from(member, entry, requested)
        except Exception as error:
            log.exception("The probe for check %s failed unexpectedly.", entry.key)
            result = ProbeResult("critical", f"The probe failed: {error}")
        if result.is_silent and not self._may_be_cut_off(entry, requested, result):
            result = msgspec.structs.replace(result, is_silent=False)

        self.probed += 1
        entry.is_slow = result.is_slow
        if entry.second is not None:  # Cancel the scheduled second probe, which is not needed.
            entry.second.cancel()
            entry.second = None

        if result.status == "critical" and entry.state.status != "critical":
            # This node may have just lost its network, which it takes seconds to notice. A write
            # would wait in a queue and be committed after the outage, so wait for the quorum here.
            with suppress(WaypostError):
                await self._node.barrier()

        task = asyncio.current_task()
        assert task is not None
        entry.probes.discard(task)

        # The target may accept connections only from its own machine, so this proves no failure.
        if is_stand_in and (result.is_refused or result.is_forbidden):
            return
        # A probe that was skipped because the node is busy reveals nothing about the target.
        if result.is_busy and entry.state.output and not entry.appears_by_s:
            self._keep_status(entry, result)
            return

        if entry.is_mine and entry.state.check is check:
            if result.status == entry.state.status:
                entry.cancel_probes()
            self._take_result(entry, result, is_sure=False)

    def _as_seen_from_here(self, entry: RosterEntry, best: NodeName) -> Check:
        """Return the check to probe, in which a loopback address names the intended machine."""
        check = entry.state.check
        catalog = self._node.catalog
        if best == self._node.name:
            return check
        if best:  # This node stands in for the one on the target's machine.
            return from_outside(catalog, entry.key, check)

        host = machine_host(catalog, entry.key, check)
        if not host:
            return check
        is_here = host == self._node.settings.public_host or self._probes.is_this_machine(host)
        return check if is_here else at_host(check, host)

    def _keep_status(self, entry: RosterEntry, result: ProbeResult) -> None:
        level = logging.DEBUG if self._has_warned else logging.WARNING
        log.log(
            level, "Check %s could not be probed and keeps its status: %s", entry.key, result.output
        )
        self._has_warned = True

    def _take_result(self, entry: RosterEntry, result: ProbeResult, *, is_sure: bool) -> None:
        """Report a result, or schedule another probe to confirm it.

        ``is_sure`` is True for a result that comes from the catalog, and not from a probe. Such a
        result needs no confirmation and gets no grace period.
        """
        state = self._proposals.state_of(entry)
        if state is None or entry.is_proposing:
            return

        check = state.check
        # A check's first result is reported at once, without waiting for a streak.
        is_first = not state.output or entry.appears_by_s > 0
        if result.status != "critical" and confirmed_by(self._node.catalog, state):
            is_first = True

        grace_left_s = entry.appears_by_s - self._loop.time()
        if grace_left_s > 0 and result.status == "critical" and not is_sure:
            # The status stays critical, but store the probe's output so that users can see why the
            # check is failing.
            if not state.output and state.status == "critical":
                self._proposals.report(entry, result)
            self._probe_in(entry, appears_in_s(check, grace_left_s))
            return

        entry.appears_by_s = 0.0
        must_change, entry.streak = judge(check, state.status, result.status, entry.streak)
        is_first_failure = entry.streak == -1
        if result.is_unreachable and is_first_failure and self._is_shared(entry):
            # Only one member has failed to reach the target so far. Wait for another to confirm it.
            is_first = False
            must_change = False
        if _has_new_cause(state, result):
            must_change = True

        if result.status == "critical" and not result.is_slow and self._keeps_service_down(entry):
            self._probe_in(entry, recheck_s(check))

        if is_first or must_change or (is_sure and result.status != state.status):
            self._proposals.report(entry, result)
        elif abs(entry.streak) == 1 and check.kind != "alias" and not entry.probes:
            # The result differs from the current status. Probe again soon to confirm the result,
            # instead of waiting for a full interval.
            since_s = self._loop.time() - entry.began_s
            self._probe_in(entry, max(0.0, second_s(check) - since_s))

    def _keeps_service_down(self, entry: RosterEntry) -> bool:
        """Return True if a failing check belongs to the only instance, and the failure is new."""
        node = self._node
        state = entry.state
        service, _, _, _ = entry.key
        is_alone = len(node.catalog.services.by_name.get(service, ())) == 1
        age_ms = node.writes.cluster_ms(node.clock()) - state.since_ms
        if state.status == "critical":
            is_new = age_ms < RECHECKS_LAST_MS
        else:  # Earlier probes would shorten the outage that ``down_after`` tolerates.
            is_new = -entry.streak >= state.check.down_after
        return is_alone and is_new and state.check.kind in DIALLED_KINDS

    def _update_aliases(self, services: Iterable[ServiceName]) -> None:
        """Reevaluate the alias checks that target these services."""
        if not self._aliases:
            return
        self._changed_targets |= {name: None for name in services if name in self._aliases}
        if self._changed_targets and (self._mirroring is None or self._mirroring.done()):
            self._mirroring = self._loop.create_task(self._mirror())
            self._node.problems.watch(self._mirroring, "mirroring of checks")
            self._tasks.add(self._mirroring)
            self._mirroring.add_done_callback(self._tasks.discard)

    async def _mirror(self) -> None:
        """Reevaluate alias checks in time slices, because a service can have thousands of them."""
        while self._changed_targets:
            service = next(iter(self._changed_targets))
            del self._changed_targets[service]
            async for entry in cooperatively(list(self._aliases.get(service, ()))):
                if entry.follows:
                    self._probe_now(entry)

    # TTL checks

    def _reported(self, keys: Mapping[CheckKey, bool]) -> None:
        """Handle checks that a log entry has just updated.

        ``keys`` maps each check to True if the check was registered again, or to False if only a
        status was reported.
        """
        for key, is_again in keys.items():
            entry = self._roster.entries.get(key)
            if entry is None or not entry.is_mine:
                continue

            check = entry.state.check
            if check.kind == "ttl":
                self._ttls.restart(entry)
            elif is_again and check.kind != "manual":
                # Read the state from the catalog, because ``entry.state`` may be stale.
                state = self._proposals.state_of(entry)
                if state is not None and state.status == "critical":
                    # The check was registered again, so the service has probably restarted and may
                    # not be listening yet. Start a new grace period for the check.
                    entry.appears_by_s = self._loop.time() + check.interval_ms / 1000
                    self._probe_in(entry, 0)

    async def renew_ttl(self, state: CheckState) -> bool:
        """Renew a TTL check without writing to the log.

        Return False if the node that runs the check is unreachable or rejected the renewal.
        """
        key = (state.service, state.id, state.node, state.check.id)
        if self._renew_own_ttl(key):
            return True

        entry = self._roster.entries.get(key)
        if entry is None:
            return False
        try:
            return bool(await self._renewals.call(owner_of(entry.seed, self._living), _encode(key)))
        except Unavailable:
            return False

    async def _on_renewal(self, body: bytes) -> bytes:
        """Renew a TTL check for another node. An empty response means that it was not renewed."""
        return b"\x01" if self._renew_own_ttl(_decode_key(body)) else b""

    def _renew_own_ttl(self, key: CheckKey) -> bool:
        entry = self._roster.entries.get(key)
        return entry is not None and entry.is_mine and self._ttls.renew(entry)


def _has_new_cause(state: CheckState, result: ProbeResult) -> bool:
    """Return True if a check stays critical, but its stored state no longer says why."""
    if state.status != "critical" or result.status != "critical":
        return False

    if state.has_timed_out:
        has_ended = not result.is_slow
    else:
        has_ended = state.is_silent and not result.is_silent
    has_begun_to_answer = result.is_answered and not state.has_failed
    if has_ended or has_begun_to_answer:
        return True
    return is_other_failure(state.check, state.output, result.output)
