"""A node's traffic on a fake clock, without a node."""

import asyncio
from collections.abc import Mapping
from typing import Any, cast
from unittest.mock import Mock

from waypost._base.protocol.native.diagnostics import ServiceTraffic, TrafficSummary
from waypost._base.protocol.reports.traffic import Counts, InstanceCounts, TrafficReport, bucket_of
from waypost._server.catalog.rows import Row, pack
from waypost._server.features.traffic import views
from waypost._server.features.traffic.reports import Traffic
from waypost.model import Instance, Record

EPOCH_S = 1_800_000_000


def counts(requests: int, errors: int = 0, ms: float = 10) -> Counts:
    served = requests - errors
    return Counts(requests, errors, {bucket_of(int(ms * 1e6)): served} if served else {})


class TrafficHarness:
    """A node's traffic on a fake clock. Every service has one instance per version."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.versions = ["1", "2"]
        self.is_cut_off = False
        self.traffic = Traffic(
            lambda: cast("Any", self),
            lambda: round(self.now_s * 1e9),
            lambda: round((EPOCH_S + self.now_s) * 1000),
            lambda: self.is_cut_off,
        )
        self.traffic.attach(Mock())

    def service(self, name: str) -> dict[str, Record] | None:
        instances = (Instance(name, f"i-{v}", "127.1.0.1", 1, version=v) for v in self.versions)
        records = {each.id: Record(each, "passing", 0, "", False, "", 1) for each in instances}
        return None if name == "unknown" else records

    def routing(self, _name: str) -> None:
        return None

    def service_revision(self, name: str) -> int | None:
        return None if name == "unknown" else len(self.versions)

    def rows(self, name: str) -> list[Row]:
        return [pack(each) for each in (self.service(name) or {}).values()]

    def report(
        self,
        identity: str,
        reported: Counts | Mapping[str, Counts],
        service: str = "orders",
        s: float = 5,
    ) -> None:
        by_version = {"1": reported} if isinstance(reported, Counts) else reported
        rows = [InstanceCounts(f"i-{v}", v, each) for v, each in by_version.items()]
        self.traffic.report(identity, TrafficReport(identity, round(s * 1000), {service: rows}))

    async def wait(self, seconds: float) -> None:
        self.now_s += seconds
        self.traffic.tick()
        await asyncio.gather(*asyncio.all_tasks() & {cast("Any", self.traffic._closing)})

    async def run(
        self, rounds: int = 12, **reported: Counts | Mapping[str, Counts]
    ) -> ServiceTraffic:
        """Let each identity send the same report every five seconds."""
        for _ in range(rounds):
            await self.wait(5)
            for identity, each in reported.items():
                self.report(identity, each)
        return await self.read()

    async def read(self, service: str = "orders") -> ServiceTraffic:
        return await views.service_traffic(self.traffic, service, lambda name: name)


def current_of(traffic: ServiceTraffic) -> TrafficSummary:
    assert traffic.current is not None
    return traffic.current
