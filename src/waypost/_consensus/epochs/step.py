"""The steps and status that a member returns to its driver."""

from typing import Final

import msgspec

from waypost._consensus.core.contract import (
    Ballot,
    Done,
    Entry,
    Index,
    Nid,
    Ns,
    RequestId,
    Role,
    SnapshotMeta,
    Write,
)
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.epochs.peer_messages import PeerMessage

RESPOND_FIRST_BYTES: Final = 4 << 10
"""The size limit up to which the driver applies a step's entries before sending its messages.

Applying the entries first lets clients get their responses sooner. The limit is small so that the
messages to peers are barely delayed.
"""


class MemberStatus(msgspec.Struct, frozen=True, gc=False):
    """A node's role and log progress."""

    role: Role
    ballot: Ballot
    leader: Nid
    epoch: Epoch
    """The newest known epoch. Its number is 0 if no epoch is known."""
    started: bool
    """True if this node has started ``epoch``. False while it is still fetching earlier entries."""
    released: bool
    """True if a quorum of the members of ``epoch`` has all entries from earlier epochs.

    Removed members can then shut down safely.
    """
    last: Index
    durable: Index
    commit: Index
    applied: Index
    fresh: Ns
    """The latest local time at which this node's state was known to be up to date.

    The value is ``FOREVER`` if the state is always up to date, and 0 if the state has never been
    confirmed.
    """
    matches: tuple[tuple[Nid, Index], ...]
    """The last known log index of each other member and learner."""
    peers: dict[Nid, Peer]
    """The nodes to which this node opens connections, with their addresses."""


class Step(msgspec.Struct, frozen=True, gc=False):
    """One unit of work for the driver, such as messages to send and entries to apply."""

    send: tuple[tuple[Nid, PeerMessage], ...] = ()
    """The messages that the driver may send immediately, as (recipient, message) pairs.

    The protocol tolerates messages being reordered, duplicated or dropped.
    """
    write: Write | None = None
    """The next disk write, if any. Writes are numbered consecutively, starting at 1 on startup."""
    entries: tuple[Entry, ...] = ()
    """Newly committed entries.

    If there are any, the driver applies them in order and then calls ``applied``.
    """
    done: tuple[Done, ...] = ()
    """The results of proposals. The entry of each committed proposal is in ``entries``."""
    reads: tuple[tuple[RequestId, Index], ...] = ()
    """Reads that may be served once this step's entries have been applied."""
    reads_failed: tuple[RequestId, ...] = ()
    send_snapshot: tuple[tuple[Nid, Index], ...] = ()
    """The snapshot transfers to start, as (recipient, snapshot index) pairs.

    The driver calls ``snapshot_sent`` when a transfer ends.
    """
    restore: SnapshotMeta | None = None
    """A received snapshot that the driver must load before it applies any more entries."""
    status: MemberStatus | None = None
    """The new status, or None if it is unchanged or only the log indexes have advanced."""
    retired: bool = False
    """True if this node has been removed from the cluster and can now shut down safely."""

    @property
    def responds_first(self) -> bool:
        """True if the driver should apply the entries before it sends this step's messages.

        Clients are waiting for the entries to be applied, whereas notifying the peers of the commit
        is less urgent. This order is only used if the entries are small enough to apply quickly.
        """
        size = sum(len(entry.frame) for entry in self.entries)
        return self.write is None and 0 < size <= RESPOND_FIRST_BYTES
