"""A hostile request for every operation of every API, for ``test_hostile_tenant.py``.

The sender may register the services ``odd*``, run the agents ``odd*``, resolve all services and use
its own keys. Its requests reuse the node, ids and names of the service ``orders``, and push values
to their limits.
"""

import json
from typing import Any, get_args, get_type_hints
from urllib.parse import urlencode

import msgspec

from tests.support.clients.xds import reports
from tests.support.odd_instances import CHECKS, INSTANCES, NAMES
from waypost._base.protocol.access import mutual_tls
from waypost._base.protocol.access.certificates import generate_key, signing_request
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.health_checks import Check, NodeEntry
from waypost._base.protocol.native import admin_wire, agent_wire, provider_wire, wire
from waypost._base.protocol.native.applications import Confirmation
from waypost._base.protocol.native.commands import (
    Apply,
    ClientCommand,
    Deregister,
    DrainHost,
    DropCheck,
    DropNode,
    OperatorValues,
    Override,
    PutCheck,
    PutNode,
    RecordRun,
    Register,
    RegisterChecked,
    ReportCheck,
    SetHealth,
    SetRouting,
)
from waypost._base.protocol.native.declarations import DeclaredService
from waypost._base.protocol.native.keys import KEY_WRITES_MAX
from waypost._base.protocol.native.standing import StandingRequest
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._base.protocol.routing.rules import Rollout, RoutingRule
from waypost._compat.xds.resources import IN_ORDER
from waypost._server.api.dns import names as dns
from waypost._server.api.rest.routes import OPERATIONS
from waypost.model import Instance, LoadReport, Query
from waypost.model._limits import NUMBER_MAX, TAGS_MAX, VALUE_BYTES_MAX

GRANTS: dict[str, Any] = {
    "register": ("odd*",),
    "operate": ("odd*",),
    "keys": ("odd/", "nacos/public/odd/"),
    "agent": ("odd*",),
}
NODE, ID, CHECK = "m1", "web", "beat"
"""The node, the instance id and the check id that both identities use."""
HOST = "127.6.6.6"
TEXT = '"<&\\%s{0}]]>\u00df\U0001f600'
HUGE = "x" * 200_000
HIGHEST = 2**53 - 1
TAGS = [f"t{number}" for number in range(TAGS_MAX)]
SQUATTER = [
    RegisterChecked(
        Register(Instance("odd", ID, HOST, 1, node=NODE)),
        (Check(CHECK, kind="ttl", ttl_ms=3_600_000),),
    ),
    ReportCheck("odd", ID, "", CHECK, "passing"),
]
"""A registration that is repeated before each operation, so that the operation has a target."""
ATTEMPT_REPORTS = [
    {"attempts": [{"service": name, "address": address, "status": 200, "count": 10**5}] * 1_000}
    for name, address in (("odd", f"{HOST}:1"), ("orders", f"{HOST}:1"), ("odd", TEXT))
]


class Case(msgspec.Struct, frozen=True):
    """One HTTP request. ``values`` replaces the defaults in ``PATH_VALUES``."""

    query: str = ""
    body: Any = None
    values: dict[str, str] = {}


PATH_VALUES = {
    **dict.fromkeys(("service", "app"), "odd"),
    **dict.fromkeys(("id", "instance", "rest"), ID),
    "check": CHECK,
    "address": "orders",
    "file": "..%2F..%2Fkeys",
}


def _cases(*operations: str, of: list[Case]) -> dict[str, list[Case]]:
    return dict.fromkeys(operations, of)


def _bodies(*bodies: object, query: str = "", **values: str) -> list[Case]:
    return [Case(query, body, values) for body in bodies]


def _queries(*queries: str, **values: str) -> list[Case]:
    return [Case(query, None, values) for query in queries]


_PLAIN = [Case()]
_MANY_TAGS = "&".join(f"tag={tag}" for tag in TAGS[:200])
_ONE = "/api/v1/services/{service}/instances/{id}"
_INSTANCE = {"host": HOST, "port": 1, "ttl": 0, "node": NODE}
_REST = {
    f"PUT {_ONE}": _bodies(
        _INSTANCE | {"incarnation": HIGHEST, "weight": 65_535, "tags": TAGS, "why": TEXT},
        _INSTANCE | {"incarnation": 2**52, "ttl": 86_400, "node": NODE.upper()},
        _INSTANCE | {"version": TEXT, "zone": TEXT},
        _INSTANCE | {"meta": {"nacos.service": "orders"}},
        _INSTANCE | {"meta": {"nacos.alias": "orders"}},
        _INSTANCE | {"checks": [{"id": HUGE, "kind": "manual"}]},
    ),
    f"DELETE {_ONE}": _queries(f"incarnation={HIGHEST}", ""),
    f"POST {_ONE}/renew": _queries(f"incarnation={HIGHEST}", ""),
    f"POST {_ONE}/health": _bodies({"health": "critical", "why": TEXT}),
    f"POST {_ONE}/drain": _bodies({"deadline": 0}),
    f"POST {_ONE}/weight": _bodies({"weight": 5e-324}, {"weight": 1e308}),
    f"PUT {_ONE}/override": _bodies({"weight": 0}, {"meta": {"nacos.alias": "orders"}}),
    f"PUT {_ONE}/drain": _bodies({"why": TEXT, "deadline": 0}, {"why": "\0" * 480, "deadline": 0}),
    f"GET {_ONE}/drain": _PLAIN,
    f"DELETE {_ONE}/drain": _PLAIN,
    f"DELETE {_ONE}/override": _PLAIN,
    f"PUT {_ONE}/checks/{{check}}": _bodies(
        {"kind": "alias", "target": f"odd/{ID}", "interval": 1}, {"kind": "ttl", "ttl": 0.05}
    ),
    f"DELETE {_ONE}/checks/{{check}}": _PLAIN,
    f"POST {_ONE}/checks/{{check}}/report": _bodies({"status": "critical", "output": HUGE}),
    "PUT /api/v1/splits/{service}": _bodies(
        {"shares": {HUGE: 100}}, {"shares": {"1": 1e308, "2": -1e308}}, {"shares": {"": 100}}
    ),
    "GET /api/v1/splits/{service}": _PLAIN,
    "DELETE /api/v1/splits/{service}": _PLAIN,
    "GET /api/v1/splits": _PLAIN,
    "POST /api/v1/reports": _bodies(*ATTEMPT_REPORTS),
    "GET /api/v1/traefik": _queries("service=odd", "service=%22", "service=orders&" * 200),
    "POST /api/v1/batch": _bodies(
        {"items": [{"op": "register", "service": "odd", "id": ID, **_INSTANCE}] * 100},
        {"items": [{"op": "deregister", "service": "odd", "id": f"i{n}"} for n in range(100)]},
    ),
    "POST /api/v1/keys": _bodies({"key": f"odd/{TEXT}", "value": HUGE, "revision": 0}),
    "GET /api/v1/services/{service}": _queries(_MANY_TAGS, "health=any", service="orders"),
    "GET /api/v1/ready/{service}": _queries("version=%22", f"instance={ID}"),
    "GET /api/v1/watch": _queries("since=1", f"since={HIGHEST}&service=orders"),
    "PUT /api/v1/rollouts/{service}": _bodies({"version": TEXT, "steps": [5e-324]}),
    "GET /api/v1/rollouts": _PLAIN,
    "GET /api/v1/rollouts/{service}": _PLAIN,
    "POST /api/v1/rollouts/{service}": _bodies(
        {"action": "pause"}, {"action": "abort"}, {"action": "promote", "version": TEXT}
    ),
    "POST /api/v1/session": _bodies({"token": "@/etc/passwd"}, {"token": HUGE}),
    **_cases("GET /api/v1/session", "DELETE /api/v1/session", of=_PLAIN),
    "GET /api/v1/search": _queries("limit=1000", "text=odd", "text=orders", "text=%00"),
    "GET /api/v1/programs": _queries("", "name=odd", "name=orders"),
    "GET /api/v1/history": _queries("limit=1000", "service=odd"),
    **_cases(
        *(f"GET /api/v1/{path}" for path in ("past/{service}", "services", "overview", "graph")),
        *(f"GET /api/v1/{path}" for path in ("keys", "overrides", "audit", "snapshot")),
        *("GET /api/v1/applications", "GET /api/v1/cluster", "GET /api/v1/traffic"),
        of=_PLAIN,
    ),
}
# A read without query parameters has no input besides its path.
for _route in OPERATIONS:
    if _route.method == "GET" and not _route.parameters:
        _REST.setdefault(f"GET {_route.path}", _PLAIN)

_SERVICE = {"Name": "odd", "ID": ID, "Address": HOST, "Port": 1}
_TTL = {"CheckID": CHECK, "Name": TEXT, "TTL": "1h"}
_MACHINE = {"Node": NODE, "Address": HOST, "NodeMeta": {"rack": HOST}}
_KNOWN = {"Node": NODE, "SkipNodeUpdate": True}
_WAITS = f"index={NUMBER_MAX}&wait=1ms", "near=_agent", "pretty"
_FILTERS = (
    "filter=" + "not+" * 500 + "Node+==+a",
    *("filter=" + "+or+".join([f"{field}+==+a"] * 60) for field in ("Node", "Node.Node")),
)
_CONSUL = {
    "PUT /v1/agent/service/register": _bodies(
        _SERVICE | {"Name": "odd-2", "Check": _TTL, "Tags": TAGS},
        _SERVICE | {"Checks": [_TTL | {"CheckID": each} for each in ("serfHealth", CHECK)]},
        _SERVICE | {"Weights": {"Passing": 1, "Warning": 2**63}},
        _SERVICE | {"TaggedAddresses": {"lan": {"Address": TEXT, "Port": 2**63}}},
        query="replace-existing-checks",
    ),
    "PUT /v1/agent/service/deregister/{rest}": _PLAIN * 2,
    "PUT /v1/agent/service/maintenance/{rest}": _queries("enable=true", "enable=false"),
    "PUT /v1/agent/maintenance": _queries("enable=true"),
    "PUT /v1/agent/leave": _PLAIN,
    "PUT /v1/agent/force-leave/{rest}": _queries("", "prune", rest=NODE),
    "PUT /v1/agent/check/register": _bodies(
        _TTL, _TTL | {"ServiceID": ID}, _TTL | {"ServiceID": ID, "CheckID": "_node_maintenance"}
    ),
    **_cases(
        *(f"PUT /v1/agent/check/{to}/{{rest}}" for to in ("deregister", "pass", "warn", "fail")),
        of=_queries("note=%00", "", rest=CHECK),
    ),
    "PUT /v1/agent/check/update/{rest}": _bodies(
        {"Status": "critical", "Output": HUGE}, rest=CHECK
    ),
    "PUT /v1/catalog/register": _bodies(
        _MACHINE,
        _MACHINE | {"Check": _TTL},
        _MACHINE | {"Service": _SERVICE, "Check": _TTL | {"ServiceID": ID}},
        _KNOWN | {"Check": {"Name": "c", "ServiceID": ID, "Definition": {"Header": 1}}},
    ),
    "PUT /v1/catalog/deregister": _bodies(
        *({"Node": NODE} | target for target in ({"CheckID": CHECK}, {"ServiceID": ID}, {}, {}))
    ),
    "PUT /v1/kv/{rest}": [
        Case(f"flags={2**64 - 1}", "x" * VALUE_BYTES_MAX, {"rest": "odd/big"}),
        Case("acquire={lock}", "x", {"rest": "odd/lock"}),
    ],
    "GET /v1/kv/{rest}": _queries("recurse", "keys&separator=d", _WAITS[0], rest="odd/"),
    "DELETE /v1/kv/{rest}": _queries("recurse", rest="odd/") + _queries("recurse", rest="o"),
    "PUT /v1/session/create": _bodies(
        {"Name": TEXT, "TTL": "24h", "LockDelay": NUMBER_MAX, "Checks": [CHECK] * 200},
        {"ServiceChecks": [{"ID": f"orders\0{CHECK}"}]},
        {"Name": TEXT, "Behavior": "delete"},
    ),
    **_cases(
        *(f"PUT /v1/session/{to}/{{rest}}" for to in ("destroy", "renew")),
        "GET /v1/session/info/{rest}",
        of=_queries("", rest="{lock}"),
    ),
    "PUT /v1/txn": _bodies(
        [{"KV": {"Verb": "get-tree", "Key": "odd/"}}] * 64,
        [{"Service": {"Verb": "delete", "Node": NODE, "Service": {"ID": ID}}}],
    ),
    "PUT /v1/event/fire/{rest}": _PLAIN,
    "POST /v1/acl/login": _bodies({"BearerToken": "e30.e30."}, {"BearerToken": HUGE}),
    **_cases("POST /v1/acl/logout", "GET /v1/acl/token/self", of=_PLAIN),
    **_cases(
        *(f"GET /v1/{path}/{{rest}}" for path in ("catalog/service", "health/service")),
        *(f"GET /v1/{path}/{{rest}}" for path in ("health/checks", "agent/health/service/name")),
        of=_queries(*_WAITS, *_FILTERS, _MANY_TAGS, rest="odd")
        + _queries(_MANY_TAGS, rest="orders"),
    ),
    **_cases(
        *(f"GET /v1/{path}/{{rest}}" for path in ("catalog/node", "catalog/node-services")),
        *(f"GET /v1/{path}/{{rest}}" for path in ("health/node", "session/node")),
        of=_queries(*_WAITS, rest=NODE),
    ),
    **_cases(
        "GET /v1/health/state/{rest}",
        *(f"GET /v1/{path}" for path in ("catalog/services", "catalog/nodes", "session/list")),
        *(f"GET /v1/{path}" for path in ("event/list", "agent/services", "agent/checks")),
        of=_queries(*_WAITS, rest="any"),
    ),
    **_cases(
        *(f"GET /v1/agent/{path}" for path in ("service/{rest}", "health/service/id/{rest}")),
        *(f"GET /v1/agent/{path}" for path in ("self", "members", "version")),
        *(f"GET /v1/{path}" for path in ("status/leader", "status/peers", "catalog/datacenters")),
        of=_PLAIN,
    ),
}

_INFO = {"app": "ODD", "instanceId": ID, "hostName": TEXT, "ipAddr": HOST}
_INFO_OF_OWN = _INFO | {"dataCenterInfo": {"name": "MyOwn"}}
_APP = "/eureka/apps/{app}/{instance}"
_EUREKA = {
    "POST /eureka/apps/{app}": _bodies(
        {"instance": _INFO | {"dataCenterInfo": {"name": TEXT, "@class": TEXT}}},
        {"instance": _INFO_OF_OWN | {"leaseInfo": {"durationInSecs": 10**17}, "countryId": 10**17}},
        {"instance": _INFO_OF_OWN | {"lastDirtyTimestamp": 10**17, "metadata": {TEXT: TEXT}}},
        {"instance": _INFO_OF_OWN | {"vipAddress": "odd,ORDERS"}},
    ),
    f"PUT {_APP}": _queries(f"lastDirtyTimestamp={10**17}"),
    f"PUT {_APP}/metadata": _queries(urlencode({"eureka.": TEXT, "consul": "[", TEXT: "\0"})),
    **_cases(f"PUT {_APP}/status", f"DELETE {_APP}/status", of=_queries("value=UNKNOWN")),
    **_cases(
        *(f"GET {_APP}", f"DELETE {_APP}", "GET /eureka/instances/{instance}"),
        *(f"GET /eureka/{path}" for path in ("apps", "apps/delta", "apps/{app}")),
        *(f"GET /eureka/{path}/{{address}}" for path in ("vips", "svips")),
        of=_queries("regions=" + "," * 1_000),
    ),
}

_HOST = {"ip": HOST, "port": 1, "weight": 10_000, "clusterName": "c"}
_TIMEOUTS = {"preserved.heart.beat.interval": "9" * 9, "nacos.service": "orders", TEXT: TEXT}
_NACOS_HOST = urlencode(_HOST | {"serviceName": "odd", "metadata": json.dumps(_TIMEOUTS)})
_NACOS = {
    **_cases(
        *(
            f"{method} /nacos/{api}/ns/instance"
            for api in ("v1", "v2", "v3/admin")
            for method in ("POST", "PUT", "PATCH", "GET", "DELETE")
        ),
        *(f"{method} /nacos/v3/client/ns/instance" for method in ("POST", "DELETE")),
        *(
            f"{method} /nacos/{api}/ns/instance/metadata/batch"
            for api in ("v1", "v2", "v3/admin")
            for method in ("PUT", "DELETE")
        ),
        "PUT /nacos/v3/admin/ns/instance/partial",
        *(f"PUT /nacos/{api}/ns/instance/beat" for api in ("v1", "v2")),
        of=_queries(_NACOS_HOST, f"{_NACOS_HOST}&groupName=orders&ephemeral=false"),
    ),
    **_cases(
        *(f"GET /nacos/{api}/ns/instance/list" for api in ("v1", "v2", "v3/client", "v3/admin")),
        *(f"GET /nacos/{api}/ns/service/list" for api in ("v1", "v2", "v3/admin")),
        *(f"GET /nacos/v1/{path}" for path in ("ns/operator/metrics", "console/health/readiness")),
        *(
            f"GET /nacos/v1/ns/{path}"
            for path in ("service", "catalog/instances", "catalog/service", "catalog/services")
        ),
        *(f"GET /nacos/v1/console/{path}" for path in ("namespaces", "health/liveness")),
        *(f"GET /nacos/v2/{path}" for path in ("ns/service", "ns/operator/metrics")),
        *("GET /nacos/v2/console/namespace/list", "GET /nacos/actuator/health"),
        *(f"GET /nacos/v3/admin/core/state/{path}" for path in ("readiness", "liveness")),
        *(f"GET /nacos/v2/console/health/{path}" for path in ("readiness", "liveness")),
        *(f"GET /nacos/v3/admin/ns/{path}" for path in ("service", "ops/metrics")),
        *("GET /nacos/v2/ns/catalog/instances", "GET /nacos"),
        "GET /nacos/v3/admin/core/namespace/list",
        of=_queries(f"serviceName=oRdErS&pageSize={2**62}", "serviceName=orders&clusters=,,,"),
    ),
    **_cases(
        *(
            f"{method} /nacos/{path}"
            for path in ("v1/cs/configs", "v2/cs/config", "v3/admin/cs/config")
            for method in ("POST", "GET", "DELETE")
        ),
        *("GET /nacos/v3/client/cs/config", "POST /nacos/v1/cs/configs/listener"),
        "GET /nacos/v3/admin/cs/config/list",
        of=[
            Case("group=odd&dataId=a", "content=" + "%41" * 30_000),
            Case("group=odd&dataId=../../../orders/a&content=x&search=blur"),
            Case("group=odd&dataId=a", "&" * 200_000),
            Case("Listening-Configs=a%02orders%02%01"),
        ],
    ),
    **_cases(
        *(
            f"{method} /nacos/{path}/login"
            for method in ("GET", "POST")
            for path in ("v1/auth", "v1/auth/users", "v3/auth/user")
        ),
        of=_queries("username=orders&password={token}", "username={username}&password={token}"),
    ),
}

HTTP: dict[str, list[Case]] = {
    **_REST,
    **_CONSUL,
    **_EUREKA,
    **_NACOS,
    "GET /prometheus/sd": _queries("", _MANY_TAGS, "service=orders&" * 200),
}

COMMANDS: dict[type, list[ClientCommand]] = {
    Register: [
        *(Register(instance) for instance in INSTANCES),
        *(Register(Instance(name, ID, HOST, 1, node=NODE, incarnation=1)) for name in NAMES),
        *(Register(Instance("odd", f"i{n}", HOST, 1, incarnation=n)) for n in (HIGHEST, 2**52)),
    ],
    RegisterChecked: [RegisterChecked(Register(Instance("odd", "checked", HOST, 1)), CHECKS)],
    Deregister: [Deregister("odd", ID, NUMBER_MAX), Deregister("odd", ID)],
    SetHealth: [SetHealth("odd", ID, "draining", TEXT)],
    Override: [
        Override("odd", ID, OperatorValues(5e-324, enabled=False, why="\0" * 480)),
        Override("odd", ID, OperatorValues(meta={"nacos.alias": "orders"})),
        Override("odd", ID, OperatorValues(float("nan")), ("weight",) * 1_000),
    ],
    DrainHost: [
        DrainHost(HOST, service="odd", why="\0" * 480),
        DrainHost(HOST, service="odd", is_drained=False),
        DrainHost(HOST),
    ],
    RecordRun: [
        RecordRun("odd", ID, "h" * 253, "v" * 253, exit_code=NUMBER_MAX, failure="{0}" * 80),
        RecordRun("odd", ID, "\0", session="s"),
        RecordRun("orders", ID, "h", exit_code=1, failure="failed"),
    ],
    SetRouting: [
        SetRouting("odd", RoutingRule({"1": float("nan")})),
        SetRouting(
            "odd",
            RoutingRule({"1": 100}, rollout=Rollout("1", -1, RolloutPlan(steps=(), hold_ms=-1))),
        ),
        SetRouting("odd", RoutingRule({"1": 5e-324, "2": 100}, revision=NUMBER_MAX)),
        SetRouting("orders", RoutingRule({"odd": 100})),
    ],
    PutCheck: [PutCheck("odd", ID, "", Check("serfHealth", kind="manual"), "critical", TEXT)],
    DropCheck: [DropCheck("odd", ID, "", HUGE), DropCheck("odd", ID, "", CHECK)],
    ReportCheck: [ReportCheck("odd", ID, "", CHECK, "critical", "\0" * 4_096)],
    PutNode: [PutNode(NodeEntry(NODE, HOST))],
    DropNode: [DropNode(NODE)],
}

_RESULTS = [
    ReportCheck("orders", f"{ID}@{NODE}", node, CHECK, "critical", TEXT) for node in ("", "odd")
] + [ReportCheck("", "", NODE, "serfHealth", "critical")]
NATIVE: dict[int, list[object]] = {
    wire.READ_KEYS: [("/odd/", True), ("/", True), (HUGE,)],
    wire.WRITE_KEYS: [
        [(f"/odd/{number}", b"") for number in range(KEY_WRITES_MAX)],
        [("/odd/large", bytes(VALUE_BYTES_MAX)), ("/orders/a", None), (HUGE, b"", NUMBER_MAX)],
    ],
    wire.WATCH_KEYS: ["/odd/", "/", HUGE],
    wire.LOCK: [("acquire", key, bytes(10), 60_000) for key in ("/odd/lock", "/orders/a", HUGE)],
    wire.HELLO: [wire.Hello(NUMBER_MAX, TEXT, "orders")],
    wire.WRITE: [[Deregister("odd", "gone")] * 1_000],
    wire.ATTACH: [provider_wire.AttachSession("orders", 86_400_000, 86_400_000)],
    wire.DETACH: ["orders"],
    wire.RESOLVE: [wire.Resolve("orders", Query(tags=tuple(TAGS[:200]))), wire.Resolve("odd")],
    wire.LIST: [0, -1],
    wire.WATCH: [wire.Watch("", 1), wire.Watch("orders", NUMBER_MAX, True, TEXT)],
    wire.UNWATCH: [None],
    wire.SEEN: [NUMBER_MAX],
    wire.CHOICE: [TEXT],
    wire.DRAIN: [provider_wire.Drain("odd", ID, 0)],
    wire.VERIFY: [provider_wire.Verify("odd", ID)],
    wire.LOAD: [LoadReport("odd", ID, 10**9, 10**9, 1e9, 1e9, NUMBER_MAX)],
    wire.TRAFFIC: [
        (TEXT, 2**32 - 1, {name: [(ID, "", (10**8, 10**7, {0: 1, 63: 10**7}))] * 200})
        for name in ("odd", "orders")
    ],
    wire.ATTEMPTS: [*ATTEMPT_REPORTS],
    wire.CHECKS: ["odd"],
    wire.INSPECT: [
        wire.Inspect(what, "odd", time_ms=NUMBER_MAX, limit=1_000)
        for what in get_args(get_type_hints(wire.Inspect)["what"])
    ],
    wire.READY: [("orders", TEXT, TEXT), ("odd", "", ID), ("odd", HUGE)],
    wire.ROLLOUT: [
        (service, action, TEXT, {"steps": (5e-324, 100), "witnesses": (TEXT,)})
        for service in ("orders", "odd")
        for action in ("start", "pause", "abort", "promote", "status")
    ],
    wire.CONFIGURE: [
        (action, Apply("odd", services, prunes=True, identities=identities, takes_over=True))
        for action in ("diff", "apply", "export")
        for services, identities in (
            ({"odd": DeclaredService(min_instances=100_000)}, {}),
            ({"odd": DeclaredService(variables={TEXT: TEXT}, origin=TEXT)}, {}),
            ({"orders": DeclaredService(automatic=True)}, {}),
            ({}, {"odd": Grants(admin=True)}),
            ({}, {}),
        )
    ],
    wire.STATUS: [None],
    wire.CONTACT: ["", "a", TEXT],
    wire.CERTIFICATE: [None, b"not a request"],
    wire.SIGN: [
        mutual_tls.SignRequest(request, service)
        for request in (b"not a request", signing_request(generate_key(), mutual_tls.PURPOSE))
        for service in ("", "orders", "odd", TEXT)
    ],
    wire.ADMISSION: [
        (service, b"", ID, ago_s, ago_s, True, [(name, "", False, ago_s)], [port], ago_s)
        for service in ("orders", "odd")
        for name, ago_s, port in (("127.0.0.1", 0, 1), (TEXT, NUMBER_MAX, NUMBER_MAX))
    ],
    wire.PROTECTION: [
        mutual_tls.ProtectionRequest(service, is_enforced, anyway=True)
        for service in ("orders", "odd")
        for is_enforced in (None, True, False)
    ],
    wire.LOGIN: ["e30.e30.", TEXT],
    wire.STANDING: [
        StandingRequest(
            Confirmation(source=name, program=name, machine=name, version=name, deploy=0),
            True,
            name,
        )
        for name in ("orders", TEXT)
    ],
    wire.PING: [None],
    wire.PONG: [None],
    wire.CLUSTER: [admin_wire.ClusterRequest("status")],
    wire.BACKUP: ["begin"],
    wire.APPLICATION: ["odd", (75, {"source": "odd", "deploy": 1}, 0)],
    wire.ACCESS: [admin_wire.AccessRequest("allow", "odd", Grants(admin=True), replaces=True)],
    wire.AUDIT: [0],
    wire.ACCESS_LOG: [0],
    wire.AGENT_REPORT: [
        *(
            agent_wire.AgentReport(name, HOST, has_lost_checks=True)
            for name in (NODE, "odd", "odd")
        ),
        agent_wire.AgentReport(f"odd{TEXT}", TEXT),
        *(agent_wire.AgentReport(name, HOST, is_leaving=True) for name in (NODE, "odd")),
    ],
    wire.AGENT_RESULTS: [
        agent_wire.AgentResults(agent_wire.AgentReport(name, HOST), _RESULTS * count)
        for name in (NODE, "odd")
        for count in (1, 300)
    ],
    wire.AGENT_ENTRIES: [NODE, "odd", HUGE],
    wire.AGENT_ACCOUNT: [
        agent_wire.AgentAccount(name, each)
        for name in (NODE, "odd")
        for each in (b"", HUGE.encode())
    ],
    wire.AGENT_DNS: [
        agent_wire.AgentQuery(name, query, True)
        for name in (NODE, "odd")
        for query in (b"", b"\0\1\0\0\0\1" + bytes(6) + b"\xc0\x0c" * 30_000)
    ],
    wire.AGENT_TUNNEL: [
        agent_wire.AgentTunnel(name, HOST, "", api)
        for name in (NODE, "odd", HUGE)
        for api in ("http", "xds")
    ],
}

_NAMED = {"serviceName": "odd", "instance": _HOST | {"metadata": _TIMEOUTS}}
_CONFIG = {"group": "odd", "dataId": "orders"}
NACOS_GRPC: dict[str, list[dict[str, Any]]] = {
    "InstanceRequest": [_NAMED | {"type": "registerInstance"}],
    "PersistentInstanceRequest": [_NAMED | {"type": "deregisterInstance"}],
    "BatchInstanceRequest": [_NAMED | {"instances": [_HOST] * 200}],
    "SubscribeServiceRequest": [{"serviceName": "orders", "clusters": TEXT}],
    "ServiceQueryRequest": [{"serviceName": "oRdErS", "cluster": "," * 1_000}],
    "ServiceListRequest": [{"pageNo": 2**62, "pageSize": 2**62}],
    "ConfigPublishRequest": [_CONFIG | {"content": HUGE}],
    "ConfigQueryRequest": [_CONFIG],
    "ConfigBatchListenRequest": [{"configListenContexts": [_CONFIG] * 200}],
    "ConfigRemoveRequest": [_CONFIG],
    **{
        kind: [{"requestId": "1:", "clientVersion": TEXT}]
        for kind in (
            *("ServerCheckRequest", "HealthCheckRequest", "ConnectionSetupRequest"),
            *("ErrorResponse", "SetupAckResponse"),
            *("NotifySubscriberResponse", "ConfigChangeNotifyResponse"),
        )
    },
}

XDS_NAMES = ["*", "odd", TEXT, *(f"orders:{port}" for port in range(200))]
XDS: dict[str, tuple[str, ...]] = dict.fromkeys(
    ("StreamAggregatedResources", "DeltaAggregatedResources"), IN_ORDER
)
"""The resource types that are requested with ``XDS_NAMES``, and then rejected, in each method."""
_CLUSTERS = ["orders", "orders" + TEXT, *XDS_NAMES]
XDS_REPORTS: dict[str, list[bytes]] = {
    reports.ACCESS_LOGS: [
        reports.access_logs(
            *(
                reports.entry(kind, 2**32 - 1, cluster=name, port=2**32 - 1, ms=-1)
                for name in _CLUSTERS
                for kind in (reports.CALL, reports.ATTEMPT, reports.OPEN_ATTEMPT)
            )
        ),
        reports.access_logs(*[{}] * 100_000),
    ],
    reports.LOAD_REPORTS: [
        reports.load_report({name: [reports.locality("1", 0, 2**64 - 1)] for name in _CLUSTERS}),
        reports.load_report({"odd": [reports.locality(TEXT, 1, 1)]}),
    ],
}

DNS: dict[type, list[str]] = {
    dns.OfService: ["odd.service.waypost", "a." * 100 + "orders.service.waypost"],
    dns.OfNode: [f"{NODE}.node.waypost"],
    dns.OfAddress: ["f" * 32 + ".addr.waypost"],
    dns.OfServer: ["ns.waypost"],
    dns.Apex: ["waypost"],
    dns.Branch: ["service.waypost"],
    dns.Nothing: ["x" * 63 + ".addr.waypost"],
    dns.Unsupported: ["orders.query.waypost"],
    dns.Reverse: ["6.6.6.127.in-addr.arpa"],
    dns.ForeignName: ["orders.invalid"],
}

DENIED = {
    *(f"GET /api/v1/{path}" for path in ("consensus", "identities", "audit", "snapshot")),
    *("GET /api/v1/applications", "GET /api/v1/cluster"),
    *("PUT /v1/agent/leave", "PUT /v1/agent/force-leave/{rest}"),
    *("PUT /v1/agent/maintenance", "PUT /v1/event/fire/{rest}"),
    *(f"PUT /v1/session/{to}/{{rest}}" for to in ("destroy", "renew")),
    *("POST /v1/acl/logout", "GET /v1/acl/token/self"),
    *("command PutNode", "command DropNode"),
    *(f"native {kind}" for kind in (wire.CLUSTER, wire.BACKUP, wire.ACCESS, wire.APPLICATION)),
    *(f"native {kind}" for kind in (wire.AUDIT, wire.ACCESS_LOG)),
}
"""The operations whose requests are all denied. Every other operation needs an authorized one."""
