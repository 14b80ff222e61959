"""Relay bytes between two connections in both directions."""

import asyncio
import contextlib
from typing import Final

Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]

# The size of one read, which matches asyncio's default stream limit.
_CHUNK_BYTES: Final = 64 << 10


class QuietStreamProtocol(asyncio.StreamReaderProtocol):
    """A protocol whose reader sees a reset as the end of the data.

    Otherwise, the reader would lose its buffered data, and asyncio may log the error.
    """

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        super().connection_lost(None)


async def relay(one: Stream, other: Stream) -> None:
    """Copy data both ways with backpressure until either side closes, then close both sides."""
    one_reader, one_writer = one
    other_reader, other_writer = other
    tasks = [
        asyncio.create_task(_copy(one_reader, other_writer)),
        asyncio.create_task(_copy(other_reader, one_writer)),
    ]

    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        one_writer.close()
        other_writer.close()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while (data := await reader.read(_CHUNK_BYTES)) and not writer.is_closing():
            writer.write(data)
            await writer.drain()
