"""What is said over one native connection: each request, the verb that it calls, and its answer.

The hot path is ``take`` → ``_write`` → ``Node.offer``, and back by ``answered``: no future, task or
dict is made for a write.  What goes into the log is encoded anew from what was checked: a field
that this version does not know, or nesting as deep as its reader's stack, stays outside.  Only
bytes in which the compiled part has found nothing else go into the log as they came.

Always true: every request gets exactly one answer, ``Fault`` included; nothing of a faulty write is
proposed.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from waypost._protocol import wire
from waypost._protocol.certificates import client_certificate, requested_key
from waypost._protocol.commands import (
    Attach,
    CheckCommand,
    ClientCommand,
    Command,
    Deregister,
    Detach,
    DropCheck,
    DropNode,
    Origin,
    Outcome,
    PutCheck,
    PutNode,
    Register,
    RegisterChecked,
    ReportCheck,
    SetHealth,
    encode_part,
)
from waypost._protocol.diagnostics import encode_history
from waypost._protocol.health_checks import SEVERITIES, validate_checks
from waypost._server.api.native.backup import Backup
from waypost._server.api.native.watch import NativeWatches
from waypost._server.catalog import speedups
from waypost._server.catalog.permissions import session_of
from waypost._server.registry.auth.connections import NATIVE
from waypost._server.registry.auth.principals import PRINCIPAL, PROTOCOL, Principal, principal_of
from waypost._server.registry.node import Node
from waypost._server.registry.operations.checks import validate_check_command
from waypost._server.registry.operations.incarnations import with_new_incarnation
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.registry.views.interface import ReadView
from waypost._server.registry.writes.replica import Owner
from waypost._server.transport import peer_frames
from waypost.errors import (
    Denied,
    Invalid,
    Overloaded,
    ProtocolViolation,
    Rejected,
    Unauthenticated,
    Unavailable,
    UnknownSession,
    WaypostError,
)
from waypost.model import (
    Attachment,
    LoadReport,
    validate_instance,
    validate_instance_id,
    validate_service,
    validate_ttl,
    validate_why,
)

if TYPE_CHECKING:
    from waypost._server.api.native.connection import NativeConnection

TASKS_MAX: Final = 256
_LISTED_AT_ONCE: Final = 2_000
"""The services of a registry with more instances are listed in pieces."""
_ABOUT_A_SERVICE: Final = (wire.WATCH, wire.CHECKS, wire.DRAIN, wire.VERIFY, wire.LOAD)
"""Whoever sends these needs permission for that service."""
_UNREADABLE: Final = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)


class RequestHandler:
    """What a client has said and what it waits for: its session, watches and slow requests."""

    __slots__ = (
        "_across",
        "_attaching",
        "_audit_chunks",
        "_backup",
        "_connection",
        "_is_catching_up",
        "_node",
        "_principal",
        "_reads",
        "_registry",
        "_session_name",
        "_tasks",
        "_watches",
        "agent",
        "client",
        "is_handshake_done",
        "session",
    )

    def __init__(self, connection: "NativeConnection", node: Node, registry: NodeRegistry) -> None:
        self._connection = connection
        self._node = node
        self._registry = registry
        self._reads: ReadView
        """The principal's view of this site. It is set by the handshake, so no read precedes it."""
        self._across: ReadView
        """The principal's view across sites."""
        self._watches = NativeWatches(connection, node)
        self._is_catching_up = False
        self._tasks: set[asyncio.Task[None]] = set()
        self._attaching = ""
        self._backup = Backup(registry)
        self._audit_chunks: Iterator[bytes] = iter(())
        self._principal: Principal | None = None
        """For whom the connection is; None if it is for nobody, and needs no permission."""
        self.is_handshake_done = False
        self.agent = ""
        self.client = ""
        """Whose writes these are, if it said; then the id of each tells it from all others."""
        self.session = ""
        """The session that is attached to this connection, by its id in the catalog."""
        self._session_name = ""
        """The same as its client calls it."""

    def take(self, kind: int, frame_id: int, body: bytes) -> None:
        """Take one frame.  Raises ``ProtocolViolation`` when the connection must end."""
        if not self.is_handshake_done and kind not in (wire.HELLO, peer_frames.INVITED):
            raise ProtocolViolation("the first frame must be HELLO: send it, then ask")
        try:
            if kind == wire.WRITE:
                self._write(frame_id, body)
            elif kind == wire.RESOLVE:
                self._resolve(frame_id, wire.decode_resolve(body))
            elif kind == wire.PING:
                self._connection.send(wire.PONG, frame_id)
            else:
                self._request(kind, frame_id, body)
        except _UNREADABLE as error:
            self._connection.fault(frame_id, _invalid(error))
        except ProtocolViolation:
            raise
        except WaypostError as error:
            self._connection.fault(frame_id, error)

    @property
    def has_confirmed(self) -> bool:
        """Whether it has confirmed all that its watches were told."""
        return self._watches.have_confirmed

    def catch_up(self) -> None:
        """The client reads again: tell its watches what they missed, as far as it reads."""
        self._is_catching_up = False
        self._watches.catch_up()

    def catch_up_soon(self) -> None:
        """Go on with that at the next turn of the event loop."""
        if not self._is_catching_up:
            self._is_catching_up = True
            asyncio.get_running_loop().call_soon(self.catch_up)

    def end(self, *, is_node_leaving: bool) -> None:
        self._watches.end_all()
        self._backup.end()
        for task in self._tasks:
            task.cancel()
        has_moved = self._node.owned(self.session) is None
        if self.session and not is_node_leaving and not has_moved:
            self._node.sessions.disconnected(self._connection, self.session, self._node.clock())

    def reconsider(self) -> None:
        """Who may do what has changed: end the connection if it may not go on as it is."""
        principal = self._principal
        if not self.is_handshake_done:
            return
        try:
            self._connection.client_info.require_tls(principal)
            if principal is None:
                if principal_of(self._node, "") is not None:
                    raise Unavailable("this registry enforces its grants now: connect again")
                return
            principal.refresh()
            self._update_views()
            if principal.identity.grants.admin != (principal.usage is None):
                raise Unavailable("the limits of this client have changed: connect again")
            if self.session:
                principal.require([Detach(self.session)])
            self._watches.reconsider(principal, self._reads)
        except WaypostError as error:
            self._connection.hang_up(error)

    def _update_views(self) -> None:
        self._reads = self._registry.view(self._principal)
        self._across = self._reads.across_sites()

    # Writes

    def _write(self, frame_id: int, body: bytes) -> None:
        node, principal = self._node, self._principal
        if self.client and not frame_id:
            raise Invalid("id: 0 tells no write from another: count from 1", field="id")
        origin = Origin(self.client, frame_id) if self.client else None
        plain = 0
        if node.catalog.is_compiled:
            session = self.session and self._session_name
            plain = speedups.extension.validate(body, session, node.catalog.services.by_name)
        if plain and principal is None:
            node.admit("register")
            self._connection.write_began()
            node.offer(body, range(plain), self, frame_id, origin, NATIVE)
            return
        commands: list[Any] = wire.decode_write(body)
        if plain:  # in the log, the session of an identity has another name
            commands = [replace(c, session=self.session) if c.session else c for c in commands]
        node.admit("register" if plain or self._prepare(commands) else "deregister")
        if principal is None:
            self._connection.write_began()
            node.offer(wire.encode(commands), commands, self, frame_id, origin, NATIVE)
        else:
            principal.require(commands)
            self._connection.write_began()
            principal.offer(commands, self, frame_id, origin)

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        """A write of this connection was committed."""
        self._connection.write_ended()
        self._connection.send(wire.OUTCOMES, request_id, wire.encode((revision, outcomes)))

    def failed(self, request_id: int, error: WaypostError) -> None:
        """A write of this connection was refused whole, or its fate is unknown."""
        self._connection.write_ended()
        self._connection.fault(request_id, error)

    def _prepare(self, commands: list[ClientCommand]) -> bool:
        """Validate each, and give it its form for the log; tell whether any adds something."""
        if not 0 < len(commands) <= wire.COMMANDS_PER_WRITE_MAX:
            raise Invalid(
                f"commands: a write of {len(commands)}; send 1 to {wire.COMMANDS_PER_WRITE_MAX} "
                "in one frame",
                field="commands",
            )
        is_registering, catalog = False, self._node.catalog
        for place, command in enumerate(commands):
            if isinstance(command, Register):
                is_registering = True
                commands[place] = with_new_incarnation(catalog, self._registration(command))
            elif isinstance(command, RegisterChecked):
                is_registering = True
                validate_checks(command.checks)
                checks = self._registry.checks_from(self._seen_as, command.checks, self._principal)
                checked = RegisterChecked(self._registration(command.register), checks)
                commands[place] = with_new_incarnation(catalog, checked)
            elif isinstance(command, CheckCommand):
                is_registering = True
                validate_check_command(command)
                commands[place] = self._check_command(command)
            else:
                commands[place] = _of_service(command)
                validate_instance_id(command.id)
                if isinstance(command, SetHealth):
                    is_registering = True
                    validate_why(command.why)
        return is_registering

    def _registration(self, command: Register) -> Register:
        """The same command, for the service and the session that its names mean."""
        instance = validate_instance(command.instance)
        if command.why:
            validate_why(command.why)
        session = command.session
        if self._principal is not None:
            is_attached = self.session and session == self._session_name
            session = self.session if is_attached else self._id_of(session)
        if session and session not in (self.session, self._attaching):
            raise Invalid(
                "session: it is not attached to this connection: attach it first", field="session"
            )
        if instance is command.instance and session is command.session:
            return command
        return Register(instance, session, command.health, command.why)

    def _check_command(self, command: CheckCommand) -> CheckCommand:
        """The same command, for the service that its name means, with whose check it is."""
        if isinstance(command, PutCheck):
            (check,) = self._registry.checks_from(self._seen_as, (command.check,), self._principal)
            command = replace(command, check=check)
        if isinstance(command, PutNode | DropNode) or not command.service:
            return command
        return _of_service(command)

    # Everything else

    def _require(self, kind: int, what: str, service: str = "") -> None:
        """Raise ``Denied`` unless the caller may ask this."""
        if self._principal is not None:
            self._principal.require_request(kind, what, service)

    def _request(self, kind: int, frame_id: int, body: bytes) -> None:
        send = self._connection.send
        if kind not in _ABOUT_A_SERVICE:
            self._require(kind, f"request {kind}")
        match kind:
            case wire.PONG:
                self._connection.echoed = frame_id or self._connection.echoed
            case wire.SEEN:
                self._watches.seen(frame_id, wire.decode_number(body))
            case wire.HELLO:
                self._hello(frame_id, wire.decode_hello(body))
            case wire.ATTACH:
                self._attach(frame_id, wire.decode_attach(body))
            case wire.DETACH:
                self._detach(frame_id, wire.decode_text(body))
            case wire.LIST:
                self._list(frame_id, wire.decode_number(body) if body else 0)
            case wire.CHECKS:
                service = validate_service(wire.decode_text(body))
                self._require(kind, "see the checks of", service)
                send(wire.CHECKED, frame_id, wire.encode(checked_of(self._reads, service)))
            case wire.WATCH:
                self._watches.begin(frame_id, wire.decode_watch(body), self._principal, self._reads)
            case wire.UNWATCH:
                self._watches.end(frame_id)
            case wire.DRAIN:
                self._drain(frame_id, wire.decode_drain(body))
            case wire.VERIFY:
                self._verify(frame_id, wire.decode_verify(body))
            case wire.CHOICE:
                self._watches.on_choice(frame_id, body)
            case wire.INSPECT:
                inspect = wire.decode_inspect(body)
                self._later(frame_id, wire.PIECE, lambda: self._inspect(inspect))
            case wire.LOAD:
                self._load(frame_id, wire.decode_load(body))
            case wire.CLUSTER:
                self._cluster(frame_id, wire.decode_cluster_request(body))
            case peer_frames.INVITED:
                self._invited(frame_id, peer_frames.decode_invited(body))
            case wire.BACKUP:
                what = wire.decode_text(body)
                self._later(frame_id, wire.PIECE, lambda: self._backup.read(what))
            case wire.ACCESS:
                access = wire.decode_access_request(body)
                self._later(
                    frame_id, wire.ALLOWED, lambda: self._registry.identities.handle(access)
                )
            case wire.AUDIT | wire.SIGHTINGS:
                ago_ms = wire.decode_number(body)
                self._later(frame_id, wire.PIECE, lambda: self._audit(kind, ago_ms))
            case wire.STATUS:
                send(wire.STATE, frame_id, wire.encode(self._registry.status(self._principal)))
            case wire.CERTIFICATE:
                send(wire.PIECE, frame_id, wire.encode(self._certificate(body)))
            case _:
                raise Invalid(
                    f"kind: {kind} is not a request of protocol version "
                    f"{wire.PROTOCOL_VERSION}: see docs/protocol.md",
                    field="kind",
                )

    async def _inspect(self, request: wire.Inspect) -> bytes:
        request = replace(request, service=request.service and validate_service(request.service))
        diagnostics = self._registry.diagnostics
        match request.what:
            case "history":
                return encode_history(await diagnostics.history(request))
            case "at":
                return msgspec.json.encode(
                    await diagnostics.service_at(validate_service(request.service), request.time_ms)
                )
            case "services":
                return msgspec.json.encode(await self._reads.at_site(request.site).list_from())
            case "overview":
                return msgspec.json.encode(
                    await diagnostics.overview(self._registry.status(), request.limit)
                )

    def _load(self, frame_id: int, load: LoadReport) -> None:
        service, rounds = validate_service(load.service), self._node.load_rounds
        self._require(wire.LOAD, "report the load of", service)
        if load.id in (self._reads.catalog.service(service) or ()):
            rounds.report(replace(load, service=service))
        self._connection.send(wire.PACE, frame_id, wire.encode(round(rounds.round_s * 1000)))

    def _hello(self, frame_id: int, hello: wire.Hello) -> None:
        if hello.version < 1:
            raise ProtocolViolation(
                f"version: {hello.version} is not a protocol version: this node speaks 1 to "
                f"{wire.PROTOCOL_VERSION}"
            )
        if self._node.is_blank:
            raise Unavailable(
                f"{self._node.name} holds nothing yet, and waits for the others to tell it what is "
                "registered: ask another node, or wait"
            )
        if self._node.startup.waits_until_secured:
            raise Unavailable(
                f"{self._node.name} serves nobody before its registry is secured: ask again soon"
            )
        if self.is_handshake_done and (hello.token or self._principal is not None):
            raise ProtocolViolation("token: the first HELLO says for whom a connection is")
        try:
            self._principal = self._connection.client_info.identify(hello.token)
        except Denied as error:  # a client keeps what it knew, and waits for another line
            raise Unauthenticated(error.message) from None
        self._update_views()
        self.is_handshake_done = True
        if len(hello.client) > wire.CLIENT_CHARS_MAX:
            raise ProtocolViolation(
                f"client: {len(hello.client)} characters, at most {wire.CLIENT_CHARS_MAX}: make it "
                "up at random"
            )
        self.agent = hello.agent[:128]
        self.client = hello.client
        welcome = wire.Welcome(
            min(hello.version, wire.PROTOCOL_VERSION),
            self._node.name,
            self._node.cluster,
            self._node.revision,
            wire.PING_MS,
            wire.DEADLINE_MS,
            self._node.native_addresses,
            self._node.leader,
            0 if self._principal is None else self._node.left_ms(self._principal.until_ms),
            self._reads.site_names,
        )
        self._connection.send(wire.WELCOME, frame_id, wire.encode(wire.without_empty_end(welcome)))

    def _invited(self, frame_id: int, invited: peer_frames.Invited) -> None:
        """A machine wants to become a node.  The answer has the cluster's secret."""
        peers, address = self._node.peers, self._seen_as
        if peers is None or not self._connection.is_tls or self._tasks:
            raise ProtocolViolation("invite: send one, by TLS, to a node with a data directory")
        self._later(frame_id, peer_frames.ADMITTED, lambda: peers.security.admit(invited, address))

    def _cluster(self, frame_id: int, request: wire.ClusterRequest) -> None:
        is_admin = self._principal is not None and self._principal.identity.grants.admin
        if request.operation != "status":
            if not is_admin and self._node.catalog.mode != "open":
                raise Denied("members: only an admin may change them: use the token of one")
            if self._principal is not None:
                self._connection.client_info.note(
                    f"cluster-{request.operation}", request.name or request.engine
                )
        self._later(frame_id, wire.MEMBERS, lambda: self._registry.cluster(request))

    def _certificate(self, body: bytes) -> bytes:
        """That of the registry, or for a signing request one that stands for the caller's token."""
        if not body:
            return self._node.certificate
        principal, secret = self._principal, self._node.keys.present
        if secret is None or principal is None or not principal.identity.credentials:
            raise Rejected(
                "certificate: it stands for a token: set $WAYPOST to the whole line that 'waypost "
                "allow' printed for this client"
            )
        key = requested_key(wire.decode_bytes(body), principal.sha256)
        return client_certificate(principal.sha256, key, secret.clients_key).public_bytes(
            Encoding.PEM
        )

    async def _audit(self, kind: int, ago_ms: int) -> bytes:
        """The next piece of the audit trail, or the first one since a while ago."""
        if ago_ms >= 0:
            audit = self._registry.identities.audit
            self._audit_chunks = audit(ago_ms, of_this_node=kind == wire.SIGHTINGS)
        return await asyncio.to_thread(next, self._audit_chunks, b"")

    # The session

    def _attach(self, frame_id: int, attach: wire.AttachSession) -> None:
        validate_ttl(attach.ttl_ms)
        if attach.ttl_ms == 0 or not 0 <= attach.grace_ms <= attach.ttl_ms:
            raise Invalid(
                f"grace: {attach.grace_ms} ms with a ttl of {attach.ttl_ms} ms: a session needs a "
                "ttl, and a grace of 0 to that ttl",
                field="grace",
            )
        if not 0 < len(attach.session) <= wire.SESSION_CHARS_MAX or ":" in attach.session:
            raise Invalid(
                f"session: give 1 to {wire.SESSION_CHARS_MAX} characters without ':', at random",
                field="session",
            )
        session = self._id_of(attach.session)
        if self.session not in ("", session) or self._attaching:
            raise Invalid(
                "session: this connection has one already: open another connection, or detach it",
                field="session",
            )
        self._node.admit("register")
        command = Attach(session, self._node.name, attach.ttl_ms, attach.grace_ms)
        if self._principal is not None:
            self._principal.require([command])
        self._attaching, self._session_name = session, attach.session
        self._connection.write_began()
        self._offer(command, Attaching(self, command), frame_id)

    def _id_of(self, session: str) -> str:
        """The id in the catalog of what the client calls so."""
        if self._principal is None or not session:
            return session
        return session_of(self._principal.identity.name, session)

    def _offer(self, command: Command, owner: Owner, frame_id: int) -> None:
        if self._principal is None:
            self._node.offer(encode_part([command]), [command], owner, frame_id, None, NATIVE)
        else:
            self._principal.offer([command], owner, frame_id)

    def attached(
        self, attach: Attach, request_id: int, revision: int, outcomes: list[Outcome]
    ) -> None:
        """The log has answered an ATTACH of this connection."""
        self._attaching = ""
        node, connection = self._node, self._connection
        connection.write_ended()
        (outcome,) = outcomes
        if isinstance(outcome, int):
            self.session = attach.session
            node.own_session(
                attach.session, Attachment(outcome), attach.ttl_ms, attach.grace_ms, connection
            )
            if connection.transport is None:  # it broke before the log had answered
                node.sessions.disconnected(connection, attach.session, node.clock())
        holds = self._registry.holdings(attach.session)
        connection.send(
            wire.OUTCOMES, request_id, wire.encode(wire.Attached(revision, outcomes, holds))
        )

    def not_attached(self, request_id: int, error: WaypostError) -> None:
        """An ATTACH of this connection failed whole."""
        self._attaching = ""
        self.failed(request_id, error)

    def _detach(self, frame_id: int, session: str) -> None:
        session = self._id_of(session)
        if session != self.session or not session:
            raise Invalid(
                "session: only the session attached to this connection can be detached here",
                field="session",
            )
        self._connection.write_began()
        self._offer(Detach(session), Detaching(self, session), frame_id)

    def detached(self, session: str) -> None:
        """The log has answered a DETACH of this connection."""
        self._node.sessions.ended(session)
        if self.session == session:
            self.session = ""

    def session_moved(self) -> None:
        """Another connection holds the session now; who did not want that attaches it again."""
        self._connection.send(wire.MOVED, 0, wire.encode(self._session_name))
        self.session = ""

    def session_expired(self) -> None:
        """The session was silent for a whole lease.

        The client must learn of it, or it would go on believing itself registered.
        """
        self.session = ""
        self._connection.hang_up(
            UnknownSession(
                "session: its lease is over, nothing was heard from this connection: connect anew, "
                "attach it and register again"
            )
        )

    # Reads

    def _resolve(self, frame_id: int, request: wire.Resolve) -> None:
        service = validate_service(request.service)
        if service != request.service:
            request = replace(request, service=service)
        reads = self._across
        is_behind = request.min_revision and request.min_revision > reads.revision
        if request.consistency == "default" and not is_behind:
            self._connection.send(wire.RESOLVED, frame_id, reads.resolve_encoded(request))
        else:
            reads.catalog.service(service)  # raises Denied now, and not after the wait
            self._later(frame_id, wire.RESOLVED, lambda: self._across.resolve(request))

    def _list(self, frame_id: int, min_revision: int) -> None:
        reads = self._reads
        if reads.catalog.services.instance_count > _LISTED_AT_ONCE or min_revision > reads.revision:
            self._later(frame_id, wire.SERVICES, lambda: self._reads.list_from(min_revision))
        else:
            self._connection.send(wire.SERVICES, frame_id, wire.encode(reads.services()))

    # What takes a while

    def _drain(self, frame_id: int, drain: wire.Drain) -> None:
        service = validate_service(drain.service)
        validate_instance_id(drain.id)
        self._require(wire.DRAIN, "drain", service)
        if not 0 <= drain.deadline_ms <= wire.DRAIN_MS_MAX:
            raise Invalid(
                f"deadline: {drain.deadline_ms} ms is outside 0 to {wire.DRAIN_MS_MAX} ms",
                field="deadline",
            )
        registry = self._registry
        self._later(
            frame_id,
            wire.DRAINED,
            lambda: registry.drain(service, drain.id, drain.deadline_ms, drain.incarnation),
        )

    def _verify(self, frame_id: int, verify: wire.Verify) -> None:
        registry, seen_as = self._registry, self._seen_as
        service = validate_service(verify.service)
        self._require(wire.VERIFY, "verify", service)
        self._later(
            frame_id,
            wire.VERIFIED,
            lambda: registry.verify(service, verify.id, seen_as),
        )

    @property
    def _seen_as(self) -> str:
        """The address of the client."""
        return self._connection.client_info.address

    def _later(
        self, frame_id: int, kind: int, work: Callable[[], Coroutine[Any, Any, object]]
    ) -> None:
        if len(self._tasks) >= TASKS_MAX:
            raise Overloaded(f"{TASKS_MAX} slow requests are open on this connection: await some")

        async def run() -> None:
            PRINCIPAL.set(self._principal)
            PROTOCOL.set(NATIVE)
            try:
                self._connection.send(kind, frame_id, wire.encode(await work()))
            except WaypostError as error:
                self._connection.fault(frame_id, error)
            if kind == wire.ALLOWED:  # an operator who has changed the secret has ended his token
                self.reconsider()

        task = asyncio.get_running_loop().create_task(run())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


_Command = TypeVar("_Command", bound=Deregister | SetHealth | PutCheck | DropCheck | ReportCheck)


def _of_service(command: _Command) -> _Command:
    """The same command, for the service that its name means."""
    service = validate_service(command.service)
    if service == command.service:
        return command
    return replace(command, service=service)


def _invalid(error: Exception) -> Invalid:
    return Invalid(
        f"body: {error}: see docs/protocol.md for what this kind of frame carries", field="body"
    )


class Attaching:
    """The owner of an ``Attach``.

    It and ``Detaching`` are told apart from writes by being owners of their own, never by the id of
    their frame: a client may give two requests the same.
    """

    __slots__ = ("_attach", "_handler")

    def __init__(self, handler: RequestHandler, attach: Attach) -> None:
        self._handler = handler
        self._attach = attach

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        """It was committed."""
        self._handler.attached(self._attach, request_id, revision, outcomes)

    def failed(self, request_id: int, error: WaypostError) -> None:
        """It was not, or may not have been."""
        self._handler.not_attached(request_id, error)


class Detaching:
    """The owner of a ``Detach``."""

    __slots__ = ("_handler", "_session")

    def __init__(self, handler: RequestHandler, session: str) -> None:
        self._handler = handler
        self._session = session

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        """It was committed, or the session had ended before."""
        self._handler.detached(self._session)
        self._handler.completed(request_id, revision, outcomes)

    def failed(self, request_id: int, error: WaypostError) -> None:
        """It was not, or may not have been: the session stands as far as this node knows."""
        self._handler.failed(request_id, error)


def checked_of(reads: ReadView, service: str) -> wire.Checked:
    """Collect the checks of a service's instances and of the nodes they are on, the worst first."""
    records, checks = reads.catalog.service(service) or {}, reads.catalog.checks
    states = [state for key in sorted(records) for state in checks.own((service, key))]
    nodes = sorted({record.instance.node for record in records.values()} - {""})
    states += [state for node in nodes for state in checks.of_node(node)]
    states.sort(key=lambda state: -SEVERITIES[state.status])
    return wire.Checked(reads.revision, states[: wire.CHECKS_PER_RESPONSE_MAX], len(states))
