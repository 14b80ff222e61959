"""A backup: sent piece by piece as its client asks, which is sent nothing otherwise."""

from collections.abc import Iterator
from typing import Final

from waypost._server.registry.operations.services import NodeRegistry
from waypost.errors import Invalid

CHUNK_BYTES: Final = 1 << 18


class Backup:
    """What one connection reads; a new one takes the place of the one before."""

    __slots__ = ("_chunks", "_registry")

    def __init__(self, registry: NodeRegistry) -> None:
        self._registry = registry
        self._chunks: Iterator[bytes] | None = None

    async def read(self, what: str) -> bytes:
        """Begin one, or with "" go on; returns the next bytes of the file, none at its end."""
        if what in ("default", "linearizable"):
            self.end()
            self._registry.backups.admit()
            is_linearizable = what == "linearizable"
            _, chunks = await self._registry.backup(
                "linearizable" if is_linearizable else "default"
            )
            self.end()  # another one that was asked for meanwhile
            self._chunks = chunks
            self._registry.backups.open += 1
        elif what:
            raise Invalid(
                f"backup: {what!r} is neither 'default' nor 'linearizable', nor '' for the next "
                "piece",
                field="backup",
            )
        if self._chunks is None:
            raise Invalid("backup: none has begun on this connection: name a consistency first")
        taken = bytearray()
        for chunk in self._chunks:
            taken += chunk
            if len(taken) >= CHUNK_BYTES:
                break
        if not taken:
            self.end()
        return bytes(taken)

    def end(self) -> None:
        """Let go of it: a capture of the catalog ends with its iterator."""
        if self._chunks is not None:
            self._chunks = None
            self._registry.backups.open -= 1
