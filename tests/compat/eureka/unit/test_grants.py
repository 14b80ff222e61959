"""The token of ``pay`` cannot read or change ``orders`` through the Eureka API."""

from collections.abc import Sequence

import pytest

from tests.support.nodes import LocalServer
from tests.unit.server.api.grant_attempts import Attempt, assert_no_violations, operations_of
from waypost._compat.eureka.app import EurekaApi

pytestmark = pytest.mark.slow

INSTANCE = {
    "instanceId": "o-1",
    "app": "ORDERS",
    "hostName": "127.6.6.6",
    "ipAddr": "127.6.6.6",
    "port": {"$": 1, "@enabled": "true"},
    "dataCenterInfo": {"name": "MyOwn"},
    "status": "UP",
}
AS_PAY = {**INSTANCE, "app": "PAY", "vipAddress": "pay,orders"}
EUREKA: dict[str, Sequence[Attempt]] = {
    "GET apps": [Attempt("list", "apps")],
    "GET apps/delta": [Attempt("list", "apps/delta")],
    "GET apps/{app}": [Attempt("see", "apps/ORDERS")],
    "POST apps/{app}": [
        Attempt("change", "apps/ORDERS", {"instance": INSTANCE}),
        Attempt("change", "apps/PAY", {"instance": AS_PAY}),
    ],
    "GET apps/{app}/{instance}": [Attempt("see", "apps/ORDERS/o-1")],
    "PUT apps/{app}/{instance}": [Attempt("change", "apps/ORDERS/o-1")],
    "DELETE apps/{app}/{instance}": [Attempt("change", "apps/ORDERS/o-1")],
    "PUT apps/{app}/{instance}/status": [
        Attempt("change", "apps/ORDERS/o-1/status?value=OUT_OF_SERVICE")
    ],
    "DELETE apps/{app}/{instance}/status": [Attempt("change", "apps/ORDERS/o-1/status?value=UP")],
    "PUT apps/{app}/{instance}/metadata": [
        Attempt("change", "apps/ORDERS/o-1/metadata?a=b"),
    ],
    "GET instances/{instance}": [Attempt("list", "instances/o-1")],
    "GET vips/{address}": [Attempt("list", "vips/orders")],
    "GET svips/{address}": [Attempt("list", "svips/orders")],
}


async def test_every_operation_has_an_attempt(server: LocalServer) -> None:
    api = EurekaApi(server.features, server.registry.unfiltered)

    assert sorted(operations_of(api)) == sorted(EUREKA)


async def test_token_cannot_change_or_read_another_service(server: LocalServer) -> None:
    await assert_no_violations(server, EUREKA, "/eureka/")
