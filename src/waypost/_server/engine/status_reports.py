"""Reports the status of a consensus member, as an ``EngineStatus`` and in the node's log.

An *epoch* is a part of the log that has one set of members and one kind of storage. An *external
log* is stored in etcd. It has no leader, because every node appends to it directly.
"""

import logging
from typing import Final

from waypost._consensus.epochs.member import MemberStatus

log = logging.getLogger("waypost.consensus")

RECOVERING: Final = (
    "This node's disk has lost data or was restored from an old copy, so the node does not vote. "
    "It recovers by itself once it reaches every other member and a leader. Start any member "
    "that is down."
)


def log_status_change(before: MemberStatus, now: MemberStatus, *, is_external: bool) -> None:
    """Log the start or end of a recovery, and a change of leader, epoch or role."""
    was_recovering = before.role == "recovering"
    is_recovering = now.role == "recovering"
    if is_recovering and not was_recovering:
        log.error("%s", RECOVERING)
    elif was_recovering and not is_recovering:
        log.warning("This node has recovered its lost data from the other members.")

    epoch = now.epoch
    if before.leader != now.leader or before.epoch.number != epoch.number:
        write = log.info
        summary = "all nodes write directly" if is_external else _describe_leader(now)
    elif before.role != now.role:
        write = log.debug
        summary = f"this node's role is {now.role}"
    else:
        return
    write("In epoch %d (%s), round %d, %s.", epoch.number, epoch.engine, now.ballot.round, summary)


def _describe_leader(status: MemberStatus) -> str:
    leader = status.epoch.members.get(status.leader)
    return f"the leader is {leader.name}" if leader else "there is no leader"
