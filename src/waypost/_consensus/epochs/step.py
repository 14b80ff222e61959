"""What a member tells its driver: the next step, and its status."""

from typing import Final

import msgspec

from waypost._consensus.core.contract import (
    Ballot,
    Done,
    Entry,
    Index,
    Nid,
    Ns,
    Role,
    Snap,
    Token,
    Write,
)
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.epochs.peer_messages import PeerMessage

ANSWERED_FIRST_BYTES: Final = 4 << 10


class MemberStatus(msgspec.Struct, frozen=True, gc=False):
    """The role and the progress of a node."""

    role: Role
    ballot: Ballot
    leader: Nid
    epoch: Epoch
    """The newest epoch that this node knows; number 0 if it knows none."""
    started: bool
    """Whether it takes part in that epoch.  If not, it lacks entries from before it."""
    released: bool
    """Whether a majority of its members has everything before it, so that others may stop."""
    last: Index
    durable: Index
    commit: Index
    applied: Index
    fresh: Ns
    """The state here is at least as new as what was committed at this time of our clock.
    ``FOREVER`` if it is always current, 0 if it never was."""
    matches: tuple[tuple[Nid, Index], ...]
    """The index up to which other members and learners have the log, as far as this node knows."""
    peers: dict[Nid, Peer]
    """The nodes that this node sends to by itself, with their addresses."""


class Step(msgspec.Struct, frozen=True, gc=False):
    """What the driver must do now: send, write, restore, apply, answer."""

    send: tuple[tuple[Nid, PeerMessage], ...] = ()
    """May be sent at once, in any order, more than once, or never."""
    write: Write | None = None
    """The next write.  Writes are numbered from 1 without gaps, anew in each run of a node."""
    entries: tuple[Entry, ...] = ()
    """Newly committed entries, to be applied in this order and reported with ``applied``.  Nothing
    is reported if there are none."""
    done: tuple[Done, ...] = ()
    """The answers to proposals.  The entry of a committed one is among ``entries``."""
    reads: tuple[tuple[Token, Index], ...] = ()
    """Reads to serve after this step: by then, everything that they must see has been applied."""
    reads_failed: tuple[Token, ...] = ()
    send_snapshot: tuple[tuple[Nid, Index], ...] = ()
    """Send the newest snapshot to these nodes, then call ``snapshot_sent``."""
    restore: Snap | None = None
    """Replace the state machine by this staged snapshot before anything is applied."""
    status: MemberStatus | None = None
    """Set when the role, leader, epoch or release has changed.  Indexes change without notice."""
    retired: bool = False
    """This node was removed and is no longer needed: it may stop."""

    @property
    def answers_first(self) -> bool:
        """Whether to apply and answer before anything is sent.

        Applying a few small entries takes no time, and a client waits for the answer.  The peers
        can learn about the commit afterwards.
        """
        size = sum(len(entry.frame) for entry in self.entries)
        return self.write is None and 0 < size <= ANSWERED_FIRST_BYTES
