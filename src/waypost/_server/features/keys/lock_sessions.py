"""Open, renew and close the lock sessions that hold locks on keys, as in Consul.

A lock session ends when it is closed, when one of its health checks fails, or when its TTL passes
without a renewal. The TTL is the lease of an ordinary registry session without a connection. The
node that opened the lock session watches the lease's deadline. Other nodes forward renewals to that
node, and take the lease over if the node is lost.
"""

import secrets
import uuid

from waypost._base.protocol.access.key_names import full_key
from waypost._base.protocol.health_checks import ALIVE, NodeName, agent_session
from waypost._base.protocol.native.commands import (
    Attach,
    CloseLockSession,
    Command,
    Detach,
    OpenLockSession,
    Refused,
)
from waypost._server.catalog.access.session_ids import lock_session_id_of
from waypost._server.catalog.keys.lock_sessions import (
    LEASE_TTLS,
    lost_check,
    session_of,
    unknown_lock_session,
)
from waypost._server.catalog.tables.lock_sessions import LockSession, bound_check
from waypost._server.registry.auth.principals import PRINCIPAL, require
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.operations.registrations import end_if_unused
from waypost._server.registry.reads.catalog_reader import nearest_check
from waypost._server.registry.writes.errors import unwrap
from waypost.errors import Invalid, Unavailable, UnknownLockSession, UnknownSession
from waypost.model import Attachment, Revision, SessionId
from waypost.model._limits import LOCK_SESSION_CHARS_MAX


class LockSessionOperations:
    def __init__(self, registry: NodeRegistry) -> None:
        self._registry = registry
        self._node = registry.node

    async def open(self, request: OpenLockSession, namespace: str) -> tuple[Revision, str]:
        """Open a lock session, and return the revision and the new session's full id."""
        texts = (request.name, request.node, *request.node_checks, *request.service_checks)
        if sum(map(len, texts)) > LOCK_SESSION_CHARS_MAX:
            raise Invalid(
                f"The lock session's name, node and checks have {sum(map(len, texts))} characters "
                f"in total, but the limit is {LOCK_SESSION_CHARS_MAX}. Use fewer checks.",
                field="holder",
            )

        lock_session_id = full_key(_new_lock_session_id(), namespace)
        commands: list[Command] = []
        session = session_of(lock_session_id)
        lease_ms = LEASE_TTLS * request.ttl_ms
        node = self._node
        if lease_ms:  # A lock session without a TTL has no lease.
            commands.append(Attach(session, node.name, ttl_ms=lease_ms, grace_ms=lease_ms))

        commands.append(
            OpenLockSession(
                lock_session_id,
                request.name,
                request.node,
                request.ttl_ms,
                request.behavior,
                request.lock_delay_ms,
                await self._bind_checks(request.node, request.node_checks),
                await self._bind_checks(request.node, request.service_checks),
            )
        )

        done = await self._registry.write(commands)
        # The write has created the lease even if the lock session could not be opened. Always track
        # the lease, because an untracked lease would never expire.
        if lease_ms:
            attachment = Attachment(unwrap(done.outcomes[0]))
            self._track_lease(session, attachment, lease_ms)
            if isinstance(done.outcomes[-1], Refused):
                await end_if_unused(node, session, attachment)

        unwrap(done.outcomes[-1])
        return done.revision, lock_session_id

    async def _bind_checks(self, node: NodeName, check_ids: tuple[str, ...]) -> tuple[str, ...]:
        """Replace check ids with references that also name the service of each check.

        A plain id matches the check of any service on the node, so another service could end the
        lock session by adding a critical check with that id. An open registry keeps plain ids.
        ``ALIVE`` is the id of the check that shows whether the machine itself is alive.

        Raises:
            Invalid: The node has no such check that the principal may see.
        """
        # If the node has an agent, ``ALIVE`` must mean the agent's check. That check belongs to the
        # node and not to a service, which the empty service name expresses.
        has_agent = agent_session(self._node.catalog.checks.of_node(node)) is not None
        alive = bound_check("", ALIVE) if has_agent else ALIVE
        if self._node.catalog.mode == "open" or set(check_ids) <= {ALIVE}:
            return tuple(alive if check_id == ALIVE else check_id for check_id in check_ids)

        await self._node.barrier()
        references: list[str] = []
        for check_id in dict.fromkeys(check_ids):
            if check_id == ALIVE:
                references.append(alive)
                continue

            state = nearest_check(self._registry.visible().catalog, node, check_id)
            if state is None:
                raise Invalid(lost_check(node, check_id).message)
            references.append(bound_check(state.service, check_id))
        return tuple(references)

    async def close(self, lock_session_id: str) -> Revision:
        """Close a lock session if it is open."""
        done = await self._registry.write([CloseLockSession(lock_session_id)])
        self._node.sessions.untrack(session_of(lock_session_id))
        return done.revision

    async def renew(self, lock_session_id: str) -> LockSession:
        """Renew the lease of a lock session, or raise ``UnknownLockSession``."""
        # The command is not written. It only serves to check the permission, so it has no lease.
        require(Attach(session_of(lock_session_id), self._node.name, ttl_ms=0, grace_ms=0))
        await self._node.freshness.require_majority()
        lock_session = self._registry.visible().catalog.lock_sessions.find(lock_session_id)

        # Another node may have opened the lock session just now. Catch up with the log, and then
        # repeat the lookup.
        if lock_session is None:
            await self._node.barrier()
            lock_session = self._require_open(lock_session_id)

        if lock_session.ttl_ms:
            await self._renew_lease(lock_session)
            self._require_open(lock_session_id)  # It may have been closed during the renewal.
        return lock_session

    async def _renew_lease(self, lock_session: LockSession) -> None:
        """Renew a lease here or on the node that watches it. Failing that, take it over."""
        node = self._node
        session_id = session_of(lock_session.id)
        owned = node.tracked_session(session_id)
        if owned is not None:
            node.sessions.renew(owned, node.clock())
            return

        session = node.catalog.sessions.find(session_id)
        if session is None:
            return

        if session.node != node.name:
            try:
                await node.peers.forward_renewal(session.node, session_id)
            except Unavailable, UnknownSession:
                # The owning node is unreachable or is expiring the session. This node takes over
                # the session below.
                pass
            else:
                return

        lease_ms = LEASE_TTLS * lock_session.ttl_ms
        attach = Attach(session_id, node.name, ttl_ms=lease_ms, grace_ms=lease_ms)
        done = await self._registry.write([attach])
        if self._registry.visible().catalog.lock_sessions.find(lock_session.id) is None:
            # The lock session was closed during the write, so remove the lease that the write
            # created.
            await self._registry.write([Detach(session_id)])
            return
        self._track_lease(session_id, Attachment(unwrap(done.outcomes[0])), lease_ms)

    def _track_lease(self, session_id: SessionId, attachment: Attachment, lease_ms: int) -> None:
        """Let this node watch the deadline of a lease, which has no connection."""
        self._node.track_session(session_id, attachment, lease_ms, lease_ms, None)

    def _require_open(self, lock_session_id: str) -> LockSession:
        lock_session = self._registry.visible().catalog.lock_sessions.find(lock_session_id)
        if lock_session is None:
            raise UnknownLockSession(unknown_lock_session(lock_session_id).message)
        return lock_session


def _new_lock_session_id() -> str:
    """Generate a random lock session id that is tied to the current principal, if any."""
    principal = PRINCIPAL.get()
    if principal is None:
        return str(uuid.uuid4())
    return lock_session_id_of(principal.identity.name, secrets.token_bytes(10))
