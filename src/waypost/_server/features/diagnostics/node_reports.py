"""Collect diagnostic reports from all nodes, and describe the members of the cluster with them.

Collecting reports does not require a leader, so it also works during an outage.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from time import monotonic
from typing import Final, Literal, NamedTuple

import msgspec

from waypost._base.protocol.native.diagnostics import BackupSchedule, MemberHealth, NotifyTest
from waypost._base.protocol.problems import NodeProblem
from waypost._client.balance._averages import median
from waypost._server.features.diagnostics.cluster_problems import Reader, merged, with_silent
from waypost._server.features.diagnostics.disk_space import DiskSpace
from waypost._server.registry.consensus_trace import ConsensusEvent
from waypost._server.registry.consumers import Dependency, SampledCall
from waypost._server.registry.node import Node
from waypost._server.registry.peers import Channel
from waypost.errors import WaypostError

REPORT: Final = "node report"  # The peer call that returns a `NodeReport`.

# The timeout for a peer's report. The value is well below the console's 1 s refresh interval.
WAIT_S: Final = 0.3

_PROBLEMS_WAIT_S: Final = 0.6  # A late report is a warning, so a busy peer gets more time.
_TEST_WAIT_S: Final = 45.0  # It exceeds the timeout of a notification.
Topic = Literal["state", "details", "consensus", "dependencies", "calls"]

# The maximum age of the disk syncs that are rated. It matches the window of the `SlowDisk` problem.
_SYNCS_WITHIN_S: Final = 900

# A member is reported as "away" after this time without contact. It spans many heartbeat intervals,
# so a single late heartbeat has no effect.
_SILENT_MS: Final = 1_000


class NodeDetails(msgspec.Struct, frozen=True):
    """The resources and problems of one node."""

    uptime_s: float
    connections: int
    disk_bytes: int | None
    """The size of the data directory's file system, or None if it is unknown or there is none."""
    disk_free_bytes: int | None
    sync_ms: float | None
    """The median duration of the recent disk syncs, or None if there were none."""
    backups: BackupSchedule | None
    """The node's scheduled backups, or None if it runs without ``--backup-dir``."""
    problems: list[NodeProblem]


class NodeReport(msgspec.Struct, omit_defaults=True):
    """The state of one node. Each of the last five fields is filled only for its ``Topic``."""

    name: str
    role: str
    unready_reason: str
    round: int  # The election round, which Raft calls the term.
    on_disk: int  # The index of the last log entry that the node has stored durably.
    committed: int
    # The node's monotonic clock at the time of the report. The events use the same clock.
    clock_ms: float
    events: list[ConsensusEvent] = []
    dependencies: list[Dependency] = []
    calls: list[SampledCall] = []
    details: NodeDetails | None = None
    # The problems that a reader may see. They replace the details if a request names a reader.
    problems: list[NodeProblem] | None = None


class NodeReports:
    """Requests the reports of all nodes, and responds to their requests."""

    def __init__(
        self,
        node: Node,
        disk: DiskSpace,
        backup_schedule: Callable[[], BackupSchedule] | None,
    ) -> None:
        """Set up the reports. ``backup_schedule`` is None if the node saves no backups."""
        self._node = node
        self._disk = disk
        self._backup_schedule = backup_schedule
        self._channel: Channel
        self._test_channel: Channel

        # Sends a test notification, and returns "" or its failure. None without a URL file.
        self.send_test: Callable[[], Awaitable[str]] | None = None

    def attach(self) -> None:
        self._channel = self._node.peers.channel(REPORT, self._respond)
        self._test_channel = self._node.peers.channel("test notification", self._respond_to_test)

    async def test_notifications(self) -> list[NotifyTest]:
        """Make every node that has a URL send a test, because each may become the sender."""

        async def test(name: str) -> NotifyTest:
            if name == self._node.name:
                return await self._own_test()
            try:
                body = await self._test_channel.call(name, b"", _TEST_WAIT_S)
            except WaypostError as error:
                return NotifyTest(name, "unknown", error.message)
            return msgspec.msgpack.decode(body, type=NotifyTest)

        names = [member.name for member in self._node.peers.members()] or [self._node.name]
        return await asyncio.gather(*map(test, names))

    async def _own_test(self) -> NotifyTest:
        if self.send_test is None:
            return NotifyTest(self._node.name, "off")
        failure = await self.send_test()
        return NotifyTest(self._node.name, "failed" if failure else "delivered", failure)

    async def _respond_to_test(self, _: bytes) -> bytes:
        return msgspec.msgpack.encode(await self._own_test())

    def _own(self, topic: Topic, subject: str) -> NodeReport:
        """Build this node's report.

        ``subject`` is the service for the topic "calls". For "details", it may be a ``Reader`` in
        JSON.
        """
        node = self._node
        engine = node.engine
        status = engine.member_status
        report = NodeReport(
            name=node.name,
            role=engine.status.role,
            unready_reason=node.unready_reason,
            round=status.ballot.round,
            on_disk=status.durable,
            committed=status.commit,
            clock_ms=monotonic() * 1000,
        )

        match topic:
            case "consensus":
                report.events = [*engine.trace.events, *engine.trace.sampled_writes(status.commit)]
            case "dependencies":
                report.dependencies = node.observers.consumers.dependencies()
            case "calls":
                report.calls = node.observers.consumers.samples(subject)
            case "details" if subject:
                report.problems = msgspec.json.decode(subject, type=Reader).problems_on(node)
            case "details":
                report.details = self._details()
            case "state":
                pass
        return report

    def _details(self) -> NodeDetails:
        node = self._node
        syncs = node.engine.trace.recent_syncs_s(_SYNCS_WITHIN_S)
        return NodeDetails(
            uptime_s=(node.clock() - node.startup.started_ns) / 1e9,
            connections=node.clients.connections,
            disk_bytes=self._disk.total_bytes,
            disk_free_bytes=self._disk.free_bytes,
            sync_ms=median(syncs) * 1000 if syncs else None,
            backups=None if self._backup_schedule is None else self._backup_schedule(),
            problems=node.problems.current(),
        )

    async def _respond(self, body: bytes) -> bytes:
        topic, subject = msgspec.msgpack.decode(body, type=tuple[Topic, str])
        return msgspec.msgpack.encode(self._own(topic, subject))

    async def problems(self, reader: Reader) -> tuple[list[NodeProblem], list[NodeReport]]:
        """Return the problems of all nodes that a reader may see, and the reports behind them."""
        names = [member.name for member in self._node.peers.members()]
        subject = msgspec.json.encode(reader).decode()
        reports = await self.gather("details", subject, _PROBLEMS_WAIT_S)

        by_node = {report.name: report.problems or [] for report in reports}
        silent = [name for name in names if name not in by_node]
        return with_silent(merged(self._node.name, by_node), silent), reports

    async def gather(
        self, topic: Topic, subject: str = "", wait_s: float = WAIT_S
    ) -> list[NodeReport]:
        """Return the reports of all nodes that respond in time.

        Event timestamps are converted to Unix time on this node's clock.
        """
        node = self._node
        to_unix_ms = node.wall_ms() - monotonic() * 1000
        request = msgspec.msgpack.encode((topic, subject))

        async def fetch_report(name: str) -> NodeReport | None:
            requested_s = monotonic()
            with suppress(WaypostError):
                if name == node.name:
                    report = self._own(topic, subject)
                else:
                    body = await self._channel.call(name, request, wait_s)
                    report = msgspec.msgpack.decode(body, type=NodeReport)

                # As in NTP, assume that the peer read its clock halfway through the round trip.
                halfway_ms = (requested_s + monotonic()) / 2 * 1000
                shift_ms = to_unix_ms + halfway_ms - report.clock_ms
                report.events = [
                    msgspec.structs.replace(
                        event, time_ms=event.time_ms + shift_ms, id=f"{name} {event.time_ms}"
                    )
                    for event in report.events
                ]
                return report
            return None

        names = [member.name for member in node.peers.members()] or [node.name]
        reports = await asyncio.gather(*map(fetch_report, names))
        return [report for report in reports if report is not None]


class _LocalView(NamedTuple):
    """This node's knowledge about a member."""

    role: str
    votes: bool


def members_of(node: Node, reports: list[NodeReport]) -> list[MemberHealth]:
    """Describe each member by its own report, or by this node's view if it sent none."""
    by_name = {report.name: report for report in reports}
    newest = max((report.committed for report in reports), default=0)

    members: list[MemberHealth] = []
    for name, view in _local_views(node).items():
        report = by_name.get(name)
        if report is None:
            members.append(MemberHealth(name, view.role, view.votes))
        else:
            # Raft's pre-vote phase is shown as part of the election.
            role = "candidate" if report.role == "pre" else report.role
            lag = max(0, newest - report.on_disk)
            members.append(
                MemberHealth(name, role, view.votes, report.round, lag, report.unready_reason)
            )
    return members


def _local_views(node: Node) -> dict[str, _LocalView]:
    views = dict.fromkeys(node.engine.status.members, _LocalView("member", votes=True))
    for member in node.peers.members():
        # A negative value means that there is no working connection to the node.
        is_heard = 0 <= member.last_contact_ms < _SILENT_MS
        views[member.name] = _LocalView(member.role if is_heard else "away", member.votes)
    return views
