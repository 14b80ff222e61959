"""Checks that must pass before an epoch's Seal is proposed.

If the next epoch's members could never form a quorum, the log would stop permanently. Every new
member must therefore be connected and nearly caught up. An existing member may be down, for example
because it is being replaced, as long as a quorum of the next epoch is up.
"""

from collections.abc import Mapping, Set

from waypost._consensus.core.contract import Index, Nid, Ns
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.epochs.catch_up import Learner
from waypost._consensus.epochs.local_log import KnownEpochs
from waypost.errors import Invalid, Unavailable

# The maximum number of entries by which a node may lag and still be added as a member. Some lag is
# unavoidable under load. The node fetches the remaining entries while the membership change is
# being committed.
WINDOW_ENTRIES = 1024

LOCAL_ENGINE = "local"

# The maximum number of voting members in a cluster. The number is limited because every write is
# replicated to every member.
MEMBERS_MAX = 9


class LivePeers:
    """Tracks which peers have recently sent a message."""

    __slots__ = ("_last_contact", "_living_for")

    def __init__(self, living_for: Ns) -> None:
        self._living_for = living_for
        self._last_contact: dict[Nid, Ns] = {}  # The time of each peer's last message.

    def record_contact(self, now: Ns, nid: Nid) -> None:
        self._last_contact[nid] = now

    def at(self, now: Ns) -> Set[Nid]:
        """Return the nodes that have sent a message recently enough to count as alive."""
        return {
            nid
            for nid, last_contact in self._last_contact.items()
            if now - last_contact <= self._living_for
        }


def validate_next_epoch(
    epoch: Epoch, engine: str, members: Mapping[Nid, Peer], first_leader: Nid
) -> None:
    """Raise ``Invalid`` if the proposed configuration is invalid or equals the current one."""
    if not members or 0 in members or len(members) > MEMBERS_MAX:
        raise Invalid(
            f"The member list {sorted(members)} is invalid. Specify 1 to {MEMBERS_MAX} nodes with "
            "nonzero ids.",
            field="members",
        )

    if engine == LOCAL_ENGINE and len(members) > 1:
        raise Invalid(
            f"The {engine!r} engine is for one node, but there are {len(members)} members. Choose "
            "raft or paxos.",
            field="engine",
        )

    if first_leader and first_leader not in members:
        raise Invalid(
            f"The first leader must be one of the members {sorted(members)}, but it is node "
            f"{first_leader}.",
            field="first leader",
        )

    if (engine, members) == (epoch.engine, epoch.members):
        raise Invalid(
            f"Epoch {epoch.number} already has this engine and these members, so there is "
            "nothing to change."
        )


def require_released(known: KnownEpochs, *, is_sealing: bool) -> None:
    """Raise ``Unavailable`` if an earlier epoch change is still in progress."""
    if is_sealing:
        raise Unavailable("Another membership change is in progress. Try again in a moment.")
    if not known.is_released:
        raise Unavailable(
            f"Epoch {known.newest_number} has just started, and a majority of its members is still "
            "catching up. Try again in a moment."
        )


def require_ready_majority(
    epoch: Epoch,
    members: Mapping[Nid, Peer],
    me: Nid,
    last: Index,
    matches: Mapping[Nid, Index],
    learners: Mapping[Nid, Learner],
    living: Set[Nid],
) -> None:
    """Raise an error if a new member is not ready, or if the next epoch would lack a quorum.

    A node counts as ready only if it is both up to date and alive. The log position alone is not
    enough, because the node may have failed since it last reported.

    Args:
        epoch: The current epoch.
        members: The members of the next epoch.
        me: This node, which always counts as ready.
        last: The last index in this node's log.
        matches: The highest index that each current member has acknowledged.
        learners: The latest report of each learner.
        living: The nodes that have recently sent a message.
    """
    # An existing member must have acknowledged at least one entry, unless the log is empty.
    # Otherwise, it has either not responded to this leader yet, or has lost data and cannot vote.
    lowest_ready_match = max(last - WINDOW_ENTRIES, min(last, 1))

    ready = 0
    for nid, peer in members.items():
        if nid == me:
            ready += 1
        elif nid in epoch.members:
            if nid in living and matches.get(nid, 0) >= lowest_ready_match:
                ready += 1
        else:
            learner = learners.get(nid) if nid in living else None
            label = f"{peer.name or 'node'} ({nid:#010x})"
            _require_ready_learner(label, learner, epoch, last)
            ready += 1

    if 2 * ready <= len(members):
        raise Unavailable(
            f"The cluster would have no quorum, because only {ready} of the {len(members)} nodes "
            "are up and have caught up. Start a majority of them first."
        )


def _require_ready_learner(label: str, learner: Learner | None, epoch: Epoch, last: Index) -> None:
    """Raise an error unless the node named ``label`` is ready to become a member.

    ``learner`` is the node's latest report, or None if the node has not been heard from recently.
    """
    if learner is None or learner.number < epoch.number:
        raise Unavailable(
            f"The new member {label} does not follow the log yet. Start it and let it catch up."
        )
    if learner.has_voted:
        raise Invalid(
            f"The new member {label} was a member before, or its disk is damaged. Start it "
            "with an empty data directory so that it joins as a new node.",
            field="members",
        )
    if learner.commit < last - WINDOW_ENTRIES:
        raise Unavailable(
            f"The new member {label} has only {learner.commit} of {last} log entries. Wait "
            "for it to catch up."
        )
