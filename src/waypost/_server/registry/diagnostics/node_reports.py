"""Collect diagnostic reports from all nodes.

Collecting reports does not require a leader, so it also works during an outage.
"""

import asyncio
from contextlib import suppress
from time import monotonic
from typing import Final, Literal

import msgspec

from waypost._server.registry.diagnostics.consensus_trace import ConsensusEvent
from waypost._server.registry.diagnostics.consumers import Dependency, SampledCall
from waypost._server.registry.node import Node
from waypost.errors import WaypostError

REPORT: Final = "report on itself"
"""The name of the peer call that returns a ``NodeReport``."""
WAIT_S: Final = 0.3
"""The timeout for a peer's report. The value is well below the console's 1 s refresh interval."""
Topic = Literal["state", "agreement", "dependencies", "calls"]


class NodeReport(msgspec.Struct, omit_defaults=True):
    name: str
    role: str
    unready_reason: str = msgspec.field(name="trouble")
    round: int
    on_disk: int
    committed: int
    clock_ms: float
    missing: list[str] = []
    """The services that have lost all instances (see ``Consumers.missing``)."""
    events: list[ConsensusEvent] = []
    dependencies: list[Dependency] = []
    calls: list[SampledCall] = []


def own_report(node: Node, topic: Topic, service: str) -> NodeReport:
    engine, status = node.engine, node.engine.member_status
    report = NodeReport(
        node.name,
        engine.status.role,
        node.unready_reason,
        status.ballot.round,
        status.durable,
        status.commit,
        monotonic() * 1000,
    )
    match topic:
        case "state":
            report.missing = missing_services(node)
        case "agreement":
            report.events = [*engine.trace.events, *engine.trace.writes]
        case "dependencies":
            report.dependencies = node.observers.consumers.dependencies()
        case "calls":
            report.calls = node.observers.consumers.samples(service)
    return report


def missing_services(node: Node) -> list[str]:
    return node.observers.consumers.missing(node.catalog, node.writes.cluster_ms(node.clock()))


async def handle_peer_call(node: Node, _: int, body: bytes) -> bytes:
    return msgspec.msgpack.encode(
        own_report(node, *msgspec.msgpack.decode(body, type=tuple[Topic, str]))
    )


async def gather_reports(node: Node, topic: Topic, service: str = "") -> list[NodeReport]:
    """Return the reports of all nodes that respond in time.

    Event timestamps are converted to Unix time on this node's clock.
    """
    peers, to_unix_ms = node.peers, node.wall_ms() - monotonic() * 1000

    async def fetch_report(name: str) -> NodeReport | None:
        requested_s = monotonic()
        with suppress(TimeoutError, WaypostError):
            if peers is None or name == node.name:
                report = own_report(node, topic, service)
            else:
                async with asyncio.timeout(WAIT_S):
                    body = await peers.call(name, REPORT, msgspec.msgpack.encode((topic, service)))
                report = msgspec.msgpack.decode(body, type=NodeReport)
            # As in NTP, assume that the peer read its clock halfway through the round trip.
            shift_ms = to_unix_ms + (requested_s + monotonic()) * 500 - report.clock_ms
            report.events = [
                msgspec.structs.replace(
                    each, time_ms=each.time_ms + shift_ms, id=f"{name} {each.time_ms}"
                )
                for each in report.events
            ]
            return report
        return None

    names = [node.name] if peers is None else [each.name for each in peers.members()]
    return list(filter(None, await asyncio.gather(*map(fetch_report, names))))
