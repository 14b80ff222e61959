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
"""The maximum total size of entries that are applied before a step's messages are sent.

The limit is small so that applying the entries barely delays the messages.
"""


class MemberStatus(msgspec.Struct, frozen=True, gc=False):
    """A node's role and log progress."""

    role: Role
    ballot: Ballot
    leader: Nid
    epoch: Epoch
    """The newest known epoch. Its number is 0 if no epoch is known."""
    started: bool
    """True if this node has started ``epoch``, or False if it still lacks earlier entries."""
    released: bool
    """True if a quorum of ``epoch`` has all earlier entries, so that former members may stop."""
    last: Index
    durable: Index
    commit: Index
    applied: Index
    fresh: Ns
    """The local time as of which this node's state is known to be up to date.

    The value is ``FOREVER`` if the state is always up to date, and 0 if it has never been
    confirmed.
    """
    matches: tuple[tuple[Nid, Index], ...]
    """The last known log index of each other member and learner."""
    peers: dict[Nid, Peer]
    """The nodes to which this node opens connections, with their addresses."""


class Step(msgspec.Struct, frozen=True, gc=False):
    """One unit of work for the driver, such as messages to send and entries to apply."""

    send: tuple[tuple[Nid, PeerMessage], ...] = ()
    """Messages that may be sent immediately. They may be reordered, duplicated or dropped."""
    write: Write | None = None
    """The next disk write. Writes are numbered from 1 without gaps each time the node starts."""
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
    """The nodes that need the latest snapshot. The driver calls ``snapshot_sent`` for each."""
    restore: SnapshotMeta | None = None
    """A received snapshot that the driver must load before it applies any more entries."""
    status: MemberStatus | None = None
    """The new status, or None if it is unchanged or only the log indexes have advanced."""
    retired: bool = False
    """True if this node has been removed, is no longer needed and may stop."""

    @property
    def responds_first(self) -> bool:
        """True if the driver should apply entries and respond to clients before it sends to peers.

        Applying a few small entries is fast, and a client is waiting for the response. Notifying
        the peers of the commit is less urgent.
        """
        size = sum(len(entry.frame) for entry in self.entries)
        return self.write is None and 0 < size <= RESPOND_FIRST_BYTES
