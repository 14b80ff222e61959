"""Detect members that are unreachable, and members and learners that do not catch up.

Every node regularly sends its peers its own log position and the members that it cannot reach. Each
node therefore also knows about broken links between other members, and a lagging member is detected
even if the leader's view of its progress is wrong. The reports also carry the cluster time and the
wall clock, and measure the round trip.

A learner connects to the members, and each member introduces its learners to each other in these
reports. All nodes are therefore connected, and other code can treat a learner like any other peer.
"""

from collections.abc import Callable, Collection, Iterator
from typing import Final, NamedTuple

import msgspec

from waypost._base.protocol.problems import CLOCK_POOR_S, NodeProblem, Severity
from waypost._client.balance._averages import median
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._server.cluster.cluster_status import AWAY_NS
from waypost._server.cluster.peer_calls import PeerCalls
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.registry.node import Node
from waypost._server.runtime.wakeups import wakeups
from waypost._server.transport import peer_frames
from waypost._server.transport.peers import Peers
from waypost.errors import WaypostError

NO_ECHO: Final = 0  # The echo for a peer from which no report has arrived yet.

HEALTH: Final = "share health"

# The interval between reports. Several reports can be late before `AWAY_NS` has passed.
REPORT_EVERY_S: Final = 0.5

# How long a member may lack a committed entry before it is reported as behind. The value is well
# above the replication delay of a slow disk or link.
BEHIND_NS: Final = 5_000_000_000


class RoundTrips:
    """Measures the round trip to each peer, by node id, without synchronized clocks.

    Each report carries the sender's monotonic time and echoes the time in the recipient's latest
    report, plus how long ago that report arrived. For example, node A sends a report at its time
    100. Node B sends its next report 50 after that one arrived, with the echo 150. If B's report
    arrives at A's time 154, the two reports spent 4 in transit.
    """

    def __init__(self) -> None:
        # The shortest round trip to each peer. The longer ones include queueing.
        self.shortest_ns: dict[int, int] = {}

        # For each peer, the time in its latest report minus the arrival time.
        self._offsets_ns: dict[int, int] = {}

    def echo_ns(self, nid: int, now_ns: int) -> int:
        offset_ns = self._offsets_ns.get(nid)
        return NO_ECHO if offset_ns is None else now_ns + offset_ns

    def record(self, nid: int, *, sent_ns: int, echo_ns: int, now_ns: int) -> None:
        self._offsets_ns[nid] = sent_ns - now_ns
        # An echo that was meant for this node's previous process can lie in the future.
        if NO_ECHO < echo_ns <= now_ns:
            took_ns = now_ns - echo_ns
            self.shortest_ns[nid] = min(took_ns, self.shortest_ns.get(nid, took_ns))

    def forget(self, nid: int) -> None:
        """Forget a peer that has disconnected, because it may return on another machine."""
        self._offsets_ns.pop(nid, None)
        self.shortest_ns.pop(nid, None)


class HealthReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state of the sending node."""

    applied: int
    durable: int

    # The ids of the members with which the sender has no working connection in both directions.
    unreachable: list[int]

    cluster_ms: int  # The sender's cluster time, or 0 if it has only an estimate.
    wall_ms: int  # The sender's Unix time.
    sent_ns: int  # The sender's monotonic time.
    echo_ns: int  # The value from which the recipient computes the round trip (see `RoundTrips`).

    # The name and address of each learner that is connected to the sender, if the sender is a
    # member.
    learners: dict[int, tuple[str, str]]


_decode_report: Final = msgspec.msgpack.Decoder(HealthReport).decode


class _MemberReport(NamedTuple):
    arrived_ns: int
    report: HealthReport


class _LearnerPosition(NamedTuple):
    arrived_ns: int
    last_index: int  # The index up to which the learner has the log.


class _Target(NamedTuple):
    """A committed entry that a lagging node lacks.

    A busy node is always slightly behind the newest entry. Its target therefore stays the same
    until the node has reached it, and only a target that remains for too long is a problem.
    """

    missing_index: int
    since_ns: int


def missing_members(listed: Collection[str], epoch: Epoch, me: int) -> Iterator[NodeProblem]:
    """Yield a problem if the cluster has fewer members than ``--cluster`` lists.

    This is the case after a restore or a recovery, until the other nodes have joined.
    """
    members = epoch.members
    # Do not warn if an operator has just removed a member. ``sources`` has the members before that
    # change. It is empty after a recovery, so a recovery does cause the warning.
    was_shrunk = len(members) < len(epoch.sources)
    # A node that is still joining knows only the members that preceded it.
    if len(members) < len(listed) and me in members and not was_shrunk:
        missing = ", ".join(sorted(set(listed) - {peer.name for peer in members.values()}))
        message = (
            f"The cluster has only {len(members)} of the {len(listed)} members in --cluster, so it "
            f"may not survive a failure. Start {missing} with an empty data directory. If the "
            "cluster is meant to be smaller, correct --cluster and restart this node."
        )
        yield NodeProblem("MemberDown", "warning", message, missing)


class PeerHealth:
    """One node's view of the health of the cluster's members.

    ``_take_report`` stores the reports as they arrive. From them and from the state of the links,
    ``_check`` periodically derives ``_unreachable`` and ``_targets``, which ``problems`` describes.
    """

    def __init__(
        self,
        node: Node,
        engine: MemberEngine,
        peers: Peers,
        calls: PeerCalls,
        on_introduction: Callable[[], None],
    ) -> None:
        # Called when the result of `introduced` may have changed.
        self._on_introduction = on_introduction

        self._node = node
        self._engine = engine
        self._peers = peers
        self._calls = calls
        self._clock = node.clock
        self._me = peers.me.nid

        self._reports: dict[int, _MemberReport] = {}
        self._learners: dict[int, _LearnerPosition] = {}

        # The last time at which both connections to each member worked, or when it was added.
        self._connected_ns: dict[int, int] = {}

        self._targets: dict[int, _Target] = {}  # The entry that each lagging node must reach next.

        # The members whose time in `_connected_ns` is more than `AWAY_NS` ago.
        self._unreachable: list[int] = []

        self.round_trips = RoundTrips()

        # The time of the latest `_check`, which shows whether this node itself has stalled.
        self._checked_ns = node.clock()

        calls.serve(HEALTH, self._take_report)

    async def run(self) -> None:
        while True:
            await wakeups().sleep(REPORT_EVERY_S)
            self._check(self._clock())
            for hello in self._peers.present:
                self.send_report(hello.nid)

    def send_report(self, nid: int) -> None:
        self._calls.send_oneway(nid, HEALTH, self._report_for(nid))

    async def probe(self, nid: int) -> bool:
        """Send a report that the peer has to acknowledge, and return True if it does."""
        try:
            await self._calls.call(nid, HEALTH, self._report_for(nid))
        except WaypostError:
            return False
        return True

    def _report_for(self, nid: int) -> bytes:
        writes = self._node.writes
        cluster_ms = writes.cluster_ms(self._clock()) if writes.cluster_clock.is_running else 0
        now_ns = self._clock()

        report = HealthReport(
            applied=self._engine.applied,
            durable=self._engine.member_status.durable,
            unreachable=self._unreachable,
            cluster_ms=cluster_ms,
            wall_ms=self._node.wall_ms(),
            sent_ns=now_ns,
            echo_ns=self.round_trips.echo_ns(nid, now_ns),
            learners=self._learners_to_introduce(nid),
        )
        return peer_frames.encode(report)

    def _learners_to_introduce(self, recipient: int) -> dict[int, tuple[str, str]]:
        """Return the names and addresses of the connected learners, if this node is a member."""
        members = self._engine.members
        learners = dict[int, tuple[str, str]]()
        if self._me in members:
            for hello in self._peers.present:
                if hello.nid not in members and hello.nid != recipient and hello.has_disk:
                    learners[hello.nid] = (hello.name, hello.address)
        return learners

    def introduced(self) -> dict[int, Peer]:
        """Return the learners that the other members have reported to this node."""
        learners = dict[int, Peer]()
        for _, report in self._reports.values():
            for nid, (name, address) in report.learners.items():
                learners[nid] = Peer(name, address)
        return learners

    async def _take_report(self, src: int, body: bytes) -> bytes:
        report = _decode_report(body)
        now_ns = self._clock()

        if self._peers.hello_of(src) is not None:
            self.round_trips.record(
                src, sent_ns=report.sent_ns, echo_ns=report.echo_ns, now_ns=now_ns
            )

        if src in self._engine.members:
            self._take_member_report(src, report, now_ns)
        else:
            self._learners[src] = _LearnerPosition(now_ns, min(report.applied, report.durable))
        return b""

    def _take_member_report(self, src: int, report: HealthReport, now_ns: int) -> None:
        previous = self._reports.get(src)
        self._reports[src] = _MemberReport(now_ns, report)

        had_learners = previous is not None and bool(previous.report.learners)
        if report.learners or had_learners:
            self._on_introduction()
        if report.cluster_ms:
            self._node.writes.cluster_clock.follow(report.cluster_ms, now_ns)

    def _check(self, now_ns: int) -> None:
        """Forget the old reports, and update which nodes are unreachable or lagging."""
        was_stalled = now_ns - self._checked_ns > AWAY_NS
        self._checked_ns = now_ns
        if was_stalled:
            return  # The peers' messages are still waiting to be read.

        members = self._engine.members
        for nid, latest in list(self._reports.items()):
            if now_ns - latest.arrived_ns > AWAY_NS:
                del self._reports[nid]
        for nid, position in list(self._learners.items()):
            if now_ns - position.arrived_ns > AWAY_NS or nid in members:
                del self._learners[nid]

        self._connected_ns = {
            nid: self._last_connected_ns(nid, now_ns) for nid in members if nid != self._me
        }
        self._unreachable = [
            nid for nid, at_ns in self._connected_ns.items() if now_ns - at_ns > AWAY_NS
        ]

        self._update_targets(now_ns)

    def _update_targets(self, now_ns: int) -> None:
        """Give each lagging node an index to reach, which stays the same until it is reached."""
        positions = self._positions()
        newest = self._newest()

        targets = dict[int, _Target]()
        for nid, index in positions.items():
            if index >= newest:
                continue
            target = self._targets.get(nid)
            if target is None or index >= target.missing_index:
                target = _Target(missing_index=newest, since_ns=now_ns)
            targets[nid] = target
        self._targets = targets

    def _last_connected_ns(self, nid: int, now_ns: int) -> int:
        before_ns = self._connected_ns.get(nid, now_ns)
        is_up = self._peers.is_up(nid)
        return max(before_ns, self._peers.last_contact_ns(nid)) if is_up else before_ns

    def _newest(self) -> int:
        """Return the highest index that is known to be committed."""
        applied = (report.applied for _, report in self._reports.values())
        return max((self._engine.member_status.commit, *applied))

    def reported_positions(self) -> dict[int, int]:
        """Return the index up to which each member has recently reported to have the log."""
        return {
            nid: min(report.applied, report.durable) for nid, (_, report) in self._reports.items()
        }

    def _positions(self) -> dict[int, int]:
        """Return the index up to which this node and each reachable peer have the log."""
        status = self._engine.member_status
        positions = self.reported_positions()
        reachable = self._connected_ns.keys() - self._unreachable
        own = min(self._engine.applied, status.durable)
        members = {nid: positions[nid] for nid in positions.keys() & reachable}
        learners = {nid: position.last_index for nid, position in self._learners.items()}
        return members | learners | {self._me: own}

    def problems(self) -> Iterator[NodeProblem]:
        members = self._engine.members
        yield from self._link_problems(members)
        yield from self._lag_problems(members)

    def _link_problems(self, members: dict[int, Peer]) -> Iterator[NodeProblem]:
        for nid in members.keys() & self._unreachable:
            yield self._link_problem(self._me, nid, members)

        for src, (_, report) in self._reports.items():
            for nid in members.keys() & report.unreachable:
                # If this node cannot reach one of the two either, that is already reported.
                is_reported = src in self._unreachable or nid in self._unreachable
                if src in members and not is_reported:
                    yield self._link_problem(src, nid, members)

    def _lag_problems(self, members: dict[int, Peer]) -> Iterator[NodeProblem]:
        nodes = {hello.nid: Peer(hello.name, hello.address) for hello in self._peers.present}
        nodes |= members
        for nid, (index, since_ns) in self._targets.items():
            waited_ns = self._checked_ns - since_ns
            if waited_ns > BEHIND_NS and (nid == self._me or nid in nodes):
                who = self._describe(nid, nodes)
                message = (
                    f"Node {who} is reachable, but has been missing log entry {index} for "
                    f"{waited_ns // 1_000_000_000} s. Check its log, disk and network."
                )
                severity: Severity = "critical" if nid == self._me else "error"
                yield NodeProblem("MemberBehind", severity, message, who)

    def clock_problems(self) -> Iterator[NodeProblem]:
        """Yield a problem for each member whose wall clock differs from this node's."""
        members = self._engine.members
        own_ms = self._node.wall_ms()
        for nid, wall_ms in self._wall_clocks_ms().items():
            skew_s = abs(wall_ms - own_ms) // 1000
            if skew_s >= CLOCK_POOR_S and nid in members:
                who = self._describe(nid, members)
                message = (
                    f"The clock of node {who} is {skew_s:,} s "
                    f"{'ahead of' if wall_ms > own_ms else 'behind'} the clock of node "
                    f"{self._node.name}. Synchronize both clocks with NTP."
                )
                yield NodeProblem("ClockSkew", "warning", message, who)

    def clock_offset_s(self) -> float:
        """Return how far the median of the members' wall clocks is ahead of this node's."""
        own_ms = self._node.wall_ms()
        clocks_ms = [own_ms, *self._wall_clocks_ms().values()]
        if len(clocks_ms) % 2 == 0:
            clocks_ms.append(own_ms)  # Count this node twice, so that the median is one clock.
        return (median(clocks_ms) - own_ms) / 1000

    def _wall_clocks_ms(self) -> dict[int, int]:
        """Return the current Unix time according to each member that has reported recently."""
        now_ns = self._clock()
        return {
            nid: report.wall_ms + (now_ns - at_ns) // 1_000_000
            for nid, (at_ns, report) in self._reports.items()
        }

    def _link_problem(self, src: int, dst: int, members: dict[int, Peer]) -> NodeProblem:
        sender = self._describe(src, members)
        receiver = self._describe(dst, members)
        message = (
            f"Node {sender} cannot reach node {receiver}. Start that node if it is down, and allow "
            "traffic to the native port in both directions."
        )
        subject = receiver if src == self._me else f"{receiver}, seen from {sender}"
        return NodeProblem("MemberDown", "error", message, subject)

    def _describe(self, nid: int, members: dict[int, Peer]) -> str:
        node = self._peers.me if nid == self._me else members[nid]
        return f"{node.name} at {node.address}" if node.address else node.name
