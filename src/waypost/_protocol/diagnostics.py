"""Responses to the ``Inspect`` requests that ``waypost history`` and ``waypost top`` decode."""

from typing import Final

import msgspec
from msgspec.structs import astuple

from waypost._protocol.json_views import InstanceView
from waypost._protocol.wire import NodeStatus
from waypost.model import ChangeKind, InstanceId, Record, Revision

LIMIT_MAX: Final = 1_000
"""The most changes in one history request. It bounds the size of a response."""


class PastChange(msgspec.Struct, frozen=True):
    """One change of an instance."""

    revision: Revision
    time_ms: int
    """Unix time."""
    kind: ChangeKind
    protocol: str
    """Empty if the registry has made the change itself, as when a lease ends."""
    by: str
    """The identity.  Like ``address``, it is told only to those who may operate the service."""
    address: str
    instance: InstanceView
    """As it was afterwards; its ``why`` has the reason."""


class PastChanges(msgspec.Struct, frozen=True):
    """Changes, the newest first."""

    changes: list[PastChange]
    before: Revision = 0
    """Ask with this for the older ones; 0 if there are none."""
    is_complete: bool = True
    """False if the history no longer reaches back as far as was asked."""


class _WireChange(PastChange, frozen=True):
    protocol: str = msgspec.field(name="door")
    """Version 1 of the native protocol fixes this key."""


class _WireChanges(msgspec.Struct, frozen=True):
    changes: list[_WireChange]
    before: Revision = 0
    is_complete: bool = True


def encode_history(page: PastChanges) -> bytes:
    """Encode a page of the history for the native protocol."""
    changes = [_WireChange(*astuple(change)) for change in page.changes]
    return msgspec.json.encode(_WireChanges(changes, page.before, page.is_complete))


def decode_history(data: bytes) -> PastChanges:
    """Decode a page of the history that was received over the native protocol."""
    page = msgspec.json.decode(data, type=_WireChanges)
    changes = [PastChange(*astuple(change)) for change in page.changes]
    return PastChanges(changes, page.before, page.is_complete)


class PastService(msgspec.Struct, frozen=True):
    """The instances of a service at some moment."""

    records: list[Record]
    uncertain: list[InstanceId]
    """They were there, but their state is forgotten: they are shown as after their next change."""


class ServiceHealth(msgspec.Struct, frozen=True, gc=False):
    """How many instances a service has, which may be none."""

    service: str
    instances: int
    pickable: int
    by_health: dict[str, int]
    """``suspect`` counts as a health here."""


class MemberHealth(msgspec.Struct, frozen=True):
    """A node of the cluster."""

    name: str
    role: str
    """``leader``, ``follower``, ``candidate``, ``learner``, ``member`` (on an etcd) or ``away``."""
    votes: bool
    round: int = 0
    lag: int | None = None
    """How many committed entries are not on its disk yet; None if it has not said."""
    unready_reason: str = msgspec.field(default="", name="trouble")


class Overview(msgspec.Struct, frozen=True):
    """How the registry and its services are now."""

    status: NodeStatus
    members: list[MemberHealth]
    """Only for an admin."""
    quorum: int
    """How many members must be up; 0 on an etcd."""
    down: int
    """How many of the matching services have no pickable instance."""
    degraded: int
    matching: int
    services: list[ServiceHealth]
    """The worst first."""
