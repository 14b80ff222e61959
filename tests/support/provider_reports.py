"""Collects the provider reports that an in-process node receives."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest import mock

from tests.support.nodes import LocalServer, running_server
from tests.support.waiting import wait_until
from waypost._base.protocol.reports.traffic import Counts, InstanceCounts, TrafficReport


class ProviderReports:
    """A node that asks for frequent reports, and the rows that it has received for "orders"."""

    def __init__(self, server: LocalServer) -> None:
        self.server, self.address = server, str(server.native_address)
        self.rows: list[InstanceCounts] = []

    def total(self) -> Counts:
        total = Counts()
        for row in self.rows:
            total.add(row.counts)
        return total

    async def take(self, requests: int = 1) -> Counts:
        """Wait until this many requests were reported, and return and forget all counts."""
        await wait_until(lambda: self.total().requests >= requests, "the requests are reported")
        total = self.total()
        self.rows.clear()
        return total

    async def wait_registered(self) -> None:
        catalog = self.server.node.catalog
        await wait_until(lambda: catalog.service("orders"), "the server is registered")


@asynccontextmanager
async def provider_reports(**options: Any) -> AsyncIterator[ProviderReports]:
    async with running_server(**options) as server:
        reports, traffic = ProviderReports(server), server.features.traffic
        traffic.shortest_s, accept = 0.02, traffic.accept

        def record(principal: Any, report: TrafficReport) -> None:
            if report.source == "provider":
                reports.rows += report.services.get("orders", ())
            accept(principal, report)

        # Until its first report, a client that had no connection yet uses the default interval.
        with (
            mock.patch.object(traffic, "accept", record),
            mock.patch("waypost._client.consumer.traffic.REPORT_S", 0.02),
        ):
            yield reports
