"""Responses to the ``Inspect`` requests that ``waypost history`` and ``waypost top`` decode."""

from typing import Final

import msgspec
from msgspec.structs import astuple

from waypost._protocol.json_views import InstanceView
from waypost._protocol.wire import NodeStatus
from waypost.model import ChangeKind, InstanceId, Record, Revision

LIMIT_MAX: Final = 1_000
"""The maximum number of changes per history request. It bounds the size of a response."""


class PastChange(msgspec.Struct, frozen=True):
    """A change to an instance, as recorded in the history."""

    revision: Revision
    time_ms: int
    """The time of the change, as Unix time in milliseconds."""
    kind: ChangeKind
    protocol: str
    """The protocol over which the change was made.

    Empty for internal changes, such as a lease expiry.
    """
    by: str
    """The name of the identity that made the change.

    This field and ``address`` are filled in only for clients with the ``operate`` permission for
    the service.
    """
    address: str
    instance: InstanceView
    """The instance after the change. Its ``why`` field contains the reason."""


class PastChanges(msgspec.Struct, frozen=True):
    """One page of changes, ordered from newest to oldest."""

    changes: list[PastChange]
    before: Revision = 0
    """The cursor for requesting the next page of older changes, or 0 on the last page."""
    is_complete: bool = True
    """False if part of the requested time range has already been dropped from the history."""


class _WireChange(PastChange, frozen=True):
    protocol: str = msgspec.field(name="door")
    """This field is encoded under its legacy name, which version 1 of the native protocol requires.
    """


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
    """The instances that a service had at a point in the past."""

    records: list[Record]
    uncertain: list[InstanceId]
    """The ids of instances whose state at the requested time has been dropped from the history.

    For these instances, ``records`` contains the earliest later state that is still available.
    """


class ServiceHealth(msgspec.Struct, frozen=True, gc=False):
    """The instance counts of a service. All counts may be zero."""

    service: str
    instances: int
    pickable: int
    by_health: dict[str, int]
    """The number of instances in each health state, with ``suspect`` as an additional state."""


class MemberHealth(msgspec.Struct, frozen=True):
    """The health of one cluster node."""

    name: str
    role: str
    """The node's role:

    ``leader``, ``follower``, ``candidate``, ``learner``, ``member`` (etcd only), or ``away`` if the
    node is not responding.
    """
    votes: bool
    round: int = 0
    lag: int | None = None
    """The number of committed entries that the node has not stored yet, or None if unknown."""
    unready_reason: str = msgspec.field(default="", name="trouble")


class Overview(msgspec.Struct, frozen=True):
    """A summary of the current health of the registry and its services."""

    status: NodeStatus
    members: list[MemberHealth]
    """The cluster's nodes. This list is filled in only for admins."""
    quorum: int
    """The number of members that must be up, or 0 with the etcd engine."""
    down: int
    """The number of matching services that have no instance available to receive traffic."""
    degraded: int
    matching: int
    services: list[ServiceHealth]
    """The matching services, least healthy first."""
