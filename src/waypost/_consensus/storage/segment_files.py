"""Name, list and read the segment files that make up the write-ahead log."""

import re
from collections.abc import Iterator

from waypost._consensus.core.contract import Nid
from waypost._consensus.storage.disk import Disk, discard
from waypost._consensus.storage.files import File
from waypost._consensus.storage.heads import SegmentHead, decode_head, require_format
from waypost._consensus.storage.records import BODY_START
from waypost._consensus.storage.recovery import Segment
from waypost.errors import Invalid

NEWEST = "newest-"
"""The name prefix of an empty file that names the newest segment.

Without this file, a log that lacks its newest segment would look like a shorter, intact log.
"""
_SEGMENT = re.compile(r"wal-[0-9a-f]{16}\.log")
_ZERO_CHUNK = bytes(1 << 20)


def segment_name(number: int) -> str:
    """Return a segment's file name. The names sort in numeric order."""
    return f"wal-{number:016x}.log"


def segment_number(name: str) -> int:
    """Return the number in a segment's file name."""
    return int(name.removeprefix("wal-").removesuffix(".log"), 16)


def list_segments(disk: Disk) -> tuple[list[str], str]:
    """Return the sorted names of the segment files, and the name of the ``NEWEST`` file or "".

    Temporary segment files that an earlier process has left behind are deleted.
    """
    files: list[str] = []
    marker = ""
    for name in disk.names():
        if name.startswith("wal-") and name.endswith(".tmp"):
            discard(disk, name)
        elif _SEGMENT.fullmatch(name):
            files.append(name)
        elif name.startswith(NEWEST) and _SEGMENT.fullmatch(f"{name.removeprefix(NEWEST)}.log"):
            marker = name
    return files, marker


def read_heads(disk: Disk, files: list[str], cluster: int, node: Nid) -> dict[str, SegmentHead]:
    """Return the readable segment headers, after checking that they belong to this node."""
    heads: dict[str, SegmentHead] = {}
    for name in files:
        file = disk.open(name)
        data = disk.read(file, 0, BODY_START)
        disk.close(file)

        require_format(name, data)
        head = decode_head(data)
        if head is None:
            continue

        if (head.cluster, head.node) != (cluster, node):
            raise Invalid(
                f"The data directory belongs to node {head.node} of cluster {head.cluster:#x}, "
                f"but this is node {node} of cluster {cluster:#x}. Use a separate directory for "
                "each node.",
                field="data directory",
            )
        heads[name] = head
    return heads


def read_segments(disk: Disk, chain: list[str], heads: dict[str, SegmentHead]) -> Iterator[Segment]:
    """Yield the contents of the segments named in ``chain``, which is ordered oldest first."""
    for position, name in enumerate(chain):
        is_newest = position + 1 == len(chain)
        # Each segment's header records where the data of the previous segment ends.
        end = None if is_newest else heads[chain[position + 1]].previous_end
        file = disk.open(name)
        data, size = _read_used(disk, file)
        disk.close(file)
        yield Segment(name, heads[name], data, end, size)


def _read_used(disk: Disk, file: File) -> tuple[bytes, int]:
    """Return the content of a segment without the preallocated space at its end, and its size.

    That space makes up most of a new segment. It contains only zeros, and ``replay`` treats missing
    trailing bytes as zeros.
    """
    used = 0
    offset = 0
    while chunk := disk.read(file, offset, len(_ZERO_CHUNK)):
        offset += len(chunk)
        if chunk != _ZERO_CHUNK[: len(chunk)]:
            used = offset
    return disk.read(file, 0, used), offset
