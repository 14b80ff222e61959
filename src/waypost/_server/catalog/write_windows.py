"""The format in which ``deduplication`` stores the recent writes of one client, its *window*.

To save memory, a window is a flat deque with three items per write: the sequence number that the
client gave to the write, the revision at which it was applied, and its outcome. For example,
``[7, 120, 0, 8, 125, None]`` says that write 7 was applied at revision 120 with the outcome 0, and
write 8 at revision 125 with outcomes that are stored elsewhere.

The writes are sorted by sequence number, and a window is never empty. Adding a write to a full
window discards the oldest one.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple, cast

from waypost._protocol.native.wire import WRITES_PER_CLIENT
from waypost.model import Revision

Window = deque[int | None]

FIELDS: Final = 3
"""The number of items that one write has in a window."""
_SEQ: Final = 0
"""The position of the sequence number among a write's items."""
_REVISION: Final = 1
_OUTCOME: Final = 2
NEWEST_SEQ: Final = -FIELDS
"""The index of the highest sequence number in a window, for code that cannot afford a call."""
_FULL: Final = WRITES_PER_CLIENT * FIELDS
"""The length of a full window."""


class SavedWrite(NamedTuple):
    """What a window remembers about a write."""

    revision: Revision
    outcome: int | None
    """None for a refusal or a multi-command write, whose outcomes are in ``bulk_outcomes``."""


def _from_fields(fields: list[int | None]) -> Window:
    return deque(fields, _FULL)


def _with_write(window: Window | None, seq: int, revision: Revision, outcome: int | None) -> Window:
    """Return a copy of a window with one more write, or a first window if ``window`` is None."""
    if window is None:
        return deque((seq, revision, outcome), _FULL)

    fields = list(window)
    start = FIELDS * bisect_left(list(_column(window, _SEQ)), seq)
    return deque([*fields[:start], seq, revision, outcome, *fields[start:]], _FULL)


def _find_write(window: Window, seq: int) -> SavedWrite | None:
    """Return the write with a sequence number, or None if it is not in the window."""
    seqs = list(_column(window, _SEQ))
    if seq not in seqs:
        return None
    start = FIELDS * seqs.index(seq)
    return SavedWrite(cast("Revision", window[start + _REVISION]), window[start + _OUTCOME])


def _is_full(window: Window) -> bool:
    return len(window) == _FULL


def _oldest_seq(window: Window) -> int:
    return cast("int", window[_SEQ])


def _latest_revision(window: Window) -> Revision:
    return max(_column(window, _REVISION))


def _revisions_by_seq(window: Window) -> dict[int, Revision]:
    return dict(zip(_column(window, _SEQ), _column(window, _REVISION), strict=True))


def _column(window: Window, field: int) -> Iterator[int]:
    """Iterate over one field, ``_SEQ`` or ``_REVISION``, of each write in a window."""
    return cast("Iterator[int]", islice(window, field, None, FIELDS))
