"""Programs read, write and follow keys on a real node, with the smallest grants."""

import asyncio
import gc
import stat
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import waypost
from tests.support.clusters import Cluster
from tests.support.native_peer import Peer
from tests.support.nodes import LocalServer, running_server
from tests.support.secured import administer, allow, connected, connection_string_for
from tests.support.waiting import wait_until
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.commands import Outcome, Refused
from waypost._base.protocol.native.keys import KEY_WRITES_MAX, KeyWrite, decode_key_changes
from waypost._client.keys import prefix_watch
from waypost._client.registry import core_of
from waypost._server.api.native import key_requests
from waypost._server.catalog.tables.keys import Pair
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.features.keys import feeds

pytestmark = pytest.mark.slow

SECRET = "hunter2"


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[LocalServer]:
    config = NodeConfig(data_dir=str(tmp_path / "data"), must_be_secured=True)
    async with running_server(config, http_port=None) as server:
        yield server


@pytest.fixture
async def token(node: LocalServer) -> str:
    return await allow(node, "shop", resolve=(), keys=("shop/",))


@pytest.fixture
async def shop(node: LocalServer, token: str, tmp_path: Path) -> AsyncIterator[waypost.Registry]:
    address = connection_string_for(node, token)
    async with waypost.connect(address, cache_dir=tmp_path / "cache") as registry:
        yield registry


def texts(keys: tuple[waypost.Key, ...]) -> dict[str, str]:
    return {key.name: key.text for key in keys}


async def change(watch: waypost.KeyWatch) -> tuple[str, str | None]:
    name, key = await anext(watch)
    return name, None if key is None else key.text


async def write(peer: Peer, frame_id: int, *writes: KeyWrite) -> list[Outcome]:
    peer.send_frame(wire.WRITE_KEYS, frame_id, writes)
    return provider_wire.decode_outcomes(await peer.receive(wire.OUTCOMES, frame_id)).outcomes


# Reads and writes


async def test_conditional_writes_need_the_current_revision(shop: waypost.Registry) -> None:
    await shop.put_key("shop/a", SECRET, revision=0)
    first = await shop.key("shop/a")
    assert first is not None
    assert SECRET not in repr(first)

    await shop.put_key("shop/a", "é", revision=first.revision)
    for revision in 0, first.revision:
        with pytest.raises(waypost.KeyChanged):
            await shop.put_key("shop/a", "lost", revision=revision)
        with pytest.raises(waypost.KeyChanged):
            await shop.delete_key("shop/a", revision=revision)
    assert texts(await shop.keys("shop/")) == {"shop/a": "é"}

    await shop.delete_key("shop/a")
    assert await shop.key("shop/a") is None


@pytest.mark.parametrize(
    ("name", "value", "revision"),
    [
        ("", SECRET, None),
        ("shop/\n", SECRET, None),
        ("shop/a", 20, None),
        ("shop/a", SECRET + "\ud800", None),
        ("shop/a", SECRET * 100_000, None),
        ("shop/a", SECRET, -1),
    ],
    ids=["empty", "newline", "number", "surrogate", "large", "revision"],
)
async def test_invalid_write_does_not_show_its_value(name: str, value: Any, revision: Any) -> None:
    async with waypost.connect("static:web=127.0.0.1:1") as registry:
        with pytest.raises(waypost.Invalid) as raised:
            await registry.put_key(name, value, revision=revision)
    assert SECRET not in repr(raised.value)


async def test_missing_grant_names_its_option(shop: waypost.Registry) -> None:
    for request, option in [
        (shop.key("bank/a"), "--keys-read bank/a'"),
        (shop.keys("bank/"), "--keys-read bank/'"),
        (shop.keys("sh"), "--keys-read 'sh*'\""),  # The token may read only a part of it.
        (shop.watch_keys("bank/").ready(), "--keys-read bank/'"),
        (shop.settings("bank/").ready(), "--keys-read bank/'"),
        (shop.put_key("bank/a", ""), "--keys bank/a'"),
        (shop.delete_key("$(reboot)*"), "--keys PREFIX'"),
        (shop.lock("bank/a").__aenter__(), "--keys bank/a'"),
    ]:
        with pytest.raises(waypost.Denied) as raised:
            await request
        assert f"waypost allow shop --add {option}" in raised.value.message


async def test_refused_write_fails_no_other(shop: waypost.Registry) -> None:
    await shop.key("shop/a")

    async def in_one_batch() -> Any:
        return await asyncio.gather(
            shop.put_key("shop/a", "1"),
            shop.deregister("bank", "b1"),
            shop.put_key("bank/a", "2"),
            shop.put_key("shop/b", "3"),
            return_exceptions=True,
        )

    results = await core_of(shop)._client_loop.run(in_one_batch())

    assert [type(result) for result in results] == [type(None), *[waypost.Denied] * 2, type(None)]
    assert texts(await shop.keys("shop/")) == {"shop/a": "1", "shop/b": "3"}


async def test_many_writes_are_split_into_frames(shop: waypost.Registry) -> None:
    names = [f"shop/{number}" for number in range(KEY_WRITES_MAX + 1)]

    async def at_once() -> None:
        await asyncio.gather(*(shop.put_key(name, "", revision=0) for name in names))

    await core_of(shop)._client_loop.run(at_once())

    assert [key.name for key in await shop.keys("shop/")] == sorted(names)


async def test_full_store_counts_the_earlier_writes_of_a_frame(node: LocalServer) -> None:
    node.node.settings = replace(node.node.settings, keys_bytes_max=100_000)
    async with connected(node, await allow(node, "admin", admin=True)) as peer:
        large = bytes(40_000)
        writes = [KeyWrite(f"/{number}", large) for number in range(3)]
        first, _, full, small = await write(peer, 5, *writes, KeyWrite("/small", b""))

    assert (first, small) == (1, 1)
    assert isinstance(full, Refused)
    assert "--keys-max" in full.message


async def test_repeated_frame_gets_the_outcomes_of_its_first_attempt(
    node: LocalServer, token: str
) -> None:
    writes = KeyWrite("/bank/a", b"1"), KeyWrite("/shop/a", b"1", revision=0)
    for _ in range(2):
        async with connected(node) as peer:
            await peer.hello(client="same", token=token)
            refused, applied = await write(peer, 5, *writes)
        assert isinstance(refused, Refused)
        assert applied == 1
    assert node.node.catalog.keys.find("/bank/a") is None


async def test_large_prefix_is_refused(
    shop: waypost.Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(key_requests, "READ_KEYS_MAX", 1)
    monkeypatch.setattr(feeds, "WATCHED_KEYS_MAX", 1)
    watch = shop.watch_keys("shop/")
    await shop.put_key("shop/a", "1")
    assert await change(watch) == ("shop/a", "1")

    await shop.put_key("shop/b", "2")
    for request in shop.keys("shop/"), anext(watch):
        with pytest.raises(waypost.Rejected, match="Use a longer prefix"):
            await request

    await shop.delete_key("shop/a")
    await wait_until(lambda: watch._queue.is_live)
    assert [await change(watch), await change(watch)] == [("shop/a", None), ("shop/b", "2")]


async def test_old_cluster_version_names_the_upgrade(
    node: LocalServer, shop: waypost.Registry
) -> None:
    node.node.catalog.version = 3
    for request in shop.key("shop/a"), shop.put_key("shop/a", ""), shop.settings("shop/").ready():
        with pytest.raises(waypost.Rejected, match="waypost cluster upgrade"):
            await request


# Watches


async def test_watch_yields_values_and_ignores_locks(
    node: LocalServer, shop: waypost.Registry
) -> None:
    await shop.put_key("shop/a", "1")
    async with shop.watch_keys("shop/") as watch:
        assert await change(watch) == ("shop/a", "1")

        async with shop.lock("shop/a"), shop.lock("shop/only"):
            assert texts(await shop.keys("shop/")) == {"shop/a": "1"}
            await shop.put_key("shop/b", "2")
            assert await change(watch) == ("shop/b", "2")
            await shop.delete_key("shop/a")
            assert await change(watch) == ("shop/a", None)

    assert [each async for each in watch] == []
    await wait_until(lambda: not node.features.keys.feeds)


async def test_node_sends_only_changes_and_queues_none_for_a_slow_reader(
    node: LocalServer, token: str, shop: waypost.Registry
) -> None:
    async def event() -> tuple[bool, list[bytes]]:
        changes = decode_key_changes(await peer.receive(wire.KEY_CHANGES, watch_id))
        return changes.is_snapshot, sorted(key.value for key in changes.keys)

    await shop.put_key("shop/a", "a")
    await shop.settings("shop/").ready()  # Each write now returns after the feed has sent it.
    async with connected(node, token) as peer:
        watch_id = peer.request(wire.WATCH_KEYS, "/shop/")
        assert await event() == (True, [b"a"])
        async with shop.lock("shop/a"):
            await shop.put_key("shop/b", "1")
        assert await event() == (False, [b"1"])

        connection = node.native.connections[-1]
        connection.pause_writing()
        await shop.put_key("shop/b", "2")
        await shop.put_key("shop/b", "3")
        connection.resume_writing()
        assert await event() == (True, [b"3", b"a"])


async def test_watch_finds_the_changes_of_a_replaced_catalog(
    node: LocalServer, shop: waypost.Registry
) -> None:
    await shop.put_key("shop/a", "1")
    watch = shop.watch_keys("shop/")
    assert await change(watch) == ("shop/a", "1")

    catalog = node.node.catalog
    catalog.keys.drop("/shop/a", catalog.revision)
    catalog.keys.put(Pair("/shop/b", b"2", 0, 0, "", catalog.revision, catalog.revision))
    node.node.observers.restored(catalog, catalog)

    assert [await change(watch), await change(watch)] == [("shop/a", None), ("shop/b", "2")]


@pytest.mark.grants("keys")
async def test_watch_continues_on_another_node(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.start()
        async with waypost.connect(cluster.address) as registry:
            settings = registry.settings("")
            watch = registry.watch_keys("")
            await settings.ready()
            for name in "abc":
                await registry.put_key(name, "1")
                assert settings[name] == "1"
                assert await change(watch) == (name, "1")

            connection = core_of(registry).channel.connection
            assert connection is not None
            await cluster.kill(cluster.name_of(connection.address))
            await registry.delete_key("b")

            assert await change(watch) == ("b", None)
            await wait_until(lambda: settings == {"a": "1", "c": "1"})


# Settings


async def test_settings_show_the_clients_own_writes(
    shop: waypost.Registry, caplog: pytest.LogCaptureFixture
) -> None:
    settings = shop.settings("shop/")
    await settings.ready()
    await shop.put_key("shop/a", SECRET)
    before = settings.items()

    await shop.put_key("shop/binary", SECRET.encode() + b"\xff")
    await shop.put_key("shop/b", "")
    assert settings == {"a": SECRET, "b": ""}
    await shop.delete_key("shop/a")

    assert (dict(settings), settings.source) == ({"b": ""}, "follower")
    assert dict(before) == {"a": SECRET}
    assert "'shop/binary'" in caplog.text
    assert SECRET not in caplog.text + repr(settings)


async def test_settings_give_no_default_before_they_are_loaded() -> None:
    async with waypost.connect("static:web=127.0.0.1:1") as registry:
        with pytest.raises(waypost.Unavailable, match=r"await settings\.ready\(\)"):
            registry.settings("shop/").get("a", "default")


async def test_settings_share_a_watch_that_ends_when_unused(
    node: LocalServer, shop: waypost.Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefix_watch, "_IDLE_S", 0)
    core = core_of(shop)
    kept = shop.settings("shop/")
    await shop.settings("shop/").ready()
    await shop.settings("shop/old/").ready()
    assert len(core.keys.watches.all) == 2

    gc.collect()
    core._client_loop.call(core.sweep)

    await wait_until(lambda: len(node.features.keys.feeds) == 1)
    await shop.put_key("shop/a", "1")
    assert kept == {"a": "1"}


async def test_cache_serves_only_its_credential_during_an_outage(
    node: LocalServer, token: str, shop: waypost.Registry, tmp_path: Path
) -> None:
    own = connection_string_for(node, token)
    other = connection_string_for(node, await allow(node, "other", keys=("shop/",)))
    await shop.put_key("shop/a", SECRET)
    running = shop.settings("shop/")
    await running.ready()
    (file,) = (tmp_path / "cache").glob("*.settings")
    assert [stat.S_IMODE(path.stat().st_mode) for path in (file, file.parent)] == [0o600, 0o700]

    await node.kill()
    await wait_until(lambda: running.source == "cache")
    assert running == {"a": SECRET}

    async with waypost.connect(own, cache_dir=file.parent) as restarted:
        settings = restarted.settings("shop/")
        await settings.ready()
        assert (dict(settings), settings.source) == ({"a": SECRET}, "disk")

    for address, namespace in (other, None), (own, "staging"):
        async with waypost.connect(address, namespace=namespace, cache_dir=file.parent) as stranger:
            with pytest.raises(waypost.Unavailable):
                await stranger.settings("shop/").ready()


async def test_revoked_token_gets_no_cached_settings(
    node: LocalServer, token: str, shop: waypost.Registry, tmp_path: Path
) -> None:
    await shop.settings("shop/").ready()
    await shop.close()
    await administer(node, "revoke", "shop")

    address = connection_string_for(node, token)
    async with waypost.connect(address, cache_dir=tmp_path / "cache") as registry:
        with pytest.raises(waypost.Unauthenticated):
            await registry.settings("shop/").ready()


async def test_settings_end_and_return_with_their_grant(
    node: LocalServer, shop: waypost.Registry, tmp_path: Path
) -> None:
    await shop.put_key("shop/a", SECRET)
    settings = shop.settings("shop/")
    await settings.ready()

    await administer(node, "allow", "shop", Grants(keys=("other/",)), replaces=True, anyway=True)
    await wait_until(lambda: not list((tmp_path / "cache").glob("*.settings")))
    with pytest.raises(waypost.Denied):
        settings.get("a")

    await administer(
        node, "allow", "shop", Grants(keys_read=("shop/",)), replaces=True, anyway=True
    )
    await wait_until(lambda: settings.source)
    assert settings == {"a": SECRET}


@pytest.mark.grants("keys")
async def test_settings_follow_a_registry_that_has_started_empty() -> None:
    async with running_server(http_port=None) as old, waypost.connect(old.native_address) as client:
        await client.put_key("a", "1")
        settings = client.settings("")
        watch = client.watch_keys("")
        await settings.ready()
        assert await change(watch) == ("a", "1")
        _, port = old.host_and_port("native")
        await old.kill()

        async with running_server(native_port=port, http_port=None):
            assert await change(watch) == ("a", None)
            await wait_until(lambda: not settings)

            await client.put_key("b", "2")
            assert (dict(settings), settings.source) == ({"b": "2"}, "follower")


FORKING_PROGRAM = """
import os, sys, waypost

registry = waypost.connect(sys.argv[1], cache_dir=None).blocking()
settings = registry.settings("shop/")
watch = registry.watch_keys("shop/")
print(settings["a"], next(watch)[0], flush=True)
if os.fork():
    sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))

print(settings["a"], next(watch)[0])
registry.put_key("shop/a", "2")
print(settings["a"], next(watch)[1].text)
"""


async def test_blocking_settings_and_watches_work_after_a_fork(
    node: LocalServer, token: str, shop: waypost.Registry
) -> None:
    await shop.put_key("shop/a", "1")
    arguments = "-c", FORKING_PROGRAM, connection_string_for(node, token)
    program = await asyncio.create_subprocess_exec(
        sys.executable, *arguments, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await program.communicate()

    assert (program.returncode, output) == (0, b"1 shop/a\n1 shop/a\n2 2\n")
