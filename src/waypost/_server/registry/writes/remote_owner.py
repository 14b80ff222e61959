"""The leader's side of write forwarding: respond to a follower that has sent a batch of writes.

Each queued write has an *receiver*, the object that receives its outcome. ``RemoteReceiver`` is the receiver
of all writes in one forwarded batch. The follower's side is in ``forwarding``.
"""

from waypost._protocol.native.commands import Outcome
from waypost._server.registry.writes.forwarding import Send
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import (
    FORWARD_FAILED,
    FORWARDED,
    Forwarded,
    ForwardFailed,
)
from waypost.errors import WaypostError


class RemoteReceiver:
    """Collects the results of a batch of forwarded writes and sends them to the follower.

    The leader queues each write with its position in the batch as the request id, so that is what
    ``completed`` receives. ``_batch_id`` is the id that the follower gave to the whole batch.
    """

    __slots__ = (
        "_batch_id",
        "_has_failed",
        "_index",
        "_missing",
        "_outcomes",
        "_revisions",
        "_send",
        "_src",
    )

    def __init__(self, send: Send, src: int, batch_id: int, parts: int) -> None:
        """Expect the results of ``parts`` writes from the follower with the node id ``src``."""
        self._send = send
        self._src = src
        self._batch_id = batch_id
        self._missing = parts
        """The number of writes without a result."""
        self._has_failed = False
        self._outcomes: list[list[Outcome]] = [[]] * parts
        self._revisions = [0] * parts
        self._index = 0
        """The highest revision among the writes, which the follower must apply to respond."""

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        """Store the result of one write, and respond to the follower if it was the last."""
        self._outcomes[request_id] = outcomes
        self._revisions[request_id] = revision
        self._index = max(self._index, revision)
        self._missing -= 1
        if self._missing == 0 and not self._has_failed:
            revisions = self._revisions
            is_one_entry = all(part_revision == self._index for part_revision in revisions)
            done = Forwarded(
                self._batch_id, self._index, self._outcomes, [] if is_one_entry else revisions
            )
            self._send(self._src, FORWARDED, peer_frames.encode(done))

    def failed(self, request_id: int, error: WaypostError) -> None:  # noqa: ARG002
        """Report the whole batch as failed if any of its writes fails."""
        if not self._has_failed:
            self._has_failed = True
            failed = ForwardFailed(self._batch_id, error.code, error.message)
            self._send(self._src, FORWARD_FAILED, peer_frames.encode(failed))
