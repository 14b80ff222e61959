"""Record a node's role changes and votes, and trace a sample of its writes.

The trace only observes the consensus protocol and cannot affect its decisions. The engine
calls a method of ``ConsensusTrace`` for each thing that happens. A ``nid`` is a node's numeric id.
"""

from bisect import bisect_left
from collections import deque
from time import monotonic
from typing import Final, Literal

import msgspec

from waypost._consensus.core.messages import Promise
from waypost._consensus.epochs.peer_messages import InEpoch, PeerMessage
from waypost._consensus.epochs.step import MemberStatus

# The minimum interval between traced writes, which keeps tracing cheap at high write rates.
SAMPLE_S: Final = 1.0

# The histogram buckets for disk sync time. They range from a fast SSD to a stalled disk.
SYNC_BUCKETS_S: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0)

# The number of syncs by which a disk is rated. With few syncs, a repair is noticed quickly.
LATEST_SYNCS: Final = 25

# How long a committed write stays traced, so that a member that is down cannot prolong it.
_TRACE_MS_MAX: Final = 500

_HISTORY_MAX: Final = 60  # The number of events, and of traced writes, that are kept.

EventKind = Literal["lost", "stands", "votes", "leads", "follows", "waits", "write"]


class ConsensusEvent(msgspec.Struct, omit_defaults=True):
    """A consensus event on one node."""

    time_ms: float
    """The event's time: monotonic on its node, and Unix time in a gathered report."""
    node: str
    kind: EventKind
    """The type of event.

    The node lost its leader (``lost``), became a candidate (``stands``), voted for ``other``
    (``votes``), became the leader (``leads``), started to follow ``other`` (``follows``), is
    waiting for a leader (``waits``), or replicated an entry (``write``).
    """
    round: int
    """The Raft term or the Paxos ballot number."""
    other: str = ""
    index: int = 0
    """The log index of a traced write."""
    on_disk_ms: dict[str, float] = {}
    """The replication latency of a traced write for each member, in milliseconds.

    The latency is the time from when the leader proposes the entry until the member acknowledges
    that the entry is on disk.
    """
    committed_ms: float | None = None
    """The time until a traced write was committed. It is absent while the outcome is open."""
    members: list[str] = []
    """The names of the members at the time of a traced write."""
    id: str = ""
    """A stable identifier, which lets clients recognize an event that they have already received.
    """


class ConsensusTrace:
    """The recent consensus events, traced writes and disk syncs of one node."""

    def __init__(self, nid: int, name: str) -> None:
        self._nid = nid
        self._name = name
        self.events: deque[ConsensusEvent] = deque(maxlen=_HISTORY_MAX)
        self.writes: deque[ConsensusEvent] = deque(maxlen=_HISTORY_MAX)
        self.traced_write: ConsensusEvent | None = None
        self.elections = 0  # The number of times that the leader or its round has changed.
        # The number of syncs in each bucket of `SYNC_BUCKETS_S`, and then of the slower ones.
        self.syncs = [0] * (len(SYNC_BUCKETS_S) + 1)
        self._leadership: tuple[int, int] | None = None  # The last known leader and its round.

        # The monotonic time and the duration of each of the latest syncs, in seconds.
        self._latest_syncs: deque[tuple[float, float]] = deque(maxlen=LATEST_SYNCS)

    def synced(self, seconds: float) -> None:
        self.syncs[bisect_left(SYNC_BUCKETS_S, seconds)] += 1
        self._latest_syncs.append((monotonic(), seconds))

    def recent_syncs_s(self, within_s: float) -> list[float]:
        """Return the durations of the latest disk syncs that are at most ``within_s`` old."""
        since_s = monotonic() - within_s
        # Copy the deque first, because the disk thread may append to it.
        return [seconds for at_s, seconds in self._latest_syncs.copy() if at_s >= since_s]

    def moved(self, status: MemberStatus) -> None:
        """Record a change of this node's role or leader."""
        self.traced_write = None
        if status.leader:
            leadership = status.leader, status.ballot.round
            if self._leadership is not None and self._leadership != leadership:
                self.elections += 1
            self._leadership = leadership
            self._add_event(
                status, "leads" if status.leader == self._nid else "follows", status.leader
            )
        elif status.role == "candidate":
            self._add_event(status, "stands")
        elif not self.events or self.events[-1].kind in ("leads", "follows"):
            self._add_event(status, "waits")

    def peer_ended(self, nid: int, status: MemberStatus) -> None:
        """Record that a peer's process has probably exited, if that peer is the leader."""
        if nid == status.leader:
            self._add_event(status, "lost", nid)

    def sent(self, messages: tuple[tuple[int, PeerMessage], ...], status: MemberStatus) -> None:
        """Record the votes among the messages that this node sends, each with its recipient."""
        for nid, message in messages:
            if type(message) is not InEpoch:
                continue
            vote = message.message
            # A pre-vote only asks whether an election could succeed.
            if type(vote) is Promise and vote.ok and not vote.pre:
                self._add_event(status, "votes", nid, vote.ballot.round)

    def proposed(self, index: int, status: MemberStatus) -> None:
        """Start tracing an entry that the leader has proposed, if a new sample is due."""
        now_ms = monotonic() * 1000
        if not self.writes or now_ms - self.writes[-1].time_ms > SAMPLE_S * 1000:
            members = [member.name for member in status.epoch.members.values()]
            self.traced_write = ConsensusEvent(
                now_ms, self._name, "write", status.ballot.round, index=index, members=members
            )
            self.writes.append(self.traced_write)

    def progressed(self, write: ConsensusEvent, status: MemberStatus) -> None:
        """Record which members have stored a traced write, and whether it is committed."""
        after_ms = round(monotonic() * 1000 - write.time_ms, 2)
        members = status.epoch.members

        # ``matches`` has the last index that each peer has stored, and ``durable`` this node's.
        for nid, stored_index in (*status.matches, (self._nid, status.durable)):
            if stored_index >= write.index and nid in members:
                write.on_disk_ms.setdefault(members[nid].name, after_ms)

        if write.committed_ms is None and status.commit >= write.index:
            write.committed_ms = after_ms

        is_on_all_disks = len(write.on_disk_ms) == len(members)
        if write.committed_ms is not None and (is_on_all_disks or after_ms > _TRACE_MS_MAX):
            self.traced_write = None

    def sampled_writes(self, commit: int) -> list[ConsensusEvent]:
        """Return the writes that were timed, and those that are still above the commit index.

        A trace ends early when the leader or the epoch changes, or the next sample begins. Such a
        write has no timing, and would look uncommitted although the log has moved past it.
        """
        return [
            write for write in self.writes if write.committed_ms is not None or write.index > commit
        ]

    def _add_event(
        self, status: MemberStatus, kind: EventKind, nid: int = 0, in_round: int = 0
    ) -> None:
        """Add an event unless it repeats the last one.

        ``nid`` is the other node, if any. ``in_round`` is the round, or 0 for the current one.
        """
        other = status.epoch.members[nid].name if nid in status.epoch.members else ""
        event = ConsensusEvent(
            monotonic() * 1000, self._name, kind, in_round or status.ballot.round, other
        )

        last = self.events[-1] if self.events else None
        if last is None or (last.kind, last.round, last.other) != (kind, event.round, other):
            self.events.append(event)
