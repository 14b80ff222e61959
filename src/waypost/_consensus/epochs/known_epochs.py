"""The epochs that a node knows: the one it takes part in, and a newer one that it must still reach.

All of them have one lineage, that is, one history.  ``coming`` is newer than ``started``.  An epoch
that was released stays released.
"""

from waypost._consensus.core.contract import Nid
from waypost._consensus.core.epoch import Epoch, Peer
from waypost.errors import ProtocolViolation


class KnownEpochs:
    """The epochs that one node knows."""

    def __init__(self, me: Nid, lineage: int, started: Epoch | None, left: Epoch | None) -> None:
        self._me = me
        self.lineage = lineage
        self.started = started
        """The epoch that this node takes part in, as a member or a learner."""
        self.coming: Epoch | None = None
        """The newer epoch that it has left that one for, but whose log it does not have yet."""
        self.released = 0
        """The number of the newest epoch that is known to be released."""
        for epoch in (started, left):
            if epoch is not None:
                self.validate_lineage(epoch)
        if left is not None and (started is None or left.number > started.number):
            self.coming = left

    @property
    def newest(self) -> Epoch | None:
        """The newest epoch that is known."""
        return self.coming or self.started

    @property
    def number(self) -> int:
        """The number of the newest epoch; 0 if none is known."""
        newest = self.newest
        return newest.number if newest is not None else 0

    @property
    def is_released(self) -> bool:
        """Whether the epochs before the newest one are no longer needed."""
        return 0 < self.number <= self.released

    @property
    def peers(self) -> dict[Nid, Peer]:
        """The members of the newest epoch and of the one before it, without this node."""
        newest = self.newest
        known = {} if newest is None else {**newest.sources, **newest.members}
        return {nid: known[nid] for nid in sorted(known) if nid != self._me}

    def is_member(self, epoch: Epoch | None) -> bool:
        """Whether this node votes in an epoch."""
        return epoch is not None and self._me in epoch.members

    def validate_lineage(self, epoch: Epoch) -> None:
        """Raise ``ProtocolViolation`` if an epoch belongs to another history."""
        if epoch.lineage != self.lineage:
            raise ProtocolViolation(
                f"epoch {epoch.number} has the lineage {epoch.lineage:#x}, but this cluster has "
                f"{self.lineage:#x}: check the address of the node that sent it"
            )
