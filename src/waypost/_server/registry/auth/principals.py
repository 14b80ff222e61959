"""Callers: for whom a request is, which its token proves, and what he may do.

A door finds the caller once for a connection or a request.  In a registry without identities, and
for clients without a token while nothing is enforced, there is none, and nothing here costs time.

What a caller writes goes into the log with his name and generation.  If he was changed or revoked
while that was under way, the log refuses it, and it is decided here once more.
"""

from collections.abc import Sequence
from contextvars import ContextVar
from typing import Final, Protocol

import msgspec

from waypost._protocol.commands import (
    IDENTITY_CHANGED,
    ActFor,
    Command,
    Origin,
    Outcome,
    Refused,
    encode_part,
)
from waypost._protocol.identities import (
    ANYONE,
    IMPLIED,
    LOCAL,
    OPERATOR,
    Grants,
    Identity,
    covers,
    sha256_of,
)
from waypost._server.catalog.permissions import denied, may, may_request, subject_of, what_it_does
from waypost._server.catalog.state import Catalog
from waypost._server.pki.operator_token import NO_USER, operator_of
from waypost._server.registry.auth.limits import Usage
from waypost._server.registry.writes.replica import Owner
from waypost.errors import Denied, Overloaded, Unauthenticated, WaypostError
from waypost.model import ServiceName

SOCKET: Final = "socket"
"""The door of requests that come by a node's unix socket."""
_PERMISSION_CACHE_MAX: Final = 1_024
_NO_TOKEN: Final = (
    "token: this registry wants to know who asks: set $WAYPOST to what 'waypost allow' printed, "
    "'wpt_...@host:port'"
)
_UNKNOWN_TOKEN: Final = (
    "token: it is unknown here: it was revoked or replaced, or is another registry's: an admin can "
    "make a new one, with 'waypost rotate' or 'waypost allow'"
)


class WritingNode(Protocol):
    """What a caller needs of the node that he is connected to."""

    @property
    def operator_keys(self) -> Sequence[bytes]:
        """The keys that the tokens of its operators are made with."""
        ...

    @property
    def catalog(self) -> Catalog: ...

    def offer(
        self,
        part: bytes,
        commands: list[Command],
        owner: Owner,
        request_id: int,
        origin: Origin | None = None,
        protocol: str = "",
    ) -> None:
        """Queue a write."""
        ...


class Principal:
    """An identity, as the holder of one token."""

    __slots__ = (
        "_acts_for",
        "_allowed",
        "_name",
        "_node",
        "address",
        "identity",
        "is_limited",
        "protocol",
        "sha256",
        "usage",
    )

    def __init__(self, node: WritingNode, sha256: bytes, name: str = ANYONE) -> None:
        """``sha256`` is the hash of his token; without one he has the identity ``name``."""
        self._node = node
        self.sha256 = sha256
        self._name = name
        self.identity: Identity
        self.protocol = self.address = ""
        """The protocol and the host that he comes by, for the audit trail."""
        self.is_limited = False
        """Whether his grants count.  They do in a mixed registry, so a missing one shows early."""
        self.usage: Usage | None = None
        """What his requests count against; None if he has no limits."""
        self._acts_for: ActFor | None = None
        self._allowed: set[tuple[str, str]] = set()
        self.refresh()

    @property
    def has_token(self) -> bool:
        return bool(self.sha256)

    @property
    def until_ms(self) -> int:
        """The cluster time at which his token ends; 0 if it never does."""
        return next((p.until_ms for p in self.identity.credentials if p.sha256 == self.sha256), 0)

    def may_operate(self, service: ServiceName) -> bool:
        """Whether he operates a service; the empty name stands for all of them."""
        grants = self.identity.grants
        return grants.admin or covers(grants.operate, service)

    def refresh(self) -> None:
        """Look at what he may do now; raises ``Unauthenticated`` if his token has ended."""
        table = self._node.catalog.identities
        name = table.by_token_hash.get(self.sha256, "") if self.sha256 else self._name
        identity = table.by_name.get(name) or IMPLIED.get(name)
        if identity is None:
            raise Unauthenticated(_UNKNOWN_TOKEN if self.sha256 else _NO_TOKEN)
        self.identity, self.is_limited = identity, self._node.catalog.mode != "open"
        self._acts_for = None
        self._allowed.clear()

    def require(self, commands: Sequence[Command]) -> None:
        """Raise ``Denied`` unless he may give all of these commands."""
        if self.is_limited:
            for command in commands:
                subject = subject_of(command)
                if subject in self._allowed:
                    continue
                if not may(self.identity, command):
                    raise denied(self.identity, what_it_does(command))
                if subject is not None and len(self._allowed) < _PERMISSION_CACHE_MAX:
                    self._allowed.add(subject)

    def require_request(self, kind: int, what: str, service: ServiceName = "") -> None:
        """Raise ``Denied`` unless he may send a native request of this kind."""
        if self.is_limited and not may_request(self.identity, kind, service):
            raise denied(self.identity, f"{what} {service!r}" if service else what)

    def offer(
        self,
        commands: list[Command],
        owner: Owner,
        request_id: int,
        origin: Origin | None = None,
        protocol: str = "",
        is_second: bool = False,
    ) -> None:
        """Queue a write for him, which he may give.  ``owner`` is told if it is one too many."""
        name, usage = self.identity.name, self.usage
        if self._acts_for is None:
            quota = None if usage is None else usage.quota
            self._acts_for = ActFor(
                name, self.identity.generation, self.protocol, self.address, quota
            )
        whole = [self._acts_for, *commands]
        part = encode_part(whole)
        if usage is not None:
            try:
                usage.begin_write(len(commands), len(part))
            except Overloaded as error:
                owner.failed(request_id, error)
                return
        write = _PrincipalWrite(self, commands, len(part), owner, origin, protocol, is_second)
        if origin is not None:
            # The log remembers that it refused a first attempt, so the second one needs a name.
            origin = Origin(f"{name}/{origin.client}{'!' * is_second}", origin.seq)
        self._node.offer(part, whole, write, request_id, origin, protocol)


_OPERATOR: Final = Identity(OPERATOR, Grants(admin=True), 0)


class OperatorPrincipal(Principal):
    """Who has the secret or came by the socket: he may do everything, whatever the log says."""

    __slots__ = ("_token", "changes_of_secret")

    def __init__(
        self, node: WritingNode, token: str = "", *, protocol: str = "", uid: int = NO_USER
    ) -> None:
        self.changes_of_secret = 0
        """How many he waits for.  Each ends his token, but he should still hear the answer."""
        self._token = token
        """It ends with the secret that it was made from.  Empty if he needs none."""
        super().__init__(node, sha256_of(token))
        self.protocol, self.address = protocol, "" if uid == NO_USER else f"uid {uid}"

    def refresh(self) -> None:
        needs_token = self._token and not self.changes_of_secret
        if needs_token and operator_of(self._token, self._node.operator_keys) is None:
            raise Unauthenticated(_UNKNOWN_TOKEN)
        self.identity = _OPERATOR


class _PrincipalWrite(msgspec.Struct):  # not gc=False: it refers to the node that holds it
    """Stands in the log for the owner that the door knows."""

    principal: Principal
    commands: list[Command]
    size: int
    owner: Owner
    origin: Origin | None
    protocol: str
    is_second: bool

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        """It was committed, or refused because the identity has changed."""
        if self.principal.usage is not None:
            self.principal.usage.end_write(len(self.commands), self.size)
        first = outcomes[0]
        if type(first) is not Refused or first.code != IDENTITY_CHANGED:
            self.owner.completed(request_id, revision, outcomes)
        elif self.is_second:
            self.owner.failed(request_id, Denied(first.message))
        else:
            self._decide_anew(request_id)

    def _decide_anew(self, request_id: int) -> None:
        try:
            self.principal.refresh()
            self.principal.require(self.commands)
        except WaypostError as error:
            self.owner.failed(request_id, error)
        else:
            self.principal.offer(
                self.commands, self.owner, request_id, self.origin, self.protocol, is_second=True
            )

    def failed(self, request_id: int, error: WaypostError) -> None:
        """It was not committed, or may not have been."""
        if self.principal.usage is not None:
            self.principal.usage.end_write(len(self.commands), self.size)
        self.owner.failed(request_id, error)


def principal_of(node: WritingNode, token: str, *, is_local: bool = False) -> Principal | None:
    """Find out for whom a request is; None if it is for nobody, and needs no permission.

    ``is_local`` says that it comes from this machine, and from nobody's proxy.  Raises
    ``Unauthenticated`` for an unknown token, and where a token is needed.
    """
    identities = node.catalog.identities
    if not token:
        if not identities.is_enforced:
            return None
        return Principal(node, b"", LOCAL if is_local and LOCAL in identities.by_name else ANYONE)
    uid = operator_of(token, node.operator_keys)
    return (
        Principal(node, sha256_of(token))
        if uid is None
        else OperatorPrincipal(node, token, uid=uid)
    )


PRINCIPAL: Final[ContextVar[Principal | None]] = ContextVar("principal", default=None)
"""For whom the present task is.  ``NodeRegistry.write`` asks it for permission."""
PROTOCOL: Final[ContextVar[str]] = ContextVar("protocol", default="")
"""The door that the present task's request came by, for the history."""


def require(*commands: Command) -> None:
    """Raise ``Denied`` unless the caller of this task may give these commands."""
    principal = PRINCIPAL.get()
    if principal is not None:
        principal.require(commands)


def require_request(kind: int, what: str, service: ServiceName = "") -> None:
    """Raise ``Denied`` unless the caller of this task may send a native request of this kind."""
    principal = PRINCIPAL.get()
    if principal is not None:
        principal.require_request(kind, what, service)


def is_allowed(command: Command) -> bool:
    """Whether the caller of this task may give a command."""
    principal = PRINCIPAL.get()
    return principal is None or not principal.is_limited or may(principal.identity, command)
