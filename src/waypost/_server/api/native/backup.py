"""Send a backup over a native connection, one chunk per request."""

from collections.abc import Iterator
from typing import Final

from waypost._server.registry.operations.services import NodeRegistry
from waypost.errors import Invalid

CHUNK_BYTES: Final = 1 << 18
"""The target size of each backup chunk.

Smaller chunks would need more round trips, and larger chunks would delay other responses on the
connection.
"""


class Backup:
    """The backup that a client is downloading over one connection.

    Starting a new backup discards the previous one.
    """

    __slots__ = ("_chunks", "_registry")

    def __init__(self, registry: NodeRegistry) -> None:
        self._registry = registry
        self._chunks: Iterator[bytes] | None = None

    async def read(self, what: str) -> bytes:
        """Return the next chunk of the backup, or empty bytes when the backup is complete.

        To start a new backup, pass a consistency level as ``what``. To continue the current backup,
        pass an empty string.
        """
        if what in ("default", "linearizable"):
            await self._start(is_linearizable=what == "linearizable")
        elif what:
            raise Invalid(
                f"The backup request {what!r} is invalid. Send 'default' or 'linearizable' to "
                "start a backup, or '' for the next chunk.",
                field="backup",
            )

        if self._chunks is None:
            raise Invalid(
                "No backup is in progress on this connection. Send 'default' or "
                "'linearizable' to start one."
            )

        data = bytearray()
        for chunk in self._chunks:
            data += chunk
            if len(data) >= CHUNK_BYTES:
                break

        if not data:
            self.end()
        return bytes(data)

    async def _start(self, *, is_linearizable: bool) -> None:
        self.end()
        self._registry.backups.admit()
        _, chunks = await self._registry.admin.backup(
            "linearizable" if is_linearizable else "default"
        )

        self.end()  # Discard any other backup that was started during the await.
        self._chunks = chunks
        self._registry.backups.open += 1

    def end(self) -> None:
        """Discard the backup. Dropping the iterator releases its catalog snapshot."""
        if self._chunks is not None:
            self._chunks = None
            self._registry.backups.open -= 1
