"""Reports the status of a consensus member, as an ``EngineStatus`` and in the node's log.

An *epoch* is a part of the log that has one set of members and one kind of storage. An *external
log* is stored in etcd. It has no leader, because every node appends to it directly.
"""

import logging
from typing import Final

from waypost._consensus.core.epoch import Peer
from waypost._consensus.epochs.member import MemberStatus
from waypost._server.engine.external_log import ExternalLog
from waypost._server.engine.health import EngineHealth
from waypost._server.registry.engine import EngineStatus

log = logging.getLogger("waypost.consensus")

RECOVERING: Final = (
    "This node's disk has lost data or was restored from an old copy, so the node does not vote. "
    "It recovers by itself once it reaches every other member and a leader. Start any member "
    "that is down."
)
MEMBER: Final = "member"
"""The role that every node reports when the log is stored in etcd, where there is no leader."""


def engine_status(
    status: MemberStatus,
    external: ExternalLog | None,
    health: EngineHealth,
    *,
    me: int,
    name: str,
    has_disk: bool,
) -> EngineStatus:
    """Build the status of the node that has the id ``me`` and the given name.

    ``external`` is the external log of the current epoch, or None if the epoch does not use one.
    """
    epoch = status.epoch
    known_nodes = {**epoch.sources, **epoch.members, me: Peer(name, "")}
    leader = known_nodes.get(status.leader) if external is None else None

    members = epoch.members if external is None else external.members
    addresses = {peer.name: peer.address for peer in members.values()}
    member_names = tuple(sorted(addresses))
    is_writable = health.is_writable and (external is None or external.is_writable)

    return EngineStatus(
        engine=epoch.engine,
        role=status.role if external is None else MEMBER,
        leader=leader.name if leader else "",
        epoch=epoch.number,
        durable=has_disk or external is not None,
        writable=is_writable and health.failure is None,
        members=member_names,
        addresses=tuple(addresses[member] for member in member_names if addresses[member]),
        released=status.released,
        is_disk_full=not health.is_writable,
        running=frozenset() if external is None else external.running,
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
