"""The routes for gateways, through an agent."""

import pytest

from tests.compat.agent.running import running
from tests.support.nodes import LocalServer
from tests.support.sites import SiteNetwork
from tests.support.tcp import Relay
from tests.unit.server.api.tokens import ADMIN_TOKEN, ORDERS_TOKEN, enforce
from waypost._base.protocol.native.admin_wire import AccessRequest

pytestmark = pytest.mark.slow


@pytest.mark.usefixtures("no_hold")
async def test_traefik_configuration_is_cached_until_its_token_is_revoked(
    server: LocalServer, relay: Relay
) -> None:
    await server.register("orders", "a", host="127.1.0.1")
    await enforce(server)
    async with running(f"{ADMIN_TOKEN}@{relay.address}") as agent:
        url = f"http://{agent.agent.addresses['http']}/api/v1/traefik?service=orders"
        await agent.get(url, 401)
        fresh = await agent.get(url, token=ADMIN_TOKEN)
        assert "127.1.0.1" in fresh.text
        await agent.get(url, token=ORDERS_TOKEN)
        await server.features.identities.handle(AccessRequest("revoke", "orders"))
        await agent.get(url, 401, ORDERS_TOKEN)

        relay.cut()
        await agent.wait_for_sync(is_in_sync=False)
        assert (await agent.get(url, token=ADMIN_TOKEN)).text == fresh.text
        await agent.get(url, 500, ORDERS_TOKEN)


async def test_report_is_forwarded_with_its_token(server: LocalServer) -> None:
    await server.register("orders", "a", host="127.1.0.1", version="1")
    await enforce(server)
    seen: list[tuple[str, str, int]] = []
    server.features.traffic.on_counts.append(
        lambda identity, _service, rows, *_rest: seen.extend(
            (identity, row.version, row.counts.errors) for row in rows
        )
    )
    body = {"attempts": [{"service": "orders", "address": "127.1.0.1:8000", "status": 500}]}
    async with running(f"{ADMIN_TOKEN}@{server.native_address}") as agent:
        url = f"http://{agent.agent.addresses['http']}/api/v1/reports"
        assert (await agent.client.post(url, json=body)).status_code == 401
        headers = {"authorization": f"Bearer {ORDERS_TOKEN}"}
        response = await agent.client.post(url, json=body, headers=headers)

    assert response.json() == {"interval_ms": 5_000, "unknown": {}}
    assert seen == [("orders", "1", 1)]


async def test_node_without_a_copy_of_a_site_does_not_empty_a_service(network: SiteNetwork) -> None:
    b = await network.site("b")
    await b.register("far", "far", host="127.1.0.2")
    a = await network.site("a", b=b.native_address)
    await a.registry.unfiltered.at_site("b").barrier()
    restarted = await network.site("a", b=(await network.relay()).address)
    await restarted.register("near", "near", host="127.1.0.1")

    path = "/api/v1/traefik?service=far&service=near"
    assert "127.1.0.2" in (await a.request(path)).text
    await restarted.request(path, 503)
