"""Serve the requests of native locks. ``design/locks.md`` explains why they are safe.

Invariant: After a response with a token, no node expires the lease until a whole TTL has passed
since the request arrived.
"""

import asyncio
from contextlib import suppress
from typing import Final

from waypost._base.protocol.access.key_names import full_key, validate_key_name
from waypost._base.protocol.field_limits import validate_fields
from waypost._base.protocol.native.commands import (
    Attach,
    CloseLockSession,
    Command,
    OpenLockSession,
    PutKey,
    Refused,
)
from waypost._base.protocol.native.locks import LockRequest, LockState, validate_ttl
from waypost._base.protocol.versioned import require_version
from waypost._base.protocol.versions import V4
from waypost._server.catalog.access.session_ids import lock_session_id_of
from waypost._server.catalog.keys.lock_sessions import LEASE_TTLS, free_at_ms, session_of
from waypost._server.catalog.tables.keys import PAIR_BYTES
from waypost._server.features.keys.operations import KeyOperations
from waypost._server.registry.auth.principals import PRINCIPAL, require
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.operations.registrations import end_if_unused
from waypost._server.registry.restores import PENDING
from waypost._server.registry.sessions.leases import Confirmation
from waypost._server.registry.sessions.lost_locks import GAP_NS
from waypost._server.registry.writes.errors import unwrap
from waypost.errors import Unavailable, WaypostError
from waypost.model import Attachment

_ENDED: Final = "Its session has ended, or its key was deleted."


class LockOperations:
    def __init__(self, registry: NodeRegistry, keys: KeyOperations) -> None:
        self._registry = registry
        self._node = registry.node
        self._keys = keys

    async def handle(self, request: LockRequest) -> LockState:
        session = _session_for(request)
        if self._node.catalog.version < V4:
            await self._node.barrier()  # The cluster may just have been upgraded.
            require_version(session, self._node.catalog.version)

        if request.action == "release":
            await self._registry.write_setting([CloseLockSession(session.id, "released")])
            self._node.sessions.untrack(session_of(session.id))
            return LockState()

        taking = PutKey(session.key, b"", acquire=session.id)
        require(taking)
        if self._node.restore.is_pending:  # That entry will end the locks of the backup.
            raise Unavailable(f"{PENDING} Try again in a moment.")

        if request.action == "renew":
            await self._renew(session)
        else:
            try:
                await self._acquire(session, request.wait_ms / 1000)
            except asyncio.CancelledError:
                self._withdraw(session)
                raise
            require(taking)  # The grant may have been removed during the wait.

        token = self._token_of(session)
        return LockState(token) if token else LockState(why=self._why_not_held(session))

    async def _acquire(self, session: OpenLockSession, wait_s: float) -> None:
        # Decide before any wait. Otherwise, a later "release" could overtake this request, which
        # would then join the queue again.
        if self._node.catalog.lock_sessions.find(session.id) is None:
            await self._join_queue(session)
        else:
            await self._renew(session)

        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await self._turn_of(session)
        if self._can_take(session):
            # Only the end of a native session passes the lock on by itself.
            await self._registry.write([session])

    async def _join_queue(self, session: OpenLockSession) -> None:
        node = self._node
        principal = PRINCIPAL.get()
        is_first = not node.catalog.lock_sessions.first_in_queue(session.key)
        if is_first and principal is not None and principal.usage is not None:
            principal.usage.take_lock(len(session.key.encode()) + PAIR_BYTES)
        await self._take_lease(session, None, session)

    async def _renew(self, session: OpenLockSession) -> None:
        """Restart the lease on this node, and catch up with the log.

        Forwarding would be unsafe, because the leader may have lost contact with the other node.
        """
        node = self._node
        lease_id = session_of(session.id)
        arrived_ns = node.clock()
        await node.barrier()
        presence = await node.engine.presence(arrived_ns)
        if node.catalog.lock_sessions.find(session.id) is None:
            return

        confirmation = Confirmation(arrived_ns, presence)
        tracked = node.tracked_session(lease_id)
        if tracked is None or not _continues(tracked.confirmed, confirmation, node.clock()):
            await self._take_lease(session, confirmation)
            return

        node.sessions.renew(tracked, node.clock())
        tracked.confirmed = confirmation

    async def _take_lease(
        self, session: OpenLockSession, confirmation: Confirmation | None, *more: Command
    ) -> None:
        """Attach the lease to this node, in one write with further commands."""
        node = self._node
        lease_id = session_of(session.id)
        lease_ms = LEASE_TTLS * session.ttl_ms
        attach = Attach(lease_id, node.name, ttl_ms=lease_ms, grace_ms=lease_ms)
        done = await self._registry.write([attach, *more])

        attachment = Attachment(unwrap(done.outcomes[0]))
        tracked = node.track_session(lease_id, attachment, lease_ms, lease_ms, None)
        tracked.confirmed = confirmation
        if isinstance(done.outcomes[-1], Refused):
            await end_if_unused(node, lease_id, attachment)
        unwrap(done.outcomes[-1])

    async def _turn_of(self, session: OpenLockSession) -> None:
        """Wait until the session holds the lock, or could take it."""
        has_come = asyncio.Event()

        def look() -> None:
            if self._token_of(session) or self._can_take(session):
                has_come.set()

        look()
        unsubscribe = self._node.observers.key_waits.on_key(session.key, look)
        try:
            await has_come.wait()
        finally:
            unsubscribe()

    def _withdraw(self, session: OpenLockSession) -> None:
        """Take a waiter out of the queue whose connection has closed, as it may be dead."""
        with suppress(WaypostError):  # The lease then ends the session.
            done = self._registry.submit([CloseLockSession(session.id, "disconnected")])
            done.add_done_callback(lambda done: done.cancelled() or done.exception())

    def _token_of(self, session: OpenLockSession) -> int:
        pair = self._node.catalog.keys.find(session.key)
        return pair.lock_index if pair is not None and pair.holder == session.id else 0

    def _can_take(self, session: OpenLockSession) -> bool:
        catalog = self._node.catalog
        pair = catalog.keys.find(session.key)
        is_held = pair is not None and bool(pair.holder)
        if is_held or catalog.lock_sessions.first_in_queue(session.key) != session.id:
            return False
        return self._delay_left_ms(session.key) <= 0

    def _delay_left_ms(self, key: str) -> int:
        node = self._node
        return free_at_ms(node.catalog, key) - node.writes.cluster_ms(node.clock())

    def _why_not_held(self, session: OpenLockSession) -> str:
        catalog = self._node.catalog
        if catalog.lock_sessions.find(session.id) is None:
            return _ENDED

        pair = catalog.keys.find(session.key)
        if pair is not None and pair.holder:
            holder = self._keys.holder_of(pair)
            if holder is None or not (holder.name and holder.machine):
                return "Another program holds it."
            return f"{holder.name!r} on {holder.machine!r} holds it."

        left_s = self._delay_left_ms(session.key) / 1000
        if left_s > 0:
            return (
                f"It stays blocked for {max(1, left_s):.0f} s, because an earlier holder may "
                "still be running."
            )
        return "Another program is next in its queue."


def _continues(previous: Confirmation | None, current: Confirmation, now_ns: int) -> bool:
    """Return True if no other node can have found this one lost since a confirmation."""
    if previous is None or previous.presence != current.presence:
        return False
    return now_ns - previous.arrived_ns <= GAP_NS


def _session_for(request: LockRequest) -> OpenLockSession:
    """Validate a request, and return the command that opens its lock session."""
    validate_fields(request)
    validate_ttl(request.ttl_ms)
    namespace = validate_key_name(request.key)

    principal = PRINCIPAL.get()
    identity = "" if principal is None else principal.identity.name
    return OpenLockSession(
        id=full_key(lock_session_id_of(identity, request.nonce), namespace),
        name=request.program,
        node=request.machine,
        ttl_ms=-(-request.ttl_ms // LEASE_TTLS),  # Rounding down would shorten the lease.
        behavior="release",
        lock_delay_ms=request.ttl_ms,
        key=request.key,
    )
