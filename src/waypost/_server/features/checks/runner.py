"""Start and stop the health checks that are assigned to this node.

The runner scans the catalog for changed checks, and hands each of its own to these helpers:

- ``ProbeScheduler`` probes the target periodically, and reports changes of the status.
- ``AliasChecks`` reevaluates a check that mirrors the health of another instance.
- ``TtlChecks`` expires a check that its client does not renew in time.
- ``Reaper`` deregisters an instance whose check stays critical.

A node that has lost contact with the quorum keeps probing but writes no results. When it regains
the quorum, it discards the failures that it has counted and the probes that are still running.
Clients may have been unable to report TTL checks during the outage, so all TTLs restart as well.
"""

import asyncio
import time
from collections.abc import Iterator, Mapping, Sequence
from random import Random
from typing import Final

import msgspec

from waypost._base.protocol.health_checks import CheckKey, CheckState
from waypost._base.protocol.problems import NodeProblem
from waypost._client.probes.pacer import ProbePacer
from waypost._client.probes.probe import Probes
from waypost._server.catalog.state import Applied
from waypost._server.features.checks.alias_checks import AliasChecks
from waypost._server.features.checks.assignment import Members, member_for
from waypost._server.features.checks.deadlines import Reaper, TtlChecks
from waypost._server.features.checks.probe_scheduler import ProbeScheduler
from waypost._server.features.checks.prober import PeerProbes, Prober
from waypost._server.features.checks.roster import Roster, RosterEntry
from waypost._server.registry.node import Node
from waypost._server.registry.peers import Channel, PeerChannels
from waypost._server.runtime.tasks import cancel_all
from waypost.errors import Unavailable
from waypost.model import Revision

SCAN_S_MIN: Final = 0.002  # The delay before a scan for changed checks, which batches the changes.
# The pause between scans, as a multiple of the time that the last scan took. Scanning then uses at
# most about 5% of the CPU time.
SCAN_SHARE: Final = 20

# The maximum number of concurrent probes. Each needs a socket, so a low open-file limit reduces it.
SLOTS: Final = 2_048

# The maximum number of concurrent probes of the checks that time out, which are less urgent.
SLOW_SLOTS: Final = 512

# The maximum number of newly assigned checks to start per second. The limit prevents a burst of
# connections when many checks are assigned together.
STARTS_PER_S: Final = 1_000

# The RPC that forwards a TTL renewal to the node that runs the check. Its body is the check key.
RENEW_TTL: Final = "renew a TTL check"

_decode_key = msgspec.msgpack.Decoder(tuple[str, str, str, str]).decode
_encode = msgspec.msgpack.Encoder().encode


class CheckRunner:
    def __init__(
        self,
        node: Node,
        probes: Probes,
        *,
        slots: tuple[int, int] = (SLOTS, SLOW_SLOTS),
        files: int = 1 << 20,
    ) -> None:
        """Create the runner.

        ``files`` is the open-file limit of the process.

        ``slots`` has the two limits on concurrent probes: the regular one, and the one for checks
        that time out.
        """
        self._node = node
        self._loop = asyncio.get_running_loop()
        self._random = Random()  # This generator is only used for jitter.
        self._members = Members(node)
        self._pacer = ProbePacer()
        peer_probes = PeerProbes(node, probes, self._pacer, files)
        self._prober = Prober(node, self._members, probes, peer_probes)

        self._roster = Roster()
        self._scan_timer: asyncio.TimerHandle | None = None
        self._scan_duration_s = 0.0
        # Whether the node had lost contact with the quorum at the latest tick.
        self._is_cut_off = False
        # The running probes, even those of removed checks, and the task of the alias checks.
        self._tasks: set[asyncio.Task[None]] = set()

        regular_slots, slow_slots = slots
        sockets_max = files // 8
        self._scheduler = ProbeScheduler(
            node,
            self._members,
            self._prober,
            self._pacer,
            regular_slots=max(1, min(regular_slots, sockets_max)),
            slow_slots=max(1, min(slow_slots, sockets_max)),
            random=self._random,
            tasks=self._tasks,
            is_held=lambda: self._is_cut_off,
        )
        self._results = self._scheduler.results
        self._aliases = AliasChecks(node, self._scheduler.probe_now, self._tasks)
        self._ttls = TtlChecks(node, self._results)
        self._reaper = Reaper(node, self._results, self._members.is_any_missing)

        self.mine = 0  # The number of checks that are assigned to this node.
        self._renewals: Channel

    def attach(self, peers: PeerChannels) -> None:
        """Report problems, and serve the other members, whose requests may precede ``start``."""
        self._node.problems.add(self._problems)
        self._prober.peer_probes.attach(peers)
        self._renewals = peers.channel(RENEW_TTL, self._on_renewal)

    def start(self) -> None:
        """Start running health checks. Without checks, the runner uses almost no CPU time."""
        self._node.observers.on_applied.append(self._on_applied)
        self._node.observers.on_checks_changed.append(self._on_checks_changed)
        self._node.observers.on_restored.append(self._mark_all)
        self._mark_all()
        self._scan(is_first=True)
        for entry in self._roster.entries.values():
            self._reaper.restart(entry, after_outage=True)
        self._on_tick()
        self._node.on_tick.append(self._on_tick)

    async def stop(self) -> None:
        """Cancel all timers and probes. This has no effect if the runner is not running."""
        observers = self._node.observers
        if self._on_applied in observers.on_applied:
            observers.on_applied.remove(self._on_applied)
            observers.on_checks_changed.remove(self._on_checks_changed)
            observers.on_restored.remove(self._mark_all)
            self._node.on_tick.remove(self._on_tick)

        if self._scan_timer is not None:
            self._scan_timer.cancel()
        for entry in self._roster.entries.values():
            self._stop_check(entry)
        self._scheduler.clear_queues()
        await cancel_all(self._tasks)

    def _problems(self) -> Iterator[NodeProblem]:
        if self._pacer.is_behind:
            message = (
                f"This node cannot run its {self.mine:,} health checks on time, so it notices "
                "failures late. Use longer intervals, or add members."
            )
            yield NodeProblem("ChecksBehind", "warning", message)

    # Check assignment

    def _on_applied(self, _: Revision, applied: Applied) -> None:
        checks = applied.checks
        if checks.changed:
            self._roster.changed.update(checks.changed)
        if checks.reported:
            self._restart_reported(checks.reported)
        self._aliases.update(applied.changed)

    def _mark_all(self) -> None:
        self._roster.mark_all(self._node.catalog.checks)

    def _on_checks_changed(self, revision: int, services: Sequence[str]) -> None:  # noqa: ARG002
        self._aliases.update(services)
        if self._scan_timer is None:
            delay_s = max(SCAN_S_MIN, SCAN_SHARE * self._scan_duration_s)
            self._scan_timer = self._loop.call_later(delay_s, self._scan)

    def _on_tick(self) -> None:
        if self._members.refresh():
            for entry in self._roster.entries.values():
                self._assign(entry)

        has_regained_quorum = self._is_cut_off and not self._node.is_cut_off
        if has_regained_quorum:
            for entry in self._roster.entries.values():
                self._reaper.restart(entry, after_outage=True)
                self._ttls.restart(entry)
                entry.cancel_probes()
                entry.streak = 0
        self._is_cut_off = self._node.is_cut_off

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
            entry.grace_ends_s = 0.0 if is_first else self._loop.time() + interval_s
            self._assign(entry)
        for entry in changes.updated:
            if entry.is_mine:
                self._reaper.arm(entry)

        self._scan_duration_s = time.perf_counter() - began_s

    def _assign(self, entry: RosterEntry) -> None:
        """Find the node that should run a check, and start or stop the check here accordingly."""
        # A check of a loopback address prefers the member on its machine. If the check belongs to
        # that machine itself, it stays there even while the member is down, because it has no
        # instance whose address another member could probe.
        _, _, checked_node, _ = entry.key
        candidates = self._members.all if checked_node else self._members.living
        preferred = self._members.preferred_for(entry.key, entry.state.check, candidates)
        # A check that is tied to no member, as one of a remote address is, goes to any living one.
        member = preferred or member_for(entry.seed, self._members.living)
        is_mine = member == self._node.name

        if is_mine and not entry.is_mine:
            self._start_check(entry)
        elif entry.is_mine and not is_mine:
            self._stop_check(entry)

    def _start_check(self, entry: RosterEntry) -> None:
        entry.is_mine = True
        self.mine += 1
        entry.streak = 0
        entry.probing_member = self._node.name

        check = entry.state.check
        if check.kind == "ttl":
            self._ttls.start(entry)
        elif check.kind != "manual":
            if check.kind == "alias":
                self._aliases.add(entry)
            # Delay the first probe at random. The more checks there are, the wider the range.
            spread_s = min(check.interval_ms / 1000, 0.1 + self.mine / STARTS_PER_S)
            self._scheduler.probe_in(entry, self._random.random() * spread_s)

        # This node does not know how long the check's previous node has waited to deregister the
        # instance, so the wait begins again.
        self._reaper.restart(entry)
        self._reaper.arm(entry)

    def _stop_check(self, entry: RosterEntry) -> None:
        self._aliases.discard(entry)
        if entry.is_mine:
            self.mine -= 1
        entry.is_mine = False

        for timer in (entry.timer, entry.confirmation_timer, entry.reap_timer):
            if timer is not None:
                timer.cancel()
        entry.timer = None
        entry.confirmation_timer = None
        entry.reap_timer = None
        entry.cancel_probes()

    # Reports and renewals

    def _restart_reported(self, keys: Mapping[CheckKey, bool]) -> None:
        """Restart the TTL or the grace period of the checks that a log entry has just updated.

        ``keys`` maps each check to True if the check was registered again, or to False if only a
        status was reported.
        """
        for key, is_registered_again in keys.items():
            entry = self._roster.entries.get(key)
            if entry is None or not entry.is_mine:
                continue

            check = entry.state.check
            if check.kind == "ttl":
                self._ttls.restart(entry)
            elif is_registered_again and check.kind != "manual":
                # Read the state from the catalog, because ``entry.state`` may be stale.
                state = self._results.state_of(entry)
                if state is not None and state.status == "critical":
                    # The check was registered again, so the service has probably restarted and may
                    # not be listening yet. Start a new grace period for the check.
                    entry.grace_ends_s = self._loop.time() + check.interval_ms / 1000
                    self._scheduler.probe_in(entry, 0)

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

        member = member_for(entry.seed, self._members.living)
        try:
            return bool(await self._renewals.call(member, _encode(key)))
        except Unavailable:
            return False

    async def _on_renewal(self, body: bytes) -> bytes:
        """Renew a TTL check for another node. An empty response means that it was not renewed."""
        return b"\x01" if self._renew_own_ttl(_decode_key(body)) else b""

    def _renew_own_ttl(self, key: CheckKey) -> bool:
        entry = self._roster.entries.get(key)
        return entry is not None and entry.is_mine and self._ttls.renew(entry)
