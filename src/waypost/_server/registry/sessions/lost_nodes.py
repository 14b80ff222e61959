"""The leader ends the sessions of lost nodes, once a full lease has passed.

Only the node that holds a session's connection knows whether the client is alive.  If the leader no
longer hears that node, it ends the node's sessions itself.  Each session gets its full lease,
counted from when the node was last heard or when this leader began, whichever is later.  A client
whose node died connects to another node in that time.  Its new attachment then makes the leader's
``Expire`` harmless.

Time in which the leader itself was stalled does not count.  Without a majority nothing that it
proposes is committed.
"""

import heapq
from collections.abc import Callable, Iterable
from typing import Final

from waypost._protocol.commands import Command, Expire
from waypost._server.catalog.tables.sessions import Session

LOOK_NS: Final = 250_000_000
LIST_AGAIN_NS: Final = 5_000_000_000
"""How often the sessions of a lost node are listed again, because a late command may have added
some."""
EXPIRED_AT_ONCE_MAX: Final = 1_000
SILENT_NS: Final = 500_000_000
"""No lease is shorter, so a node that was silent for less needs no look."""


class NodeSessions:
    """Looks up which node owns which sessions, and when that node was last heard."""

    def __init__(
        self,
        names: Callable[[], Iterable[str]],
        sessions_of: Callable[[str], Iterable[Session]],
        last_contact_ns: Callable[[str], int],
    ) -> None:
        self.names = names
        self.sessions_of = sessions_of
        self.last_contact_ns = last_contact_ns


class _Lost:
    """The sessions of a node that is not heard, ordered by the end of their leases."""

    __slots__ = ("due", "listed_ns")

    def __init__(self, sessions: Iterable[Session], now_ns: int) -> None:
        self.due = [(each.ttl_ms, each.id, each.attachment) for each in sessions]
        heapq.heapify(self.due)
        self.listed_ns = now_ns


class LostNodes:
    """Ends the sessions of lost nodes while this node leads."""

    def __init__(self, me: str, owners: NodeSessions, propose: Callable[[Command], None]) -> None:
        self._me = me
        self._owners = owners
        self._propose = propose
        self._since_ns = 0
        self._looked_ns = 0
        self._lost: dict[str, _Lost] = {}

    def begin(self, now_ns: int) -> None:
        """This node has begun to lead: every node counts as heard just now."""
        self._since_ns = now_ns
        self._lost.clear()

    def stalled(self, for_ns: int) -> None:
        """This node was stalled and could hear nobody."""
        self._since_ns += for_ns
        self._lost.clear()

    def tick(self, now_ns: int) -> None:
        """Expire the sessions whose lease is over."""
        if now_ns - self._looked_ns < LOOK_NS:
            return
        self._looked_ns = now_ns
        for name in list(self._owners.names()):
            if name == self._me:
                continue
            last_contact_ns = max(self._owners.last_contact_ns(name), self._since_ns)
            if now_ns - last_contact_ns < SILENT_NS:
                self._lost.pop(name, None)
            else:
                self._expire(name, last_contact_ns, now_ns)

    def _expire(self, name: str, last_contact_ns: int, now_ns: int) -> None:
        lost = self._lost.get(name)
        if lost is None or now_ns - lost.listed_ns >= LIST_AGAIN_NS:
            lost = self._lost[name] = _Lost(self._owners.sessions_of(name), now_ns)
        silent_ms = (now_ns - last_contact_ns) // 1_000_000
        for _ in range(min(len(lost.due), EXPIRED_AT_ONCE_MAX)):
            if lost.due[0][0] > silent_ms:
                return
            _, session, attachment = heapq.heappop(lost.due)
            why = f"lease expired: its node {name} was not heard for {silent_ms / 1000:.1f} s"
            self._propose(Expire(session, attachment, why))
