"""Stream a snapshot of the registry as an HTTP response.

The snapshot reflects a single revision, however slowly the client reads, and streaming stops if the
client disconnects. The file ends with a SHA-256 checksum, so truncated downloads are detected.
"""

import asyncio
from collections.abc import Iterator
from typing import Final

from starlette.types import Receive, Scope, Send

from waypost._server.api.http_server.disconnects import run_until_disconnect
from waypost._server.registry.writes.admission import Backups

CONTENT_TYPE: Final = "application/vnd.waypost.snapshot"


class BackupStream:
    """An ASGI response that streams one snapshot."""

    status_code: int = 200

    def __init__(self, backups: Backups, revision: int, chunks: Iterator[bytes]) -> None:
        self._backups = backups
        self._revision = revision
        self._chunks = chunks

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:  # noqa: ARG002
        """Send the snapshot, stopping early if the client disconnects."""
        self._backups.open += 1
        try:
            await run_until_disconnect(self._write(send), receive)
        finally:
            self._backups.open -= 1
            self._chunks = iter(())  # Dropping the iterator releases the catalog snapshot.

    async def _write(self, send: Send) -> None:
        headers = [
            (b"content-type", CONTENT_TYPE.encode()),
            (b"cache-control", b"no-store"),
            (b"waypost-revision", str(self._revision).encode()),
        ]
        await send({"type": "http.response.start", "status": self.status_code, "headers": headers})
        for chunk in self._chunks:
            await send({"type": "http.response.body", "body": chunk, "more_body": True})
            await asyncio.sleep(0)  # Yield to the event loop between chunks.
        await send({"type": "http.response.body", "body": b"", "more_body": False})
