"""Announces the newest epoch to the nodes concerned, until that epoch is released.

Every node that knows of an epoch announces it, because new members cannot ask for an epoch that
they have never heard of.
"""

from collections.abc import Iterable

from waypost._consensus.core.contract import FOREVER, Nid, Ns

FIRST_WAIT: Ns = 50_000_000
LAST_WAIT: Ns = 2_000_000_000


class Announcement:
    """The announcements of one node.  The wait between two rounds doubles each time."""

    def __init__(self) -> None:
        self.deadline: Ns = FOREVER
        self._wait: Ns = FIRST_WAIT
        self._informed: set[Nid] = set()

    @property
    def is_active(self) -> bool:
        """Whether an epoch is being announced."""
        return self.deadline != FOREVER

    def start(self, now: Ns) -> None:
        """Announce a newer epoch to everybody."""
        self.deadline = now
        self._wait = FIRST_WAIT
        self._informed.clear()

    def stop(self) -> None:
        """The epoch is released.  A node that does not know it yet is told when it contacts us."""
        self.deadline = FOREVER

    def mark_informed(self, nid: Nid) -> None:
        """Remember that this node knows the epoch already."""
        if self.is_active:
            self._informed.add(nid)

    def next_targets(self, now: Ns, targets: Iterable[Nid]) -> list[Nid]:
        """Return the nodes to inform now, and set the time of the next round."""
        self.deadline = now + self._wait
        self._wait = min(2 * self._wait, LAST_WAIT)
        return [nid for nid in targets if nid not in self._informed]
