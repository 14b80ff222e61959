"""Describe a node's role and log progress in the same way for voting members and learners.

A voting member runs a *core* (the consensus protocol), which knows most of these facts. A *learner*
only copies the log, so its facts come from its learner log and from the responses of its peers.
"""

from waypost._consensus.core.epoch import Epoch
from waypost._consensus.epochs.catch_up import CatchUp
from waypost._consensus.epochs.catch_up_source import CatchUpSource
from waypost._consensus.epochs.local_log import LocalLog
from waypost._consensus.epochs.step import MemberStatus


def status_of(log: LocalLog, catch_up: CatchUp, source: CatchUpSource) -> MemberStatus:
    """Return the node's status, including the progress of the learners that fetch from it."""
    known = log.known
    core = log.core
    learner_log = log.learner_log
    learners = tuple((nid, learner.commit) for nid, learner in source.learners.items())

    if core is not None:
        core_status = core.status
        role = core_status.role
        ballot = core_status.ballot
        leader = core_status.leader
        last = core_status.last
        durable = core_status.durable
        fresh = core_status.fresh
        matches = core_status.matches + learners
    else:
        assert learner_log is not None
        role = "learner"
        ballot = log.hard.promised
        leader = catch_up.leader
        last = learner_log.last
        durable = log.durable
        fresh = catch_up.fresh
        matches = learners

    has_started_newest = known.started is not None and known.coming is None
    return MemberStatus(
        role=role,
        ballot=ballot,
        leader=leader,
        epoch=known.newest or _no_epoch(known.lineage),
        started=has_started_newest,
        released=known.is_released,
        last=last,
        durable=durable,
        commit=log.commit,
        applied=log.applied,
        fresh=fresh,
        matches=matches,
        peers=known.peers,
    )


def _no_epoch(lineage: int) -> Epoch:
    """Return the placeholder that a node reports until it knows an epoch."""
    return Epoch(lineage, number=0, engine="", members={}, first=1)
