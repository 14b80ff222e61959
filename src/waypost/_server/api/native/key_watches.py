"""Open and authorize one native connection's watches of keys.

A watch begins after a read barrier, so its snapshot is never older than anything that the client
has seen. That needs no revision from the client, which a restore would make meaningless.
"""

import asyncio

from waypost._base.protocol.access.key_names import validate_key_name
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import ReadKey
from waypost._server.api.native.requester import Requester
from waypost._server.features.keys.operations import require_read
from waypost._server.registry.auth.limits import WATCHED
from waypost._server.registry.auth.principals import identity_usage, using_principal
from waypost.errors import Denied, Invalid, Overloaded, WaypostError


class KeyWatches:
    """The watches of keys on one connection, by their id."""

    __slots__ = ("_open", "_requester")

    def __init__(self, requester: Requester) -> None:
        self._requester = requester
        self._open: dict[int, _Watch] = {}

    def begin(self, watch_id: int, prefix: str) -> None:
        validate_key_name(prefix, is_prefix=True)
        if watch_id in self._open:
            raise Invalid(
                f"A watch with id {watch_id} is already open. Use a different id.", field="id"
            )
        if len(self._open) >= wire.WATCHES_PER_CONNECTION_MAX:
            raise Overloaded(
                f"This connection already has {wire.WATCHES_PER_CONNECTION_MAX} watches of keys. "
                "Watch fewer and shorter prefixes."
            )

        self._requester.node.admit("watch")
        self._open[watch_id] = _Watch(self, self._requester, watch_id, prefix)

    def end(self, watch_id: int) -> None:
        """Close a watch. Unknown ids are ignored."""
        watch = self._open.pop(watch_id, None)
        if watch is not None:
            watch.release()

    def end_all(self) -> None:
        for watch_id in list(self._open):
            self.end(watch_id)

    def catch_up(self) -> None:
        """Resume the watches, because the write buffer has room again."""
        for watch in self._open.values():
            self._requester.features.keys.feeds.resume(watch.prefix, watch)

    def reconsider(self) -> None:
        """End the watches that the client's grants no longer cover."""
        for watch in list(self._open.values()):
            try:
                require_read(self._requester.principal, ReadKey(watch.prefix, is_prefix=True))
            except Denied as error:
                watch.fail(error)


class _Watch:
    """A ``KeyWatcher``, which joins its feed once the node has caught up."""

    __slots__ = (
        "_barrier",
        "_connection",
        "_feed_bytes",
        "_id",
        "_is_open",
        "_requester",
        "_usage",
        "_watches",
        "prefix",
    )

    def __init__(
        self, watches: KeyWatches, requester: Requester, watch_id: int, prefix: str
    ) -> None:
        self._watches = watches
        self._requester = requester
        self._connection = requester.connection
        self._id = watch_id
        self.prefix = prefix
        self._feed_bytes = 0
        self._is_open = True

        self._usage = identity_usage(requester.principal)
        self._connection.client_info.hold_watch(self._usage, len(prefix.encode()))
        self._barrier = requester.node.barrier()
        self._barrier.add_done_callback(self._join)

    def _join(self, barrier: asyncio.Future[None]) -> None:
        if barrier.cancelled():
            return

        keys = self._requester.features.keys
        try:
            barrier.result()
            if self._is_open:
                with using_principal(self._requester.principal):
                    keys.admit_read(self.prefix, is_prefix=True)
                keys.feeds.join(self.prefix, self)
        except WaypostError as error:
            self.fail(error)

    @property
    def is_slow(self) -> bool:
        return self._connection.is_slow

    def send(self, body: bytes) -> None:
        self._connection.send(wire.KEY_CHANGES, self._id, body)

    def pay_for(self, size: int) -> None:
        if size != self._feed_bytes:
            self._connection.client_info.add_bytes(WATCHED, size - self._feed_bytes)
            self._feed_bytes = size

    def fail(self, error: WaypostError) -> None:
        if self._is_open:
            self._watches.end(self._id)
            self._connection.fault(self._id, error)

    def release(self) -> None:
        self._is_open = False
        self._barrier.cancel()
        self._requester.features.keys.feeds.leave(self.prefix, self)
        self.pay_for(0)
        self._connection.client_info.release_watch(self._usage, len(self.prefix.encode()))
