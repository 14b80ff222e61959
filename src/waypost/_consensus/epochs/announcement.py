"""This module announces a new epoch to its members and to those of the previous epoch.

Announcements continue until a quorum of the new members has caught up. Every node that has learned
of the epoch announces it, because a new member has no other way to discover that the epoch exists.
"""

from collections.abc import Iterable

from waypost._consensus.core.contract import FOREVER, Nid, Ns

FIRST_WAIT: Ns = 50_000_000
"""The first retry delay. It is short because a lost announcement can stall writes."""
LAST_WAIT: Ns = 2_000_000_000
"""The maximum retry delay, which limits the traffic sent to nodes that are down."""


class Announcement:
    """Schedules a node's epoch announcements with exponential backoff."""

    def __init__(self) -> None:
        self.deadline: Ns = FOREVER
        self._wait: Ns = FIRST_WAIT
        self._informed: set[Nid] = set()

    @property
    def is_active(self) -> bool:
        """True while an epoch is being announced."""
        return self.deadline != FOREVER

    def start(self, now: Ns) -> None:
        """Start announcing a new epoch to all peers."""
        self.deadline = now
        self._wait = FIRST_WAIT
        self._informed.clear()

    def stop(self) -> None:
        """Stop announcing. Peers that missed the epoch receive it when they contact this node."""
        self.deadline = FOREVER

    def mark_informed(self, nid: Nid) -> None:
        """Record that node ``nid`` already has the epoch."""
        if self.is_active:
            self._informed.add(nid)

    def next_targets(self, now: Ns, targets: Iterable[Nid]) -> list[Nid]:
        """Return the nodes that still need the announcement, and schedule the next retry."""
        self.deadline = now + self._wait
        self._wait = min(2 * self._wait, LAST_WAIT)
        return [nid for nid in targets if nid not in self._informed]
