"""Expire the leases of native locks whose node is lost. ``design/locks.md`` has the argument.

Unlike the times in ``lost_nodes``, such a deadline is never extended. A node that was lost cannot
confirm its old attachments again, and an ``Expire`` does not affect a new one.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from waypost._base.protocol.native.commands import Expire
from waypost._consensus.core.contract import FOREVER
from waypost._server.catalog.keys.lock_sessions import is_native_lease, session_of
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.sessions import Session
from waypost._server.registry.sessions.lost_nodes import STEPS_AT_ONCE_MAX
from waypost.model import SessionId

# The longest time from the arrival of one confirmed request to the confirmation of the next. After
# that, the node must attach the lease again. It allows for one late request of a client.
GAP_NS: Final = 2_500_000_000


class LockLease(msgspec.Struct, gc=False):
    """One attachment of a native lock session's lease."""

    session: Session
    applied_ns: int  # When this node learned of the attachment.
    ends_ns: int = FOREVER  # The deadline, once the attachment's node has been lost.

    def count_from(self, since_ns: int) -> None:
        """Set the deadline. No request that was sent after ``since_ns`` can be confirmed."""
        # A delayed `Attach` may have replaced an attachment that was confirmed later than that.
        self.ends_ns = max(since_ns, self.applied_ns) + self.session.ttl_ms * 1_000_000


class LostLocks:
    """The leases of all native lock sessions, as one node sees them."""

    def __init__(self) -> None:
        self._leases: dict[SessionId, LockLease] = {}

    def update(self, catalog: Catalog, session_ids: Iterable[SessionId], now_ns: int) -> None:
        """Follow the sessions that a log entry has attached or ended."""
        for session_id in session_ids:
            session = None
            if is_native_lease(catalog, session_id):
                session = catalog.sessions.find(session_id)

            if session is None:
                self._leases.pop(session_id, None)
            else:
                self._leases[session_id] = LockLease(session, now_ns)

    def reload(self, catalog: Catalog, now_ns: int) -> None:
        """Start again from a catalog that has been replaced."""
        self._leases.clear()
        lock_sessions = catalog.lock_sessions.all()
        self.update(catalog, (session_of(session.id) for session in lock_sessions), now_ns)

    def without_deadline(self, nodes: set[str]) -> list[LockLease]:
        """Return the leases on the given nodes that have no deadline yet."""
        if not nodes:
            return []
        on_nodes = (lease for lease in self._leases.values() if lease.session.node in nodes)
        return [lease for lease in on_nodes if lease.ends_ns == FOREVER]

    def due(self, now_ns: int) -> list[Expire]:
        """Return the commands that end some of the leases whose deadline has passed."""
        ended = [lease.session for lease in self._leases.values() if lease.ends_ns <= now_ns]
        return [Expire(session.id, session.attachment) for session in ended[:STEPS_AT_ONCE_MAX]]
