"""Handle the requests of one Nacos gRPC connection.

A Nacos client keeps one connection open. It uses the connection to register instances, to look up
and subscribe to services, and to read and publish configurations. Its instances normally stay
registered for as long as the connection lasts.
"""

import asyncio
import contextlib
import logging
import secrets
from functools import partial
from typing import Final

from waypost._base.protocol.access.credentials import ANYONE
from waypost._base.protocol.native.commands import Outcome
from waypost._compat.nacos import configs, payloads
from waypost._compat.nacos.catalog_view import page_of
from waypost._compat.nacos.client_instances import ClientInstances
from waypost._compat.nacos.connected_clients import NACOS, ConnectedClients
from waypost._compat.nacos.grpc_connection import CALLS_MAX, GrpcConnection
from waypost._compat.nacos.host_list import HostList
from waypost._compat.nacos.instances import LEASE_MS
from waypost._compat.nacos.logins import ConnectionLogins
from waypost._compat.nacos.payloads import InstanceRequest, Message, success
from waypost._compat.nacos.subscriptions import ConfigSubscription, ServiceSubscription, Subscriber
from waypost._server.catalog.access.advice import operation_suffix
from waypost._server.registry.auth.limits import UNFINISHED
from waypost._server.registry.auth.principals import PROTOCOL, Principal, using_principal
from waypost._server.registry.writes.errors import unwrap
from waypost._server.runtime.chunking import cooperatively
from waypost._server.runtime.scheduler import ACCOUNT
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
from waypost.model import Record

log = logging.getLogger("waypost.api.nacos")

# The maximum number of buffered request bytes per connection. The default message size limit in
# gRPC has the same value.
UNDELIVERED_BYTES_MAX: Final = 4 << 20

# The lease duration for Python clients. Version 3.2 of nacos-sdk-python reconnects quickly but only
# re-registers its instances every 30 s, so the lease must be longer than 30 s.
PYTHON_LEASE_MS: Final = 40_000

# A new connection is closed unless it sends its setup request within this time, so that unused
# connections do not accumulate.
_SET_UP_NS: Final = 20_000_000_000

# The idle time after which the server pings a client. The connection is closed after `_SILENT_NS`,
# which leaves the client 10 s to reply.
_PING_NS: Final = 20_000_000_000

# An idle connection is closed after this time. A working client sends a health check every 5 s.
_SILENT_NS: Final = 30_000_000_000

_SETUP_ACK: Final = payloads.payload_of(
    "SetupAckRequest", {"abilityTable": {"supportPersistentInstanceByGrpc": True}}
)
_HEALTHY: Final = success(payloads.HealthCheckRequest)
_REGISTERED: Final = success(InstanceRequest, type="registerInstance")
_NAMING_READS: Final = (payloads.ServiceQueryRequest, payloads.SubscribeServiceRequest)
_NAMING_WRITES: Final = (InstanceRequest, payloads.BatchInstanceRequest)
# A client may avoid these errors by reconnecting, possibly to another node.
_NODE_ERRORS: Final = (Unavailable, CutOff, TimedOut, UnknownSession)


class ConnectedClient(GrpcConnection):
    """The connection of one Nacos gRPC client.

    The client first sends a setup request on the bidirectional stream. It then makes unary calls,
    each identified by its HTTP/2 stream id (``call``). A call takes one of three routes:

    1. Most queries are answered immediately, by ``_immediate_response``.
    2. Most registrations take the fast path of ``client_instances``. The node reports the result by
       calling ``completed`` or ``failed``.
    3. Any other call goes to ``_run_deferred``, which runs in an asyncio task. Writes of instances
       wait in a queue for that, so that they stay in order.

    The first two routes exist because a task would double the cost of these frequent calls.
    """

    def __init__(self, clients: ConnectedClients) -> None:
        super().__init__(clients.node.clock, clients.stages)
        self._clients = clients
        self._node = clients.node
        self._id = f"nacos-{secrets.token_hex(8)}"
        self._set_up_by_ns = self.last_contact_ns + _SET_UP_NS

        # The client's subscriptions, which exist from the setup request until the disconnect.
        self._subscriber: Subscriber | None = None

        self._logins: ConnectionLogins  # This is set by ``connection_made``.
        self._instances = ClientInstances(clients, self._id, LEASE_MS)

        # Whether the node has closed the connection and expects the client to reconnect.
        self._was_sent_away = False

        # Whether the connection has ended with an error. The node reads this for the leases.
        self.was_reset = False

        self._deferred_calls = 0  # The number of deferred calls that are queued or running.
        self._undelivered_bytes = 0  # The size that was last passed to `hold_undelivered`.

    # Connection lifecycle

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.client_info = self._clients.registry.connection_tracker.enter_by(NACOS, transport)
        self._logins = ConnectionLogins(self._clients, self.client_info)
        try:
            self.client_info.count_as_unauthenticated()
            self._clients.admit(self)
        except Unavailable:
            self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        """Free the connection's state. How it has ended decides what happens to its instances.

        - This node has sent the client away, or has lost quorum. The instances remain for one lease
          period, in which the client can reconnect, possibly to another node, and register again.
        - The client has ended its stream or violated the protocol. The instances are removed now.
        - The connection has broken, and the client may still be running. The instances are marked
          as suspect, and are removed once their port is known to be closed (``sessions.leases``).
        """
        is_failover = self._was_sent_away or self._node.is_cut_off
        is_broken = not self.is_closed  # The end of the client's stream also leads to `close`.
        self.is_closed = True
        self.was_reset = exc is not None

        has_unsent_data = self._is_send_buffer_full or self._http2.queued_body_size() > 0
        self.client_info.note_end(exc, has_unsent_data=has_unsent_data)
        now_ns = self._node.clock()
        if now_ns - self.last_contact_ns < _SILENT_NS:
            self.last_contact_ns = now_ns  # Measure the lease from the time of the disconnect.

        self._clients.open.discard(self)
        self._logins.close()
        if self._subscriber is not None:
            self._subscriber.close(is_dropped=self.client_info.is_dropped)
            self._subscriber = None
        self._instances.close_standby()

        if not is_failover:
            self._instances.end_sessions(self, is_broken=is_broken)

    def send_away(self) -> None:
        """Close the connection to make the client reconnect. Its instances stay registered."""
        if not self.is_closed:
            self._was_sent_away = True
            self.client_info.is_dropped = True
            self.close()

    def hold_undelivered(self, size: int) -> None:
        """Count the buffered bytes of incomplete or waiting requests toward the client's limits."""
        if size == self._undelivered_bytes:
            return
        if size > UNDELIVERED_BYTES_MAX:
            raise Invalid(
                f"A connection may buffer at most {UNDELIVERED_BYTES_MAX} bytes of requests."
            )
        self.client_info.add_bytes(UNFINISHED, size - self._undelivered_bytes)
        self._undelivered_bytes = size

    def tick(self, now_ns: int) -> None:
        if self._subscriber is None:  # The setup request has not arrived yet.
            if now_ns > self._set_up_by_ns:
                self.close()
        elif now_ns - self.last_contact_ns > _SILENT_NS:
            self.send_away()
        elif now_ns - self.last_contact_ns > _PING_NS:
            self.ping()
        else:
            self._subscriber.repeat_pushes(now_ns)

    def message_received(self, message: bytes) -> None:
        """Handle the setup request, and afterwards the acknowledgements of pushes."""
        header, body = payloads.split_payload(message)
        received = header.read(body)
        if self._subscriber is None:
            if type(received) is payloads.ConnectionSetupRequest:
                self._set_up(received)
        elif type(received) is payloads.Acknowledgement and received.result_code == 200:
            self._subscriber.acknowledged(received.request_id or "")

    def _set_up(self, request: payloads.ConnectionSetupRequest) -> None:
        self._subscriber = Subscriber(self._clients.pusher, self, self._logins.entry_of)
        if "Python" in (request.client_version or ""):
            self._instances.lease_ms = PYTHON_LEASE_MS
        # Only acknowledge the setup if the client sent an ability table. Older clients send none
        # and do not understand the acknowledgement.
        if request.ability_table is not None:
            self.push(_SETUP_ACK)

    def reauthorize(self) -> None:
        """Disconnect the client if it has lost a permission that it uses.

        This method is called after every change to the authentication mode or to an identity.
        """
        self._logins.clear_cache()
        try:
            for principal in self._logins.principals.values():
                self._reauthorize_principal(principal)
        except Unauthenticated, Denied:
            self.send_away()

    def _reauthorize_principal(self, principal: Principal | None) -> None:
        self.client_info.require_tls(principal)
        if principal is None:
            if self._node.catalog.mode == "enforced":
                self.send_away()
            return

        old_grants = principal.identity.grants
        old_settings = principal.connection_settings
        principal.refresh()
        if old_settings != principal.connection_settings:
            self.send_away()
        elif old_grants != principal.identity.grants:
            self._instances.require_grants(principal)
            if self._subscriber is not None:
                self._subscriber.require_grants(self._clients.view)

    # Unary calls

    def call_received(self, call: int, message: bytes) -> None:
        kind = Message  # The exact type is unknown until the header has been parsed.
        principal = None
        try:
            header, body = payloads.split_payload(message)
            kind = header.kind
            request = header.read(body)

            response: bytes | None
            if kind is payloads.ServerCheckRequest:
                response = success(kind, connectionId=self._id, supportAbilityNegotiation=True)
            elif self._subscriber is None:
                raise payloads.NotSetUp("Connection is unregistered.")
            elif kind is payloads.HealthCheckRequest:
                response = _HEALTHY
            else:
                principal = self._logins.principal_of(header.token, self)
                response = self._immediate_response(request, principal)

            if response is None:
                self._offer_or_defer(call, request, principal)
                return
        except WaypostError as error:
            self._refuse(call, kind, error, principal)
        else:
            self.respond(call, response)

    def _immediate_response(self, request: Message, principal: Principal | None) -> bytes | None:
        """Answer a query that needs no waiting. Return None for any other request."""
        if isinstance(request, _NAMING_READS):
            hosts = self._clients.view.host_list(request.name(principal), principal)
            if hosts.is_costly:
                return None  # The list is large and has changed, so a task must encode it.
            return self._query_or_subscribe(request, hosts, principal)
        if type(request) is payloads.ConfigQueryRequest:
            fields = configs.query(self._clients.features, request, principal)
            return success(type(request), **fields)
        return None

    def _offer_or_defer(self, call: int, request: Message, principal: Principal | None) -> None:
        """Start a call whose response is sent later."""
        instances = self._instances
        # The HTTP/2 stream limit is not sufficient, because HTTP/2 stops counting a call when the
        # client cancels it, even if the server is still processing the call.
        if instances.writes.offers + self._deferred_calls >= CALLS_MAX:
            raise Overloaded(
                f"This connection already has {CALLS_MAX} requests in flight. Wait for their "
                "responses."
            )

        is_write = isinstance(request, _NAMING_WRITES)
        may_offer = is_write and not instances.writes.waiting  # Do not overtake a queued write.
        if may_offer and instances.offer(call, request, principal, self):
            return

        self._deferred_calls += 1
        if is_write:
            instances.enqueue(partial(self._run_deferred, call, request, principal))
        else:
            self._clients.run(self._run_deferred(call, request, principal))

    def _refuse(
        self, call: int, kind: type[Message], error: WaypostError, principal: Principal | None
    ) -> None:
        """Send an error response, and record authentication failures in the access log."""
        if isinstance(error, Unauthenticated):
            self.client_info.note_refusal(error)
        elif isinstance(error, Denied):
            by = ANYONE if principal is None else principal.identity.name
            self.client_info.note("denied", kind.__name__ + operation_suffix(error), by=by)

        self.respond(call, payloads.failure(kind, error))
        if kind in _NAMING_WRITES and type(error) in _NODE_ERRORS:
            # Close the connection, because the Go client only retries a failed registration after
            # reconnecting.
            self.send_away()

    async def _run_deferred(self, call: int, request: Message, principal: Principal | None) -> None:
        """Run a deferred call. For a write, this happens when it reaches the front of the queue."""
        try:
            if isinstance(request, _NAMING_WRITES):
                # With no queued write ahead of it, the write may now qualify for the fast path.
                # Ignore errors here, because ``_perform_and_respond`` hits and reports them too.
                with contextlib.suppress(WaypostError):
                    if not self.is_closed and self._instances.offer(call, request, principal, self):
                        return
                await self._instances.writes.wait_for_offers()
            await self._perform_and_respond(call, request, principal)
        finally:
            self._deferred_calls -= 1

    async def _perform_and_respond(
        self, call: int, request: Message, principal: Principal | None
    ) -> None:
        """Execute a request on behalf of its principal, and send the response or the error."""
        ACCOUNT.set(self._logins.entry_of(principal).account)
        PROTOCOL.set(NACOS)

        try:
            if isinstance(request, _NAMING_READS):
                hosts = self._clients.view.host_list(request.name(principal), principal)
                await hosts.prepare()
                # The grants may have changed meanwhile.
                hosts = self._clients.view.host_list(hosts.name, principal)
                response = self._query_or_subscribe(request, hosts, principal)
            else:
                with using_principal(principal):
                    response = success(type(request), **await self._perform(request, principal))
            self.respond(call, response)
        except WaypostError as error:
            self._refuse(call, type(request), error, principal)
        except Exception:
            log.exception("Unexpected error while handling a Nacos request.")
            internal_error = WaypostError("Internal server error. See this node's log for details.")
            self._refuse(call, type(request), internal_error, principal)

    async def _perform(self, request: Message, principal: Principal | None) -> dict[str, object]:
        """Execute a request and return the fields of its response."""
        clients = self._clients
        match request:
            case InstanceRequest(type="deregisterInstance"):
                await self._instances.deregister(request.name(principal), request.host(), self)
                return {"type": request.type}
            case InstanceRequest():
                await self._instances.register(request, principal, self)
                return {"type": request.type}
            case payloads.BatchInstanceRequest():
                await self._instances.register_batch(request, principal, self)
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

    def _query_or_subscribe(
        self,
        request: payloads.ServiceQueryRequest | payloads.SubscribeServiceRequest,
        hosts: HostList,
        principal: Principal | None,
    ) -> bytes:
        if isinstance(request, payloads.ServiceQueryRequest):
            hosts.require_complete()
            return hosts.query_response(request.cluster or "", bool(request.healthy_only))
        subscriber = self._subscriber
        if subscriber is None or self.is_closed:
            raise payloads.NotSetUp("Connection is unregistered.")

        clusters = request.clusters or ""
        info = hosts.service_info(clusters)
        key = (hosts.name, clusters)

        if request.subscribe:
            hosts.require_complete()
            self._node.admit("watch")
            subscriber.subscribe(key, ServiceSubscription(subscriber, principal, hosts, clusters))
        else:
            subscriber.unsubscribe(key)
        return success(type(request), serviceInfo=info)

    async def _listen(
        self, request: payloads.ConfigBatchListenRequest, principal: Principal | None
    ) -> list[dict[str, str]]:
        """Add or remove subscriptions to configurations.

        Return those whose MD5 hash differs from the one that the client sent.
        """
        changed: list[dict[str, str]] = []
        reads = self._clients.registry.view(principal)
        async for config in cooperatively(request.config_listen_contexts or ()):
            subscriber = self._subscriber
            if subscriber is None:
                break

            key = configs.key_of(config, principal)
            if not request.listen:
                subscriber.unsubscribe(key)
                continue

            pair = reads.catalog.keys.find(key)
            subscriber.subscribe(key, ConfigSubscription(subscriber, principal, reads, config))
            if configs.md5_of(pair) != (config.md5 or ""):
                changed.append(config.as_sent())
        return changed

    # The node reports the results of the fast path. ``request_id`` is the id of the call.

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:  # noqa: ARG002
        try:
            unwrap(outcomes[0])
        except WaypostError as error:
            self.failed(request_id, error)
        else:
            self._instances.writes.offer_completed(request_id)
            self.respond(request_id, _REGISTERED)

    def failed(self, request_id: int, error: WaypostError) -> None:
        principal = self._instances.writes.offer_completed(request_id)
        self._refuse(request_id, InstanceRequest, error, principal)

    # The node reports the events of this connection's registry sessions.

    def session_moved(self) -> None:
        self.send_away()

    def session_expired(self) -> None:
        self.send_away()

    def superseded(self, record: Record, by: int) -> None:  # noqa: ARG002
        """Put an instance on standby, because another registration has replaced it."""
        if not self.is_closed:
            self._instances.put_on_standby(record, self)
