"""Handle the requests of one Nacos gRPC connection, and manage its registry sessions.

If the client ends its stream, its instances are removed immediately. If the connection breaks, they
are suspect, and are removed as soon as their port is known to be closed (see ``sessions.leases``).
If the node closes the connection or crashes, the instances remain for one lease period. During that
time the client connects to another node and registers them again.

Each request carries its own token, so several identities can use one connection. The connection
counts once toward the limits of each of them. Buffered bytes are harder to attribute, because they
are read before their token is known. They count toward the first identity that logs in, until a
request arrives that is not from that identity. From then on they count toward the client's address.

Queries and most registrations are handled without an asyncio task, which would double their cost.
For a registration, this *fast path* submits ("offers") the write directly to the log. All other
writes of instances wait for their turn in the connection's ``WriteQueue``.
"""

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Final

from waypost._compat.nacos import configs, payloads
from waypost._compat.nacos.catalog_view import CatalogView, HostList, page_of
from waypost._compat.nacos.grpc_connection import CALLS_MAX, GrpcConnection, Stages
from waypost._compat.nacos.instances import LEASE_MS, Host, id_of, is_ephemeral
from waypost._compat.nacos.logins import token_hash_of
from waypost._compat.nacos.metrics import CONNECTIONS
from waypost._compat.nacos.names import NacosName
from waypost._compat.nacos.payloads import InstanceRequest, Message, success
from waypost._compat.nacos.registrations import Registrations
from waypost._compat.nacos.standby import Standby
from waypost._compat.nacos.subscriptions import (
    ConfigSubscription,
    Pusher,
    ServiceSubscription,
    Subscriber,
)
from waypost._compat.nacos.write_queue import WriteQueue
from waypost._protocol.access.credentials import ANYONE
from waypost._protocol.native.commands import Attach, Deregister, Detach, Outcome, encode_part
from waypost._server.catalog.permissions import session_of
from waypost._server.features.container import Features
from waypost._server.registry.auth.connections import ClientInfo
from waypost._server.registry.auth.limits import UNFINISHED
from waypost._server.registry.auth.principals import PRINCIPAL, PROTOCOL, Principal, origin_of
from waypost._server.registry.metrics import Metric
from waypost._server.registry.node import Node
from waypost._server.registry.operations.writer import write_for
from waypost._server.registry.writes.errors import unwrap
from waypost._server.runtime.chunking import cooperatively
from waypost._server.runtime.scheduler import ACCOUNT
from waypost._server.runtime.tasks import cancel_all
from waypost.errors import (
    CutOff,
    Denied,
    Invalid,
    Overloaded,
    TimedOut,
    Unauthenticated,
    Unavailable,
    UnknownSession,
    WaypostError,
)
from waypost.model import GRACE_MS_DEFAULT, Attachment, Record, SessionId

log = logging.getLogger("waypost.api.nacos")

NACOS: Final = "nacos"
UNREAD_BYTES_MAX: Final = 4 << 20
"""The maximum number of buffered request bytes per connection.

The default message size limit in gRPC has the same value.
"""
TOKENS_MAX: Final = 8
"""The number of access tokens that one connection may use. A client has one, until it is rotated.

The connection retains a principal for each, and checks all of them after each change of access.
"""
PYTHON_LEASE_MS: Final = 40_000
"""The lease duration for Python clients.

Version 3.2 of nacos-sdk-python reconnects quickly but only re-registers its instances every 30 s,
so the lease must be longer than 30 s.
"""
_SET_UP_NS: Final = 20_000_000_000
"""The time within which a new connection must send its setup request.

Connections that miss this deadline are closed, so that unused connections do not accumulate.
"""
_PING_NS: Final = 20_000_000_000
"""The idle time after which the server pings a client.

The connection is closed after ``_SILENT_NS``, which leaves the client 10 s to reply.
"""
_SILENT_NS: Final = 30_000_000_000
"""The idle time after which a connection is closed.

A working client sends a health check every 5 s, so it never reaches this timeout.
"""
_TICK_S: Final = 1.0
"""The interval between checks for idle connections and unacknowledged pushes.

The timeouts involved are several seconds long, so checking once per second is precise enough.
"""
_ABILITIES: Final = {"supportPersistentInstanceByGrpc": True}
_SETUP_ACK: Final = payloads.payload_of("SetupAckRequest", {"abilityTable": _ABILITIES})
_HEALTHY: Final = success(payloads.HealthCheckRequest)
_REGISTERED: Final = success(InstanceRequest, type="registerInstance")
_NAMING_READS: Final = (payloads.ServiceQueryRequest, payloads.SubscribeServiceRequest)
_NAMING_WRITES: Final = (InstanceRequest, payloads.BatchInstanceRequest)
_NODE_ERRORS: Final = (Unavailable, CutOff, TimedOut, UnknownSession)
"""The errors that another node, or a new session, may not have."""
_NO_LOGIN: Final = ("", 0, None)
"""A cached login that has already expired, so that the next request is authenticated again."""


class ConnectedClients:
    """The Nacos gRPC connections of one node, and the state that they share."""

    def __init__(self, node: Node, features: Features) -> None:
        self.node = node
        self.features = features
        registry = features.registry
        self.registry = registry
        self.view = CatalogView(registry.unfiltered, node.wall_ms)
        node.on_tick.append(self.view.sweep)
        self.registrations = Registrations(node, features)

        self.stages = Stages()
        self.pusher = Pusher(node.clock)
        self.open: set[ConnectedClient] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_ticking = False
        self._is_closed = False

        node.on_new_access.append(self._reauthorize)
        registry.files.refused[NACOS] = 0
        registry.metrics.add(self._metrics)

    async def close(self) -> None:
        """Close all connections, reject new ones, and cancel the background tasks."""
        self._is_closed = True
        self.move_all()
        await cancel_all(self._tasks)

    def move_all(self) -> None:
        """Close all connections, so that each client fails over to its next node."""
        for client in list(self.open):
            client.send_away()

    def admit(self, client: "ConnectedClient") -> None:
        if self._is_closed or not self.registry.files.admit(NACOS):
            raise Unavailable("This node is not accepting new connections.")
        self.open.add(client)
        if not self._is_ticking:
            self._is_ticking = True
            self.run(self._tick())

    def run(self, work: Coroutine[None, None, None]) -> None:
        """Run a coroutine in a background task.

        The task keeps running if the client disconnects, and is canceled when the server stops.
        """
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _tick(self) -> None:
        while self.open:
            await asyncio.sleep(_TICK_S)
            now_ns = self.node.clock()
            async for client in cooperatively(list(self.open)):
                client.tick(now_ns)
        self._is_ticking = False

    def _reauthorize(self) -> None:
        for client in list(self.open):
            client.reauthorize()

    def _metrics(self) -> list[Metric]:
        return [CONNECTIONS.with_samples(len(self.open))]


class ConnectedClient(GrpcConnection):
    """The connection of one Nacos gRPC client.

    The client first sends a setup request on the bidirectional stream, which creates
    ``_subscriber``. It then makes unary calls, each identified by its HTTP/2 stream id (``call``).
    The first ephemeral registration of each principal opens a registry session.

    The node calls ``completed`` and ``failed`` with the results of the fast path, and
    ``session_moved``, ``session_expired`` and ``superseded`` with the events of those sessions.
    """

    def __init__(self, clients: ConnectedClients) -> None:
        super().__init__(clients.node.clock, clients.stages)
        self._clients = clients
        self._node = clients.node
        self._id = f"nacos-{secrets.token_hex(8)}"
        self._set_up_by_ns = self.last_contact_ns + _SET_UP_NS
        self._subscriber: Subscriber | None = None
        """The client's subscriptions.

        This is None until the client has sent its setup request, and again after the connection is
        lost.
        """
        self._login: tuple[str, int, Principal | None] = _NO_LOGIN
        """The most recently verified login, as (token, expiry in Unix milliseconds, principal)."""
        self._principals: dict[bytes | None, Principal | None] = {}
        """The principals that have used this connection, keyed by token hash.

        There can be several, because a client may send requests before it logs in.
        """
        self._users: dict[str, ClientInfo] = {}
        """A record for each identity that has sent a token, by name.

        Each record counts this connection toward the limits of its identity.
        """
        self._is_shared = False
        """Whether a request with another identity, or with none, has followed the first login."""
        self._sessions: dict[Principal | None, SessionId] = {}
        self._writes = WriteQueue()
        self._offered: dict[int, NacosName] = {}
        """The service of each registration that is in flight on the fast path, keyed by call."""
        self._offered_by: dict[int, Principal | None] = {}
        """The principal of each registration in ``_offered``, keyed by call."""
        self._standby: Standby | None = None
        """The instances that other connections have taken over, or None until that first occurs."""
        self._lease_ms = LEASE_MS
        self._keeps_instances = False
        """Whether the node has closed the connection and expects the client to reconnect."""
        self.was_reset = False
        """Whether the connection has ended with an error. The node reads this for the leases."""
        self._in_flight = 0
        """The number of calls whose response will be sent later."""
        self._unread_bytes = 0

    # Connection lifecycle

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.client_info = self._clients.registry.connection_tracker.enter_by(NACOS, transport)
        try:
            self.client_info.count_as_unauthenticated()
            self._clients.admit(self)
        except Unavailable:
            self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        # ``close`` sets ``is_closed``, also when the client ends its stream in an orderly way.
        is_broken = not self.is_closed
        self.is_closed = True
        self.was_reset = exc is not None

        has_unsent_data = self._is_paused or self._http2.queued_body_size() > 0
        self.client_info.note_end(exc, has_unsent_data=has_unsent_data)
        now_ns = self._node.clock()
        if now_ns - self.last_contact_ns < _SILENT_NS:
            self.last_contact_ns = now_ns  # Measure the lease from the time of the disconnect.

        self._clients.open.discard(self)
        for client_info in self.client_info, *self._users.values():
            client_info.leave()
        if self._subscriber is not None:
            self._subscriber.close(is_dropped=self.client_info.is_dropped)
            self._subscriber = None
        if self._standby is not None:
            self._standby.close()

        # Remove the client's instances, unless this node has lost quorum. Without quorum, the
        # client is probably failing over to another node, so its instances should stay registered.
        if self._keeps_instances or self._node.is_cut_off:
            return

        for principal, session in self._sessions.items():
            end = partial(self._end_session, principal, session)
            if is_broken:
                self._node.disconnected(self, session, on_death=end)
            else:
                end()

    def send_away(self) -> None:
        """Close the connection to make the client reconnect. Its instances stay registered."""
        if not self.is_closed:
            self._keeps_instances = True
            self.client_info.is_dropped = True
            self.close()

    def hold_unread(self, size: int) -> None:
        if size == self._unread_bytes:
            return
        if size > UNREAD_BYTES_MAX:
            raise Invalid(f"A connection may buffer at most {UNREAD_BYTES_MAX} bytes of requests.")
        self.client_info.hold_more(UNFINISHED, size - self._unread_bytes)
        self._unread_bytes = size

    def tick(self, now_ns: int) -> None:
        if self._subscriber is None:
            if now_ns > self._set_up_by_ns:
                self.close()
        elif now_ns - self.last_contact_ns > _SILENT_NS:
            self.send_away()
        elif now_ns - self.last_contact_ns > _PING_NS:
            self.ping()
        else:
            self._subscriber.repeat_pushes(now_ns)

    def message_received(self, message: bytes) -> None:
        header, body = payloads.split_payload(message)
        received = header.read(body)
        if self._subscriber is not None:
            if type(received) is payloads.Acknowledgement and received.result_code == 200:
                self._subscriber.acknowledged(received.request_id or "")
        elif type(received) is payloads.ConnectionSetupRequest:
            self._subscriber = Subscriber(self._clients.pusher, self, self._client_info_of)
            if "Python" in (received.client_version or ""):
                self._lease_ms = PYTHON_LEASE_MS
            # Only acknowledge the setup if the client sent an ability table. Older clients send
            # none and do not understand the acknowledgement.
            if received.ability_table is not None:
                self.push(_SETUP_ACK)

    # Authentication

    def _principal_of(self, token: str) -> Principal | None:
        """Authenticate a request's token, and count the connection toward its principal.

        The result is cached in ``_login``, so further requests with the same token are cheap.
        """
        node = self._node
        if node.catalog.mode == "open":
            # Record the anonymous use, so that ``reauthorize`` notices if it becomes forbidden.
            return self._principals.setdefault(None, None)

        cached_token, ends_ms, principal = self._login
        if token == cached_token and node.wall_ms() < ends_ms:
            return principal

        token_hash, ends_ms = token_hash_of(node, token)
        self._login = _NO_LOGIN
        principal = None
        try:
            token_hashes = [token_hash] if token else []
            principal = self._admit(self.client_info.authenticate("", token_hashes))
        finally:
            # Decide whose limit the buffered bytes count toward, even if the token was rejected.
            if self._users:
                is_anonymous = self._client_info_of(principal) is self.client_info
                if len(self._users) > 1 or is_anonymous:
                    self._is_shared = True
                self.client_info.hold_for(None if self._is_shared else principal)
        self._login = token, ends_ms, principal
        return principal

    def _admit(self, principal: Principal | None) -> Principal | None:
        """Count the connection toward a principal, and return the cached one for its token."""
        key = None if principal is None else principal.sha256
        if key not in self._principals and len(self._principals) >= TOKENS_MAX:
            self.send_away()
            raise Overloaded("This connection has used too many tokens. Open a new connection.")

        if principal is None or not principal.has_token:
            if not self._users:
                self.client_info.count_toward(principal)
        elif principal.identity.name not in self._users:
            user = self._clients.registry.connection_tracker.enter(NACOS, self.client_info.address)
            user.principal = principal
            try:
                user.count_toward(principal)
            except Overloaded:
                user.leave()
                self.client_info.principal = None
                raise
            self._users[principal.identity.name] = user

        return self._principals.setdefault(key, principal)

    def _client_info_of(self, principal: Principal | None) -> ClientInfo:
        """Return the record of a principal's identity, or the connection's own if it has none."""
        return self._users.get(principal.identity.name if principal else "", self.client_info)

    def reauthorize(self) -> None:
        """Disconnect the client if it has lost a permission that it uses.

        This method is called after every change to the authentication mode or to an identity.
        """
        self._login = _NO_LOGIN

        try:
            for principal in self._principals.values():
                self.client_info.require_tls(principal)
                if principal is not None:
                    grants = principal.identity.grants
                    settings = principal.connection_settings
                    principal.refresh()
                    if settings != principal.connection_settings:
                        self.send_away()
                    elif grants != principal.identity.grants:
                        self._require_grants(principal)
                elif self._node.catalog.mode == "enforced":
                    self.send_away()
        except (Unauthenticated, Denied):
            self.send_away()

    def _require_grants(self, principal: Principal) -> None:
        """Raise ``Denied`` unless the grants cover the client's instances and subscriptions."""
        if session := self._node.catalog.sessions.find(self._sessions.get(principal, "")):
            services = set(session.held[::2])  # Services and instance ids alternate.
            principal.require([Deregister(service, "") for service in services])
        if self._subscriber is not None:
            self._subscriber.require_grants(self._clients.view)

    # Unary calls

    def call_received(self, call: int, message: bytes) -> None:
        kind = Message
        principal = None
        try:
            header, body = payloads.split_payload(message)
            kind = header.kind
            request = header.read(body)
            response = self._respond_without_login(request)
            if response is None:
                principal = self._principal_of(header.token)
                response = self._respond(call, request, principal)
        except WaypostError as error:
            self._refuse(call, kind, error, principal)
        else:
            if response is not None:
                self.respond(call, response)

    def _respond_without_login(self, request: Message) -> bytes | None:
        """Return the response to a request about the connection, or None for other requests."""
        kind = type(request)
        if kind is payloads.ServerCheckRequest:
            return success(kind, connectionId=self._id, supportAbilityNegotiation=True)
        if self._subscriber is None:
            raise payloads.NotSetUp("Connection is unregistered.")
        return _HEALTHY if kind is payloads.HealthCheckRequest else None

    def _respond(self, call: int, request: Message, principal: Principal | None) -> bytes | None:
        """Handle a request and return the response, or None if the response will be sent later."""
        kind = type(request)
        if isinstance(request, _NAMING_READS):
            hosts = self._clients.view.host_list(request.name(principal), principal)
            # A large list that has changed is encoded in a task, by ``_respond_later``.
            if not hosts.is_costly:
                return self._read(request, hosts, principal)
        if type(request) is payloads.ConfigQueryRequest:
            return success(kind, **configs.query(self._clients.features, request, principal))

        # The HTTP/2 stream limit is not sufficient, so count the calls here too. HTTP/2 stops
        # counting a call when the client cancels it, even if the server is still processing the
        # call.
        if self._in_flight >= CALLS_MAX:
            raise Overloaded(
                f"This connection already has {CALLS_MAX} requests in flight. Wait for their "
                "responses."
            )

        if not isinstance(request, _NAMING_WRITES):
            self._clients.run(self._respond_later(call, request, principal))
        else:
            # The fast path must not overtake a queued write.
            was_offered = not self._writes.waiting and self._offer(call, request, principal)
            if not was_offered:
                self._enqueue(partial(self._write_in_turn, call, request, principal))
        self._in_flight += 1
        return None

    def _refuse(
        self, call: int, kind: type[Message], error: WaypostError, principal: Principal | None
    ) -> None:
        if isinstance(error, Unauthenticated):
            self.client_info.note_refusal(error)
        elif isinstance(error, Denied):
            by = ANYONE if principal is None else principal.identity.name
            self.client_info.note("denied", kind.__name__, by=by)

        self.respond(call, payloads.failure(kind, error))
        if kind in _NAMING_WRITES and type(error) in _NODE_ERRORS:
            # Close the connection, because the Go client only retries a failed registration after
            # reconnecting.
            self.send_away()

    async def _respond_later(
        self, call: int, request: Message, principal: Principal | None
    ) -> None:
        PRINCIPAL.set(principal)
        ACCOUNT.set(self._client_info_of(principal).account)
        PROTOCOL.set(NACOS)

        try:
            if isinstance(request, _NAMING_READS):
                hosts = self._clients.view.host_list(request.name(principal), principal)
                await hosts.prepare()
                # The grants may have changed meanwhile.
                hosts = self._clients.view.host_list(hosts.name, principal)
                response = self._read(request, hosts, principal)
            else:
                response = success(type(request), **await self._perform(request, principal))
            self.respond(call, response)
        except WaypostError as error:
            self._refuse(call, type(request), error, principal)
        except Exception:
            log.exception("Unexpected error while handling a Nacos request.")
            self._refuse(
                call,
                type(request),
                WaypostError("Internal server error. See this node's log for details."),
                principal,
            )
        finally:
            self._in_flight -= 1

    async def _perform(self, request: Message, principal: Principal | None) -> dict[str, object]:
        """Execute a request and return the fields of its response."""
        clients = self._clients
        match request:
            case InstanceRequest(type="deregisterInstance"):
                await self._deregister(request.name(principal), request.host())
                return {"type": request.type}
            case InstanceRequest():
                await self._register(request, principal)
                return {"type": request.type}
            case payloads.BatchInstanceRequest():
                await self._register_batch(request, principal)
                return {"type": "batchRegisterInstance"}
            case payloads.ServiceListRequest():
                names = await clients.view.names(request.namespace, request.group_name, principal)
                page = page_of(names, request.page_no, request.page_size)
                return {"count": len(names), "serviceNames": page}
            case payloads.ConfigBatchListenRequest():
                return {"changedConfigs": await self._listen(request, principal)}
            case payloads.ConfigPublishRequest():
                await configs.publish(clients.features, request)
            case payloads.ConfigRemoveRequest():
                await configs.remove(clients.features, request)
            case _:
                raise payloads.NotServed("This message must be sent on the bidirectional stream.")
        return {}

    async def _register(self, request: InstanceRequest, principal: Principal | None) -> None:
        registrations = self._clients.registrations
        name = request.name(principal)
        host = request.host()
        session = await self._session_of(principal) if host.ephemeral else ""

        # As in Nacos, a registration replaces the connection's other hosts in the service.
        if registrations.holds_others(name, host, session):
            await registrations.replace_all(name, [host], session)
        else:
            await registrations.register(name, host, session, self.client_info.address)

        if self._standby is not None and host.ephemeral:
            self._standby.forget_service(name, but={id_of(name, host)})

    async def _register_batch(
        self, request: payloads.BatchInstanceRequest, principal: Principal | None
    ) -> None:
        name = request.name(principal)
        hosts = request.instances or []
        session = await self._session_of(principal)
        await self._clients.registrations.replace_all(
            name, hosts, session, self.client_info.address
        )

        if self._standby is not None:
            self._standby.forget_service(name, but={id_of(name, host) for host in hosts})

    def _read(
        self,
        request: payloads.ServiceQueryRequest | payloads.SubscribeServiceRequest,
        hosts: HostList,
        principal: Principal | None,
    ) -> bytes:
        """Handle a query for a service, or a change to a subscription."""
        if isinstance(request, payloads.ServiceQueryRequest):
            hosts.require_complete()
            return hosts.query_response(request.cluster or "", bool(request.healthy_only))
        client = self._subscriber
        if client is None or self.is_closed:
            raise payloads.NotSetUp("Connection is unregistered.")

        clusters = request.clusters or ""
        info = hosts.service_info(clusters)
        key = (hosts.name, clusters)

        if request.subscribe:
            hosts.require_complete()
            self._node.admit("watch")
            client.subscribe(key, ServiceSubscription(client, principal, hosts, clusters))
        else:
            client.unsubscribe(key)
        return success(type(request), serviceInfo=info)

    async def _listen(
        self, request: payloads.ConfigBatchListenRequest, principal: Principal | None
    ) -> list[dict[str, str]]:
        """Add or remove subscriptions to configurations.

        Return the subscribed configurations whose MD5 hash differs from the hash that the client
        sent.
        """
        changed: list[dict[str, str]] = []
        reads = self._clients.registry.view(principal)
        async for known in cooperatively(request.config_listen_contexts or ()):
            client = self._subscriber
            if client is None:
                break

            key = configs.key_of(known, principal)
            if not request.listen:
                client.unsubscribe(key)
                continue

            pair = reads.catalog.keys.find(key)
            client.subscribe(key, ConfigSubscription(client, principal, reads, known))
            if configs.md5_of(pair) != (known.md5 or ""):
                changed.append(known.as_sent())
        return changed

    # Queued writes

    def _enqueue(self, write: Callable[[], Awaitable[None]]) -> None:
        self._writes.waiting.append(write)
        if len(self._writes.waiting) == 1:
            self._clients.run(self._writes.run())

    async def _write_in_turn(
        self, call: int, request: Message, principal: Principal | None
    ) -> None:
        # Try the fast path first. Errors can be ignored here, because ``_respond_later`` below will
        # hit the same error and report it to the client.
        with contextlib.suppress(WaypostError):
            if not self.is_closed and self._offer(call, request, principal):
                return
        await self._writes.wait_for_offers()
        await self._respond_later(call, request, principal)

    async def _deregister(self, name: NacosName, host: Host) -> None:
        """Deregister a host, unless another connection's registration of it should remain."""
        registrations = self._clients.registrations
        host = await registrations.locate(name, host)
        record = await registrations.find_latest(name, host)
        was_on_standby = False
        if host.ephemeral and self._standby is not None:
            was_on_standby = self._standby.forget(id_of(name, host))

        if record is None or is_ephemeral(record) != host.ephemeral:
            return

        owned = self._node.owned(record.session)
        holder = None if owned is None else owned.connection
        if holder is self:
            await registrations.remove(record)
        elif not was_on_standby and holder not in self._clients.open:
            # No open connection on this node holds the instance, but one on another node may.
            await registrations.remove_unless_alive(record)

    async def _register_again(self) -> None:
        """Register the instances on standby whose record has been removed or is suspect."""
        assert self._standby is not None
        PROTOCOL.set(NACOS)
        await self._writes.wait_for_offers()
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
            # Close the connection. The client will reconnect and register all of its instances
            # again.
            self.send_away()

    # The following methods implement the fast path for registrations. A write is submitted without
    # creating an asyncio task, and the node reports the result by calling ``completed`` or
    # ``failed``.

    def _offer(self, call: int, request: Message, principal: Principal | None) -> bool:
        """Submit a simple registration to the log. Return False if it needs the slow path."""
        if type(request) is not InstanceRequest:
            return False

        session = self._sessions.get(principal)
        host = request.instance
        if session is None or request.type != "registerInstance" or not host.ephemeral:
            return False

        # A registration replaces the connection's other hosts in the service, which only the slow
        # path can do. Such hosts may be on standby, in flight, or already registered.
        name = request.name(principal)
        registrations = self._clients.registrations
        if (
            self._standby is not None
            or name in self._offered.values()
            or registrations.holds_others(name, host, session)
        ):
            return False

        commands = registrations.settled_commands(name, host, session)
        if not commands:
            return False

        self._node.admit("register")
        if principal is None:
            self._node.offer(encode_part(commands), self, call, None, NACOS)
        else:
            principal.require(commands)
            principal.offer(commands, self, call)

        self._writes.offers += 1
        self._offered[call] = name
        self._offered_by[call] = principal
        return True

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:  # noqa: ARG002
        try:
            unwrap(outcomes[0])
        except WaypostError as error:
            self.failed(request_id, error)
        else:
            self._in_flight -= 1
            self._offered.pop(request_id, None)
            self._offered_by.pop(request_id, None)
            self._writes.offer_completed()
            self.respond(request_id, _REGISTERED)

    def failed(self, request_id: int, error: WaypostError) -> None:
        self._in_flight -= 1
        self._offered.pop(request_id, None)
        self._writes.offer_completed()
        self._refuse(request_id, InstanceRequest, error, self._offered_by.pop(request_id, None))

    # Sessions

    async def _session_of(self, principal: Principal | None) -> SessionId:
        """Return the id of the principal's session, opening the session on first use.

        Opening a session requires a write to the log. Opening it lazily avoids that cost for
        clients that never register an instance.
        """
        if principal not in self._sessions:
            node = self._node
            lease_ms = self._lease_ms
            session = (
                self._id if principal is None else session_of(principal.identity.name, self._id)
            )
            attach = Attach(session, node.name, lease_ms, min(GRACE_MS_DEFAULT, lease_ms))
            done = await write_for(node, principal, [attach])
            attachment = Attachment(unwrap(done.outcomes[0]))
            origin = origin_of(self.client_info.address, principal)
            node.own_session(session, attachment, lease_ms, attach.grace_ms, self, origin)
            self._sessions[principal] = session

        if self.is_closed:
            raise UnknownSession("The connection is closed.")
        return self._sessions[principal]

    def _end_session(self, principal: Principal | None, session: SessionId) -> None:
        async def detach() -> None:
            PROTOCOL.set(NACOS)
            # Errors can be ignored, because the session also ends when its lease expires.
            with contextlib.suppress(WaypostError):
                await write_for(self._node, principal, [Detach(session)])

        self._clients.run(detach())

    def session_moved(self) -> None:
        self.send_away()

    def session_expired(self) -> None:
        self.send_away()

    def superseded(self, record: Record, by: int) -> None:  # noqa: ARG002
        """Put an instance on standby, because another registration has replaced it."""
        if self.is_closed:
            return
        if self._standby is None:
            on_change = partial(self._enqueue, self._register_again)
            self._standby = Standby(self._clients.registry.unfiltered, on_change)
        self._standby.add(record)
