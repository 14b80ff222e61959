"""Save an agent's cache in its data directory, and load it at the next start.

The file is a checksum followed by MessagePack. It has the hashes of tokens, but no tokens. The
agent can work without the file, so a damaged one is ignored, and a failed write is only logged.
"""

import asyncio
import contextlib
import logging
import time
from pathlib import Path
from typing import Final
from zlib import crc32

import msgspec

from waypost._compat.agent.cache_entry import Entry
from waypost._decoding import UNDECODABLE
from waypost._os.cache_files import open_cache_file
from waypost._server.pki.private_files import replace_private

log = logging.getLogger("waypost.agent")

FILE: Final = "cache"
WRITE_BYTES_PER_S: Final = 256 << 10
"""The limit on the rate of writes to the file, so that a large cache does not keep a disk busy."""
_CHECKSUM_BYTES: Final = 4


class Origin(msgspec.Struct, frozen=True):
    """The agent's namespace when the entries were fetched, and where that namespace came from."""

    namespace: str
    token_hash: bytes | None
    """The hash of the agent's token, or None if the namespace was configured."""


class SavedCache(msgspec.Struct):
    wall_s: float
    monotonic_s: float
    entries: list[Entry]
    origin: Origin | None = None


class CacheFile:
    """The file of one cache. Without a data directory, nothing is loaded or saved."""

    def __init__(self, data_dir: Path | None) -> None:
        self.is_outdated = False
        """Whether the cache has a change that the file lacks. The cache sets this."""
        self.has_revoked_entries = False
        """Whether the file has entries that clients may no longer read. The cache sets this."""
        self._path = None if data_dir is None else data_dir / FILE
        self._next_write_s = 0.0
        self._writing: asyncio.Future[None] | None = None
        self._has_failed = False
        """Whether the latest write failed, so that another failure is not logged."""

    def load(self, bytes_max: int) -> SavedCache | None:
        """Return the content of the file, or None if it is missing, damaged or too large."""
        file = self._path
        if file is None:
            return None

        # An interrupted write leaves a temporary file whose suffix has eight hexadecimal digits.
        with contextlib.suppress(OSError):
            for unfinished in file.parent.glob(f"{FILE}.{'[0-9a-f]' * 8}"):
                unfinished.unlink()

        try:
            with open_cache_file(file) as stream:
                checksum = stream.read(_CHECKSUM_BYTES)
                content = stream.read(bytes_max)
            if crc32(content).to_bytes(_CHECKSUM_BYTES) != checksum:
                raise msgspec.DecodeError("wrong checksum")
            saved = msgspec.msgpack.decode(content, type=SavedCache)
        except FileNotFoundError:
            return None
        except (OSError, *UNDECODABLE) as error:
            log.warning(
                "The agent starts with an empty cache, because %s is unusable (%s).", file, error
            )
            return None

        _convert_times(saved)
        return saved

    async def wait_for_write(self) -> None:
        """Wait for the latest write, which continues even if its caller is canceled."""
        if self._writing is not None:
            await asyncio.wait([self._writing])

    def needs_write(self, *, is_last: bool) -> bool:
        """Return True if the file is outdated, and a write is urgent or within the rate limit."""
        is_urgent = is_last or self.has_revoked_entries
        is_due = is_urgent or time.monotonic() >= self._next_write_s
        return self._path is not None and self.is_outdated and is_due

    async def write(self, entries: list[Entry], origin: Origin | None) -> None:
        """Replace the file in a worker thread. Call this only if ``needs_write`` returns True."""
        assert self._path is not None
        now_s = time.monotonic()
        content = msgspec.msgpack.encode(SavedCache(time.time(), now_s, entries, origin))
        self.is_outdated = False
        self._next_write_s = now_s + len(content) / WRITE_BYTES_PER_S

        has_revoked = self.has_revoked_entries
        self.has_revoked_entries = False
        self._writing = asyncio.get_running_loop().run_in_executor(
            None, self._replace, self._path, content, has_revoked
        )
        await asyncio.wait([self._writing])

    def _replace(self, file: Path, content: bytes, has_revoked: bool) -> None:
        try:
            replace_private(file, crc32(content).to_bytes(_CHECKSUM_BYTES) + content)
        except OSError as error:
            if not self._has_failed:
                log.warning("The agent cannot save its cache (%s). Repair its --data-dir.", error)
            self._has_failed = True
            self.is_outdated = True
            # An outdated file is better than none, unless it still has revoked entries.
            if has_revoked:
                with contextlib.suppress(OSError):
                    file.unlink()
        else:
            self._has_failed = False


def _convert_times(saved: SavedCache) -> None:
    """Convert the times of loaded entries to this process's clock, and force their refresh."""
    # Adding ``shift_s`` converts a time as if the file had been saved just now. The downtime makes
    # the responses older. It is not applied to ``used_s``, because it comes from the wall clock,
    # which may be wrong and must not make an entry look unused.
    shift_s = time.monotonic() - saved.monotonic_s
    downtime_s = max(0, time.time() - saved.wall_s)
    for entry in saved.entries:
        entry.fetched_s += shift_s - downtime_s
        entry.used_s += shift_s
        entry.stamp = b""
        entry.attempted_s = 0.0
