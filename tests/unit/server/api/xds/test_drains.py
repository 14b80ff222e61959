"""A drain waits for xDS clients, including those that have lost their streams."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from envoy.service.discovery.v3 import discovery_pb2
from google.rpc import status_pb2
from msgspec.structs import replace

from tests.support.clusters import Cluster
from tests.support.nodes import LocalServer, running_server
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.unit.server.api.tokens import act_as, token_for
from waypost._protocol.identities import ANYONE, Grants, sha256_of
from waypost._protocol.wire import AccessRequest
from waypost._server.api.xds import server as xds_server
from waypost._server.api.xds.resources import EDS
from waypost._server.registry import xds_clients

LONG_MS = int(TIMEOUT_S * 1000)


class Client:
    """A stream that has requested the endpoints of some services."""

    def __init__(self, call: Any, names: tuple[str, ...]) -> None:
        self.call, self.names = call, names

    async def send(self, **fields: Any) -> None:
        request = discovery_pb2.DiscoveryRequest(
            type_url=EDS, resource_names=self.names, node={"id": "frontend"}, **fields
        )
        await self.call.write(request.SerializeToString())

    async def receive(self) -> str:
        return str(discovery_pb2.DiscoveryResponse.FromString(await self.call.read()).nonce)

    async def accept(self) -> None:
        await self.send(response_nonce=await self.receive())


@contextlib.asynccontextmanager
async def connect(
    server: LocalServer, *names: str, version: str = "", identity: str = ""
) -> AsyncIterator[Client]:
    metadata = [("x-consul-token", token_for(identity))] if identity else []
    async with grpc.aio.insecure_channel(server.addresses["xds"]) as channel:
        method = channel.stream_stream(f"/{xds_server.SERVICE}/StreamAggregatedResources")
        client = Client(method(metadata=metadata), names)
        await client.send(version_info=version)
        await client.accept()
        yield client


@pytest.fixture
async def server() -> AsyncIterator[LocalServer]:
    async with running_server(xds_port=0) as server:
        await server.register("web", "a")
        yield server


async def drain(
    server: LocalServer, deadline_ms: int = 50, service: str = "web"
) -> tuple[int, int]:
    drained = await server.registry.drain(service, "a", deadline_ms)
    return drained.watchers, drained.unseen


def consumers(server: LocalServer) -> list[tuple[str, str]]:
    return [(e.consumer, e.service) for e in server.node.observers.consumers.dependencies()]


async def allow(server: LocalServer, name: str, grants: Grants) -> None:
    token_hash = b"" if name == ANYONE else sha256_of(token_for(name))
    request = AccessRequest("allow", name, grants, token_hash, replaces=True)
    await server.features.identities.handle(request)


async def secure(server: LocalServer) -> None:
    await allow(server, "ann", Grants(admin=True))
    act_as(server, "ann")
    await allow(server, "shop", Grants(resolve=("web",)))
    await server.features.identities.handle(AccessRequest("enforce"))


async def test_drain_waits_for_the_ack(server: LocalServer) -> None:
    async with connect(server, "web") as client, connect(server, "other"):
        assert await drain(server) == (1, 1)

        task = asyncio.create_task(drain(server, LONG_MS))
        await client.accept()
        assert await task == (1, 0)


async def test_rejected_update_is_not_a_confirmation(server: LocalServer) -> None:
    async with connect(server, "web") as client:
        task = asyncio.create_task(drain(server, 300))
        error = status_pb2.Status(code=3, message="no")
        await client.send(response_nonce=await client.receive(), error_detail=error)
        assert await task == (1, 1)
        assert await drain(server) == (1, 1)

        await server.register("web", "b", port=2)
        await client.accept()
        assert await drain(server, LONG_MS) == (1, 0)


async def test_later_changes_do_not_delay_a_confirmation(server: LocalServer) -> None:
    async with connect(server, "web") as client:
        task = asyncio.create_task(drain(server, LONG_MS))
        for port in range(1, 100):
            nonce = await client.receive()
            await server.register("web", f"i{port}", port=port)
            await asyncio.sleep(0.02)  # Let the change reach the stream before the ACK does.
            await client.send(response_nonce=nonce)
            if task.done():
                break
        assert task.result() == (1, 0)


async def test_client_is_a_consumer_until_it_leaves(server: LocalServer) -> None:
    async with connect(server, "web"):
        assert consumers(server) == [("frontend", "web")]
    await wait_until(lambda: not consumers(server), "the stream ends")

    assert await drain(server) == (0, 0)


async def test_client_that_ends_without_an_ack_is_cut_off(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(xds_server, "_UNANSWERED_S", 0)
    async with connect(server, "web"):
        await drain(server)
    await wait_until(lambda: not consumers(server), "the stream ends")

    assert await drain(server) == (1, 1)


async def test_denied_client_is_logged_and_delays_no_drain(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    notes: list[tuple[str, ...]] = []
    monkeypatch.setattr(xds_server.ClientInfo, "note", lambda _, *note: notes.append(note))
    await server.register("pay", "a")
    await secure(server)

    async with connect(server, "web", "pay", identity="shop"):
        assert ("denied", "resolve pay") in notes
        assert consumers(server) == [("shop", "web")]
        assert await drain(server, service="pay") == (0, 0)


@pytest.mark.parametrize("others", [0, xds_clients.SERVICES_MAX])
async def test_client_that_the_node_disconnects_is_cut_off_until_it_resumes(
    server: LocalServer, others: int
) -> None:
    await server.register("pay", "a")
    await secure(server)
    await allow(server, "shop", Grants(resolve=("web*",)))
    names = ("web", *(f"web{number}" for number in range(others)))
    async with connect(server, *names, identity="shop") as client:
        await allow(server, "shop", Grants(resolve=("web*", "more")))
        await client.call.code()
    assert await drain(server) == (1, 1)
    assert await drain(server, service="pay") == (0, 0)

    async with connect(server, "web", identity="shop"):  # Another process with the same name.
        assert (await drain(server, 200))[1] == 1
    async with connect(server, "web", identity="shop", version="earlier"):
        assert (await drain(server, LONG_MS))[1] == 0


async def test_cut_off_client_is_forgotten(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(xds_clients, "REMEMBERED_MS", 100)
    monkeypatch.setattr(xds_clients, "_RENEWAL_MS", 20)
    table = server.registry.xds_clients
    table.put("stream", "", "frontend", ["web"])
    table.end("stream", is_cut_off=True)

    assert await drain(server, LONG_MS) == (0, 0)
    await wait_until(lambda: not table._clients, "the table is empty")


async def test_client_without_a_token_delays_only_the_drains_that_it_may_see(
    server: LocalServer,
) -> None:
    await server.register("pay", "a")
    await secure(server)
    await allow(server, ANYONE, Grants(resolve=("web*",)))
    table = server.registry.xds_clients
    table.put("stream", "", "", [f"web{n}" for n in range(xds_clients.SERVICES_MAX + 1)])
    table.end("stream", is_cut_off=True)

    assert (await drain(server), await drain(server, service="pay")) == ((1, 1), (0, 0))


@pytest.mark.parametrize("greedy", ["greedy", "pod-{}@greedy"], ids=["identity", "trust rule"])
async def test_tenant_with_many_streams_displaces_only_its_own(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch, greedy: str
) -> None:
    monkeypatch.setattr(xds_clients, "CLIENTS_MAX", 3)
    table = server.registry.xds_clients
    for number, identity in enumerate(["shop", *map(greedy.format, range(9))]):
        table.put(str(number), identity, "", ["web" if identity == "shop" else "own"])
        table.end(str(number), is_cut_off=True)
    await wait_until(lambda: len(table._clients) == 3, "the table shrinks")

    assert await drain(server) == (1, 1)


async def test_client_that_has_lost_two_streams_resumes_both(server: LocalServer) -> None:
    table = server.registry.xds_clients
    table.put("second", "", "frontend", ["web"], is_resumed=True)
    table._clients["second"] = replace(table._clients["second"], run="stopped")
    table.put("first", "", "frontend", ["web"])
    table.end("first", is_cut_off=True)
    assert await drain(server) == (2, 2)

    table.put("third", "", "frontend", ["web"], is_resumed=True)

    assert await drain(server, LONG_MS) == (0, 0)


@pytest.mark.parametrize("processes", [1, 2])
async def test_client_resumes_before_its_second_node_counts_as_stopped(
    server: LocalServer, processes: int
) -> None:
    table = server.registry.xds_clients
    for number in range(processes):
        table.put(f"first {number}", "", "frontend", ["web"])
        table.end(f"first {number}", is_cut_off=True)
    table.put("second", "", "frontend", ["web"], is_resumed=True)
    table._clients["second"] = replace(table._clients["second"], run="dying")
    table._heard["b"] = "dying", server.node.clock()
    table.put("third", "", "frontend", ["web"], is_resumed=True)
    table._find_predecessors()

    table._heard.clear()
    for _ in range(3):
        table._find_predecessors()

    assert await table.wait_for("web", 0) == processes - 1


@pytest.mark.parametrize("processes", [1, 2])
async def test_two_nodes_replace_the_same_stream(server: LocalServer, processes: int) -> None:
    table = server.registry.xds_clients
    for number in range(processes):
        table.put(f"first {number}", "", "frontend", ["web"])
        table.end(f"first {number}", is_cut_off=True)
    table.put("third", "", "frontend", ["web"], is_resumed=True)
    table._find_predecessors()

    # A node that has stopped since had made the same choice for the stream in between.
    table._merge([replace(table._clients["third"], id="second", run="stopped")])
    for _ in range(3):
        table._find_predecessors()

    assert await table.wait_for("web", 0) == processes - 1


async def test_client_cannot_resume_the_stream_of_another_identity(server: LocalServer) -> None:
    table = server.registry.xds_clients
    table.put("first", "shop", "frontend", ["web"])
    table.end("first", is_cut_off=True)
    table.put("forged", "other", "frontend", ["own"], is_resumed=True)
    await wait_until(lambda: not table._is_seeking, "the node has sought a predecessor")

    assert await drain(server) == (1, 1)


async def test_restarted_node_remembers_its_clients(tmp_path: Path) -> None:
    async with Cluster(tmp_path, "a") as cluster:
        cluster.server_options["a"] = {"xds_port": 0}
        await cluster.start()
        await cluster.up["a"].register("web", "a")
        async with connect(cluster.up["a"], "web"):
            await wait_until((tmp_path / "a" / xds_clients.FILE).exists, "the table is saved")
            await cluster.kill("a")
        await cluster.start()

        assert await drain(cluster.up["a"]) == (1, 1)


async def test_other_nodes_remember_the_clients_of_a_node_that_died(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        cluster.server_options = {name: {"xds_port": 0} for name in "ab"}
        await cluster.start()
        await cluster.up["a"].register("web", "a")
        async with connect(cluster.up["a"], "web"):
            tables = [cluster.up[name].registry.xds_clients for name in "bc"]
            await wait_until(lambda: all(each._clients for each in tables), "the others know it")
            await cluster.kill("a")
        (tmp_path / "a" / xds_clients.FILE).unlink(missing_ok=True)  # As on a diskless node.
        await cluster.start("a")

        async def counts_it(name: str) -> bool:
            return await drain(cluster.up[name]) == (1, 1)

        await wait_until(lambda: counts_it("c"), "a node without xDS waits for the client")
        await wait_until(lambda: counts_it("a"), "the restarted node waits for the client")

        async with connect(cluster.up["b"], "web", version="earlier"):
            assert (await drain(cluster.up["c"], LONG_MS))[1] == 0
