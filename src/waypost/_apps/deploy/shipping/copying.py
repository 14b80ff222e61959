"""Sends the files of a selection to one machine, except those that it already has."""

import os
import time
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final

from waypost._apps.deploy.manifests import read_blocks
from waypost._apps.deploy.shipping.releases import DATA_BYTES_MAX, Releases, changed_error
from waypost._apps.deploy.shipping.selection import File, Selection
from waypost.errors import Rejected, WaypostError

_BATCH_BYTES_MIN: Final = 2**16
# How long a request should take. Heartbeats wait behind it, also on a slow connection.
_REQUEST_S: Final = 1.0
_LISTED_BYTES: Final = 60  # An upper bound for the size of a `File` in a request, without its path.

# The most bytes that a machine copies from its earlier release between two lines of progress.
_OFFERED_BYTES_MAX: Final = 2**28

_SAMPLE_BYTES: Final = 2**15
_RATIO_MAX: Final = 0.9  # Compression pays if it shrinks a sample to this share of its size.
_PROGRESS_S: Final = 5.0


def copy(
    releases: Releases,
    name: str,
    selection: Selection,
    *,
    will_build: bool,
    progress: Callable[[str], None],
) -> int:
    """Create a release on one machine, and return how many bytes of contents were sent.

    The release cannot be deployed until the caller calls ``Releases.complete``.

    Raises:
        Rejected: A file has changed since it was selected, or the machine cannot store the release.
        Invalid: The machine refuses a path or a link.
    """
    releases.begin(name, selection.commit, will_build)
    try:
        pace = _Pace(progress)
        missing = _offer(releases, selection.files, pace)
        sent_bytes = _send(releases, os.fsencode(selection.folder), missing, pace)
        releases.finish()
    except WaypostError:
        with suppress(WaypostError):  # Without a connection, the next copy deletes the release.
            releases.discard(name)
        raise
    return sent_bytes


class _Pace:
    """Fits the size of a batch to the connection's speed, and spaces the lines of progress."""

    def __init__(self, progress: Callable[[str], None]) -> None:
        self.batch_bytes = 4 * _BATCH_BYTES_MIN
        self._progress = progress
        self._shown_s = time.monotonic()

    @contextmanager
    def request(self, size: int) -> Generator[None]:
        """Measure a request that carries ``size`` bytes."""
        started_s = time.monotonic()
        yield
        if time.monotonic() - started_s > _REQUEST_S:
            self.batch_bytes = max(self.batch_bytes // 2, _BATCH_BYTES_MIN)
        elif size >= self.batch_bytes // 2:  # A small request says nothing about the speed.
            self.batch_bytes = min(self.batch_bytes * 2, DATA_BYTES_MAX)

    def show(self, line: str) -> None:
        if time.monotonic() >= self._shown_s + _PROGRESS_S:
            self._shown_s = time.monotonic()
            self._progress(line)


def _offer(releases: Releases, files: Sequence[File], pace: _Pace) -> list[File]:
    """Tell a machine of all files, and return those that it lacks."""
    missing = list[File]()
    count = 0
    for batch, size in _listings(files, pace):
        with pace.request(size):
            positions = releases.offer(batch)
        if positions != sorted(set(positions).intersection(range(len(batch)))):
            raise Rejected(
                "A machine has asked for a file that is not in the release. Install the same "
                "Waypost everywhere."
            )

        missing += [batch[position] for position in positions]
        count += len(batch)
        pace.show(f"Compared {count:,} of {len(files):,} files.")
    return missing


def _listings(files: Sequence[File], pace: _Pace) -> Iterator[tuple[list[File], int]]:
    """Yield the files in batches, each with its size in a request."""
    batch = list[File]()
    size = contents = 0
    for file in files:
        batch.append(file)
        size += len(file.path) + _LISTED_BYTES
        contents += file.size
        if size >= pace.batch_bytes or contents >= _OFFERED_BYTES_MAX:
            yield batch, size
            batch = []
            size = contents = 0

    if batch:
        yield batch, size


def _send(releases: Releases, folder: bytes, files: Sequence[File], pace: _Pace) -> int:
    total = sum(file.size for file in files)
    done = sent_bytes = 0
    blocks = (block for file in files for block in _contents_of(folder, file))

    for batch in _batches(blocks, pace):
        is_compressed = _is_compressible(batch)
        data = zlib.compress(batch, zlib.Z_BEST_SPEED) if is_compressed else batch
        with pace.request(len(batch)):
            releases.write(data, is_compressed)

        done += len(batch)
        sent_bytes += len(data)
        pace.show(f"Sent {done / 1e6:,.1f} of {total / 1e6:,.1f} MB.")
    return sent_bytes


def _batches(blocks: Iterable[bytes], pace: _Pace) -> Iterator[bytes]:
    batch = bytearray()
    for block in blocks:
        if batch and len(batch) + len(block) > pace.batch_bytes:
            yield bytes(batch)
            batch.clear()
        batch += block

    if batch:
        yield bytes(batch)


def _contents_of(folder: bytes, file: File) -> Iterator[bytes]:
    """Yield the contents of a file, or the target of a link. The machine checks the digest."""
    path = folder + b"/" + file.path
    size = 0
    try:
        # pathlib would change a target such as "./a/".
        blocks = [os.readlink(path)] if file.kind == "link" else read_blocks(path)  # noqa: PTH115
        for block in blocks:
            size += len(block)
            if size > file.size:
                break
            yield block
    except OSError:  # It was readable when it was selected.
        raise changed_error(file.path) from None

    if size != file.size:
        raise changed_error(file.path)


def _is_compressible(batch: bytes) -> bool:
    middle = max(len(batch) - _SAMPLE_BYTES, 0) // 2
    sample = batch[middle : middle + _SAMPLE_BYTES]
    return len(zlib.compress(sample, zlib.Z_BEST_SPEED)) <= len(sample) * _RATIO_MAX
