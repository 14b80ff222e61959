"""A client never replaces its view or its caches with an older or undated state."""

import os
import time
from pathlib import Path

import pytest

from tests.support.scripted_node import Peer, ScriptedNode, reports_status, scripted
from tests.support.waiting import wait_until
from tests.unit.client.records import record
from waypost._base.protocol.native import wire
from waypost._client.connect import connect
from waypost._client.consumer.service_cache import ServiceCache

UNDATED = 2**53 - 1


def serve(node: ScriptedNode, cluster: str, revision: int, port: int, age_ms: int = 0) -> None:
    """Let the node serve one instance, whose port identifies the state."""
    node.cluster, node.revision, node.stale_ms = cluster, revision, age_ms
    records = [record("o1", port=port)]

    def respond(request: int, response: int, value: object) -> None:
        def send(peer: Peer, frame_id: int, body: bytes) -> None:
            peer.send(response, frame_id, value)

        node.responders[request] = send

    respond(wire.WATCH, wire.SNAPSHOT, wire.Snapshot(revision, records))
    respond(wire.RESOLVE, wire.RESOLVED, wire.Resolved(revision, age_ms, "follower", True, records))
    node.responders[wire.STATUS] = reports_status


async def look_up(node: ScriptedNode, directory: Path, *, watches: bool) -> int:
    """Return the port that a new consumer process finds."""
    async with connect(str(node.address), cache_dir=directory) as registry:
        if watches:
            return (await anext(registry.watch("orders"))).record.instance.port
        return (await registry.resolve("orders")).instances[0].port


def cached_port(directory: Path, registry: str) -> int | None:
    recalled = ServiceCache(directory, registry).recall("orders")
    return None if recalled is None else recalled[0].records[0].instance.port


@pytest.mark.parametrize("watches", [False, True])
@pytest.mark.parametrize(
    ("cluster", "revision", "age_ms", "port"),
    [
        ("c1", 9, UNDATED, 1),
        ("c1", 9, 60_000, 1),
        ("c2", 99, UNDATED, 1),
        ("c1", 11, UNDATED, 2),
        ("c2", 1, 0, 2),
    ],
)
async def test_consumer_keeps_the_newer_of_cache_and_node(
    tmp_path: Path, watches: bool, cluster: str, revision: int, age_ms: int, port: int
) -> None:
    async with scripted() as node:
        serve(node, "c1", 10, port=1)
        await look_up(node, tmp_path, watches=watches)
        serve(node, cluster, revision, port=2, age_ms=age_ms)

        assert await look_up(node, tmp_path, watches=watches) == port
        assert cached_port(tmp_path, str(node.address)) == port


@pytest.mark.parametrize(("cluster", "revision"), [("c1", 11), ("c1", 5), ("c2", 5)])
async def test_view_waits_until_a_stale_node_is_current(cluster: str, revision: int) -> None:
    async with scripted() as node:
        serve(node, "c1", 10, port=1)
        async with connect(str(node.address), cache_dir=None) as registry:
            watch = registry.watch("orders")
            await anext(watch)
            serve(node, cluster, 5, port=2, age_ms=UNDATED)
            node.peer.close()
            await node.expect(wire.STATUS)
            assert (watch.source, watch.revision) == ("cache", 10)

            serve(node, cluster, revision, port=3)

            assert (await anext(watch)).record.instance.port == 3


async def test_view_from_a_node_without_a_quorum_reports_its_age() -> None:
    async with scripted() as node:
        serve(node, "c1", 10, port=1, age_ms=60_000)
        async with connect(str(node.address), cache_dir=None) as registry:
            watch = registry.watch("orders")
            await watch.ready()
            assert watch.age >= 59

            serve(node, "c1", 10, port=1)
            await wait_until(lambda: watch.age < 59, "the view is current")


async def write(directory: Path, revision: int) -> None:
    cache = ServiceCache(directory, "r")
    now_ms = time.time_ns() // 1_000_000
    cache.remember(cache.new_entry("orders", "c1", now_ms, [record("o1", port=revision)], revision))
    await cache.close()


async def test_slower_process_replaces_the_file_only_after_a_reset(tmp_path: Path) -> None:
    await write(tmp_path, 10)
    await write(tmp_path, 9)
    assert cached_port(tmp_path, "r") == 10

    (file,) = tmp_path.iterdir()
    os.utime(file, (0, time.time() - 60))
    await write(tmp_path, 9)
    assert cached_port(tmp_path, "r") == 9


@pytest.mark.slow
async def test_flipped_bit_in_a_cache_file_is_detected_and_repaired(tmp_path: Path) -> None:
    await write(tmp_path, 10)
    (file,) = tmp_path.iterdir()
    content = file.read_bytes()
    for offset in range(len(content)):
        file.write_bytes(content[:offset] + bytes([content[offset] ^ 1]) + content[offset + 1 :])
        assert cached_port(tmp_path, "r") is None

    file.unlink()
    file.mkdir()
    await write(tmp_path, 3)
    assert cached_port(tmp_path, "r") == 3
