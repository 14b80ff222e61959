"""A consumer calls a suspect instance until a connection to it fails."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest
from msgspec.structs import replace

import waypost
from tests.support.scripted_node import Peer, ScriptedNode, connect_here, reports_status, scripted
from tests.support.waiting import wait_until
from tests.unit.client.records import record
from waypost._base.protocol.native import wire
from waypost._client.consumer import suspects
from waypost._client.consumer.view import HOLD_S
from waypost._client.registry import core_of
from waypost.integrations.httpx import AsyncTransport
from waypost.model import Record, Silence

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

HEARD = record("o-1", host="127.0.0.1", port=8080)
TESTED_S = 2 * suspects.PROBE_S


def silent(ago_s: float = 0.0) -> Record:
    silence = Silence("session", int((time.time() - ago_s) * 1000), 10_000)
    return replace(HEARD, suspect=True, silence=silence)


@asynccontextmanager
async def open_port() -> AsyncIterator[list[bytes]]:
    """Listen at the instance's address, and close each connection after recording its request."""
    requests: list[bytes] = []

    async def read(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if request := await reader.read(1_000):
            requests.append(request)
        writer.close()

    async with await asyncio.start_server(read, "127.0.0.1", 8080):
        yield requests


@dataclass
class Harness:
    node: ScriptedNode
    client: waypost.Registry
    orders: waypost.Service
    records: list[Record]

    async def publish(self, *records: Record, cluster: str = "c1") -> None:
        self.records[:] = records
        self.node.revision += 1
        body = wire.encode(wire.Snapshot(self.node.revision, self.records))
        core_of(self.client).views._entries["orders"].watch.take(cluster, wire.SNAPSHOT, body)
        await asyncio.sleep(0.1)

    async def fail(self, error: type[Exception]) -> None:
        with suppress(error):
            async with self.orders.call():
                raise error

    async def fail_during_an_outage(self) -> None:
        self.node.is_silent, self.records[:] = True, [silent()]
        self.node.revision += 1
        await wait_until(lambda: self.orders.source == "cache", "the registry is down")
        await self.fail(ConnectionRefusedError)


@pytest.fixture
async def harness(tmp_path: Path) -> AsyncIterator[Harness]:
    records = [HEARD]

    def watch(peer: Peer, frame_id: int, _: bytes) -> None:
        peer.send(wire.SNAPSHOT, frame_id, wire.Snapshot(node.revision, records))

    async with scripted() as node, connect_here(str(node.address), cache_dir=tmp_path) as client:
        node.responders[wire.WATCH] = watch
        await (orders := client.service("orders")).ready()
        yield Harness(node, client, orders, records)


@pytest.mark.parametrize("is_silent_again", [False, True])
async def test_quiet_consumer_drops_a_suspect_until_it_is_heard(
    harness: Harness, is_silent_again: bool
) -> None:
    async with open_port():
        await harness.publish(silent())
        await asyncio.sleep(60)
        assert harness.orders.instances
    await asyncio.sleep(TESTED_S)

    async with open_port():
        await asyncio.sleep(60)
        with pytest.raises(waypost.NoInstance, match=r"not reach it\. Check that its provider"):
            harness.orders.pick()

        await harness.publish(silent() if is_silent_again else HEARD)
        assert harness.orders.instances


@pytest.mark.parametrize(("heard_ago_s", "is_used"), [(10, False), (4.5, False), (2, True)])
async def test_earlier_failure_counts_unless_the_provider_was_heard_since(
    harness: Harness, heard_ago_s: float, is_used: bool
) -> None:
    async with open_port():
        await harness.fail(ConnectionRefusedError)
        await asyncio.sleep(5)
        assert harness.orders.instances

        await harness.publish(silent(heard_ago_s))

        assert bool(harness.orders.instances) == is_used


@pytest.mark.parametrize("skew_s", [-600, 600])
async def test_second_reset_in_a_row_drops_a_suspect(harness: Harness, skew_s: int) -> None:
    transport = AsyncTransport(waypost.Balancer(harness.client))
    async with open_port() as requests, httpx.AsyncClient(transport=transport) as http:
        await harness.publish(silent(skew_s))

        for _ in range(2):
            with pytest.raises(httpx.TransportError):
                await http.get("http://orders/")

        assert len(requests) == 2
        assert not harness.orders.instances


async def test_busy_suspect_is_neither_tested_nor_dropped(harness: Harness) -> None:
    connections: list[None] = []
    silence = Silence("timeout", int(time.time() * 1000), 10_000)
    async with await asyncio.start_server(
        lambda _, writer: connections.append(writer.close()), "127.0.0.1", 8080
    ):
        await harness.publish(replace(HEARD, suspect=True, silence=silence))
        await harness.fail(ConnectionRefusedError)
        await asyncio.sleep(TESTED_S)

    assert harness.orders.instances
    assert not connections


async def test_single_resets_keep_a_suspect(harness: Harness) -> None:
    async with open_port():
        await harness.publish(silent())
        for _ in range(3):
            await harness.fail(ConnectionResetError)
            await asyncio.sleep(TESTED_S)
            async with harness.orders.call():
                assert harness.orders.instances


async def test_timeouts_avoid_a_suspect_only_for_a_while(harness: Harness) -> None:
    other = replace(silent(), instance=replace(HEARD.instance, id="o-2"))
    async with open_port():
        await harness.publish(slow := silent())
        for _ in range(3):
            await harness.fail(TimeoutError)
            await asyncio.sleep(1)
        assert harness.orders.instances == (slow.instance,)

        await harness.publish(slow, other)
        assert harness.orders.instances == (other.instance,)
        await asyncio.sleep(suspects.SKIP_S + TESTED_S)
        assert len(harness.orders.instances) == 2


async def test_restore_does_not_bring_back_a_dropped_instance(harness: Harness) -> None:
    await harness.publish(silent())
    await asyncio.sleep(10)
    async with open_port():
        silence = Silence("restore", int(time.time() * 1000), 10_000)
        await harness.publish(replace(silent(), silence=silence))

        assert not harness.orders.instances


@pytest.mark.parametrize("source", ["follower", "disk"])
async def test_drop_outlasts_a_restart(harness: Harness, tmp_path: Path, source: str) -> None:
    await harness.publish(silent())
    await harness.client.close()
    harness.node.is_silent = source == "disk"

    async with open_port(), connect_here(str(harness.node.address), cache_dir=tmp_path) as client:
        await (orders := client.service("orders")).ready()

        assert (orders.source, len(orders.records), orders.instances) == (source, 1, ())


@pytest.mark.parametrize("end", ["failure", "time", "replacement", "drain"])
async def test_list_outlasts_a_blank_registry(
    harness: Harness, end: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(suspects, "LOST_S", 300)
    async with open_port():
        await harness.publish(cluster="blank")
        await asyncio.sleep(HOLD_S + 60)
        assert (harness.orders.records, harness.orders.pick().id) == ((), "o-1")

        if end == "failure":
            await harness.fail(ConnectionRefusedError)
        elif end == "time":
            await asyncio.sleep(suspects.LOST_S)
        else:
            new = replace(HEARD, health="draining") if end == "drain" else record("o-2")
            await harness.publish(new, cluster="blank")
            await harness.publish(cluster="blank")

        await wait_until(lambda: not harness.orders.instances, "the instance is forgotten")


@pytest.mark.parametrize("end", ["heard", "silent", "unused", "failure"])
@pytest.mark.parametrize("without_quorum_s", [0, 60])
async def test_failure_during_an_outage_counts_once_the_provider_could_reconnect(
    harness: Harness, without_quorum_s: int, end: str
) -> None:
    node, orders = harness.node, harness.orders
    await harness.fail_during_an_outage()

    async with open_port():
        node.is_silent, node.stale_ms = False, without_quorum_s * 1000
        await wait_until(lambda: orders.records[0].suspect, "a node has returned")
        await asyncio.sleep(without_quorum_s)
        assert orders.instances

        node.stale_ms = 0
        node.peer.close()
        await asyncio.sleep(HOLD_S)
        assert orders.instances

        if end == "failure":
            await harness.fail(ConnectionRefusedError)
        elif end == "unused":
            await harness.publish(suspect := harness.records[0], record("o-2"))
            await asyncio.sleep(suspects.RECONNECT_S)
            await harness.publish(suspect)
        else:
            await harness.publish(*([HEARD] if end == "heard" else harness.records))
            await asyncio.sleep(suspects.RECONNECT_S)
        assert bool(orders.instances) == (end == "heard")


async def test_second_outage_restarts_the_time_to_reconnect(harness: Harness) -> None:
    node, orders = harness.node, harness.orders
    node.responders[wire.STATUS] = reports_status
    await harness.fail_during_an_outage()

    async with open_port():
        node.is_silent = False
        await wait_until(lambda: orders.records[0].suspect, "the registry has returned")
        node.stale_ms = 60_000
        node.peer.close()
        await asyncio.sleep(60)
        assert orders.instances

        node.stale_ms = 0  # The quorum returns on the same connection.
        await asyncio.sleep(2 * suspects.RECONNECT_S)
        assert not orders.instances
