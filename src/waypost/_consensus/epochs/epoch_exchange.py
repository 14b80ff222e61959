"""Make sure that a node and its peers all learn of the newest epoch.

An *epoch* is a part of the log with fixed members, and epochs are numbered. When two nodes notice
that their numbers differ, the one that is ahead sends its epoch in an ``EpochKnown`` message, or
the one that is behind asks for it with an ``EpochRequest``.
"""

from waypost._consensus.core.contract import Nid, Ns
from waypost._consensus.epochs.announcement import Announcement
from waypost._consensus.epochs.handover import Handover
from waypost._consensus.epochs.known_epochs import KnownEpochs
from waypost._consensus.epochs.outbox import Outbox
from waypost._consensus.epochs.peer_messages import EpochKnown, EpochRequest


class EpochExchange:
    """Sends this node's newest epoch to the peers that lack it, and requests newer epochs."""

    def __init__(self, known: KnownEpochs, handover: Handover, outbox: Outbox) -> None:
        self._known = known
        self._handover = handover
        self._outbox = outbox
        self.announcement = Announcement()
        """The schedule on which a new epoch is sent to the peers without being requested."""

    def greet(self, nid: Nid) -> None:
        """Send the newest epoch to a newly connected peer, or request it if none is known."""
        if self._known.newest is None:
            self._outbox.send(nid, EpochRequest(self._known.lineage, number=0))
        else:
            self._announce_to(nid)

    def repeat_announcement(self, now: Ns) -> None:
        """Send the newest epoch to the peers that have not shown yet that they know it."""
        for nid in self.announcement.next_targets(now, self._known.peers):
            self._announce_to(nid)

    def compare(self, src: Nid, number: int) -> None:
        """Compare a peer's epoch ``number`` with this node's newest epoch.

        If the peer is ahead, request its epoch. If the peer is behind, send it this node's epoch.
        """
        own_number = self._known.newest_number
        if number > own_number:
            if not self._handover.knows_epoch(number):
                self._outbox.send(src, EpochRequest(self._known.lineage, own_number))
        elif number < own_number:
            self._announce_to(src)
        else:
            self.announcement.mark_informed(src)

    def _announce_to(self, nid: Nid) -> None:
        newest = self._known.newest
        if newest is not None:
            self._outbox.send(nid, EpochKnown(newest, self._known.is_released))
