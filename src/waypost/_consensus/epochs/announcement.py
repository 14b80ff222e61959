"""Announce a new epoch to the members of both the new and the previous epoch.

Announcements continue until a quorum of the new members has caught up. A new member has no other
way to discover the epoch, so every node that has learned of the epoch repeats the announcement.
"""

from collections.abc import Iterable

from waypost._consensus.core.contract import FOREVER, Nid, Ns

FIRST_WAIT: Ns = 50_000_000
"""The delay before an announcement is first repeated.

A lost announcement can stall writes, so the delay is short.
"""
LAST_WAIT: Ns = 2_000_000_000
"""The maximum delay between repeated announcements.

Backing off to this delay limits the traffic sent to nodes that are down.
"""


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
        """Stop announcing the epoch.

        A peer that missed the announcement is notified the next time it contacts this node.
        """
        self.deadline = FOREVER

    def mark_informed(self, nid: Nid) -> None:
        """Record that node ``nid`` knows about the epoch and needs no further announcements."""
        if self.is_active:
            self._informed.add(nid)

    def next_targets(self, now: Ns, targets: Iterable[Nid]) -> list[Nid]:
        """Return the nodes that still need the announcement, and schedule the next retry."""
        self.deadline = now + self._wait
        self._wait = min(2 * self._wait, LAST_WAIT)
        return [nid for nid in targets if nid not in self._informed]
