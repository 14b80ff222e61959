"""Choose the lines that are discarded when the audit log or the access log is full.

Deleting the oldest lines would let any identity erase the whole log by writing enough. Instead, the
space for old lines is divided by max-min fairness (see ``_fair_limit``), in two steps:

1. The space is divided among the tenants, which are groups of identities (see ``tenants``).
2. Each tenant's part is divided among its identities.

Refused and repeated writes compete separately from the other writes, so a tenant or an identity has
up to two *shares*. Each share keeps its newest lines that fit, so a flood displaces only its own.
"""

from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

from waypost._server.tenants import tenant_of

_Share = tuple[bytes, bool]
"""An identity's name, and whether the share is the one for refused and repeated writes."""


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
