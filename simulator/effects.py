"""Check that equal logs produce equal results and states, and that no write applies twice.

The first node that applies an entry sets the expected outcome for all others.
"""

from collections.abc import Iterable
from hashlib import blake2b

from simulator.checkers.watch_order import WatchEvent
from simulator.violation import Violation
from waypost._base.protocol.native.commands import Origin, Outcome, Refused
from waypost._consensus.core.contract import Index, Nid
from waypost._server.catalog.state import Applied
from waypost.errors import TooOld
from waypost.model import Change, ChangeKind, Health

ChangeSummary = tuple[ChangeKind, Health, int]
"""The kind of a change, and the instance's health and port. The workload varies both."""


def watch_event(change: Change) -> WatchEvent[ChangeSummary]:
    """Convert a change for the watch checker."""
    instance = change.record.instance
    summary = change.kind, change.record.health, instance.port
    return WatchEvent(change.revision, instance.service, summary, instance.id)


class Effects:
    """The outcomes of all entries, and digests of the states after them."""

    def __init__(self) -> None:
        self.once: list[tuple[str, int, Index]] = []
        """The client, request number and log index of every write that took effect."""
        self.changes: list[WatchEvent[ChangeSummary]] = []
        """Every change of an instance, in log order."""
        self._outcomes: dict[Index, bytes] = {}
        self._digests: dict[Index, bytes] = {}

    def record_outcomes(self, nid: Nid, index: Index, outcomes: bytes) -> bool:
        """Check that an entry had the same outcomes on this node as on the other nodes.

        Return True if this node is the first to apply the entry.
        """
        if index not in self._outcomes:
            self._outcomes[index] = outcomes
            return True
        if self._outcomes[index] != outcomes:
            raise Violation(
                "state", f"Entry {index} had a different effect on node {nid} than on other nodes."
            )
        return False

    def record_writes(
        self, origins: Iterable[Origin | None], applied: Applied, index: Index
    ) -> None:
        """Record the changes and writes of an entry, ignoring deduplicated retries."""
        self.changes += map(watch_event, applied.entry.unpacked())
        for place, origin in enumerate(origins):
            if origin is None or place in applied.repeated:
                continue
            if not any(_is_too_old(outcome) for outcome in applied.outcomes[place]):
                self.once.append((origin.client, origin.seq, index))

    def state(self, nid: Nid, index: Index, data: bytes) -> None:
        """Check that a node's state after entry ``index`` matches that of the other nodes."""
        digest = blake2b(data, digest_size=8).digest()
        if self._digests.setdefault(index, digest) != digest:
            raise Violation(
                "state",
                f"The state of node {nid} after entry {index} differs from that of other nodes.",
            )


def _is_too_old(outcome: Outcome) -> bool:
    """Return True if a write was retried so late that its outcome is no longer known."""
    return isinstance(outcome, Refused) and outcome.code == TooOld.code
