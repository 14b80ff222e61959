"""A consumer uses its disk cache if the nodes are silent, and only then."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from time import time_ns

import httpx
import pytest
from msgspec.structs import replace

from tests.support.ports import free_port
from tests.support.scripted_node import Peer, ScriptedNode, connect_here, scripted
from tests.support.tcp import tcp_server
from tests.unit.client.records import record
from waypost import Balancer
from waypost._base.protocol.native import wire
from waypost._client.connect import connect
from waypost._client.consumer.service_cache import ServiceCache
from waypost._client.registry import Registry, core_of
from waypost.integrations.httpx import AsyncTransport
from waypost.model import Record

BOTH_LOOKUPS = pytest.mark.parametrize("watches", [False, True])


async def fill_cache(
    directory: Path, nodes: list[ScriptedNode], records: list[Record], service: str = "orders"
) -> str:
    """Write a cache file for the nodes' registry, and return the registry's address."""
    address = ",".join(sorted(str(node.address) for node in nodes))
    cache = ServiceCache(directory, address)
    cache.remember(cache.new_entry(service, "c1", 1_000, records, 1))
    await cache.close()
    return address


def serve(node: ScriptedNode, port: int, *, after_s: float = 0.0) -> None:
    """Let a node serve one instance, after a handshake that takes ``after_s``."""
    records = [record("new", host="127.0.0.1", port=port)]

    def welcome(peer: Peer, frame_id: int, body: bytes) -> None:
        asyncio.get_running_loop().call_later(after_s, ScriptedNode.welcome, peer, frame_id, body)

    node.revision = 2
    node.responders = {
        wire.HELLO: welcome,
        wire.WATCH: lambda peer, at, _: peer.send(wire.SNAPSHOT, at, wire.Snapshot(2, records)),
        wire.RESOLVE: lambda peer, at, _: peer.send(
            wire.RESOLVED, at, wire.Resolved(2, 0, "follower", True, records)
        ),
    }


async def source_of_lookup(registry: Registry, *, watches: bool) -> str | None:
    if not watches:
        return (await registry.resolve("orders")).source
    watch = registry.watch("orders")
    await watch.ready()
    return watch.source


@asynccontextmanager
async def provider() -> AsyncIterator[int]:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")

    async with tcp_server(respond) as port:
        yield port


@pytest.mark.virtual_time
@BOTH_LOOKUPS
async def test_cache_is_used_after_2_s_if_all_nodes_are_silent(
    tmp_path: Path, watches: bool
) -> None:
    async with scripted() as first, scripted() as second:
        first.is_silent = second.is_silent = True
        address = await fill_cache(tmp_path, [first, second], [record("old")])
        async with connect_here(address, cache_dir=tmp_path) as registry:
            began_s = time.monotonic()

            assert await source_of_lookup(registry, watches=watches) == "disk"
            assert 2 <= time.monotonic() - began_s < 2.5


@pytest.mark.virtual_time
@BOTH_LOOKUPS
@pytest.mark.parametrize("sends_last_frame", [False, True])
async def test_cache_is_used_after_2_s_if_the_connected_node_is_silent(
    tmp_path: Path, watches: bool, sends_last_frame: bool
) -> None:
    async with scripted() as node:
        address = await fill_cache(tmp_path, [node], [record("old")])
        async with connect_here(address, cache_dir=tmp_path) as registry:
            await core_of(registry).channel.connected()
            node.is_silent, began_s = True, time.monotonic()
            if sends_last_frame:
                asyncio.get_running_loop().call_later(0.1, node.peer.send, wire.PONG, 0, 0)

            assert await source_of_lookup(registry, watches=watches) == "disk"
            assert 2 <= time.monotonic() - began_s < 2.5


@pytest.mark.virtual_time
@pytest.mark.parametrize("is_fresh", [False, True])
async def test_resolve_waits_for_a_slow_node_if_it_cannot_use_the_cache(
    tmp_path: Path, is_fresh: bool
) -> None:
    async with scripted() as node:
        serve(node, port=1)
        respond = node.responders[wire.RESOLVE]
        node.responders[wire.RESOLVE] = partial(asyncio.get_running_loop().call_later, 2.5, respond)
        address = await fill_cache(tmp_path, [node], [record("old")] if is_fresh else [])
        async with connect_here(address, cache_dir=tmp_path) as registry:
            result = await registry.resolve("orders", max_stale=60 if is_fresh else None)

            assert result.source == "follower"


@pytest.mark.virtual_time
@pytest.mark.parametrize("is_connected", [False, True])
async def test_cached_suspect_is_picked_after_2_s(tmp_path: Path, is_connected: bool) -> None:
    async with scripted() as node, tcp_server(lambda *_: asyncio.sleep(0)) as port:
        cache = ServiceCache(tmp_path, str(node.address))
        suspect = replace(record("old", host="127.0.0.1", port=port), suspect=True)
        known = cache.new_entry("orders", "c1", time_ns() // 1_000_000, [suspect], 1)
        cache.remember(known)
        await cache.close()
        node.is_silent = not is_connected
        async with connect_here(str(node.address), cache_dir=tmp_path) as registry:
            if is_connected:
                await core_of(registry).channel.connected()
            node.is_silent, began_s = True, time.monotonic()

            async with registry.service("orders").call() as instance:
                assert instance.id == "old"
            assert 2 <= time.monotonic() - began_s < 2.5


@pytest.mark.virtual_time
@BOTH_LOOKUPS
async def test_one_silent_node_does_not_cause_use_of_the_cache(
    tmp_path: Path, watches: bool
) -> None:
    async with scripted() as first, scripted() as second:
        for node in (first, second):
            serve(node, port=1)
            # Only the node that the client tries second responds.
            node.responders[wire.HELLO] = lambda peer, at, body: (
                ScriptedNode.welcome(peer, at, body) if first.peers and second.peers else None
            )
        address = await fill_cache(tmp_path, [first, second], [record("old")])
        async with connect_here(address, cache_dir=tmp_path) as registry:
            assert await source_of_lookup(registry, watches=watches) == "follower"


@pytest.mark.virtual_time
@BOTH_LOOKUPS
async def test_empty_cache_entry_does_not_replace_a_slow_node(
    tmp_path: Path, watches: bool
) -> None:
    async with scripted() as node:
        serve(node, port=1, after_s=2.5)
        address = await fill_cache(tmp_path, [node], [])
        async with connect_here(address, cache_dir=tmp_path) as registry:
            core_of(registry).channel._connect_timeout_s = 3
            assert await source_of_lookup(registry, watches=watches) == "follower"


@pytest.mark.slow
async def test_call_waits_for_a_slow_node_if_the_cached_instances_are_gone(tmp_path: Path) -> None:
    async with scripted() as node, provider() as port:
        serve(node, port, after_s=2.5)
        gone = record("old", host="127.0.0.1", port=free_port())
        address = await fill_cache(tmp_path, [node], [gone])
        async with (
            connect(address, cache_dir=tmp_path, connect_timeout=30, timeout=30) as registry,
            httpx.AsyncClient(transport=AsyncTransport(Balancer(registry)), timeout=30) as client,
        ):
            assert (await client.post("http://orders/")).is_success


@pytest.mark.slow
async def test_cached_service_of_another_site_is_called_without_the_registry(
    tmp_path: Path,
) -> None:
    async with scripted() as node, provider() as port:
        node.is_silent = True
        cached = [record("far", host="127.0.0.1", port=port)]
        address = await fill_cache(tmp_path, [node], cached, "orders.invalid")
        async with (
            connect(address, cache_dir=tmp_path) as registry,
            httpx.AsyncClient(transport=AsyncTransport(Balancer(registry)), timeout=30) as client,
        ):
            assert (await client.get("http://orders.invalid/")).is_success
