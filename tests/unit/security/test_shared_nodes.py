"""A registration cannot take the names of other services, or block later registrations."""

import pytest

from tests.support.nodes import LocalServer
from tests.support.secured import allow, bearer, connected
from waypost._base.protocol.native.commands import Register
from waypost.model import Instance

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("address", ["orders.service.team-a.ns", "order\u017f.service.team-a.ns"])
async def test_dns_order_alias_needs_a_grant_for_the_namespace(
    server: LocalServer, address: str
) -> None:
    headers = bearer(await allow(server, "prefixed", register=("order*",)))
    body = {"host": "127.6.6.6", "port": 1, "meta": {"eureka.vipAddress": address}}

    path = "/api/v1/services/order-x/instances/x"
    await server.request(path, 403, method="PUT", json=body, headers=headers)


async def test_highest_requested_incarnation_is_replaced(server: LocalServer) -> None:
    async with connected(server, await allow(server, "billing")) as peer:
        await peer.write(Register(Instance("billing", "b", "127.6.6.6", 1, incarnation=2**53 - 1)))

    (record,) = server.node.catalog.records("billing")
    assert record.instance.incarnation < 100
