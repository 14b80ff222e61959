"""Register and deregister the instances of one Nacos gRPC connection.

Ephemeral instances belong to a registry session, and are removed when it ends. A connection opens
one session for each principal that registers one.

A registration takes one of two paths. The fast path submits ("offers") a simple registration
directly to the log, without an asyncio task, which would double its cost. Every other write takes
the slow path, because it has to read the catalog first. Writes are applied in the order of their
arrival. The log preserves the order of offers. A slow write waits in the connection's
``WriteQueue`` until all earlier writes have been applied, and later writes wait behind it.

If another connection registers the same host, that connection takes over the record. That happens
with workers that share a port, or with the old and the new process during a restart. Nacos stores a
separate instance for each connection, but Waypost stores one record. The other connections keep the
instance on ``Standby``, and register it again if the record is removed or becomes suspect.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.native.commands import Attach, Deregister, Detach, Register, encode_part
from waypost._compat.nacos import payloads
from waypost._compat.nacos.connected_clients import NACOS, Client, ConnectedClients
from waypost._compat.nacos.instances import Host, id_of, is_ephemeral
from waypost._compat.nacos.names import NacosName, name_of
from waypost._compat.nacos.payloads import InstanceRequest, Message
from waypost._compat.nacos.registrations import BATCH_MAX
from waypost._server.catalog.access.session_ids import session_of
from waypost._server.catalog.rows import Records
from waypost._server.registry.auth.principals import PROTOCOL, Principal, origin_of
from waypost._server.registry.operations.writer import write_for
from waypost._server.registry.reads.watcher import ChangeBatch
from waypost._server.registry.views.interface import ReadView
from waypost._server.registry.writes.errors import unwrap
from waypost._server.registry.writes.replica import OutcomeReceiver
from waypost.errors import UnknownSession, WaypostError, repr_without
from waypost.model import GRACE_MS_DEFAULT, Attachment, InstanceId, Record, ServiceName, SessionId


class Standby:
    """Tracks the instances that a connection registered and another connection has replaced.

    This class watches the services of those instances and calls ``on_change`` when an instance may
    need to be registered again. The caller then gets the registration commands from ``take_due``.
    """

    # Part of the watcher interface, like the `send_*` methods. This class has no buffer.
    is_slow = False

    def __init__(self, reads: ReadView, on_change: Callable[[], None]) -> None:
        self._reads = reads
        self._on_change = on_change
        self._records: dict[InstanceId, Record] = {}
        self._stop_watch: dict[ServiceName, Callable[[], None]] = {}

        # Whether `on_change` has been called since the last `take_due`.
        self._is_notification_pending = False

    def add(self, record: Record) -> None:
        if len(self._records) < BATCH_MAX:
            self._records[record.instance.id] = record
            self._changed()

    def forget(self, instance_id: InstanceId) -> bool:
        """Stop tracking an instance. Return True if the instance was being tracked."""
        return self._records.pop(instance_id, None) is not None

    def forget_service(self, name: NacosName, but: set[InstanceId]) -> None:
        """Stop tracking the instances of a service, except for those in ``but``."""
        for instance_id in self._records.keys() - but:
            if name_of(self._records[instance_id].instance) == name:
                self.forget(instance_id)

    def close(self) -> None:
        self._records.clear()
        self._update_watches()

    def take_due(self) -> list[Register]:
        """Return registration commands for the tracked instances that no connection holds."""
        self._is_notification_pending = False
        due: list[Register] = []
        for instance_id, own in list(self._records.items()):
            current = self._reads.catalog.find(own.instance.service, instance_id)
            was_drained_by_others = own.health == "draining" and own.cause != "nacos_disabled"
            if current is None or current.suspect:
                instance = replace(own.instance, incarnation=0)
                due.append(Register(instance, own.session, own.health, own.why, own.cause))
                self.forget(instance_id)
            elif current.session == own.session:
                self.forget(instance_id)
            elif was_drained_by_others and current.health != "draining":
                # The drain has ended, so a later registration must not begin it again.
                self._records[instance_id] = replace(own, health="passing", why="", cause="")

        self._update_watches()
        return due

    def _update_watches(self) -> None:
        services = {record.instance.service for record in self._records.values()}
        for service in self._stop_watch.keys() - services:
            stop = self._stop_watch.pop(service)
            stop()
        for service in services - self._stop_watch.keys():
            self._stop_watch[service] = self._reads.listen(service, self)

    def _changed(self) -> None:
        if not self._is_notification_pending:
            self._is_notification_pending = True
            self._on_change()

    def send_snapshot(self, revision: int, records: Records) -> None:  # noqa: ARG002
        self._changed()

    def send_changes(self, batch: ChangeBatch) -> None:
        if any(change.record.instance.id in self._records for change in batch.changes):
            self._changed()

    def send_bookmark(self, revision: int) -> None:
        pass


class WriteQueue(msgspec.Struct, eq=False):
    """The unfinished writes of one connection.

    ``ClientInstances.offer`` records an offer by incrementing ``offers`` and adding it to
    ``offered_names`` and ``offered_by``. It does so inline, because it runs for every registration.
    ``offer_completed`` reverses these three changes.
    """

    # The queued writes. The first entry is the write that is currently running. A list is used
    # instead of a deque, because an empty deque would take 600 bytes per connection.
    waiting: list[Callable[[], Awaitable[None]]] = []

    offers: int = 0  # The number of writes that were submitted to the log and have not completed.

    # The service of each write that `offers` counts, by the id of its call.
    offered_names: dict[int, NacosName] = {}

    # The principal of each write that `offers` counts, by the id of its call.
    offered_by: dict[int, Principal | None] = {}

    _all_completed: asyncio.Event | None = None

    __repr__ = repr_without("waiting")  # The queued requests can hold secrets.

    async def run(self) -> None:
        """Run the queued writes until none remain. Each write handles its own errors."""
        while self.waiting:
            await self.waiting[0]()
            del self.waiting[0]

    def offer_completed(self, call: int) -> Principal | None:
        """Forget a submitted write that has completed or failed, and return its principal."""
        self.offered_names.pop(call, None)
        self.offers -= 1
        if self._all_completed is not None and not self.offers:
            self._all_completed.set()
            self._all_completed = None
        return self.offered_by.pop(call, None)

    async def wait_for_offers(self) -> None:
        if self.offers:
            self._all_completed = asyncio.Event()
            await self._all_completed.wait()


class ClientInstances:
    """The sessions, the unfinished writes and the standby instances of one connection.

    Methods take the connection as an argument, because storing it would create a reference cycle.
    """

    __slots__ = (
        "_clients",
        "_connection_id",
        "_node",
        "_sessions",
        "_standby",
        "lease_ms",
        "writes",
    )

    def __init__(self, clients: ConnectedClients, connection_id: str, lease_ms: int) -> None:
        self._clients = clients
        self._node = clients.node
        self._connection_id = connection_id
        self.lease_ms = lease_ms
        self.writes = WriteQueue()
        self._sessions: dict[Principal | None, SessionId] = {}
        # The instances that other connections have taken over, or None until that first occurs.
        self._standby: Standby | None = None

    def require_grants(self, principal: Principal) -> None:
        """Raise ``Denied`` unless a principal's grants still cover the instances in its session."""
        if session := self._node.catalog.sessions.find(self._sessions.get(principal, "")):
            services = set(session.held[::2])  # Services and instance ids alternate.
            principal.require([Deregister(service, "") for service in services])

    # The fast path

    def offer(
        self, call: int, request: Message, principal: Principal | None, receiver: OutcomeReceiver
    ) -> bool:
        """Submit a simple registration to the log. Return False if it needs the slow path.

        The node calls ``receiver.completed`` or ``receiver.failed`` with the id ``call``. It may
        call ``receiver.failed`` before this method returns.
        """
        if type(request) is not InstanceRequest:
            return False

        session = self._sessions.get(principal)
        host = request.instance
        if session is None or request.type != "registerInstance" or not host.ephemeral:
            return False

        # A registration replaces the connection's other hosts in the service, which only the slow
        # path can do. Such hosts may be on standby, in flight, or already registered.
        name = request.name(principal)
        if (
            self._standby is not None
            or name in self.writes.offered_names.values()
            or self._clients.finder.holds_others(name, host, session)
        ):
            return False

        commands = self._clients.registrations.single_write_commands(name, host, session)
        if not commands:
            return False

        self._node.admit("register")
        if principal is not None:
            principal.require(commands)

        # Record the write first, because a refusal calls ``receiver.failed`` during the submission.
        self.writes.offers += 1
        self.writes.offered_names[call] = name
        self.writes.offered_by[call] = principal

        if principal is None:
            self._node.offer(encode_part(commands), receiver, call, None, NACOS)
        else:
            principal.offer(commands, receiver, call)
        return True

    # The slow path

    def enqueue(self, write: Callable[[], Awaitable[None]]) -> None:
        self.writes.waiting.append(write)
        if len(self.writes.waiting) == 1:
            self._clients.run(self.writes.run())

    async def register(
        self, request: InstanceRequest, principal: Principal | None, connection: Client
    ) -> None:
        registrations = self._clients.registrations
        name = request.name(principal)
        host = request.host()
        session = await self._session_of(principal, connection) if host.ephemeral else ""

        # As in Nacos, a registration replaces the connection's other hosts in the service.
        if self._clients.finder.holds_others(name, host, session):
            await registrations.replace_all(name, [host], session)
        else:
            await registrations.register(name, host, session, connection.client_info.address)

        if self._standby is not None and host.ephemeral:
            self._standby.forget_service(name, but={id_of(name, host)})

    async def register_batch(
        self,
        request: payloads.BatchInstanceRequest,
        principal: Principal | None,
        connection: Client,
    ) -> None:
        name = request.name(principal)
        hosts = request.instances or []
        session = await self._session_of(principal, connection)
        await self._clients.registrations.replace_all(
            name, hosts, session, connection.client_info.address
        )

        if self._standby is not None:
            self._standby.forget_service(name, but={id_of(name, host) for host in hosts})

    async def deregister(self, name: NacosName, host: Host, connection: Client) -> None:
        """Deregister a host, unless another connection's registration of it should remain."""
        registrations = self._clients.registrations
        # The client may have omitted the host's cluster, which is needed to find the record.
        host = await self._clients.finder.locate(name, host)
        record = await self._clients.finder.find_latest(name, host)
        was_on_standby = False
        if host.ephemeral and self._standby is not None:
            was_on_standby = self._standby.forget(id_of(name, host))

        if record is None or is_ephemeral(record) != host.ephemeral:
            return

        owned = self._node.tracked_session(record.session)
        holder = None if owned is None else owned.connection
        # Nothing is removed if another connection on this node holds the instance, or if another
        # connection has taken it over from this one.
        if holder is connection:
            await registrations.remove(record)
        elif not was_on_standby and holder not in self._clients.open:
            # No open connection on this node holds the instance, but one on another node may.
            await registrations.remove_unless_alive(record)

    # Standby

    def put_on_standby(self, record: Record, connection: Client) -> None:
        """Remember an instance that another registration has replaced."""

        def on_change() -> None:
            self.enqueue(partial(self._register_again, connection))

        if self._standby is None:
            self._standby = Standby(self._clients.registry.unfiltered, on_change)
        self._standby.add(record)

    def close_standby(self) -> None:
        if self._standby is not None:
            self._standby.close()

    async def _register_again(self, connection: Client) -> None:
        """Register the instances on standby whose record has been removed or is suspect."""
        assert self._standby is not None
        PROTOCOL.set(NACOS)
        await self.writes.wait_for_offers()
        due = self._standby.take_due()

        try:
            for principal, session in list(self._sessions.items()):
                commands = [command for command in due if command.session == session]
                if not commands:
                    continue
                done = await write_for(self._node, principal, [*commands])
                for outcome in done.outcomes:
                    unwrap(outcome)
        except WaypostError:
            connection.send_away()  # The client will reconnect and register all instances again.

    # Sessions

    def end_sessions(self, connection: Client, *, is_broken: bool) -> None:
        """End the sessions of a closed connection, which removes their instances.

        If the connection broke, the client may still be running. The node then marks the instances
        as suspect, and ends the sessions early only if it finds that the client has died.
        """
        for principal, session in self._sessions.items():
            end = partial(self._end_session, principal, session)
            if is_broken:
                self._node.disconnected(connection, session, on_death=end)
            else:
                end()

    async def _session_of(self, principal: Principal | None, connection: Client) -> SessionId:
        """Return the id of the principal's session, opening the session on first use.

        Opening a session requires a write to the log. Opening it lazily avoids that cost for
        clients that never register an instance.
        """
        if principal not in self._sessions:
            node = self._node
            lease_ms = self.lease_ms
            session = self._connection_id
            if principal is not None:
                session = session_of(principal.identity.name, self._connection_id)

            attach = Attach(session, node.name, lease_ms, min(GRACE_MS_DEFAULT, lease_ms))
            done = await write_for(node, principal, [attach])
            attachment = Attachment(unwrap(done.outcomes[0]))
            origin = origin_of(connection.client_info.address, principal)
            node.track_session(session, attachment, lease_ms, attach.grace_ms, connection, origin)
            self._sessions[principal] = session

        if connection.is_closed:
            raise UnknownSession("The connection is closed.")
        return self._sessions[principal]

    def _end_session(self, principal: Principal | None, session: SessionId) -> None:
        async def detach() -> None:
            PROTOCOL.set(NACOS)
            # Errors can be ignored, because the session also ends when its lease expires.
            with contextlib.suppress(WaypostError):
                await write_for(self._node, principal, [Detach(session)])

        self._clients.run(detach())
