"""Move a restored catalog past every revision that clients may have seen.

A backup cannot tell how far the lost log went, or how often the backup was restored before. The
clock can: it counts faster than a log grows, so its count is above the revisions of every earlier
history. The command that restores does this once, and all nodes start from the resulting snapshot.
"""

from typing import Final

from msgspec.structs import replace

from waypost._server.catalog.state import Catalog
from waypost.model import Revision

_START_S: Final = 1_767_225_600
"""The Unix time at which the count starts, which is the beginning of 2026."""
_REVISIONS_PER_S: Final = 100_000
"""More entries than a log can commit in a second.

Revisions stay below 10**14 until 2057, so that Lua prints them exactly, and below Consul's timed
indexes (2**50) for over 300 years.
"""
_FALLBACK_GAP: Final = 1 << 30
"""The number of revisions to skip if the clock is behind the catalog, and therefore of no use."""


def unused_revision(last: Revision, now_s: float) -> Revision:
    """Return a revision above ``last`` that no log has reached by the Unix time ``now_s``."""
    by_clock = int((now_s - _START_S) * _REVISIONS_PER_S)
    return by_clock if by_clock > last else last + _FALLBACK_GAP


def renumber(catalog: Catalog, revision: Revision) -> None:
    """Move the catalog to ``revision``, as if everything that clients wait for had changed there.

    A client with an earlier revision may have seen writes that were lost, so it must read again.
    """
    assert revision > catalog.revision, (revision, catalog.revision)
    catalog.revision = revision
    catalog.history.skip_to(revision)
    for service in catalog.services.by_name.values():
        service.revision = revision
    catalog.checks.revision = revision
    catalog.nodes.revision = revision
    catalog.lock_sessions.revision = revision

    keys = catalog.keys
    for pair in list(keys.under("")):
        # A lock index is a fencing token, so it must also exceed those of the lost locks.
        lock_index = revision if pair.lock_index else 0
        keys.put(replace(pair, revision=revision, lock_index=lock_index))
    keys.revision = revision
