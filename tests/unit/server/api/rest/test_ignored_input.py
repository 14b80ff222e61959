"""Tests that the REST API refuses the input that it would ignore."""

from tests.support.nodes import LocalServer

INSTANCE = "/api/v1/services/orders/instances/o-1"


async def test_body_of_an_operation_without_one_is_refused(server: LocalServer) -> None:
    await server.register("orders", "o-1")

    await server.request(INSTANCE, 400, method="DELETE", json={"incarnation": 12345})
    await server.request(INSTANCE, method="DELETE", json={})


async def test_field_of_another_kind_of_check_is_refused(server: LocalServer) -> None:
    await server.register("orders", "o-1")
    check = {"kind": "ttl", "ttl": 60}

    await server.request(f"{INSTANCE}/checks/c", 400, method="PUT", json=check | {"interval": 5})
    await server.request(f"{INSTANCE}/checks/c", method="PUT", json=check)
