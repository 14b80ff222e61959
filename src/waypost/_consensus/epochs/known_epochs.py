"""Track a node's current epoch and the newer epoch that it is catching up to, if any.

All epochs belong to the same lineage (cluster history), and ``coming`` is always newer than
``started``. An epoch is *released* once a quorum of its members has all earlier entries, and it
then stays released.
"""

from waypost._consensus.core.contract import Nid
from waypost._consensus.core.epoch import Epoch, Peer
from waypost.errors import ProtocolViolation


class KnownEpochs:
    """The current and upcoming epochs of one node."""

    def __init__(self, me: Nid, lineage: int, started: Epoch | None, coming: Epoch | None) -> None:
        """Begin with the epochs recorded on disk. ``coming`` is ignored unless it is newer."""
        self._me = me
        self.lineage = lineage
        self.started = started
        """The epoch in which this node participates, as a member or a learner."""
        self.coming: Epoch | None = None
        """The epoch that this node will start after it has fetched all earlier entries, or None."""
        self.newest_released = 0
        """The number of the newest epoch in which a quorum is known to have all earlier entries."""
        for epoch in (started, coming):
            if epoch is not None:
                self.validate_lineage(epoch)
        if coming is not None and (started is None or coming.number > started.number):
            self.coming = coming

    @property
    def newest(self) -> Epoch | None:
        """The newest known epoch, or None if no epoch is known."""
        return self.coming or self.started

    @property
    def newest_number(self) -> int:
        """The number of the newest known epoch, or 0 if no epoch is known."""
        newest = self.newest
        return newest.number if newest is not None else 0

    @property
    def is_released(self) -> bool:
        """True if a quorum of the newest epoch's members has all entries from earlier epochs."""
        return 0 < self.newest_number <= self.newest_released

    @property
    def peers(self) -> dict[Nid, Peer]:
        """The members of the two newest epochs, excluding this node."""
        newest = self.newest
        known = {} if newest is None else {**newest.sources, **newest.members}
        return {nid: known[nid] for nid in sorted(known) if nid != self._me}

    def is_member(self, epoch: Epoch | None) -> bool:
        """Return True if this node is a voting member of ``epoch``."""
        return epoch is not None and self._me in epoch.members

    def validate_lineage(self, epoch: Epoch) -> None:
        """Raise ``ProtocolViolation`` if ``epoch`` belongs to a different cluster history."""
        if epoch.lineage != self.lineage:
            raise ProtocolViolation(
                f"Epoch {epoch.number} has lineage {epoch.lineage:#x}, but this cluster has "
                f"lineage {self.lineage:#x}. Check the address of the node that sent it."
            )
