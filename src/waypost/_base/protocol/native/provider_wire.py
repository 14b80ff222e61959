"""The native protocol's messages for sessions, writes, drains and health checks."""

import msgspec

from waypost._base.protocol.health_checks import CheckState
from waypost._base.protocol.native.commands import ClientCommand, Outcome
from waypost._base.protocol.native.wire import Holding
from waypost.model import InstanceId, LoadReport, Revision, ServiceName


class AttachSession(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request to open a session, or move it to this connection. The response is ``Attached``."""

    session: str
    ttl_ms: int  # The session expires if the client sends no frames for this long.
    grace_ms: int  # How long the session survives after its connection is lost.


class Outcomes(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to a WRITE or DETACH frame, with one outcome per command in request order.

    Each outcome is either the command's result or the reason why the command was rejected.
    """

    revision: Revision
    outcomes: list[Outcome]


class Attached(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to an ATTACH frame.

    The response has the same fields as ``Outcomes``, plus a list of the session's instances.
    """

    revision: Revision
    outcomes: list[Outcome]
    # The instances that are registered under the session, or None if the node did not send them.
    # The list is at least as recent as `revision`.
    holds: list[Holding] | None = None
    # False if the node would refuse a VERIFY request now, because it has started too many.
    can_verify: bool = True


class Checked(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The health checks of a service's instances, and of the nodes that they run on."""

    revision: Revision
    checks: list[CheckState]
    """Up to 1,000 checks, least healthy first."""
    count: int
    """The total number of checks, including any that were omitted."""


class Drain(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request to stop routing new calls to an instance.

    The node responds once all watching clients have acknowledged the drain, or when the deadline
    passes.
    """

    service: ServiceName
    id: InstanceId
    deadline_ms: int = 10_000

    # The incarnation number that the instance must have, or 0 to skip this check.
    incarnation: int = 0

    # True if the instance is about to stop. The node then skips the wait if no other instance can
    # take the calls, which fail in any case until the instance has restarted.
    is_stopping: bool = False
    # None if the provider drains its own instance, or the reason if an operator drains it. An
    # operator's drain outlasts a restart of the instance.
    why: str | None = None


class Drained(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The result of a drain.

    If ``unseen`` is 0 and ``unreached`` is empty, all watching clients have stopped routing new
    calls to the instance.
    """

    revision: Revision
    """The revision at which the instance began to drain."""
    watchers: int
    """The number of clients that watch the service."""
    unseen: int
    """The number of watching clients that did not acknowledge the drain before the deadline."""
    unreached: tuple[str, ...]
    """The names of the nodes that could not be asked. Their watchers, if any, are not counted."""
    is_last: bool = False
    """True if no watcher was asked, because the service's last usable instance is stopping."""
    connections: int = 0
    """The TCP connections, WebSockets and streams that watchers still have open to the instance.

    Only Waypost's proxy and its Python client count them. Drain again to get the current number.
    """
    warning: str | None = None
    """Says if an operator's drain has left no healthy instance that is meant to get calls.

    It is "" if there is one, and None for a provider's own drain.
    """


class Verify(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request for the node to test a connection to an instance's advertised address."""

    service: ServiceName
    id: InstanceId


class Verified(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to ``Verify``. If the address is unreachable, ``why`` suggests a fix."""

    reachable: bool
    why: str
    seen_as: str  # The client's address, as the node sees it.


decode_write = msgspec.msgpack.Decoder(list[ClientCommand]).decode
decode_attach = msgspec.msgpack.Decoder(AttachSession).decode
decode_outcomes = msgspec.msgpack.Decoder(Outcomes).decode
decode_attached = msgspec.msgpack.Decoder(Attached).decode
decode_checked = msgspec.msgpack.Decoder(Checked).decode
decode_drain = msgspec.msgpack.Decoder(Drain).decode
decode_drained = msgspec.msgpack.Decoder(Drained).decode
decode_verify = msgspec.msgpack.Decoder(Verify).decode
decode_verified = msgspec.msgpack.Decoder(Verified).decode
decode_load = msgspec.msgpack.Decoder(LoadReport).decode
