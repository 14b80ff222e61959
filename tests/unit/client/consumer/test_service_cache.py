"""Tests for the cache that serves results while the registry is unreachable."""

import logging
import os
import time
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.scripted_node import Peer, scripted
from tests.support.waiting import wait_until
from tests.unit.client.records import record
from waypost._base.os.cache_files import directory_default
from waypost._base.protocol.native import wire
from waypost._client.connect import connect
from waypost._client.consumer import service_cache
from waypost._client.consumer.cached_service import CachedService
from waypost._client.consumer.service_cache import ServiceCache
from waypost._client.registry import core_of
from waypost.errors import Unavailable


async def write_cache(directory: Path, *services: str, registry: str = "r:1") -> None:
    cache = ServiceCache(directory, registry)
    for service in services:
        known = cache.new_entry(service, "c1", 1000, [record("o1", service=service)])
        cache.remember(known)
    await cache.close()


async def test_file_of_an_unreleased_build_is_ignored(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Commit be2815c5 wrote this file."""
    file = tmp_path / "2836906494b1587e3e1e316975cd5af5.msgpack"
    file.write_bytes(
        bytes.fromhex(
            "9b01af3132372e302e302e313a3236303035a66f7264657273b035623366363830653063633734643534"
            "cf000001a2b6d4cf7e91979da66f7264657273a36f2d31a93132372e302e302e31cd2329c0a0a0908080"
            "02a0a0a770617373696e67cf000001a2b6d4ca65a0c2a00202c400c0c2c404ad04969a"
        )
    )

    assert ServiceCache(tmp_path, "127.0.0.1:26005").recall("orders") is None
    assert not caplog.records


async def test_cache_written_by_one_process_is_read_by_another(tmp_path: Path) -> None:
    await write_cache(tmp_path / "made", "orders")

    recalled = ServiceCache(tmp_path / "made", "r:1").recall("orders")

    assert recalled is not None
    known, source = recalled
    assert source == "disk"
    assert (known.cluster, known.as_of_ms) == ("c1", 1000)
    assert known.records == [record("o1")]
    assert (tmp_path / "made").stat().st_mode & 0o777 == 0o700


async def test_entries_are_keyed_by_registry_and_service(tmp_path: Path) -> None:
    await write_cache(tmp_path, "orders")

    assert ServiceCache(tmp_path, "other:1").recall("orders") is None
    assert ServiceCache(tmp_path, "r:1").recall("web") is None


async def test_cache_without_a_directory_uses_only_memory(tmp_path: Path) -> None:
    cache = ServiceCache(None, "r:1")
    cache.remember(cache.new_entry("orders", "c1", 1000, []))
    recalled = cache.recall("orders")
    assert recalled is not None
    assert recalled[1] == "cache"
    await cache.close()


@pytest.mark.parametrize("content", [b"", b"\xc1", b"\x95\x01", b"garbage" * 100])
async def test_damaged_file_is_logged_and_ignored(
    tmp_path: Path, content: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    await write_cache(tmp_path, "orders")
    (file,) = tmp_path.iterdir()
    file.write_bytes(content)

    with caplog.at_level(logging.WARNING, "waypost"):
        assert ServiceCache(tmp_path, "r:1").recall("orders") is None

    assert str(file) in caplog.text


async def test_unwritable_directory_is_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    regular_file = tmp_path / "file"
    regular_file.write_bytes(b"")

    with caplog.at_level(logging.WARNING, "waypost"):
        await write_cache(regular_file, "orders", "web")

    assert len(caplog.records) == 1
    assert str(regular_file) in caplog.text


async def test_oldest_files_are_deleted_at_the_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service_cache, "FILES_MAX", 3)
    for age, service in enumerate("abcd"):
        await write_cache(tmp_path, service)
        for file in tmp_path.iterdir():
            stat = file.stat()
            os.utime(file, (stat.st_atime, stat.st_mtime - 10 + age))
    await write_cache(tmp_path, "e")

    cache = ServiceCache(tmp_path, "r:1")

    assert len(list(tmp_path.iterdir())) == 3
    assert cache.recall("e") is not None
    assert cache.recall("a") is None


async def test_oversized_service_is_not_cached(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    await write_cache(tmp_path, "orders")
    monkeypatch.setattr(service_cache, "FILE_BYTES_MAX", 20)

    with caplog.at_level(logging.WARNING, "waypost"):
        await write_cache(tmp_path, "orders")

    assert list(tmp_path.iterdir()) == []
    assert "limit 20" in caplog.text


def test_memory_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service_cache, "REMEMBERED_MAX", 2)
    cache = ServiceCache(None, "r:1")
    for service in "abc":
        cache.remember(cache.new_entry(service, "c1", 1, []))

    assert [cache.recall(service) is None for service in "abc"] == [True, False, False]


async def test_rapid_changes_cause_one_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service_cache, "WRITE_AFTER_S", 0.05)

    entries: list[CachedService] = []
    cache = ServiceCache(tmp_path, "r:1")

    def make() -> CachedService:
        entries.append(cache.new_entry("orders", "c1", len(entries), []))
        return entries[-1]

    for _ in range(100):
        cache.write_later("orders", make)
    await wait_until(lambda: list(tmp_path.glob("*.msgpack")), "the file is written")
    assert len(entries) == 1
    await cache.close()
    assert len(entries) == 1


async def test_large_service_is_rewritten_rarely_but_when_an_outage_begins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service_cache, "WRITE_AFTER_S", 0.01)
    monkeypatch.setattr(service_cache, "RECORDS_PER_S", 0.001)
    address = await fill_cache(tmp_path, port := free_port())

    def stored(service: str = "orders") -> list[int]:
        recalled = ServiceCache(tmp_path, cache._registry).recall(service)
        return [each.instance.port for each in recalled.entry.records] if recalled else []

    async with connect(address, cache_dir=tmp_path) as registry:
        cache = core_of(registry).cache
        async with scripted(port) as node:
            watches = list[tuple[Peer, int]]()
            node.responders[wire.WATCH] = lambda peer, number, _: watches.append((peer, number))
            watch = registry.watch("orders")
            await wait_until(lambda: watches, "the watch has begun")
            peer, number = watches[0]
            peer.send(wire.SNAPSHOT, number, wire.Snapshot(5, [record("o1", port=2, revision=5)]))
            while (await anext(watch)).record.instance.port != 2:
                pass
            await wait_until(lambda: stored() == [2], "the first entry is written")

            peer.send(wire.SNAPSHOT, number, wire.Snapshot(6, [record("o1", port=3, revision=6)]))
            assert (await anext(watch)).record.instance.port == 3
            cache.remember(cache.new_entry("web", "c1", 1, [record("w1", service="web")]))
            await wait_until(lambda: stored("web"), "another service is written")
            assert stored() == [2]

        await wait_until(lambda: stored() == [3], "the change is written")


def test_default_directory_follows_xdg_cache_home(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("CACHE_DIRECTORY", raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", "/var/cache/me")
    assert directory_default() == Path("/var/cache/me/waypost")
    for no_path in ("", "relative"):
        monkeypatch.setenv("XDG_CACHE_HOME", no_path)
        assert directory_default() == Path.home() / ".cache" / "waypost"
    monkeypatch.setenv("CACHE_DIRECTORY", "/var/cache/orders:/var/cache/more")
    assert directory_default() == Path("/var/cache/orders/waypost")


@pytest.mark.parametrize("fault", ["group", "others", "link", "pipe", "owner"])
async def test_file_that_another_user_could_have_written_is_refused(
    fault: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    await write_cache(tmp_path, "orders")
    (file,) = tmp_path.iterdir()
    if fault in ("group", "others"):
        file.chmod(0o620 if fault == "group" else 0o602)
    elif fault == "link":
        file.symlink_to(file.rename(tmp_path / "other"))
    elif fault == "pipe":
        file.unlink()
        os.mkfifo(file, 0o600)
    elif os.geteuid() == 0:
        os.chown(file, 1, 1)
    else:
        monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)

    assert ServiceCache(tmp_path, "r:1").recall("orders") is None
    assert f"Ignoring the cache file {file}" in caplog.text

    monkeypatch.undo()
    await write_cache(tmp_path, "orders")
    assert ServiceCache(tmp_path, "r:1").recall("orders")


@pytest.mark.parametrize("fault", ["mode", "link", "owner"])
async def test_user_without_home_uses_only_a_private_directory(
    fault: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("XDG_CACHE_HOME", "CACHE_DIRECTORY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", os.devnull)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    directory = directory_default()
    assert directory is not None
    await write_cache(directory, "orders")
    cache = ServiceCache(directory, "r:1")
    assert cache.recall("orders")

    if fault == "mode":
        directory.chmod(0o777)
    elif fault == "link":
        directory.symlink_to(directory.rename(tmp_path / "other"))
    else:
        monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)

    assert cache.recall("orders") is None
    cache.remember(cache.new_entry("billing", "c1", 1, []))
    await cache.close()
    assert len(list(directory.iterdir())) == 1


async def test_warning_names_a_missing_temporary_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))

    await write_cache(tmp_path / "missing" / f"waypost-{os.geteuid()}", "orders")

    assert "cannot be created (No such file or directory). Set $XDG_CACHE_HOME" in caplog.text


async def fill_cache(directory: Path, port: int = 0) -> str:
    """Cache one service from a node that then stops, and return the node's address."""
    async with scripted(port or free_port()) as node:

        def snapshot(peer: Peer, watch_id: int, body: bytes) -> None:
            peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(4, [record("o1", port=9001)]))

        node.responders[wire.WATCH] = snapshot
        async with connect(str(node.address), cache_dir=directory) as registry:
            await registry.service("orders").ready()
        return str(node.address)


async def test_consumer_that_starts_during_an_outage_uses_the_disk(
    tmp_path: Path,
) -> None:
    before = time.time()
    address = await fill_cache(tmp_path)

    async with connect(address, cache_dir=tmp_path) as registry:
        orders = registry.service("orders")
        async with orders.call() as instance:
            assert instance.port == 9001
        assert orders.source == "disk"
        assert before - 1 <= orders.as_of <= time.time()
        assert 0 <= orders.age < 60
        result = await registry.resolve("orders")
        assert (result.source, [i.port for i in result.instances]) == ("disk", [9001])
        assert 0 <= result.age < 60
        watch = registry.watch("orders")
        assert (await anext(watch)).record.instance.port == 9001
        assert watch.source == "disk"


async def test_uncached_or_strict_read_fails_during_an_outage(tmp_path: Path) -> None:
    address = await fill_cache(tmp_path)

    async with connect(address, cache_dir=tmp_path) as registry:
        with pytest.raises(Unavailable):
            await registry.resolve("web")
        with pytest.raises(Unavailable):
            await registry.service("web").ready()
        with pytest.raises(Unavailable):
            await registry.resolve("orders", max_stale=3600)
        with pytest.raises(Unavailable):
            await registry.resolve("orders", consistency="linearizable")


async def test_registry_data_replaces_the_disk_cache_on_connect(tmp_path: Path) -> None:
    address = await fill_cache(tmp_path, port := free_port())

    async with connect(address, cache_dir=tmp_path) as registry:
        watch = registry.watch("orders")
        assert (await anext(watch)).record.instance.port == 9001
        async with scripted(port) as node:
            node.cluster, node.revision = "c1", 5

            def snapshot(peer: Peer, watch_id: int, body: bytes) -> None:
                assert wire.decode_watch(body).since == 0
                newer = record("o1", port=9002, revision=5)
                peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(5, [newer]))

            node.responders[wire.WATCH] = snapshot
            change = await anext(watch)
            assert (change.kind, change.record.instance.port) == ("changed", 9002)
            assert watch.source == "follower"


async def test_resolve_result_is_cached_for_an_outage(tmp_path: Path) -> None:
    async with scripted() as node:

        def resolved(peer: Peer, frame_id: int, body: bytes) -> None:
            result = wire.Resolved(4, 0, "leader", True, [record("o1", port=9001)])
            peer.send(wire.RESOLVED, frame_id, result)

        node.responders[wire.RESOLVE] = resolved
        async with connect(str(node.address), cache_dir=None) as registry:
            assert (await registry.resolve("orders")).source == "leader"
            node.responders.pop(wire.HELLO)
            node.peer.close()
            await wait_until(lambda: registry._channel.connection is None, "the connection is lost")

            result = await registry.resolve("orders")

            assert (result.source, [i.port for i in result.instances]) == ("cache", [9001])
