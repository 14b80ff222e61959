"""The request with which a deployed program asks a node whether a later deploy has stopped it.

The structs are encoded by field name, like those in ``applications``.
"""

from typing import Final

import msgspec

from waypost._base.protocol.native.applications import Confirmation, Supersession
from waypost.errors import repr_without

# How often a program asks each node. A node pings an idle client about as often.
STANDING_INTERVAL_S: Final = 5.0
# How often a program asks while it has lost a path, so that a node soon notices the repair.
LOST_INTERVAL_S: Final = 1.0

# The words for each supersession, in which "it" is the program.
REASONS: Final[dict[Supersession, str]] = {
    "replaced": "a later deploy has accepted another version, or another machine of that name",
    "moved": "a later deploy, which did not include this machine, has replaced or moved it",
    "left out": "a later deploy has succeeded, and did not place it on this machine",
}


class FailedStart(msgspec.Struct, frozen=True):
    """The end of a service's replica that has never registered, and that nobody has stopped."""

    instance: str  # The id with which the replica would have registered.
    exit_code: int
    failure: str = ""  # The `memory_failure` if the memory limit has killed it, and otherwise "".


class StandingRequest(msgspec.Struct, frozen=True):
    """The body of a ``STANDING`` frame."""

    confirmation: Confirmation
    wants_fresh: bool = False  # Whether the node should first try to catch up with the cluster.
    # The token whose identity the connection counts toward. An invalid token is ignored.
    token: str = ""
    # The volumes and temporary paths that are no longer mounted. They need the program's token.
    lost_paths: tuple[str, ...] = ()

    # Set only in the last request of a replica whose start has failed. It needs the program's
    # token.
    failed_start: FailedStart | None = None

    __repr__ = repr_without("token")


class Standing(msgspec.Struct, frozen=True):
    """The response to a ``StandingRequest``."""

    supersession: Supersession | None
    is_fresh: bool  # Whether the request has asked for a fresh catalog, and the node has caught up.


def is_copy(own: Confirmation, name: str, machine_id: str) -> bool:
    """Return True if a confirmation was written for another machine, whose disk this one has.

    ``name`` and ``machine_id`` are this machine's short name and id. One difference proves nothing,
    because a host can be renamed or get a new id. An unknown id is no difference.
    """
    has_other_id = bool(machine_id and own.machine_id) and machine_id != own.machine_id
    return has_other_id and name != own.machine


def way_back(machine: str) -> str:
    """Return the sentence that explains how to bring a machine back."""
    return f"To bring {machine} back, deploy with it in --ssh. That removes what has moved away."


decode_standing_request = msgspec.msgpack.Decoder(StandingRequest).decode
decode_standing = msgspec.msgpack.Decoder(Standing).decode
