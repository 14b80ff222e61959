"""The token of ``pay`` cannot read or change ``orders`` through the Consul API."""

from collections.abc import Sequence

import pytest

from tests.support.nodes import LocalServer
from tests.unit.server.api.grant_attempts import GRANTS, Attempt, Target, assert_no_violations
from tests.unit.server.api.tokens import enforce
from waypost._compat.consul import unsupported
from waypost._compat.consul.routes import ROUTES
from waypost.model import Instance

pytestmark = pytest.mark.slow

TAKEOVER = {"Name": "orders", "ID": "o-1", "Address": "127.6.6.6", "Port": 1}
MACHINE = {"Node": "machine", "Address": "127.6.6.6"}
KEYS = [
    {"Verb": "set", "Key": "orders/a", "Value": ""},
    {"Verb": "delete-tree", "Key": ""},
    {"Verb": "get", "Key": "orders/a"},
    {"Verb": "get-tree", "Key": "orders/"},
]
PARTS = [
    *({"KV": each} for each in KEYS),
    {"Node": {"Verb": "set", "Node": MACHINE}},
    {"Service": {"Verb": "set", "Node": "machine", "Service": TAKEOVER}},
    {"Service": {"Verb": "delete", "Node": "machine", "Service": {"ID": "o-1"}}},
    {"Check": {"Verb": "delete", "Check": {"Node": "machine", "CheckID": "web"}}},
    {"Check": {"Verb": "get", "Check": {"Node": "machine", "CheckID": "web", "ServiceID": "o-1"}}},
]
CONSUL: dict[str, Sequence[Attempt]] = {
    "GET agent/services": [Attempt("list", "agent/services")],
    "GET agent/service/{rest}": [Attempt("list", "agent/service/o-1")],
    "GET agent/checks": [Attempt("list", "agent/checks")],
    "GET agent/health/service/id/{rest}": [Attempt("list", "agent/health/service/id/o-1")],
    "GET agent/health/service/name/{rest}": [Attempt("list", "agent/health/service/name/orders")],
    "PUT agent/service/register": [
        Attempt("change", "agent/service/register", TAKEOVER),
        Attempt("change", "agent/service/register?replace-existing-checks", TAKEOVER),
    ],
    "PUT agent/service/deregister/{rest}": [Attempt("change", "agent/service/deregister/o-1")],
    "PUT agent/service/maintenance/{rest}": [
        Attempt("change", "agent/service/maintenance/o-1?enable=true")
    ],
    "PUT agent/maintenance": [Attempt("change", "agent/maintenance?enable=true")],
    # These need an agent. See its test_machine_id.py.
    **{operation: [] for operation in ("PUT agent/leave", "PUT agent/force-leave/{rest}")},
    "PUT agent/check/register": [
        Attempt("change", "agent/check/register", {"Name": "x", "TTL": "1s", "ServiceID": "o-1"}),
        Attempt("change", "agent/check/register", {"Name": "x", "TTL": "1s"}),
        Attempt("change", "agent/check/register", {"Name": "web", "TTL": "1s"}),
    ],
    "PUT agent/check/deregister/{rest}": [Attempt("change", "agent/check/deregister/web")],
    **{
        f"PUT agent/check/{operation}/{{rest}}": [
            Attempt("change", f"agent/check/{operation}/beat")
        ]
        for operation in ("pass", "warn", "fail")
    },
    "PUT agent/check/update/{rest}": [
        Attempt("change", "agent/check/update/beat", {"Status": "critical"})
    ],
    "GET catalog/services": [
        Attempt("list", "catalog/services"),
        Attempt("list", "catalog/services?filter=ServicePort+!=+1"),
    ],
    "GET catalog/service/{rest}": [
        Attempt("see", "catalog/service/orders"),
    ],
    "GET catalog/nodes": [Attempt("list", "catalog/nodes")],
    "GET catalog/node/{rest}": [Attempt("list", "catalog/node/machine")],
    "GET catalog/node-services/{rest}": [Attempt("list", "catalog/node-services/machine")],
    "PUT catalog/register": [
        Attempt("change", "catalog/register", {**MACHINE, "Service": TAKEOVER}),
        Attempt("change", "catalog/register", MACHINE),
        Attempt("change", "catalog/register", {**MACHINE, "Check": {"Name": "x"}}),
    ],
    "PUT catalog/deregister": [
        Attempt("change", "catalog/deregister", {"Node": "machine", **more})
        for more in ({}, {"ServiceID": "o-1"}, {"CheckID": "web"})
    ],
    "GET health/service/{rest}": [
        Attempt("see", "health/service/orders"),
        Attempt("see", "health/service/orders?passing=true"),
        Attempt("see", "health/service/orders?tag=x"),
    ],
    "GET health/node/{rest}": [Attempt("list", "health/node/machine")],
    "GET health/checks/{rest}": [Attempt("see", "health/checks/orders")],
    "GET health/state/{rest}": [
        Attempt("list", "health/state/any"),
        Attempt("list", "health/state/critical"),
    ],
    "GET kv/{rest}": [
        Attempt("change", "kv/orders/a"),
        Attempt("change", "kv/orders/a?raw"),
        Attempt("list", "kv/?recurse"),
        Attempt("list", "kv/?keys"),
    ],
    "PUT kv/{rest}": [
        Attempt("change", "kv/orders/a", "x"),
        Attempt("change", "kv/orders/a?release={lock}", "x"),
        Attempt("change", "kv/pay/a?acquire={lock}", "x"),
    ],
    "DELETE kv/{rest}": [Attempt("change", "kv/orders/a"), Attempt("change", "kv/?recurse")],
    "PUT session/destroy/{rest}": [Attempt("change", "session/destroy/{lock}")],
    "PUT session/renew/{rest}": [Attempt("change", "session/renew/{lock}")],
    "GET session/info/{rest}": [Attempt("list", "session/info/{lock}")],
    "GET session/node/{rest}": [Attempt("list", "session/node/machine")],
    "GET session/list": [Attempt("list", "session/list")],
    "PUT txn": [Attempt("change", "txn", [each]) for each in PARTS],
    "PUT event/fire/{rest}": [Attempt("change", "event/fire/orders", "x")],
    "GET event/list": [Attempt("list", "event/list")],
    # These need no grant. See test_logins.py.
    **{operation: [] for operation in ("POST acl/login", "POST acl/logout", "GET acl/token/self")},
    # These describe the registry itself. Any grant for keys allows opening a lock session.
    **{
        f"GET {path}": [Attempt("open", path)]
        for path in ("agent/self", "agent/members", "agent/version", "status/leader")
    },
    "GET status/peers": [Attempt("open", "status/peers")],
    "GET catalog/datacenters": [Attempt("open", "catalog/datacenters")],
    "PUT session/create": [Attempt("open", "session/create", {"Node": ""})],
}


async def test_registered_service_named_consul_needs_a_grant(server: LocalServer) -> None:
    target = Target(server)
    await enforce(server, GRANTS)
    await server.registry.register(Instance("consul", "hidden-1", "127.1.0.1", 80), ttl_ms=0)

    async def get(name: str, path: str) -> tuple[int, str]:
        return await target.request(name, "GET", path, Attempt("see", path))

    assert "hidden-1" in (await get("pay", "/api/v1/services/consul"))[1]
    assert (await get("bob", "/api/v1/services/consul"))[0] == 403
    # The Consul API still lists the registry's own nodes under this name.
    for path, expected in {
        "health/service/consul": server.node.name,
        "health/service/consul?passing": server.node.name,
        "catalog/service/consul": server.node.name,
        "catalog/services": "consul",
        "catalog/services?filter=ServicePort+!=+1": "consul",
        "health/checks/consul": "[]",
    }.items():
        status, text = await get("bob", f"/v1/{path}")
        assert (status, expected in text, "hidden-1" in text) == (200, True, False), path


def test_every_operation_has_an_attempt() -> None:
    routes = [each for each in ROUTES if each.handler.__module__ != unsupported.__name__]

    assert sorted(f"{each.method} {each.path}" for each in routes) == sorted(CONSUL)


async def test_token_cannot_change_or_read_another_service(server: LocalServer) -> None:
    await assert_no_violations(server, CONSUL, "/v1/")
