"""Stream a snapshot of the registry as an HTTP response.

The snapshot reflects a single revision, however slowly the client reads, and streaming stops if the
client disconnects. The file ends with a SHA-256 checksum, so truncated downloads are detected.
"""

import asyncio
from collections.abc import Iterator
from typing import Final

from waypost._server.api.http_server.request import Request, run_until_disconnect
from waypost._server.registry.writes.admission import Backups

CONTENT_TYPE: Final = "application/vnd.waypost.snapshot"


class BackupStream:
    """A response that streams one snapshot."""

    status_code: int = 200

    def __init__(self, backups: Backups, revision: int, chunks: Iterator[bytes]) -> None:
        self._backups = backups
        self._revision = revision
        self._chunks = chunks

    async def send(self, request: Request) -> None:
        """Send the snapshot, stopping early if the client disconnects."""
        self._backups.open += 1
        try:
            await run_until_disconnect(self._write(request), request)
        finally:
            self._backups.open -= 1
            self._chunks = iter(())  # Dropping the iterator releases the catalog snapshot.

    async def _write(self, request: Request) -> None:
        headers = [
            (b"content-type", CONTENT_TYPE.encode()),
            (b"cache-control", b"no-store"),
            (b"waypost-revision", str(self._revision).encode()),
        ]
        request.start_response(self.status_code, headers)

        for chunk in self._chunks:
            await request.write(chunk)
            await asyncio.sleep(0)  # Yield to the event loop between chunks.
        request.end_response()
