"""Call settings reach the views of running consumers, and survive an outage."""

from pathlib import Path

import pytest

from tests.support.nodes import LocalServer, connect_peer, running_server
from tests.support.routing import declare_calls, loaded_view
from tests.support.scripted_node import connect_here
from tests.support.waiting import wait_until
from tests.unit.server.catalog.feed import Feed
from waypost._base.protocol.calls.call_settings import NO_CALL_SETTINGS, CallSettings
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import Apply
from waypost._base.protocol.native.declarations import DeclaredService
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.features.diagnostics.history import NOW_MS
from waypost.errors import Invalid

pytestmark = pytest.mark.open_registry("These tests apply files without an identity.")

ONCE = CallSettings(max_attempts=1, wait_ms=0)


def settings_in(frames: list[tuple[int, int, bytes]]) -> list[CallSettings]:
    return [wire.decode_calls(body) for kind, _, body in frames if kind == wire.CALLS]


async def test_view_loads_with_the_settings_and_follows_a_prune(server: LocalServer) -> None:
    await declare_calls(server, ONCE)
    async with connect_here(server.native_address) as client:
        view, refreshed = await loaded_view(client, "orders"), list[CallSettings]()
        assert view.calls == ONCE
        view.subscribers.refreshes.append(lambda: refreshed.append(view.calls))

        await server.registry.write([Apply("git", prunes=True)])

        await wait_until(lambda: NO_CALL_SETTINGS in refreshed)


async def test_watch_gets_each_change_once(server: LocalServer) -> None:
    peer = await connect_peer(server)
    peer.request(wire.WATCH, wire.Watch("orders", rule=True))
    assert settings_in(await peer.fence()) == []

    await declare_calls(server, ONCE)
    await server.register("orders", "o1")
    assert settings_in(await peer.fence()) == [ONCE]
    await declare_calls(server, None)
    assert settings_in(await peer.fence()) == [NO_CALL_SETTINGS]
    peer.close()


async def test_resumed_watch_learns_of_a_removal(server: LocalServer) -> None:
    await declare_calls(server, ONCE)
    since = server.node.revision
    await declare_calls(server, None)

    peer = await connect_peer(server)
    peer.request(wire.WATCH, wire.Watch("orders", since, rule=True))

    assert settings_in(await peer.fence()) == [NO_CALL_SETTINGS]
    peer.close()


async def test_snapshot_has_the_settings_and_their_history(server: LocalServer) -> None:
    await declare_calls(server, ONCE)

    restored = load(dump(server.node.catalog))

    assert restored.call_settings("orders") == ONCE
    assert [each.calls for each in restored.rule_history.changes] == [ONCE]


async def test_watch_gets_the_settings_of_an_installed_snapshot(server: LocalServer) -> None:
    peer = await connect_peer(server)
    peer.request(wire.WATCH, wire.Watch("orders", rule=True))
    await peer.fence()
    leader = Feed(load(dump(server.node.catalog)))
    leader.one(Apply("git", {"orders": DeclaredService(calls=ONCE)}))

    server.node.restored(load(dump(leader.catalog)))

    assert settings_in(await peer.fence()) == [ONCE]
    peer.close()


async def test_cached_settings_survive_a_resolve_and_an_outage(tmp_path: Path) -> None:
    async with running_server() as server:
        address = server.native_address
        await server.register("orders", "o1")
        async with connect_here(address, cache_dir=tmp_path) as client:
            view = await loaded_view(client, "orders")
            await declare_calls(server, ONCE)
            await wait_until(lambda: view.calls == ONCE)
        await server.register("orders", "o2")
        async with connect_here(address, cache_dir=tmp_path) as client:
            await client.resolve("orders")

    async with connect_here(address, cache_dir=tmp_path) as client:
        view = await loaded_view(client, "orders")
        assert (view.view.source, len(view.view.records), view.calls) == ("disk", 2, ONCE)


async def test_node_refuses_a_bad_value(server: LocalServer) -> None:
    await declare_calls(server, ONCE)

    with pytest.raises(Invalid, match=r"services\.orders.*server name"):
        await declare_calls(server, CallSettings(server_name="a\r\nb"))

    assert server.node.catalog.call_settings("orders") == ONCE


async def test_change_of_settings_hides_no_earlier_split(server: LocalServer) -> None:
    await server.features.routing.set_split("orders", {"1": 100})
    await declare_calls(server, ONCE)

    past = await server.features.diagnostics.service_at("orders", NOW_MS)

    assert past.rule is not None
