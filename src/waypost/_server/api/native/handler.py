"""Handle the requests of one native-protocol connection.

The hot path for writes is ``take``, ``_write`` and ``Node.offer``, with the result delivered to
``completed``. It allocates no future, task or dict.

Commands are re-encoded after validation, so that unknown fields and deeply nested values never
reach the log.

Every request gets exactly one response, which may be a ``Fault``. If any command in a write is
invalid, none of the commands is proposed.

A request that may have to wait runs in a task (see ``_respond_later``). Most of these respond with
``PIECE``, the general frame kind whose body depends on the request.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from typing import Any, Final, TypeVar

import msgspec
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from waypost._net.ip import is_loopback
from waypost._protocol.access.certificates import client_certificate, requested_key
from waypost._protocol.access.identities import sha256_of
from waypost._protocol.access.mutual_tls import (
    MESSAGE_BYTES_MAX,
    decode_inbound_report,
    decode_protection_request,
    decode_sign_request,
    validate_callers,
)
from waypost._protocol.field_limits import validate_fields
from waypost._protocol.health_checks import Check, validate_node_name
from waypost._protocol.native import admin_wire, agent_wire, provider_wire, wire
from waypost._protocol.native.application_requests import decode_application_request
from waypost._protocol.native.commands import (
    Command,
    Deregister,
    Detach,
    Origin,
    Outcome,
    encode_part,
)
from waypost._protocol.native.configuration import decode_configuration_request
from waypost._protocol.native.standing import StandingRequest, decode_standing_request
from waypost._protocol.reports.attempts import ATTEMPT_REPORT_BYTES_MAX, decode_attempt_report
from waypost._protocol.reports.traffic import REPORT_BYTES_MAX, decode_report
from waypost._protocol.routing.readiness import decode_ready
from waypost._protocol.routing.rollouts import decode_rollout
from waypost._server.api.native.agent_apis import AgentApis
from waypost._server.api.native.backup import Backup
from waypost._server.api.native.commands import prepare_commands
from waypost._server.api.native.framed_connection import FramedConnection
from waypost._server.api.native.inspection import checked_of, inspect
from waypost._server.api.native.session import ConnectionSession
from waypost._server.api.native.watch import NativeWatches
from waypost._server.features.access.service_certificates import sign
from waypost._server.features.agents.sessions import RUN_AGENT
from waypost._server.features.container import Features
from waypost._server.features.traffic.rollouts.readiness import readiness_of
from waypost._server.registry.auth.connections import NATIVE, ClientInfo
from waypost._server.registry.auth.limits import WATCHED
from waypost._server.registry.auth.principals import (
    PRINCIPAL,
    PROTOCOL,
    Principal,
    identity_namespace,
    not_admitted,
    principal_of,
)
from waypost._server.registry.auth.token_expiry import left_ms
from waypost._server.registry.namespaces import scope_of_agent
from waypost._server.registry.node import Node
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.scheduler import ACCOUNT, Priority
from waypost._server.transport import peer_frames
from waypost.errors import (
    Denied,
    Invalid,
    Overloaded,
    ProtocolViolation,
    Rejected,
    TokenExpired,
    Unauthenticated,
    Unavailable,
    WaypostError,
)
from waypost.model import LoadReport, validate_instance_id, validate_query, validate_service
from waypost.model._limits import CLIENT_CHARS_MAX, DRAIN_MS_MAX, STRING_CHARS_MAX

TASKS_MAX: Final = 256
"""The maximum number of long-running requests in progress per connection.

Each of these requests runs in its own task, so the limit bounds the memory that one client can use.
"""
_URGENT_TASKS_MAX: Final = 4
"""The number of running tasks below which an urgent request's memory is not counted.

An agent's report is the only urgent request, and an agent sends one at a time.
"""
_TASK_BYTES: Final = 1_024
"""The approximate memory that a waiting task uses."""
_TAG_BYTES: Final = 64
"""The approximate memory that a decoded tag uses in addition to its text."""
_ATTEMPTS_FACTOR: Final = 4
"""The approximate memory that a decoded report of attempts uses per byte of its frame."""
_LISTED_AT_ONCE: Final = 2_000
"""The largest instance count for which the service list is built synchronously.

If the catalog has more instances, the list is built in a task that periodically yields to the event
loop, so that other requests are not delayed.
"""
_ADMIN_ACTIONS: Final = {
    wire.CLUSTER: "view or change cluster members",
    wire.BACKUP: "take a snapshot",
    wire.ACCESS: "manage identities and authentication",
    wire.AUDIT: "read the audit log",
    wire.ACCESS_LOG: "read the access log",
    wire.APPLICATION: "read or write the record of an application",
}
"""A description of each admin-only request, for use in "permission denied" messages."""
_AGENT_REQUESTS: Final = (
    wire.AGENT_REPORT,
    wire.AGENT_RESULTS,
    wire.AGENT_ENTRIES,
    wire.AGENT_ACCOUNT,
    wire.AGENT_DNS,
)
_PER_SERVICE_REQUESTS: Final = (
    wire.WATCH,
    wire.READY,
    wire.CHECKS,
    wire.DRAIN,
    wire.VERIFY,
    wire.LOAD,
    wire.ADMISSION,
    wire.TRAFFIC,
    wire.ATTEMPTS,
    *_AGENT_REQUESTS,
)
"""The request kinds whose permission check depends on the name of a service or a machine.

The name is in the request body, so these requests are checked after the body has been decoded.
"""
_FIRST_REQUESTS: Final = (wire.HELLO, wire.LOGIN, wire.STANDING, peer_frames.INVITED)
"""The request kinds that are allowed before the handshake is done."""
_UNREADABLE: Final = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)


class RequestHandler:
    """Handles the requests of one client, and tracks its session, watches and running tasks."""

    __slots__ = (
        "_across",
        "_agent_apis",
        "_audit_chunks",
        "_backup",
        "_connection",
        "_features",
        "_node",
        "_principal",
        "_reads",
        "_registry",
        "_signed_stamp",
        "_tasks",
        "_watches",
        "client",
        "is_handshake_done",
        "session",
        "standing_asked_ns",
    )

    def __init__(
        self,
        connection: FramedConnection,
        node: Node,
        features: Features,
        agent_apis: AgentApis,
    ) -> None:
        self._connection = connection
        self._agent_apis = agent_apis
        self._node = node
        self._features = features
        self._registry = features.registry
        self._reads: ReadView
        """A view of the local site's data, filtered by the client's permissions.

        The view is created during the handshake, before any read is served.
        """
        self._across: ReadView
        """The data of all sites, filtered by the client's permissions."""
        self._tasks: set[asyncio.Task[None]] = set()
        self.session = ConnectionSession(connection, node, features, self)
        self._watches = NativeWatches(connection, self.session, node, features)
        self._backup = Backup(features.registry)
        self._audit_chunks: Iterator[bytes] = iter(())
        """The rest of the audit log or access log that the client is reading."""
        self._principal: Principal | None = None
        """The authenticated principal, or None if the client is anonymous and authentication is not
        enforced.
        """
        self._signed_stamp: str | None = None
        """The identity's stamp when this connection last requested a certificate for mutual TLS.

        The stamp is a value in all of an identity's certificates, and changing it revokes them.
        This is None if no identity has requested a certificate on this connection.
        """
        self.is_handshake_done = False
        self.standing_asked_ns: int | None = None
        """The time of the latest STANDING request that has preceded HELLO."""
        self.client = ""
        """The client id from the HELLO frame, if any.

        The client id and the frame id together identify a write, so that duplicates can be
        detected.
        """

    def take(self, kind: int, frame_id: int, body: bytes) -> None:
        """Handle one frame. Raise ``ProtocolViolation`` if the connection must be closed."""
        if not self.is_handshake_done and kind not in _FIRST_REQUESTS:
            raise ProtocolViolation(
                "The first frame must be HELLO. Complete the handshake before sending requests."
            )

        try:
            if kind == wire.WRITE and not self.session.attaching:
                self._write(frame_id, body)
            elif kind == wire.WRITE:
                # The write follows an unfinished ATTACH, so it may wait with that request for other
                # clients that are attaching their sessions.
                write = partial(self._write, frame_id, body)
                self._node.writes.gather(self.session.attaching, write)
            elif kind == wire.RESOLVE:
                self._resolve(frame_id, wire.decode_resolve(body))
            elif kind == wire.PING:
                self._connection.send(wire.PONG, frame_id)
            elif kind == wire.PONG:
                if frame_id:  # An ordinary ping has the id 0.
                    self._connection.echoed = frame_id
            else:
                self._request(kind, frame_id, body)
        except _UNREADABLE as error:
            self._connection.fault(frame_id, _invalid(error))
        except ProtocolViolation:
            raise
        except WaypostError as error:
            self._connection.fault(frame_id, error)

    def poll_confirmations(self) -> bool:
        """Ask the client to confirm all watch updates so far. Return True if it has done so."""
        return self._watches.poll_confirmations()

    def catch_up(self) -> None:
        """Send pending watch updates until none are left or the write buffer is full."""
        self._watches.catch_up()

    def end(self, *, is_node_leaving: bool) -> None:
        """Release everything after the connection has closed.

        If this node is shutting down (``is_node_leaving``), the grace period does not start.
        """
        self._watches.end_all()
        self._backup.end()
        for task in self._tasks:
            task.cancel()
        if not is_node_leaving:
            self.session.disconnected()

    def reconsider(self) -> None:
        """Recheck the client's permissions, and close the connection if access has been revoked."""
        principal = self._principal
        if not self.is_handshake_done:
            return

        try:
            self._connection.client_info.require_tls(principal)
            if principal is None:
                # An empty token gives no principal only while authentication is not enforced.
                if principal_of(self._node, "") is not None:
                    raise Unavailable(
                        "This registry now requires authentication. Reconnect with a token."
                    )
                return

            principal.refresh()
            self._update_views()
            was_admin = principal.usage is None  # Only admins have no limits.
            if principal.identity.grants.admin != was_admin:
                raise Unavailable(
                    "The limits for this client have changed. Reconnect to apply them."
                )
            has_certificate = self._signed_stamp is not None
            if has_certificate and self._signed_stamp != principal.identity.stamp:
                raise Unavailable(
                    "The certificate of this client was revoked. Reconnect to renew it."
                )

            if self.session.id:  # Check that the client may still control its session.
                principal.require([Detach(self.session.id)])
            self._watches.reconsider(principal, self._reads)
        except WaypostError as error:
            if isinstance(error, TokenExpired):
                self.session.keep_lease()
            self._connection.hang_up(error)

    def _update_views(self) -> None:
        self._reads = self._registry.view(self._principal)
        self._across = self._reads.across_sites()

    # Writes

    def _write(self, frame_id: int, body: bytes) -> None:
        node = self._node
        principal = self._principal
        session = self.session
        if self.client and not frame_id:
            raise Invalid(
                "A write cannot be deduplicated if its frame id is 0. Start frame ids at 1.",
                field="id",
            )

        commands = provider_wire.decode_write(body)
        is_registering = prepare_commands(commands, node, session, self._checks_from)
        node.admit("register" if is_registering else "deregister")
        write: list[Command] = [*commands]
        if principal is not None:
            principal.require(write)

        self._connection.write_began()
        if principal is None:
            origin = Origin(self.client, frame_id) if self.client else None
            node.offer(encode_part(write), self, frame_id, origin, NATIVE, write)
        else:
            principal.offer(write, self, frame_id, self.client, is_decoded=True)

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        """Send the outcomes of a committed write to the client."""
        self._connection.write_ended()
        self._connection.send(wire.OUTCOMES, request_id, wire.encode((revision, outcomes)))

    def failed(self, request_id: int, error: WaypostError) -> None:
        """Notify the client that an entire write was rejected, or that its outcome is unknown."""
        self._connection.write_ended()
        self._connection.fault(request_id, error)

    def _checks_from(self, checks: tuple[Check, ...]) -> tuple[Check, ...]:
        return self._features.checks.checks_from(self._client_address, checks, self._principal)

    # Other requests

    def _require(self, kind: int, what: str, service: str = "") -> None:
        """Raise ``Denied`` unless the principal may send this kind of request."""
        if self._principal is not None:
            self._principal.require_request(kind, what, service)

    def _request(self, kind: int, frame_id: int, body: bytes) -> None:
        if kind not in _PER_SERVICE_REQUESTS:
            self._require(kind, _ADMIN_ACTIONS.get(kind, "send this request"))

        match kind:
            case wire.SEEN:
                seen = wire.decode_seen(body)
                if isinstance(seen, int):
                    self._watches.seen(frame_id, seen, {})
                else:
                    revision, connections = seen
                    self._watches.seen(frame_id, revision, connections)
            case wire.HELLO:
                self._hello(frame_id, wire.decode_hello(body))
            case wire.ATTACH:
                self.session.attach(frame_id, provider_wire.decode_attach(body))
            case wire.DETACH:
                self.session.detach(frame_id, wire.decode_text(body))
            case wire.LIST:
                self._list(frame_id, wire.decode_number(body) if body else 0)
            case wire.CHECKS:
                self._checks(frame_id, validate_service(wire.decode_text(body)))
            case wire.WATCH:
                self._watches.begin(
                    frame_id, _bounded(wire.decode_watch(body)), self._principal, self._reads
                )
            case wire.UNWATCH:
                self._watches.end(frame_id)
            case wire.DRAIN:
                self._drain(frame_id, provider_wire.decode_drain(body))
            case wire.VERIFY:
                self._verify(frame_id, _bounded(provider_wire.decode_verify(body)))
            case wire.CHOICE:
                self._watches.on_choice(frame_id, body)
            case wire.INSPECT:
                request = _bounded(wire.decode_inspect(body))
                features = self._features
                self._respond_later(
                    frame_id, wire.PIECE, lambda: inspect(request, features, self._reads)
                )
            case wire.ROLLOUT:
                rollout = _bounded(decode_rollout(body))
                rollouts = self._features.rollouts
                self._respond_later(
                    frame_id, wire.PIECE, lambda: rollouts.handle(rollout, self._client_address)
                )
            case wire.READY:
                ready = _bounded(decode_ready(body))
                self._respond_later(frame_id, wire.PIECE, lambda: readiness_of(self._node, ready))
            case wire.LOAD:
                self._load(frame_id, provider_wire.decode_load(body))
            case wire.TRAFFIC:
                self._traffic(frame_id, body)
            case wire.ATTEMPTS:
                self._attempts(frame_id, body)
            case wire.SIGN | wire.ADMISSION | wire.PROTECTION:
                self._about_mutual_tls(kind, frame_id, body)
            case _ if kind in _AGENT_REQUESTS:
                self._for_agent(kind, frame_id, body)
            case _:
                self._request_about_cluster(kind, frame_id, body)

    def _request_about_cluster(self, kind: int, frame_id: int, body: bytes) -> None:
        send = self._connection.send
        match kind:
            case wire.CLUSTER:
                self._cluster(frame_id, _bounded(admin_wire.decode_cluster_request(body)))
            case peer_frames.INVITED:
                self._invited(frame_id, peer_frames.decode_invited(body))
            case wire.LOGIN:
                self._log_in(frame_id, wire.decode_text(body))
            case wire.STANDING:
                self._standing(frame_id, _bounded(decode_standing_request(body)))
            case wire.BACKUP:
                what = wire.decode_text(body)
                self._respond_later(frame_id, wire.PIECE, lambda: self._backup.read(what))
            case wire.ACCESS:
                access = _bounded(admin_wire.decode_access_request(body))
                self._respond_later(
                    frame_id, wire.ALLOWED, lambda: self._features.identities.handle(access)
                )
            case wire.CONFIGURE:
                self._configure(frame_id, body)
            case wire.APPLICATION:
                work = partial(self._features.applications.handle, decode_application_request(body))
                self._respond_later(frame_id, wire.PIECE, work, len(body))
            case wire.AUDIT | wire.ACCESS_LOG:
                ago_ms = wire.decode_number(body)
                self._respond_later(frame_id, wire.PIECE, lambda: self._audit(kind, ago_ms))
            case wire.STATUS:
                send(wire.STATE, frame_id, wire.encode(self._registry.status(self._principal)))
            case wire.CERTIFICATE:
                send(wire.PIECE, frame_id, wire.encode(self._certificate(body)))
            case _:
                raise Invalid(
                    f"Frame kind {kind} is not a request in protocol version "
                    f"{wire.PROTOCOL_VERSION}. Upgrade the server if it is older than the client, "
                    "or see design/protocol.md.",
                    field="kind",
                )

    def _about_mutual_tls(self, kind: int, frame_id: int, body: bytes) -> None:
        """Handle a request for a certificate, a provider's report, or a service's protection."""
        if len(body) > MESSAGE_BYTES_MAX:
            raise Invalid(
                f"The request has {len(body)} bytes. Send at most {MESSAGE_BYTES_MAX}.",
                field="body",
            )

        protection = self._features.protection
        work: Callable[[], Coroutine[Any, Any, object]]
        if kind == wire.SIGN:
            self._signed_stamp = self._principal.identity.stamp if self._principal else None
            work = partial(sign, self._node, _bounded(decode_sign_request(body)))
        elif kind == wire.ADMISSION:
            report = _bounded(decode_inbound_report(body))
            report = replace(report, service=validate_service(report.service))
            validate_callers(report.callers)
            self._require(kind, "serve", report.service)
            work = partial(protection.poll, report)
        else:  # PROTECTION
            request = _bounded(decode_protection_request(body))
            request = replace(request, service=validate_service(request.service))
            work = partial(protection.handle, request)

        self._respond_later(frame_id, wire.PIECE, work, len(body))

    def _checks(self, frame_id: int, service: str) -> None:
        self._require(wire.CHECKS, "list the checks of", service)
        self._respond_later(frame_id, wire.CHECKED, lambda: checked_of(self._reads, service))

    def _for_agent(self, kind: int, frame_id: int, body: bytes) -> None:
        """Handle one of ``_AGENT_REQUESTS``."""
        agents = self._features.agents
        if kind == wire.AGENT_REPORT:
            report = _bounded(agent_wire.decode_agent_report(body))
            work: Callable[[], Coroutine[Any, Any, object]]
            if report.is_stopping:
                work = partial(agents.machines.note_stop, report)
            elif report.is_leaving:
                work = partial(agents.machines.leave, report)
            else:
                work = partial(agents.report, report)
            self._respond_later(frame_id, wire.PIECE, work, is_urgent=True)
        elif kind == wire.AGENT_RESULTS:
            batch = _bounded(agent_wire.decode_agent_results(body))
            self._respond_later(frame_id, wire.PIECE, lambda: agents.store(batch), len(body))
        elif kind == wire.AGENT_ENTRIES:
            name = wire.decode_text(body)
            validate_node_name(name)
            listing = self._respond_later(frame_id, wire.PIECE, lambda: agents.entries(name))
            self._connection.wait_for(listing)
        elif kind == wire.AGENT_ACCOUNT:
            request = _bounded(agent_wire.decode_agent_account(body))
            self._require(kind, RUN_AGENT, request.name)
            if request.jwt:
                issuers = self._features.workload_logins.issuers
                self._respond_to_anyone(frame_id, partial(issuers.identity_of, request.jwt), body)
            else:
                account = self._node.catalog.identities.by_token_hash.get(request.token_hash, "")
                self._connection.send(wire.PIECE, frame_id, wire.encode(account))
        else:  # AGENT_DNS
            query = _bounded(agent_wire.decode_agent_query(body))
            self._require(kind, RUN_AGENT, query.name)
            scope = scope_of_agent(self._node.catalog.identities, query.namespace, self._principal)
            answer = partial(self._agent_apis.answer_dns, query, self._client_address, scope)
            self._respond_to_anyone(frame_id, answer, body)

    def _respond_to_anyone(
        self, frame_id: int, work: Callable[[], Coroutine[Any, Any, object]], body: bytes
    ) -> None:
        """Respond to a request that an agent sends on behalf of an unauthenticated client.

        Anyone who can reach the agent can cause such requests, so they must not use up the agent's
        limits. Their memory counts toward a temporary anonymous client at the agent's address.
        """
        sender = self._registry.connection_tracker.enter("dns", self._client_address)
        try:
            task = self._respond_later(frame_id, wire.PIECE, work, len(body), holder=sender)
        except Overloaded:
            sender.leave()
            raise
        task.add_done_callback(lambda _: sender.leave())

    def _load(self, frame_id: int, load: LoadReport) -> None:
        """Record a registered instance's load, and respond with the interval between reports."""
        service = validate_service(load.service)
        rounds = self._features.load_rounds
        self._require(wire.LOAD, "report the load of", service)
        if load.id in (self._reads.catalog.service(service) or ()):
            rounds.report(replace(load, service=service))
        self._connection.send(wire.PACE, frame_id, wire.encode(round(rounds.round_s * 1000)))

    def _traffic(self, frame_id: int, body: bytes) -> None:
        if len(body) > REPORT_BYTES_MAX:
            raise Invalid(
                f"The report has {len(body)} bytes. Send at most {REPORT_BYTES_MAX} per frame.",
                field="services",
            )

        report = decode_report(body)
        principal = self._principal
        traffic = self._features.traffic
        report.consumer = self._watches.consumer_name(principal, report.consumer)
        traffic.accept(principal, report)
        self._connection.send(wire.PACE, frame_id, wire.encode(traffic.interval_ms))

    def _attempts(self, frame_id: int, body: bytes) -> None:
        if len(body) > ATTEMPT_REPORT_BYTES_MAX:
            raise Invalid(
                f"The report has {len(body)} bytes. Send at most {ATTEMPT_REPORT_BYTES_MAX}.",
                field="attempts",
            )
        report = decode_attempt_report(body)
        attempts = self._features.attempts
        size = _ATTEMPTS_FACTOR * len(body)
        self._respond_later(frame_id, wire.PIECE, lambda: attempts.accept(report), size)

    def _hello(self, frame_id: int, hello: wire.Hello) -> None:
        if hello.version < 1:
            raise ProtocolViolation(
                f"Protocol version {hello.version} is invalid. This node supports versions 1 to "
                f"{wire.PROTOCOL_VERSION}."
            )
        if self._node.is_blank:
            raise Unavailable(
                f"Node {self._node.name} has not yet received the catalog from the other nodes. "
                "Try another node, or retry later."
            )
        if self._node.startup.waits_until_secured:
            raise Unavailable(
                f"Node {self._node.name} does not accept clients until the registry is secured. "
                "Retry shortly."
            )
        if self.is_handshake_done and (hello.token or self._principal is not None):
            raise ProtocolViolation(
                "The token cannot be changed after the first HELLO. Open a new connection."
            )

        try:
            self._principal = self._connection.client_info.identify(hello.token)
        except TokenExpired:
            raise
        # Raise Unauthenticated instead of Denied, so that the client keeps its cache and waits for
        # a new token.
        except (Denied, Unauthenticated) as error:
            raise not_admitted(self._node, error.message) from None

        self.session.principal = self._principal
        self._update_views()
        self.is_handshake_done = True

        if len(hello.client) > CLIENT_CHARS_MAX:
            raise ProtocolViolation(
                f"The client id has {len(hello.client)} characters, but the limit is "
                f"{CLIENT_CHARS_MAX}. Use a shorter random id."
            )

        self.client = hello.client
        self._connection.client_info.client_id = hello.client
        self._connection.addresses = self._node.client_addresses
        self._connection.send(wire.WELCOME, frame_id, wire.encode(self._welcome(hello)))

        going = self._connection.unsent_going
        self._connection.unsent_going = None
        if going is not None:
            self._connection.send(wire.GOING, 0, going)

    def _welcome(self, hello: wire.Hello) -> wire.Welcome:
        node = self._node
        principal = self._principal
        token_left_ms = 0 if principal is None else left_ms(node, principal.until_ms)
        cut_off_ms = node.age_ms if node.is_cut_off else 0
        public_host = node.settings.public_host if is_loopback(self._client_address) else ""
        traffic_interval_ms = self._features.traffic.interval_ms if hello.traffic else 0

        return wire.Welcome(
            version=min(hello.version, wire.PROTOCOL_VERSION),
            node=node.name,
            cluster=node.cluster,
            revision=node.revision,
            ping_ms=wire.PING_MS,
            deadline_ms=wire.DEADLINE_MS,
            members=self._connection.addresses,
            leader=node.leader,
            token_left_ms=token_left_ms,
            sites=self._reads.site_names,
            stale_ms=cut_off_ms,
            public_host=public_host,
            traffic_ms=traffic_interval_ms,
            namespace=identity_namespace(principal),
            has_namespaces=node.catalog.identities.has_namespaces,
            site=node.settings.site,
        )

    def _log_in(self, frame_id: int, text: str) -> None:
        """Exchange a JWT for a token, and keep the connection open until that token expires."""

        async def respond() -> wire.LoginToken:
            issued = await self._features.workload_logins.log_in(text, self._connection.client_info)
            principal = self._principal
            if principal is not None and principal.identity.name == issued.identity:
                principal.sha256 = sha256_of(issued.token)
                self.reconsider()
            return issued

        if self._tasks and not self.is_handshake_done:
            raise ProtocolViolation("A request is in progress. Wait for its response first.")
        self._respond_later(frame_id, wire.PIECE, respond, len(text))

    def _standing(self, frame_id: int, request: StandingRequest) -> None:
        """Tell a deployed program whether a later deploy has stopped it.

        The program may ask repeatedly on a connection on which it never sends HELLO.
        """
        if not self.is_handshake_done:
            if self._tasks:
                raise ProtocolViolation("A request is in progress. Wait for its response first.")
            if self._connection.unsent_going is not None:
                raise Unavailable(f"Node {self._node.name} is leaving. Ask another node.")

            self._connection.client_info.require_tls(None)
            self._connection.client_info.count_by_token(request.token)
            self.standing_asked_ns = self._node.clock()

        self._respond_later(frame_id, wire.PIECE, lambda: self._features.standings.respond(request))

    def _invited(self, frame_id: int, invited: peer_frames.Invited) -> None:
        """Handle a request from an invited node to join the cluster.

        The response contains the cluster secret, so the request must arrive over TLS.
        """
        peers = self._node.peers
        address = self._client_address
        if not peers.are_possible or not self._connection.is_tls or self._tasks:
            raise ProtocolViolation(
                "An invite must be sent over TLS to a node with a data directory, with no "
                "other request in progress."
            )

        self._respond_later(
            frame_id, peer_frames.ADMITTED, lambda: peers.security.admit(invited, address)
        )

    def _cluster(self, frame_id: int, request: admin_wire.ClusterRequest) -> None:
        is_admin = self._principal is not None and self._principal.identity.grants.admin
        if request.operation != "status":
            if not is_admin and self._node.catalog.mode != "open":
                raise Denied("Only an admin may change the cluster membership. Use an admin token.")
            if self._principal is not None:
                self._connection.client_info.note(
                    f"cluster-{request.operation}", request.name or request.engine
                )

        self._respond_later(frame_id, wire.MEMBERS, lambda: self._registry.cluster(request))

    def _certificate(self, body: bytes) -> bytes:
        """Return the registry's CA certificate, or issue a client certificate.

        A client certificate is issued if ``body`` contains a signing request. The certificate
        grants the same access as the token that this connection uses.
        """
        if not body:
            return self._node.certificate

        principal = self._principal
        secret = self._node.keys.present
        if secret is None or principal is None or not principal.identity.credentials:
            raise Rejected(
                "A client certificate can only be issued for a token. Set $WAYPOST to the "
                "connection string that 'waypost allow' printed for this client."
            )

        key = requested_key(wire.decode_bytes(body), principal.sha256)
        certificate = client_certificate(principal.sha256, key, secret.clients_key)
        return certificate.public_bytes(Encoding.PEM)

    async def _audit(self, kind: int, ago_ms: int) -> bytes:
        """Return the next chunk of the audit log or the access log.

        If ``ago_ms`` is zero or positive, start a new read that covers the last ``ago_ms``
        milliseconds. If it is negative, continue the current read.
        """
        if ago_ms >= 0:
            audit = self._features.identities.audit
            self._audit_chunks = audit(ago_ms, of_this_node=kind == wire.ACCESS_LOG)
        return await asyncio.to_thread(next, self._audit_chunks, b"")

    # Reads

    def _resolve(self, frame_id: int, request: wire.Resolve) -> None:
        service = validate_service(request.service)
        if service != request.service:
            request = replace(request, service=service)
        if not request.query.is_plain:
            validate_query(request.query)

        reads = self._across
        is_behind = request.min_revision and request.min_revision > reads.revision
        needs_no_wait = request.consistency == "default" and not is_behind
        encoded = reads.resolve_encoded(request) if needs_no_wait else None
        if encoded is not None:
            self._connection.send(wire.RESOLVED, frame_id, encoded)
        else:
            # This lookup raises Denied if the client lacks access, before a task is started.
            reads.catalog.service(service)
            size = len(wire.encode(request)) + _TAG_BYTES * len(request.query.tags)
            task = self._respond_later(
                frame_id, wire.RESOLVED, lambda: self._resolve_later(request), size
            )
            if needs_no_wait:  # The task only has to build the response, which may be large.
                self._connection.wait_for(task)

    async def _resolve_later(self, request: wire.Resolve) -> object:
        # The rows are already encoded, so ``Raw`` inserts them into the response as they are.
        *head, rows = await self._across.resolve(request)
        return *head, list(map(msgspec.Raw, rows))

    def _list(self, frame_id: int, min_revision: int) -> None:
        reads = self._reads
        if reads.catalog.services.instance_count > _LISTED_AT_ONCE or min_revision > reads.revision:
            self._respond_later(
                frame_id, wire.SERVICES, lambda: self._reads.list_from(min_revision)
            )
        else:
            self._connection.send(wire.SERVICES, frame_id, wire.encode(reads.services()))

    # Slow requests

    def _drain(self, frame_id: int, drain: provider_wire.Drain) -> None:
        service = validate_service(drain.service)
        validate_fields(Deregister(service, drain.id, drain.incarnation))
        validate_instance_id(drain.id)
        self._require(wire.DRAIN, "drain", service)
        if not 0 <= drain.deadline_ms <= DRAIN_MS_MAX:
            raise Invalid(
                f"The deadline is {drain.deadline_ms} ms, but must be between 0 and "
                f"{DRAIN_MS_MAX} ms.",
                field="deadline",
            )

        if (why := drain.why) is not None:  # Only an operator's drain has a reason.
            overrides = self._features.overrides
            key = (service, drain.id)
            self._respond_later(
                frame_id, wire.DRAINED, lambda: overrides.drain(key, why, drain.deadline_ms)
            )
            return

        registry = self._registry
        self._respond_later(
            frame_id,
            wire.DRAINED,
            lambda: registry.drain(
                service,
                drain.id,
                drain.deadline_ms,
                drain.incarnation,
                is_stopping=drain.is_stopping,
            ),
        )

    def _verify(self, frame_id: int, verify: provider_wire.Verify) -> None:
        service = validate_service(verify.service)
        self._require(wire.VERIFY, "test the reachability of", service)

        instance = self._reads.record(service, verify.id).instance
        reachability = self._features.reachability
        account = self.session.account
        reachability.require_room(account)  # A refusal needs no task.

        test = partial(
            reachability.test_instance, (service, verify.id), instance.host, instance.port
        )
        self._respond_later(frame_id, wire.VERIFIED, partial(test, self._client_address, account))

    @property
    def _client_address(self) -> str:
        """The client's IP address."""
        return self._connection.client_info.address

    def _configure(self, frame_id: int, body: bytes) -> None:
        request = decode_configuration_request(body)
        operations = self._features.configuration
        self._respond_later(frame_id, wire.PIECE, lambda: operations.handle(request), len(body))

    def _respond_later(
        self,
        frame_id: int,
        kind: int,
        work: Callable[[], Coroutine[Any, Any, object]],
        size: int = STRING_CHARS_MAX,
        *,
        is_urgent: bool = False,
        holder: ClientInfo | None = None,
    ) -> "asyncio.Task[None]":
        """Run ``work`` in a task, and send its result in a frame of the given ``kind``.

        ``size`` is the memory that the request holds until then. It counts toward ``holder``, by
        default the connection. An urgent request does not wait behind reads, or for room in its
        identity's limits.
        """
        if len(self._tasks) >= TASKS_MAX:
            raise Overloaded(
                f"This connection already has {TASKS_MAX} slow requests in progress. Wait for "
                "some of them to finish."
            )

        client_info = holder or self._connection.client_info
        size = _TASK_BYTES + size
        if is_urgent and len(self._tasks) < _URGENT_TASKS_MAX:
            size = 0
        client_info.hold_more(WATCHED, size)

        async def run() -> None:
            PRINCIPAL.set(self._principal)
            PROTOCOL.set(NATIVE)
            ACCOUNT.set(client_info.account)
            try:
                await pause(Priority.URGENT if is_urgent else Priority.INPUT)
                self._connection.send(kind, frame_id, wire.encode(await work()))
            except WaypostError as error:
                self._connection.fault(frame_id, error)
            finally:
                client_info.hold_more(WATCHED, -size)
            # The request may have rotated the secret and invalidated this client's token, so
            # recheck the client's access.
            if kind == wire.ALLOWED:
                self.reconsider()

        task = asyncio.get_running_loop().create_task(run())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


_Request = TypeVar("_Request", bound=msgspec.Struct)


def _bounded(request: _Request) -> _Request:
    """Return a request after checking that its fields are within their limits."""
    validate_fields(request)
    return request


def _invalid(error: Exception) -> Invalid:
    return Invalid(
        f"The frame body is invalid ({error}). See design/protocol.md for the expected format.",
        field="body",
    )
