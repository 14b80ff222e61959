"""A sync copies the order of preference of a split, but not its weights."""

import asyncio

import pytest

from tests.support.nodes import running_server
from tests.support.routing import canary_rule, rejecting_rule, write_rule
from tests.support.waiting import wait_until
from tests.unit.server.api.split_versions import IDS, deploy
from waypost._compat.eureka.bodies import SPARE_KEY
from waypost._compat.sync.backends import eureka
from waypost._compat.sync.backends.consul import _decode_rows, decode_row, entry_of
from waypost._compat.sync.backends.waypost import WaypostBackend
from waypost._compat.sync.entries import MARK, copy_of
from waypost._compat.sync.location import parse_location

pytestmark = pytest.mark.slow


@pytest.mark.needs("consul")
async def test_consul_backend_ignores_split_weights() -> None:
    async with running_server() as server:
        await server.register("web", "a", version="1", weight=7)
        await server.register("web", "b", version="2", weight=3)
        await server.features.routing.set_split("web", {"1": 90, "2": 10})
        body = (await server.request("/v1/health/service/web")).content

    instances = [entry_of(decode_row(row)).instance for row in _decode_rows(body)]

    assert [(each.weight, each.meta) for each in instances] == [(7, {}), (3, {})]


@pytest.mark.needs("eureka")
async def test_eureka_spare_is_healthy_but_its_copy_is_not() -> None:
    """A sync would otherwise copy a spare as healthy, or keep rewriting its own copy."""
    async with running_server() as server:
        await deploy(server, "stable bad")
        app = await server.request("/eureka/apps/WEB", headers={"accept": "application/json"})

    entries = [eureka._entry_of(each) for each in app.json()["application"]["instance"]]
    assert [each.health for each in entries] == ["passing", "passing"]
    assert [copy_of(each, "a", "").health for each in entries] == ["passing", "critical"]
    assert SPARE_KEY not in entries[1].instance.meta


async def test_waypost_backend_follows_the_order_of_preference() -> None:
    async with running_server() as server:
        await deploy(server, "stable? canary unlisted bad")
        backend = WaypostBackend(parse_location(f"waypost://{server.native_address}"))
        routing = server.features.routing

        async def exports(*expected: str) -> None:
            def healthy() -> set[str]:
                entries = [copy_of(e, "a", "") for e in backend.services.get("web", {}).values()]
                return {IDS[each.instance.port - 1] for each in entries if each.is_pickable}

            await wait_until(lambda: healthy() == set(expected), lambda: f"{healthy()} changes")

        task = asyncio.create_task(backend.follow())
        try:
            await exports("stable?", "canary")
            await routing.set_split("web", {"canary": 100, "bad": 0})
            await exports("canary")
            await server.registry.deregister("web", "i3")
            await exports("unlisted")
            await write_rule(server, "web", canary_rule("stable"))
            await exports("unlisted", "bad")
            await write_rule(server, "web", rejecting_rule("unlisted"))
            await exports("bad")
            await write_rule(server, "web", canary_rule("bad", state="completed"))
            await exports("unlisted", "bad")
            await routing.set_split("web", {"unlisted": 100})
            await server.register("web", "copy", port=1, version="stable", meta={MARK: "other"})
            await wait_until(lambda: "copy" in backend.services["web"], "the copy arrives")
            await exports("unlisted")
            assert backend.services["web"]["copy"].health == "passing"
        finally:
            task.cancel()
            await asyncio.wait([task])
