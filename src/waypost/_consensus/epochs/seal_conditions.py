"""The conditions under which an epoch may be ended.  They are checked before its Seal is proposed.

A Seal whose members can never form a majority would stop the log for good.  Therefore every new
member must be connected and have almost caught up.  A member of the present epoch may be down,
since it may be the one that is being replaced, as long as a majority of the next epoch is up.
"""

from collections.abc import Mapping, Set

from waypost._consensus.core.contract import Index, Nid, Ns
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.epochs.catch_up_source import Learner
from waypost._consensus.epochs.known_epochs import KnownEpochs
from waypost.errors import Invalid, Unavailable

WINDOW_ENTRIES = 1024
"""How many entries a new member may lag behind.  It fetches them while the Seal is committed."""
LOCAL_ENGINE = "local"
MEMBERS_MAX = 9


class LivePeers:
    """The nodes that were heard from lately."""

    __slots__ = ("_for", "_heard")

    def __init__(self, living_for: Ns) -> None:
        self._for = living_for
        self._heard: dict[Nid, Ns] = {}  # when each other node last said anything

    def heard(self, now: Ns, nid: Nid) -> None:
        """Note that a node has sent something."""
        self._heard[nid] = now

    def at(self, now: Ns) -> Set[Nid]:
        """Return the nodes that were heard from recently enough to count as alive."""
        return {nid for nid, heard in self._heard.items() if now - heard <= self._for}


def validate_next_epoch(
    epoch: Epoch, engine: str, members: Mapping[Nid, Peer], first_leader: Nid
) -> None:
    """Raise ``Invalid`` if the proposed epoch could never work, or changes nothing."""
    if not members or 0 in members or len(members) > MEMBERS_MAX:
        raise Invalid(
            f"members: {sorted(members)}: name 1 to {MEMBERS_MAX} nodes, none of them 0",
            field="members",
        )
    if engine == LOCAL_ENGINE and len(members) > 1:
        raise Invalid(
            f"engine: {engine!r} is for one node, not for {len(members)}: choose raft or paxos",
            field="engine",
        )
    if first_leader and first_leader not in members:
        raise Invalid(
            f"first leader: node {first_leader} is not among the members {sorted(members)}",
            field="first leader",
        )
    if (engine, members) == (epoch.engine, epoch.members):
        raise Invalid(f"members: epoch {epoch.number} has these members already: nothing to change")


def require_released(known: KnownEpochs, *, is_sealing: bool) -> None:
    """Raise ``Unavailable`` while an earlier change is still under way."""
    if is_sealing:
        raise Unavailable("members: another change is under way: retry in a moment")
    if not known.is_released:
        raise Unavailable(
            f"members: epoch {known.number} has just begun, and a majority is still catching up: "
            "retry in a moment"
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
    """Raise ``Unavailable`` if a new member is not ready or a majority would not be up.

    Being up is checked separately from the log, because what a node had when it was last heard from
    does not say whether it can vote now.
    """
    floor = last - WINDOW_ENTRIES
    ready = 0
    for nid, peer in members.items():
        shown = f"{peer.name or 'node'} ({nid:#010x})"
        if nid == me:
            ready += 1
        elif nid in epoch.members:
            # A member without a confirmed entry has not been heard from in this ballot, or cannot
            # vote, because its disk may have lost a promise.
            ready += nid in living and matches.get(nid, 0) >= max(floor, min(last, 1))
        elif (
            (learner := learners.get(nid)) is None
            or nid not in living
            or learner.number < epoch.number  # from before this epoch: it may have voted since
        ):
            raise Unavailable(
                f"members: {shown} does not follow the log yet: start it and let it catch up"
            )
        elif learner.has_voted:
            raise Invalid(
                f"members: {shown} was a member before, or its disk is damaged: start it with an "
                "empty data directory, so that it joins as a new node",
                field="members",
            )
        elif learner.commit < floor:
            raise Unavailable(
                f"members: {shown} has the log up to {learner.commit} of {last}: wait for it"
            )
        else:
            ready += 1
    if 2 * ready <= len(members):
        raise Unavailable(
            f"members: only {ready} of the {len(members)} nodes are up and have caught up: start "
            "a majority of them first, or nothing could be committed"
        )
