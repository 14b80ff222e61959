"""Wrap the messages of a consensus core for transport to the other members of its epoch."""

from collections.abc import Sequence

from waypost._consensus.core.contract import Nid
from waypost._consensus.core.messages import CoreMessage
from waypost._consensus.epochs.known_epochs import KnownEpochs
from waypost._consensus.epochs.peer_messages import InEpoch


class Envelopes:
    """Puts a core's outgoing messages into ``InEpoch`` envelopes.

    A member that has not sent a message in the current epoch may not know that epoch yet. Its
    envelopes therefore include the epoch's definition.
    """

    def __init__(self, known: KnownEpochs) -> None:
        self._known = known
        self.active_members: set[Nid] = set()
        """The members that have sent a message in the current epoch. The owner updates the set."""

    def wrap(self, messages: Sequence[tuple[Nid, CoreMessage]]) -> tuple[tuple[Nid, InEpoch], ...]:
        """Return the (recipient, message) pairs with each message in an envelope."""
        epoch = self._known.started
        lineage = self._known.lineage
        active = self.active_members
        wrapped: list[tuple[Nid, InEpoch]] = []
        for nid, message in messages:
            definition = None if nid in active else epoch
            wrapped.append((nid, InEpoch(lineage, message, definition)))
        return tuple(wrapped)
