"""Choose the lines that are discarded when the audit log or the access log is full.

Deleting the oldest lines would let any identity erase the whole log by writing enough. Instead, the
oldest part of the log is divided by max-min fairness. Each tenant has two shares, one for its
refused and repeated writes and one for the rest, and divides them among its subjects in the same
way. Each identity keeps the newest lines that fit, so a flood displaces only its own lines.
"""

from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

from waypost._server.tenants import tenant_of

_Share = tuple[bytes, bool]
"""An identity's name, and whether the share is the one for refused and repeated writes."""


def copy_fairly(paths: Collection[Path], target: BinaryIO, bytes_max: int) -> bytes:
    """Copy at most ``bytes_max`` bytes of lines from ``paths`` to ``target``, in order.

    Return the last line of the input if the copy has gaps, or b"" if only its start is missing.
    """
    shares, sizes = _classify(_lines(paths))
    allowed = _allowances(sizes, bytes_max)

    has_gaps = False
    line = b""
    for share, line in zip(shares, _lines(paths), strict=True):
        identity, _ = share
        # A line without an identity marks the gaps of an earlier copy, or is damaged.
        if identity and sizes[share] <= allowed[share]:
            target.write(line)
        else:
            sizes[share] -= len(line)
            if not has_gaps:  # ``tell`` is a system call, and a flood has many lines to drop.
                has_gaps = target.tell() > 0

    return line if has_gaps else b""


def _lines(paths: Iterable[Path]) -> Iterator[bytes]:
    for path in paths:
        with path.open("rb") as file:
            yield from file


def _classify(lines: Iterable[bytes]) -> tuple[list[_Share], dict[_Share, int]]:
    """Return the share of each line, and the total size of each share."""
    seen: set[int] = set()
    shares: list[_Share] = []
    sizes: dict[_Share, int] = {}
    known: dict[_Share, _Share] = {}  # Lines share these tuples, to save memory.

    for line in lines:
        _, _, content = line.partition(b'"by":"')  # Skip the time and the revision.
        identity, _, _ = content.partition(b'"')
        is_repeated_or_refused = hash(content) in seen or b'"refused":' in content
        seen.add(hash(content))

        share = identity, is_repeated_or_refused
        shares.append(known.setdefault(share, share))
        sizes[share] = sizes.get(share, 0) + len(line)

    return shares, sizes


def _allowances(sizes: dict[_Share, int], total: int) -> dict[_Share, int]:
    """Return the number of bytes that each identity's share may keep."""
    tenants: dict[tuple[str, bool], dict[_Share, int]] = {}
    for share, size in sizes.items():
        identity, is_repeated_or_refused = share
        tenant = tenant_of(identity.decode(errors="replace"))
        subjects = tenants.setdefault((tenant, is_repeated_or_refused), {})
        subjects[share] = size

    per_tenant = _fair_share([sum(subjects.values()) for subjects in tenants.values()], total)
    allowed: dict[_Share, int] = {}
    for subjects in tenants.values():
        allowed |= dict.fromkeys(subjects, _fair_share(subjects.values(), per_tenant))
    return allowed


def _fair_share(sizes: Collection[int], total: int) -> int:
    """Return the highest limit per share with which the shares add up to at most ``total``."""
    for smaller_count, size in enumerate(sorted(sizes)):
        remaining_count = len(sizes) - smaller_count
        if size * remaining_count > total:
            return total // remaining_count
        total -= size
    return max(sizes, default=0)
