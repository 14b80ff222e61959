"""Sends committed entries to the learners, the nodes that have no core.

A learner sends a ``Fetch`` once and then gets entries as they are committed.  One ``Fetched`` at a
time is under way to each learner, and its next ``Fetch`` says what arrived, so a lost or duplicate
message costs one round trip.  A learner that has been silent for too long is forgotten.
"""

import msgspec

from waypost._consensus.core.contract import FOREVER, Index, Nid, Ns
from waypost._consensus.epochs.handover import Handover
from waypost._consensus.epochs.outbox import Outbox
from waypost._consensus.epochs.peer_messages import Fetch, Fetched

FETCHED_BYTES_MAX = 1 << 20
FORGOTTEN_AFTER_ELECTIONS = 20


class Learner(msgspec.Struct):
    """A node without a core, as this node knows it."""

    commit: Index
    """It has everything up to this index."""
    echo: Ns
    number: int
    """The newest epoch that it knew of when it sent this."""
    has_voted: bool
    heard: Ns
    due: Ns
    """When to send an answer even if there is nothing new."""
    is_answered: bool = False
    """Whether an answer is under way.  The next one waits for its next ``Fetch``."""
    snapshot: Index = 0
    """The index of the snapshot that is being sent to it; 0 if there is none."""


class CatchUpSource:
    """The learners that fetch from one node."""

    def __init__(self, log: Handover, outbox: Outbox, heartbeat: Ns, election: Ns) -> None:
        self._log = log
        self._outbox = outbox
        self._heartbeat = heartbeat
        self._forget_after = FORGOTTEN_AFTER_ELECTIONS * election
        self._served: Index = 0
        self.learners: dict[Nid, Learner] = {}

    @property
    def deadline(self) -> Ns:
        """When the next answer is due."""
        learners = self.learners
        return min([learner.due for learner in learners.values()]) if learners else FOREVER

    @property
    def is_due(self) -> bool:
        """Whether there are new entries for the learners."""
        return self._served != self._log.handed and bool(self.learners)

    def on_fetch(self, now: Ns, nid: Nid, fetch: Fetch) -> None:
        """Note a ``Fetch``.  ``send_entries`` answers it, at once or later."""
        learner = self.learners.get(nid)
        due = now + self._heartbeat
        if learner is None:
            self.learners[nid] = Learner(
                fetch.commit, fetch.sent, fetch.number, fetch.has_voted, now, due
            )
            return
        if fetch.number < learner.number:
            return  # a newer ``Fetch`` overtook this one
        learner.commit, learner.echo = fetch.commit, fetch.sent
        learner.number, learner.has_voted = fetch.number, fetch.has_voted
        learner.heard, learner.due, learner.is_answered = now, due, False
        if fetch.commit >= learner.snapshot:
            learner.snapshot = 0

    def send_entries(self, now: Ns, leader: Nid, fresh: Ns) -> None:
        """Send new entries to the learners, or tell them that there are none.

        ``leader`` and ``fresh`` are those of this node.
        """
        log = self._log
        self._served = committed = log.handed
        compacted = log.snap.index
        for nid, learner in list(self.learners.items()):
            if now - learner.heard > self._forget_after and not learner.snapshot:
                del self.learners[nid]
                continue
            if learner.commit < compacted and not learner.snapshot:
                learner.snapshot = compacted
                self._outbox.send_snapshot.append((nid, compacted))
            can_take = compacted <= learner.commit < committed and not learner.is_answered
            if can_take or now >= learner.due:
                learner.is_answered = True
                learner.due = FOREVER  # until its next ``Fetch``
                self._outbox.send(nid, self._answer(now, learner, leader, fresh))

    def _answer(self, now: Ns, learner: Learner, leader: Nid, fresh: Ns) -> Fetched:
        log, known = self._log, self._log.known
        frames: tuple[bytes, ...] = ()
        if log.snap.index <= learner.commit < log.handed:
            frames = self._frames_after(learner.commit)
        return Fetched(
            lineage=known.lineage,
            number=known.number,
            after=learner.commit,
            frames=frames,
            commit=log.handed,
            leader=leader,
            echo=learner.echo,
            age=0 if fresh == FOREVER else now - fresh if fresh else -1,
            released=known.is_released,
        )

    def _frames_after(self, commit: Index) -> tuple[bytes, ...]:
        """Return the entries after ``commit``: as many as fit in one message, and at least one."""
        frames: list[bytes] = []
        size = 0
        for index in range(commit + 1, self._log.handed + 1):
            frame = self._log.slice(index, index)[0].frame
            size += len(frame)
            if frames and size > FETCHED_BYTES_MAX:
                break
            frames.append(frame)
        return tuple(frames)

    def snapshot_sent(self, nid: Nid, *, ok: bool) -> bool:
        """Note the end of a snapshot transfer; returns False if it was not to a learner."""
        learner = self.learners.get(nid)
        if learner is None or not learner.snapshot:
            return False
        if ok:
            learner.commit = max(learner.commit, learner.snapshot)
        learner.snapshot = 0  # if it lost the snapshot, its next ``Fetch`` says so
        return True
