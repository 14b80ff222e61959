"""Track which records may have been lost in the unreadable parts of the write-ahead log.

Besides entries, the log stores *notes*: truncations, the hard state (promised ballots and commit
index) and the starts of epochs. A lost entry is easy to notice, because entries are numbered. A
lost note is not, so each *gap* (a run of unreadable bytes) raises three doubts, which later records
can clear:

1. The gap may have truncated or replaced the uncommitted entries before it. This doubt is cleared
   if the next entry repeats the checksum of its predecessor.
2. The gap may have held a newer hard state. A later hard state clears this doubt.
3. The gap may have started a new epoch. A later epoch record clears this doubt, and so does a later
   hard state whose promise belongs to a known epoch.

``replay`` reports each of these events to ``Doubts``, and acts on the doubts that remain.
"""

import msgspec

from waypost._consensus.core.contract import Index
from waypost._consensus.storage.replayed_log import Damage


class DoubtfulEntries(msgspec.Struct, frozen=True):
    """The uncommitted entries from ``first`` to ``last``, which may have been replaced."""

    first: Index
    last: Index
    cause: Damage


class _DoubtfulRecord:
    """The reasons why the latest record of one kind may not have been read."""

    def __init__(self) -> None:
        self.gap: Damage | None = None
        """The location of unreadable bytes that may have contained such a record."""
        self.corrupt: Damage | None = None
        """The location of a record that was found but cannot be decoded."""

    @property
    def damage(self) -> Damage | None:
        """The location of either reason, or None if there is no doubt."""
        return self.gap or self.corrupt

    def clear(self) -> None:
        """Drop both reasons, because a later record of this kind is intact."""
        self.gap = None
        self.corrupt = None


class Doubts:
    """The three doubts, and the events that raise and clear them."""

    def __init__(self) -> None:
        self.entries: DoubtfulEntries | None = None
        self.hard_state = _DoubtfulRecord()
        self.epoch = _DoubtfulRecord()

    # Events that raise doubts

    def on_gap(self, cause: Damage, uncommitted: DoubtfulEntries) -> None:
        """Raise all three doubts. An earlier doubt about entries takes precedence."""
        self.hard_state.gap = cause
        self.epoch.gap = cause
        if self.entries is None:
            self.entries = uncommitted

    def on_checksum_mismatch(self, uncommitted: DoubtfulEntries) -> None:
        """Doubt the uncommitted entries, because the next entry had a different predecessor."""
        self.entries = uncommitted

    def on_corrupt_hard_state(self, cause: Damage) -> None:
        self.hard_state.corrupt = cause

    def on_corrupt_epoch(self, cause: Damage) -> None:
        self.epoch.corrupt = cause

    # Events that clear doubts

    def on_checksum_match(self) -> None:
        """Trust the entries again, because the checksum proves that none was replaced."""
        self.entries = None

    def on_hard_state(self, *, is_of_known_epoch: bool) -> None:
        """Handle an intact hard state.

        If its promise belongs to a known epoch, no gap before it can have started a newer epoch.
        """
        self.hard_state.clear()
        if is_of_known_epoch:
            self.epoch.gap = None

    def on_epoch(self) -> None:
        """Handle an intact record of the start of an epoch."""
        self.epoch.clear()

    def on_no_note_lost(self) -> None:
        """Clear the doubts that gaps have raised, because the gaps held only entries."""
        self.entries = None
        self.hard_state.gap = None
        self.epoch.gap = None

    def on_new_segment(self) -> None:
        """Handle the start of a segment file, which repeats the hard state and the epoch."""
        self.hard_state.clear()
        self.epoch.clear()

    def take_entries(self) -> DoubtfulEntries | None:
        """Return the doubt about entries, if any, and clear it."""
        entries = self.entries
        self.entries = None
        return entries
