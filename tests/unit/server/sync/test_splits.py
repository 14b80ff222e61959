"""A sync copies the order of preference of a split, but not its weights."""

import asyncio

from tests.support.nodes import running_server
from tests.support.waiting import wait_until
from tests.unit.server.api.test_preference import IDS, deploy
from waypost._server.sync.backends.consul import _decode_row, _decode_rows, _entry_of
from waypost._server.sync.backends.waypost import WaypostBackend
from waypost._server.sync.entries import MARK
from waypost._server.sync.location import parse_location


async def test_consul_backend_ignores_split_weights() -> None:
    async with running_server() as server:
        await server.register("web", "a", version="1", weight=7)
        await server.register("web", "b", version="2", weight=3)
        await server.features.routing.set_split("web", {"1": 100})
        body = (await server.request("/v1/health/service/web")).content

    instances = [_entry_of(_decode_row(row)).instance for row in _decode_rows(body)]

    assert [(each.weight, each.meta) for each in instances] == [(7, {}), (3, {})]


async def test_waypost_backend_follows_the_order_of_preference() -> None:
    async with running_server() as server:
        await deploy(server, "stable? canary unlisted bad")
        backend = WaypostBackend(parse_location(f"waypost://{server.native_address}"))
        routing = server.features.routing

        async def exports(*expected: str) -> None:
            def healthy() -> set[str]:
                entries = backend.services.get("web", {}).values()
                return {IDS[each.instance.port - 1] for each in entries if each.is_pickable}

            await wait_until(lambda: healthy() == set(expected), lambda: f"{healthy()} changes")

        task = asyncio.create_task(backend.follow())
        try:
            await exports("stable?", "canary")
            await routing.set_split("web", {"canary": 100, "bad": 0})
            await exports("canary")
            await server.registry.deregister("web", "i3")
            await exports("unlisted")
            await routing.clear("web")
            await exports("unlisted", "bad")
            await routing.set_split("web", {"unlisted": 100})
            await server.register("web", "copy", port=1, version="stable", meta={MARK: "other"})
            await exports("unlisted", "stable")
        finally:
            task.cancel()
            await asyncio.wait([task])
