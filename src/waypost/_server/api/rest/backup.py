"""A backup: a snapshot of the registry as an answer, the bytes of a file, streamed.

The state is that of one moment, however long the reader takes; a stream whose reader has gone ends.
The footer of the file has its SHA-256: an answer that was cut short is not taken for a whole one.
"""

import asyncio
from collections.abc import Iterator
from typing import Final

from starlette.types import Receive, Scope, Send

from waypost._server.api.http_server.disconnects import run_until_disconnect
from waypost._server.registry.writes.admission import Backups

CONTENT_TYPE: Final = "application/vnd.waypost.snapshot"


class BackupStream:
    """One snapshot on its way out: an ASGI response."""

    status_code: int = 200

    def __init__(self, backups: Backups, revision: int, chunks: Iterator[bytes]) -> None:
        self._backups = backups
        self._revision = revision
        self._chunks = chunks

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:  # noqa: ARG002
        """Send it, until its end or until the reader leaves."""
        self._backups.open += 1
        try:
            await run_until_disconnect(self._write(send), receive)
        finally:
            self._backups.open -= 1
            self._chunks = iter(())  # a capture of the catalog ends with its iterator

    async def _write(self, send: Send) -> None:
        headers = [
            (b"content-type", CONTENT_TYPE.encode()),
            (b"cache-control", b"no-store"),
            (b"waypost-revision", str(self._revision).encode()),
        ]
        await send({"type": "http.response.start", "status": self.status_code, "headers": headers})
        for chunk in self._chunks:
            await send({"type": "http.response.body", "body": chunk, "more_body": True})
            await asyncio.sleep(0)  # others have their turn between the pieces
        await send({"type": "http.response.body", "body": b"", "more_body": False})
