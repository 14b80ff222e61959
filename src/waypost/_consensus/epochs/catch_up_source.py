"""Send committed entries to learners (non-voting nodes).

A learner sends a long-polling ``Fetch`` request and receives entries as soon as they are committed.
At most one response is in flight per learner, and the learner's next request acknowledges that
response. A lost or duplicated message therefore costs one round trip. A learner that stops sending
requests is eventually forgotten.

The entries come from ``LocalLog``. Its ``delivered`` is the last committed index that this node has
passed on to its own state machine, and learners get the entries up to that index.
"""

import msgspec

from waypost._consensus.core.contract import FOREVER, Index, Nid, Ns
from waypost._consensus.epochs.local_log import LocalLog
from waypost._consensus.epochs.outbox import Outbox
from waypost._consensus.epochs.peer_messages import UNKNOWN_AGE, Fetch, Fetched

FETCHED_BYTES_MAX = 1 << 20
"""The maximum total size of the entries in one response to a learner.

A larger response would delay other messages on the same connection.
"""
FORGOTTEN_AFTER_ELECTIONS = 20
"""How long to keep tracking an inactive learner, as a multiple of the election timeout.

A running learner sends a request at least once per election timeout, so this value tolerates many
lost requests.
"""


class Learner(msgspec.Struct):
    """The replication progress of a learner (a non-voting node) that fetches from this node."""

    commit: Index
    """The index of the last committed entry that the learner has."""
    echo: Ns
    """The timestamp of the learner's latest request, which the response repeats."""
    number: int
    """The newest epoch number that the learner reported."""
    has_voted: bool
    """True if the learner may have been a voting member before."""
    last_contact: Ns
    due: Ns
    """The time at which to send the learner an empty response if there are no new entries."""
    was_answered: bool = False
    """True if this node has responded to the learner's latest ``Fetch`` request."""
    snapshot: Index = 0
    """The index of the snapshot being sent to the learner, or 0 if there is none."""


class CatchUpSource:
    """Serves the learners that fetch entries from this node."""

    def __init__(self, log: LocalLog, outbox: Outbox, heartbeat: Ns, election: Ns) -> None:
        self._log = log
        self._outbox = outbox
        self._heartbeat = heartbeat
        self._forget_after = FORGOTTEN_AFTER_ELECTIONS * election
        self._served: Index = 0  # The last delivered index when ``send_entries`` last ran.
        self.learners: dict[Nid, Learner] = {}

    @property
    def deadline(self) -> Ns:
        """The time at which the next response is due."""
        learners = self.learners
        return min([learner.due for learner in learners.values()]) if learners else FOREVER

    @property
    def is_due(self) -> bool:
        """True if there are new entries to send to learners."""
        return self._served != self._log.delivered and bool(self.learners)

    def on_fetch(self, now: Ns, nid: Nid, fetch: Fetch) -> None:
        """Record a learner's ``Fetch`` request. The response is sent later by ``send_entries``."""
        learner = self.learners.get(nid)
        due = now + self._heartbeat
        if learner is None:
            self.learners[nid] = Learner(
                commit=fetch.commit,
                echo=fetch.sent,
                number=fetch.number,
                has_voted=fetch.has_voted,
                last_contact=now,
                due=due,
            )
            return

        if fetch.number < learner.number:
            return  # Ignore this outdated request, because a newer one has already arrived.

        learner.commit = fetch.commit
        learner.echo = fetch.sent
        learner.number = fetch.number
        learner.has_voted = fetch.has_voted
        learner.last_contact = now
        learner.due = due
        learner.was_answered = False
        if fetch.commit >= learner.snapshot:
            learner.snapshot = 0  # The learner no longer needs the snapshot.

    def send_entries(self, now: Ns, leader: Nid, fresh: Ns) -> None:
        """Send new entries to each learner, or an empty response if a heartbeat is due.

        ``leader`` is the id of the current leader. ``fresh`` is the latest time at which this node
        was known to be up to date. It is ``FOREVER`` if the node always is, and 0 if it never was.
        """
        log = self._log
        committed = log.delivered
        self._served = committed
        compacted = log.snap.index
        for nid, learner in list(self.learners.items()):
            if now - learner.last_contact > self._forget_after and not learner.snapshot:
                del self.learners[nid]
                continue

            # If the entries that the learner needs have been compacted, send it the snapshot.
            if learner.commit < compacted and not learner.snapshot:
                learner.snapshot = compacted
                self._outbox.send_snapshot.append((nid, compacted))

            has_new_entries = compacted <= learner.commit < committed
            if (has_new_entries and not learner.was_answered) or now >= learner.due:
                learner.was_answered = True
                learner.due = FOREVER  # Wait for the learner's next request.
                self._outbox.send(nid, self._build_response(now, learner, leader, fresh))

    def _build_response(self, now: Ns, learner: Learner, leader: Nid, fresh: Ns) -> Fetched:
        log = self._log
        known = self._log.known
        frames: tuple[bytes, ...] = ()
        if log.snap.index <= learner.commit < log.delivered:
            frames = self._frames_after(learner.commit)

        if fresh == FOREVER:
            age = 0
        elif fresh:
            age = now - fresh
        else:
            age = UNKNOWN_AGE

        return Fetched(
            lineage=known.lineage,
            number=known.newest_number,
            after=learner.commit,
            frames=frames,
            commit=log.delivered,
            leader=leader,
            echo=learner.echo,
            age=age,
            released=known.is_released,
        )

    def _frames_after(self, commit: Index) -> tuple[bytes, ...]:
        """Return the encoded entries after index ``commit``, up to the message size limit.

        The first entry is always included, even if it exceeds the limit.
        """
        frames: list[bytes] = []
        size = 0
        for index in range(commit + 1, self._log.delivered + 1):
            frame = self._log.slice(index, index)[0].frame
            size += len(frame)
            if frames and size > FETCHED_BYTES_MAX:
                break
            frames.append(frame)

        return tuple(frames)

    def snapshot_sent(self, nid: Nid, *, ok: bool) -> bool:
        """Record the end of a snapshot transfer to a learner.

        Return False if no snapshot was being sent to a learner with the id ``nid``.
        """
        learner = self.learners.get(nid)
        if learner is None or not learner.snapshot:
            return False
        if ok:
            learner.commit = max(learner.commit, learner.snapshot)
        # If the learner did not receive the snapshot, its next Fetch request still has the old
        # commit index, which triggers another transfer.
        learner.snapshot = 0
        return True
