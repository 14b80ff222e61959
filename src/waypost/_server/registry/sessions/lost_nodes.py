"""Report the sessions of unreachable nodes as suspect. This code runs on the leader.

Only the node that holds a session's connection can detect whether the client is alive. If the
leader loses contact with that node, each session first gets a full lease, counted from the last
contact with the node or from the leader's election, whichever is later. A live client reconnects to
another node in that time.

Time during which the leader was stalled is not counted. Neither is the time during which many of
the node's clients are arriving at other nodes, because the rest are probably waiting for their TLS
handshakes. A leader without a quorum cannot commit any expirations.
"""

import heapq
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from waypost._base.protocol.native.commands import Command, Expire
from waypost._server.catalog.tables.sessions import Session
from waypost._server.registry.sessions.leases import BuildReport

# The least time between checks for unreachable nodes, which is short enough for every tick.
LOOK_NS: Final = 125_000_000

# How often the leader reloads the list of an unreachable node's sessions, to which a delayed
# command can still add one. Reloading takes time proportional to the number of sessions, so the
# leader does not do it on every check.
LIST_AGAIN_NS: Final = 5_000_000_000

# The maximum number of sessions of one node that are reported or expired in a single check. The
# limit prevents the expirations from flooding the write queue.
STEPS_AT_ONCE_MAX: Final = 1_000

# The time without contact after which the leader starts checking a node's sessions. It equals the
# shortest possible lease, so no session can expire earlier.
SILENT_NS: Final = 500_000_000

# When this many sessions have left an unreachable node, its leases pause for `MOVING_NS`. Fewer
# clients do not have to wait for each other.
MOVED_MIN: Final = 50

# How long the leases of an unreachable node pause. A client whose handshake has timed out retries
# within this time.
MOVING_NS: Final = 3_000_000_000

# The longest total pause of an unreachable node's leases, enough for the handshakes of a full node.
# Without a limit, a client that ends 10,000 sessions in small groups could keep the dead providers
# of other clients registered for ten minutes.
MIGRATION_NS_MAX: Final = 120_000_000_000


class NodeSessions(NamedTuple):
    """Callbacks that look up each node's sessions and the time of its last message."""

    names: Callable[[], Iterable[str]]
    sessions_of: Callable[[str], Iterable[Session]]
    count_of: Callable[[str], int]
    last_contact_ns: Callable[[str], int]


class _LostSessions:
    """The sessions of an unreachable node, ordered by lease expiration."""

    __slots__ = ("due", "listed_ns")

    def __init__(self, sessions: Iterable[Session], now_ns: int) -> None:
        # A heap of the sessions that have not been checked yet, with the shortest lease first.
        self.due = [(session.ttl_ms, session.id, session.attachment) for session in sessions]
        heapq.heapify(self.due)
        self.listed_ns = now_ns

    def has_due(self, silent_ms: int) -> bool:
        """Return True if a lease has ended after a silence of this length."""
        if not self.due:
            return False
        shortest_ttl_ms, _, _ = self.due[0]
        return shortest_ttl_ms <= silent_ms


class _Migration:
    """Measures the time during which the sessions of an unreachable node move to other nodes.

    Each time that ``MOVED_MIN`` more sessions have left the node, the leases of the remaining
    sessions are paused for ``MOVING_NS``.
    """

    __slots__ = ("_looked_ns", "_paused_until_ns", "expected", "paused_ns")

    def __init__(self, count: int, now_ns: int) -> None:
        # The number of sessions on the node if none had moved since the last pause.
        self.expected = count

        self.paused_ns = 0  # The total time for which the node's leases have been paused.
        self._looked_ns = now_ns
        self._paused_until_ns = now_ns

    def update(self, count: int, now_ns: int) -> None:
        """Update the measurement. ``count`` is the number of sessions that the node still has."""
        newly_paused_ns = max(0, min(now_ns, self._paused_until_ns) - self._looked_ns)
        self.paused_ns = min(self.paused_ns + newly_paused_ns, MIGRATION_NS_MAX)
        self._looked_ns = now_ns

        if self.expected - count >= MOVED_MIN:
            self.expected = count
            self._paused_until_ns = now_ns + MOVING_NS


class LostNodes:
    """Reports the sessions of unreachable nodes while this node is the leader."""

    def __init__(
        self,
        me: str,
        nodes: NodeSessions,
        propose: Callable[[Command], None],
        build_report: BuildReport,
    ) -> None:
        self._me = me
        self._build_report = build_report
        self._nodes = nodes
        self._propose = propose
        self._since_ns = 0  # The time of the last `begin`. No silence counts from before it.
        # Each node's last contact before the latest stall, plus the length of the stalls since.
        self._extended_ns: dict[str, int] = {}
        self._looked_ns = 0
        self._lost: dict[str, _LostSessions] = {}
        self._migrations: dict[str, _Migration] = {}

    def begin(self, now_ns: int) -> None:
        """Restart all timeouts, as if every node had just sent a message."""
        self._since_ns = now_ns
        self._lost.clear()
        self._migrations.clear()

    def stalled(self, for_ns: int, now_ns: int) -> None:
        """Extend all timeouts by the time for which the event loop was blocked."""
        self._extended_ns = {
            name: min(now_ns, self.silent_since_ns(name) + for_ns) for name in self._nodes.names()
        }
        self._lost.clear()

    def silent_since_ns(self, name: str) -> int:
        """Return the time of the last contact with a node, moved later by ``begin`` and stalls."""
        last_contact_ns = self._nodes.last_contact_ns(name)
        return max(last_contact_ns, self._since_ns, self._extended_ns.get(name, 0))

    def tick(self, now_ns: int) -> None:
        """Report each session whose node has been unreachable for a full lease duration."""
        if now_ns - self._looked_ns < LOOK_NS:
            return
        self._looked_ns = now_ns

        for name in list(self._nodes.names()):
            if name == self._me:
                continue

            silent_since_ns = self.silent_since_ns(name)
            if now_ns - silent_since_ns < SILENT_NS:
                self._lost.pop(name, None)
                self._migrations.pop(name, None)
                continue

            count = self._nodes.count_of(name)
            migration = self._migrations.setdefault(name, _Migration(count, now_ns))
            migration.update(count, now_ns)
            self._report_due(name, silent_since_ns + migration.paused_ns, now_ns)

    def _report_due(self, name: str, silent_since_ns: int, now_ns: int) -> None:
        """Report the sessions of a node whose leases have ended since ``silent_since_ns``."""
        lost = self._lost.get(name)
        silent_ms = (now_ns - silent_since_ns) // 1_000_000
        # Reload the list only when it has no due session left. A suspect session may stay in the
        # catalog, so an early reload would check the same sessions again and never reach the rest.
        is_outdated = (
            lost is not None
            and now_ns - lost.listed_ns >= LIST_AGAIN_NS
            and not lost.has_due(silent_ms)
        )
        if lost is None or is_outdated:
            lost = _LostSessions(self._nodes.sessions_of(name), now_ns)
            self._lost[name] = lost

        for _ in range(STEPS_AT_ONCE_MAX):
            if not lost.has_due(silent_ms):
                return
            _, session, attachment = heapq.heappop(lost.due)
            command = self._build_report(session, attachment, silent_ms)
            if command is not None:
                self._propose(command)
                if isinstance(command, Expire):
                    # An expired session must not count as one that has moved.
                    self._migrations[name].expected -= 1
