"""Check the first message of a connecting cluster member, and reject unacceptable connections."""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from typing import Final

from waypost._protocol.native import wire
from waypost._protocol.native.frames import encode_frame
from waypost._server.transport.peer_frames import PeerHello
from waypost.errors import Invalid, WaypostError

log = logging.getLogger("waypost.cluster")

WANTS: Final = "wants"
"""The ``field`` of the error for a connection that was meant for another node."""
_REFUSALS_MAX: Final = 16
"""The number of recent reasons for rejecting a peer that are not logged again.

Rejected peers keep retrying, and the limit covers all members of another cluster.
"""


def check_hello(
    hello: PeerHello, me: PeerHello, has_other_process: Callable[[PeerHello], bool]
) -> None:
    """Reject a peer of another cluster, a misdirected connection, or a duplicate node id.

    Args:
        hello: The peer's handshake message.
        me: This node's handshake message.
        has_other_process: Returns whether another running process is already connected with the
            peer's node id.

    Raises:
        Invalid: The peer must be rejected.
    """
    who = f"Peer {hello.name!r} at {hello.address or 'an unknown address'}"
    if hello.cluster != me.cluster or hello.lineage != me.lineage:
        raise Invalid(
            f"{who} belongs to cluster {hello.cluster} (lineage {hello.lineage:x}), but this "
            f"is cluster {me.cluster} (lineage {me.lineage:x}). Check the "
            "addresses, or empty the peer's data directory so that it can join.",
            field="cluster",
        )

    if hello.wants not in (0, me.nid):  # 0 means that the peer names no node.
        # The peer meant to connect to a different node. Reject the connection, because
        # accepting it would replace the peer's existing connection to this node.
        raise Invalid(
            f"{who} tried to reach node {hello.wants:08x}, but this address now belongs to "
            f"node {me.name!r} ({me.nid:08x}).",
            field=WANTS,
        )

    is_other_process_alive = has_other_process(hello)
    if hello.nid == me.nid or is_other_process_alive:
        raise Invalid(
            f"{who} has the same node id ({hello.nid:08x}) as another running process, "
            "possibly because a data directory was copied. Stop one of the two and empty its "
            "data directory.",
            field="nid",
        )


def refuse(transport: asyncio.Transport, error: WaypostError) -> None:
    """Send an error and close the connection."""
    fault = wire.Fault(error.code, error.message, getattr(error, "field", ""))
    transport.set_protocol(asyncio.Protocol())
    transport.write(encode_frame(wire.FAULT, 0, wire.encode(fault)))
    transport.close()


class RefusalLog:
    """Logs why peers were rejected, without repeating a recent reason."""

    def __init__(self) -> None:
        self._recent_messages: deque[str] = deque(maxlen=_REFUSALS_MAX)

    def log_if_new(self, error: WaypostError) -> None:
        # It is normal for a peer to look for the node that had this address before.
        is_usual = getattr(error, "field", "") == WANTS
        if not is_usual and error.message not in self._recent_messages:
            self._recent_messages.append(error.message)
            log.error("Rejected a peer connection. %s", error.message)
