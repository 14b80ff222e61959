"""Decides when a client pings its node, and when the node counts as silent or dead.

A node can hang, or a network can drop all packets, without closing the TCP connection. The client
detects this by measuring the time since it last received data. The node chooses the two intervals
in the handshake: ``ping_ms`` (1 s) and ``deadline_ms`` (5 s).

The times depend on whether the client is busy, and so expects data, or is idle. The node pings an
idle client every 3 s. An idle client waits for those pings instead of sending its own, so that its
process wakes up less often. If the last data arrives at 0 s, these are the times:

    busy    idle
    1 s     3.5 s   The client sends a ping.
    2 s     4.5 s   The client considers the node silent, and looks for another one.
    5 s     7.5 s   The client considers the node dead, and closes the connection.

A request does not wait that long. After 0.2 s without its response, the client questions the node:
it sends a ping, and asks whether the node still reaches its peers. A node that is only working on a
long request passes this test. The node is *late* if it says no, or sends nothing for another
0.25 s. That is too soon to tell a busy node from a failed one, so the client only asks another node
whether the cluster has lost this one (see ``node_search``). A node that has reported that it is
overloaded is questioned later, and its silence does not make it late. A crowded follower counts as
overloaded, and most of its clients do not question it at all.

The client's own process can stall too, and then does not read the node's data. The time by which a
periodic check runs late therefore does not count as silence.

This module performs no I/O. All times are in seconds on the event loop's clock.
"""

import math
from typing import Final

from waypost._base.protocol.native import wire

# A node is silent after this many ping intervals without incoming data. The client sends a ping
# after one interval, and allows one more for the response.
SILENT_PINGS: Final = 2

# The client questions its node after a request has waited for this many ping intervals.
QUESTION_PINGS: Final = 0.2

# The same for an overloaded node. Most of its requests wait, and each question adds to its load.
OVERLOADED_QUESTION_PINGS: Final = 0.5

# The node has at least this many ping intervals to respond to the question. Together with
# `QUESTION_PINGS`, that is enough for an election.
LATE_PINGS: Final = 0.25

# It may take this many times as long as the round trip and as its slowest recent response, so that
# the clients of a busy or distant node do not load the other nodes with their questions. A request
# also gets this many round trips before it causes a question.
SLOW_FACTOR: Final = 2

# How long a node is late after it has said that it has lost its peers. The client acts on only one
# such report in that time, because without a quorum, every request would cause a handshake.
STRANDED_S: Final = 2.0

SLOW_MEMORY_S: Final = 20.0  # How long a slow response counts as recent.
# Every timer is a little late. If that counted as a stall, a check would move its own deadline.
_TIMER_SLACK_S: Final = 0.005

# An idle connection delays its ping and its deadlines by this many ping intervals. It then pings
# after 3.5 intervals, which is just after the node's ping should arrive.
IDLE_PINGS: Final = 2.5

# The shortest lease, as a multiple of `deadline_ms`, with which a connection can become idle. A
# shorter lease could expire before an idle client has detected a failure and reconnected.
IDLE_LEASE_DEADLINES: Final = 2


class Liveness:
    """Measures the silence of the node at the other end of one connection.

    The connection reports its traffic to this object, and runs a periodic check at the times that
    ``plan_next_check`` returns.
    """

    def __init__(self, now: float) -> None:
        self.last_received_at = now
        self.last_sent_at = now
        self.last_ping_at = now

        # Whether the client has asked for something since it last received data.
        self.expects_data = False

        # The node's latest reports of `Welcome.is_prompt` and `Welcome.is_leading`.
        self.is_prompt = False
        self.is_leader = False

        self.round_trip_s = 0.0  # That of the network, or 0 if it is unknown.

        # When each request was sent that has caused neither a response nor a question, by frame id.
        # The oldest comes first.
        self.waiting_since: dict[int, float] = {}

        self._knows_its_peers = False  # Whether the node can say if it reaches its peers.

        self._ping_ms = wire.PING_MS
        self._deadline_ms = wire.DEADLINE_MS
        self._silent_pings = SILENT_PINGS

        # `last_received_at`, moved forward by any time that does not count.
        self._silent_since = now
        # How much of the silence does not count because the connection is idle. 0 while busy.
        self._idle_allowance_s = 0.0

        self._check_due_at = 0.0

        # The time of the first question since the last data, moved forward like ``_silent_since``.
        self._asked_at: float | None = None
        self._last_question_at = -math.inf
        self._stranded_until = -math.inf
        self._slowest_s = 0.0
        self._slowest_at = now

    def start(self, welcome: wire.Welcome, now: float) -> None:
        """Adopt the intervals from the node's handshake. The first check is due at once."""
        self._ping_ms = welcome.ping_ms
        self._deadline_ms = welcome.deadline_ms
        self._check_due_at = now
        self.is_prompt = welcome.is_prompt
        self.is_leader = welcome.is_leading
        self._knows_its_peers = welcome.knows_contact and bool(welcome.members)

    # Silence

    def note_received(self, now: float) -> None:
        self.last_received_at = now
        self._silent_since = now
        self.expects_data = False

        if self._asked_at is not None:
            waited_s = now - self._asked_at
            if waited_s >= self._slowest_s:
                self._slowest_s = waited_s
                self._slowest_at = now
            self._asked_at = None

    def note_request(self, frame_id: int, now: float) -> bool:
        """Record a request, and return True if it needs an earlier check than the planned one."""
        if not (self._knows_its_peers or self._should_be_quick):
            return False
        self.waiting_since.setdefault(frame_id, now)
        return len(self.waiting_since) == 1 and self._check_due_at > self._question_at

    def needs_question(self, now: float) -> bool:
        """Return True if a request has waited for so long that the node must be questioned."""
        return now >= self._question_at

    def note_question(self, now: float) -> None:
        """Record a question. The requests that have caused it do not cause another one."""
        self.waiting_since = {
            frame_id: sent_at
            for frame_id, sent_at in self.waiting_since.items()
            if sent_at + self._patience_s > now
        }
        self._last_question_at = now
        self._asked_at = now
        if now - self._slowest_at > SLOW_MEMORY_S:
            self._slowest_s = 0.0

    def note_stranded(self, now: float) -> bool:
        """Record that the node has lost its peers. Return False if it has said so recently."""
        is_news = now >= self._stranded_until
        if is_news:
            self._stranded_until = now + STRANDED_S
        return is_news

    def discount_stall(self, now: float) -> None:
        """Exclude the time by which the current check is late from the node's silence."""
        stalled_s = now - self._check_due_at
        self._silent_since += stalled_s
        if self._asked_at is not None and stalled_s > _TIMER_SLACK_S:
            self._asked_at = min(self._asked_at + stalled_s, now)

    def is_late(self, now: float) -> bool:
        """Return True if the node has ignored a question, or has just lost its peers."""
        return self.ignores_question(now) or now < self._stranded_until

    def ignores_question(self, now: float) -> bool:
        return now >= self._late_at

    def is_silent(self, now: float) -> bool:
        """Return True if the response to a ping is overdue."""
        return self._silence_s(now) >= self._silent_pings * self._ping_ms / 1000

    def is_dead(self, now: float) -> bool:
        """Return True if the silence has lasted for ``deadline_ms``."""
        return self._silence_s(now) >= self._deadline_ms / 1000

    def double_silence_limit(self) -> None:
        """Allow twice as much silence, after a node that seemed silent has proved to be slow."""
        self._silent_pings *= 2

    def _silence_s(self, now: float) -> float:
        return now - self._silent_since - self._idle_allowance_s

    @property
    def _should_be_quick(self) -> bool:
        return self.is_prompt or self.is_leader

    @property
    def _patience_s(self) -> float:
        pings = QUESTION_PINGS if self._should_be_quick else OVERLOADED_QUESTION_PINGS
        return max(pings * self._ping_s, SLOW_FACTOR * self.round_trip_s)

    @property
    def _question_at(self) -> float:
        if self._asked_at is not None:
            return math.inf  # TCP will deliver the unanswered question.
        oldest_at = next(iter(self.waiting_since.values()), math.inf)
        return max(oldest_at, self._last_question_at) + self._patience_s

    @property
    def _late_at(self) -> float:
        if self._asked_at is None or not self._should_be_quick:
            return math.inf
        usual_s = max(self._slowest_s, self.round_trip_s)
        return self._asked_at + max(LATE_PINGS * self._ping_s, SLOW_FACTOR * usual_s)

    # Busy and idle

    @property
    def is_idle(self) -> bool:
        return self._idle_allowance_s != 0

    def become_idle_if_safe(self, lease_ms: int) -> None:
        """Become idle, unless data is expected or the session's lease is too short for that."""
        has_short_lease = 0 < lease_ms < IDLE_LEASE_DEADLINES * self._deadline_ms
        if not self.expects_data and not has_short_lease:
            self._idle_allowance_s = IDLE_PINGS * self._ping_s

    def become_busy(self, now: float) -> None:
        """End the idle state, without counting the allowed silence against the node afterwards.

        For example, the client sends a request 2 s after the last data. That is within the
        allowance of 2.5 s, so the silence starts at 0. After 3 s, it would start at 0.5 s.

        If the periodic check is overdue, the client has stalled, and that time is excused as well.
        """
        stalled_s = max(0.0, now - self._check_due_at)
        excused_until = self._silent_since + self._idle_allowance_s + stalled_s
        self._silent_since = min(excused_until, now)
        self._idle_allowance_s = 0.0

    # Pings and checks

    def needs_ping(self, now: float, lease_ms: int) -> bool:
        """Return True if the client should send a ping. ``lease_ms`` is 0 without a session."""
        if now < self._ping_due_at:
            return False

        was_last_ping_answered = self.last_received_at >= self.last_ping_at
        if was_last_ping_answered:
            return True

        # TCP will deliver the unanswered ping, so another ping would only add load to a busy node.
        if lease_ms == 0:
            return False

        # However, the node may be alive and only respond late. It would then end the session unless
        # further pings renew the lease.
        renewal_s = lease_ms / 1000 / wire.PINGS_PER_LEASE
        return now - self.last_sent_at >= renewal_s

    def plan_next_check(self, now: float) -> float:
        """Choose the time of the next periodic check, and return it."""
        if self.is_idle:
            self._check_due_at = self._ping_due_at
        else:
            # While the node owes a response, its arrival can make the next question due.
            step_s = min(self._patience_s if self.waiting_since else math.inf, self._ping_s / 2)
            upcoming = [at for at in (self._question_at, self._late_at) if at > now]
            self._check_due_at = min(now + step_s, *upcoming, math.inf)
        return self._check_due_at

    @property
    def _ping_due_at(self) -> float:
        """The time at which one direction of the connection will have been quiet for too long."""
        quiet_since = min(self.last_received_at, self.last_sent_at)
        return quiet_since + self._idle_allowance_s + self._ping_s

    @property
    def _ping_s(self) -> float:
        return self._ping_ms / 1000
