"""A node that receives traffic reports, and the screen of ``waypost describe`` that shows them."""

import io
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, redirect_stdout
from typing import Any

import waypost
from tests.support.native_peer import Peer
from tests.support.nodes import LocalServer, running_server
from tests.support.waiting import wait_until
from waypost._base.protocol.reports.traffic import Counts, InstanceCounts, TrafficReport
from waypost._cli import describe
from waypost._server.features.traffic.reports import Traffic
from waypost._server.features.traffic.slots import SLOT_S


class TrafficHarness:
    """A node with the service "orders", and the counts that it has received."""

    def __init__(self, server: LocalServer) -> None:
        self.server, self.traffic = server, server.features.traffic
        self.address = str(server.native_address)
        self.seen: list[tuple[str, str, list[InstanceCounts]]] = []
        self.traffic.on_counts.append(lambda *each: self.seen.append(each[:3]))

    @property
    def rows(self) -> list[InstanceCounts]:
        return [row for *_, rows in self.seen for row in rows]

    async def close_slots(self) -> None:
        """Move the clock to the time at which the current slot is complete."""
        slot, elapsed_s = divmod(self.traffic._clock.now_s(), SLOT_S)
        self.traffic._clock._offset_s += SLOT_S - elapsed_s + 7.1
        await wait_until(lambda: self.traffic.store.end > slot, "the slot is closed")

    async def get(self, path: str, status: int = 200, token: str = "") -> Any:
        headers = {"authorization": f"Bearer {token}"} if token else {}
        return (await self.server.request(f"/api/v1/{path}", status, headers=headers)).json()

    async def peer(self, token: str = "") -> Peer:
        peer = await Peer.connect(self.server.host_and_port("native"))
        await peer.hello(token=token)
        return peer


@asynccontextmanager
async def traffic_harness(**options: Any) -> AsyncIterator[TrafficHarness]:
    async with running_server(**options) as server:
        await server.register("orders", "o-1", version="1", host="127.1.0.1", incarnation=7)
        yield TrafficHarness(server)


async def described(address: str, service: str) -> str:
    """Return the screen of ``waypost describe``, on one line."""
    async with waypost.connect(address, cache_dir=None) as registry:
        shown = await describe._collect(registry, service)
        with redirect_stdout(io.StringIO()) as text:
            describe._print(shown)
    return " ".join(text.getvalue().split())


def fail_on(traffic: Traffic, version: str, routes: list[str], count: int = 5) -> None:
    failures = [(route, "500", count) for route in routes]
    total = count * len(routes)
    row = InstanceCounts(f"o-{version}", version, Counts(total, total), routes=failures)
    traffic.accept(None, TrafficReport("shop", 1, {"orders": [row]}))
