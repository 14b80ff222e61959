"""Store a log of JSON lines in a directory of numbered files, with a limit on the total size.

Every line starts with its time, as in ``{"time":"2025-01-31T12:00:00.000Z",...}``.

Deleting the oldest lines would let any identity erase the whole log by writing enough. Instead, the
space for old lines is divided by max-min fairness (see ``_fair_limit``), first among the tenants
and then among the identities of each. Refused and repeated writes compete separately from the other
writes, so a tenant or an identity has up to two shares of the space. Each share keeps its newest
lines that fit, so a flood displaces only its own.
"""

import contextlib
import logging
import os
from bisect import bisect
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import Future
from itertools import accumulate, pairwise
from pathlib import Path
from typing import BinaryIO, Final

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.os.files import create_directory, sync_file
from waypost._server.tenants import tenant_of
from waypost.model import Revision

# An identity's name, and whether the share is the one for refused and repeated writes.
_Share = tuple[bytes, bool]

log = logging.getLogger("waypost.audit")

# The file size at which a new log file is started. Files are small so that merging the two oldest
# files is quick and discards little of the log.
FILE_BYTES_MAX: Final = 16 << 20

# The number of files to retain, which limits each log to about 128 MiB of disk space.
FILES_MAX: Final = 8

# The read size for exporting a log, so that a whole file is never held in memory.
_CHUNK_BYTES: Final = 1 << 20

_BACKWARD_BYTES: Final = 16 << 10  # The read size for the newest lines: about one console page.

# The number of bytes at the end of a file that are searched for the last complete line. The value
# is larger than the longest possible line.
_LAST_BYTES: Final = 8 << 20


class _LineStart(msgspec.Struct, gc=False):
    """The fields that are decoded to validate a line. Access log lines have no revision."""

    time: str
    revision: Revision = 0


_decode_line = msgspec.json.Decoder(_LineStart).decode


class LineFiles:
    """A directory of numbered log files. The oldest two are merged when there are too many.

    A merge drops lines until the rest fits in one file (see ``copy_fairly``). The merged file has
    gaps if lines are missing after the first line that was kept.
    """

    def __init__(self, folder: Path, gaps_line: Callable[[bytes], bytes] | None = None) -> None:
        """Open a directory.

        ``gaps_line`` receives the last line of two merged files, and returns a line that marks the
        gaps. That line is appended to the merged file if it has gaps.
        """
        self._folder = folder
        self.failure = ""  # Why the latest append failed, or "" if it succeeded.
        self._gaps_line = gaps_line
        self._newest = ""  # The path of the file last appended to, or "" if it must be looked up.
        # The revision of the last intact line when the directory was opened, or 0.
        self.last_revision_at_start = self._repair()

    def lines(
        self, since: str, written: Future[None], *, newest_first: bool = False
    ) -> Iterator[bytes]:
        """Wait for ``written``, then yield the intact lines from the time ``since`` onward."""
        written.result()
        read = _read_backward if newest_first else _read_forward
        for path in sorted(self._files(), reverse=newest_first):
            # A merge may have moved the file's lines into the next one since the listing.
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                # An old line does not end the search, because a leader's clock can be wrong.
                for lines in read(file):
                    recent = [line for line in lines if time_of(line) >= since]
                    intact = [line for line in recent if _parse(line) is not None]
                    if intact:
                        yield b"".join(intact)

    def _files(self) -> list[Path]:
        """Return the log files, oldest first."""
        return sorted(self._folder.glob("[0-9]" * 20 + ".jsonl"))

    def append(self, chunks: list[bytes]) -> None:
        """Append lines. Disk errors are only recorded, because they must not stop the node."""
        try:
            while chunks:
                chunks = self._fill_newest(chunks)
            self.failure = ""
        except OSError as error:
            self._newest = ""
            if not self.failure:
                log.error("Some audit lines could not be written: %s", error)
            self.failure = str(error)

    def _fill_newest(self, chunks: list[bytes]) -> list[bytes]:
        """Append chunks until the newest file is full, and return the others.

        This makes few system calls, because after each one the thread competes with the event loop
        for the interpreter's lock.
        """
        descriptor = self._open_newest()
        try:
            room = FILE_BYTES_MAX - os.lseek(descriptor, 0, os.SEEK_END)
            # Write the chunks that fit and one more, so that the file becomes full.
            count = bisect(list(accumulate(map(len, chunks))), room) + 1
            data = memoryview(b"".join(chunks[:count]))
            if len(data) > room:
                self._newest = ""
            while data:
                data = data[os.write(descriptor, data) :]
        finally:
            os.close(descriptor)
        return chunks[count:]

    def _open_newest(self) -> int:
        """Open the file to append to. It is not kept open, because an operator may move it away."""
        flags = os.O_WRONLY | os.O_APPEND
        if self._newest:
            with contextlib.suppress(FileNotFoundError):
                return os.open(self._newest, flags)
        self._newest = str(self._file_with_room())
        return os.open(self._newest, flags | os.O_CREAT, 0o600)

    def _file_with_room(self) -> Path:
        """Return the file to append to. If a new one is needed, first merge the excess files."""
        files = self._files()
        if files and files[-1].stat().st_size <= FILE_BYTES_MAX:
            return files[-1]

        create_directory(self._folder)
        # The limit must cover the new file and one file into which the oldest ones are merged.
        untouched_count = FILES_MAX - 2
        oldest = files[:-untouched_count]
        for older, newer in pairwise(oldest):
            self._merge(older, newer)

        number = int(files[-1].stem) + 1 if files else 1
        return self._folder / f"{number:020}.jsonl"

    def _merge(self, older: Path, newer: Path) -> None:
        """Replace two files with one, whose space is shared fairly among the identities."""
        merged = self._folder / "merging"
        try:
            flags = os.O_WRONLY | os.O_TRUNC | os.O_CREAT
            with os.fdopen(os.open(merged, flags, 0o600), "wb") as file:
                gaps_until = copy_fairly((older, newer), file, FILE_BYTES_MAX)
                if gaps_until is not None and self._gaps_line is not None:
                    file.write(self._gaps_line(gaps_until))
                file.flush()
                sync_file(file.fileno())
            merged.replace(newer)
        finally:
            merged.unlink(missing_ok=True)
        older.unlink()

    def _repair(self) -> Revision:
        """Truncate a partial line left by a power failure, and return the last intact revision."""
        for path in reversed(self._files()):
            with path.open("rb") as file:
                start = max(0, file.seek(0, os.SEEK_END) - _LAST_BYTES)
                file.seek(start)
                *lines, partial = file.read().split(b"\n")
                if partial:
                    with contextlib.suppress(OSError):  # The file system may be read-only.
                        os.truncate(path, file.tell() - len(partial))

            for line in reversed(lines):
                if (parsed := _parse(line)) is not None:
                    return parsed.revision
                log.warning("Ignoring a damaged line in %s.", path)
        return 0


def _read_forward(file: BinaryIO) -> Iterator[list[bytes]]:
    # ``readline`` completes the line in which the chunk would otherwise end.
    while chunk := file.read(_CHUNK_BYTES) + file.readline():
        yield chunk.splitlines(keepends=True)


def _read_backward(file: BinaryIO) -> Iterator[list[bytes]]:
    """Yield the lines of a file in short lists, last line first."""
    end = file.seek(0, os.SEEK_END)
    size = _BACKWARD_BYTES
    while end:
        start = file.seek(max(0, end - size))
        if start:  # Leave the line that may begin earlier to the next read.
            start += len(file.readline(size))
        if start < end:
            lines = file.read(end - start).splitlines(keepends=True)
            # The last line may lack its end, while it is being written or after a full disk.
            yield [line for line in reversed(lines) if line.endswith(b"\n")]
            end = start
        else:  # The line is longer than the read.
            size *= 2


def _parse(line: bytes) -> _LineStart | None:
    """Return the first fields of a line, or None if the line is damaged."""
    try:
        return _decode_line(line.decode())
    except UNDECODABLE:
        return None


def time_of(line: bytes) -> str:
    """Extract the timestamp from the start of a line."""
    return line[len('{"time":"') :].partition(b'"')[0].decode(errors="replace")


def copy_fairly(paths: Collection[Path], target: BinaryIO, bytes_max: int) -> bytes | None:
    """Copy at most ``bytes_max`` bytes of lines from ``paths`` to ``target``, in order.

    Returns:
        The last line of the input if the copy has gaps, which means that a line was dropped after
        an earlier one was kept. The caller needs that line to record up to where lines may be
        missing. The result is None if the copy has no gaps.
    """
    shares, sizes = _classify(_lines(paths))
    allowed = _allowances(sizes, bytes_max)

    # Drop the oldest lines of each share until its remaining size is within its allowance.
    has_gaps = False
    last_line = None
    for share, line in zip(shares, _lines(paths), strict=True):
        last_line = line
        identity, _ = share
        # A line without an identity marks the gaps of an earlier copy, or is damaged.
        if identity and sizes[share] <= allowed[share]:
            target.write(line)
        else:
            sizes[share] -= len(line)
            if not has_gaps:  # ``tell`` is a system call, and a flood has many lines to drop.
                has_gaps = target.tell() > 0

    return last_line if has_gaps else None


def _lines(paths: Iterable[Path]) -> Iterator[bytes]:
    for path in paths:
        with path.open("rb") as file:
            yield from file


def _classify(lines: Iterable[bytes]) -> tuple[list[_Share], dict[_Share, int]]:
    """Return the share of each line, and the total size of each share."""
    content_hashes: set[int] = set()
    shares: list[_Share] = []
    sizes: dict[_Share, int] = {}
    interned: dict[_Share, _Share] = {}  # Lines reuse these tuples, to save memory.

    for line in lines:
        # A line looks like {"time":"...","revision":7,"by":"IDENTITY",...}. The content starts at
        # the identity, so it is the same for a write that is repeated later.
        _, _, content = line.partition(b'"by":"')
        identity, _, _ = content.partition(b'"')
        is_repeated_or_refused = hash(content) in content_hashes or b'"refused":' in content
        content_hashes.add(hash(content))

        share = identity, is_repeated_or_refused
        shares.append(interned.setdefault(share, share))
        sizes[share] = sizes.get(share, 0) + len(line)

    return shares, sizes


def _allowances(sizes: dict[_Share, int], total: int) -> dict[_Share, int]:
    """Return the number of bytes that each identity's share may keep."""
    sizes_by_tenant: dict[tuple[str, bool], dict[_Share, int]] = {}
    for share, size in sizes.items():
        identity, is_repeated_or_refused = share
        tenant = tenant_of(identity.decode(errors="replace"))
        identity_sizes = sizes_by_tenant.setdefault((tenant, is_repeated_or_refused), {})
        identity_sizes[share] = size

    tenant_totals = [sum(identity_sizes.values()) for identity_sizes in sizes_by_tenant.values()]
    per_tenant = _fair_limit(tenant_totals, total)

    allowed: dict[_Share, int] = {}
    for identity_sizes in sizes_by_tenant.values():
        per_identity = _fair_limit(identity_sizes.values(), per_tenant)
        allowed |= dict.fromkeys(identity_sizes, per_identity)
    return allowed


def _fair_limit(sizes: Collection[int], total: int) -> int:
    """Return the limit to which ``sizes`` must be cut, so that they add up to at most ``total``.

    For the sizes 10, 60 and 90 and a total of 100, the limit is 45. The smallest size is kept, and
    the other two divide the rest equally.
    """
    for smaller_count, size in enumerate(sorted(sizes)):
        remaining_count = len(sizes) - smaller_count
        if size * remaining_count > total:
            return total // remaining_count
        total -= size
    return max(sizes, default=0)
