"""No read of any API shows a token of one namespace a name or a value of another.

Each of two namespaces has every kind of data, and a *mark* that its names and values contain. Their
programs call, change and report on each other's services. The reads come from the server's own
tables, so a new HTTP route is called at once, and any other new request fails the first test.
"""

import asyncio
import contextlib
import json
import re
import time
from base64 import b64encode
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, NamedTuple, get_args, get_type_hints

import grpc
import pytest
from envoy.service.discovery.v3 import discovery_pb2

from tests.compat.across.system.hostile_tenant import http_operations
from tests.support.dns_client import DnsClient
from tests.support.frame_kinds import FRAME_KINDS, REQUEST_KINDS
from tests.support.nacos_peer import Peer as NacosPeer
from tests.support.nacos_peer import payload
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import administer, allow, bearer, connected
from tests.support.waiting import TIMEOUT_S
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.access.mutual_tls import (
    MTLS_KEY,
    InboundReport,
    ProtectionRequest,
    ReportedCaller,
)
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.admin_wire import AccessRequest, ClusterRequest
from waypost._base.protocol.native.applications import ApplicationRecord, Placement, RecordedProgram
from waypost._base.protocol.native.commands import (
    Apply,
    OperatorValues,
    Override,
    PutApplication,
    PutCheck,
    RecordRun,
    Register,
)
from waypost._base.protocol.native.declarations import DeclaredJob, DeclaredService
from waypost._compat.nacos import payloads
from waypost._compat.xds import server as xds
from waypost._compat.xds.resources import IN_ORDER
from waypost._server.registry.auth.principals import OperatorPrincipal, using_principal
from waypost.model import Instance, dotted_name

pytestmark = [pytest.mark.slow, pytest.mark.needs("agent", "consul", "eureka", "nacos", "xds")]

CHECK_SECRET = "hunter2hunter2"


class Side(NamedTuple):
    namespace: str
    mark: str
    host: str

    def full(self, name: str = "web") -> str:
        return f"{self.namespace}/{self.mark}-{name}".removeprefix("/")

    def pattern(self, name: str = "web") -> str:
        return f"{self.namespace}/{self.mark}-{name}"

    def in_url(self) -> str:
        return dotted_name(self.full())

    @property
    def program(self) -> str:
        return f"{self.mark}-program"

    @property
    def traces(self) -> list[str]:
        return [self.mark, self.host, b64encode(f"{self.mark}-value".encode()).decode()]


STAGING = Side("ambers", "amber", "127.1.0.1")
PRODUCTION = Side("violets", "violet", "127.1.0.2")
WITHOUT_NAMESPACE = Side("", "violet", "127.1.0.2")


class Client:
    """Sends requests with one token, and collects the responses by the name of their read."""

    def __init__(self, server: LocalServer, name: str, token: str) -> None:
        self.server, self.name, self.token = server, name, token
        self.headers = bearer(token) | {"accept": "application/json"}
        self.responses = list[tuple[str, str, str]]()
        """The name of the read, the request and the response."""

    async def send(self, method: str, path: str, body: Any = None) -> Any:
        content: Any = {"content": body} if isinstance(body, str) else {"json": body}
        response = await self.server.client.request(method, path, headers=self.headers, **content)
        assert response.is_success, (path, response.text)
        return response

    async def native(self, kind: int, body: object) -> tuple[int, bytes]:
        async with connected(self.server, self.token) as peer:
            peer.request(kind, body)
            response_kind, _, response = await peer.frame()
            if kind == wire.WATCH:
                response += b"".join(frame[2] for frame in await peer.fence())
            return response_kind, response

    async def read_everything(self, sides: tuple[Side, Side], locks: list[str]) -> None:
        for operation in http_operations(self.server):
            method, path = operation.split()
            if method == "GET":
                for url in dict.fromkeys(_urls(path, sides, locks)):
                    self.responses.append((path, url, await self._get(url)))

        for side in sides:
            await self._read_with_other_methods(side)
            for name, bodies in _native_reads(side).items():
                for body in bodies:
                    _, response = await self.native(FRAME_KINDS[name], body)
                    read = f"{name} {body.what}" if isinstance(body, wire.Inspect) else name
                    self.responses.append((read, repr(body), response.decode("latin-1")))
            await self._read_nacos(side)
            await self._read_xds(side)

    async def _get(self, url: str) -> str:
        async with self.server.client.stream("GET", url, headers=self.headers) as response:
            if "event-stream" in response.headers.get("content-type", ""):
                async for chunk in response.aiter_text():
                    if "data:" in chunk:
                        return chunk
            return f"{response.headers} {(await response.aread()).decode('latin-1')}"

    async def _read_with_other_methods(self, side: Side) -> None:
        node = f"{side.mark}-machine"
        for operation in (
            {"KV": {"Verb": "get-tree", "Key": ""}},
            {"Node": {"Verb": "get", "Node": {"Node": node}}},
            {"Service": {"Verb": "get", "Node": node, "Service": {"ID": f"{side.mark}-1"}}},
            {"Check": {"Verb": "get", "Check": {"Node": node, "CheckID": f"{side.mark}-check"}}},
        ):
            url = f"/v1/txn?ns={side.namespace}"
            response = await self.server.client.put(url, headers=self.headers, json=[operation])
            self.responses.append(("/v1/txn", f"{url} {operation}", response.text))

    async def _read_nacos(self, side: Side) -> None:
        login = f"/nacos/v1/auth/login?username={self.name}&password={self.token}"
        token = (await self.server.request(login, method="POST")).json()["accessToken"]
        peer = await NacosPeer.connect(self.server.addresses["nacos"])
        with contextlib.closing(peer.transport):
            for kind, body in _nacos_reads(side).items():
                response = await peer.call(payload(kind, body, token))
                self.responses.append((kind, repr(body), json.dumps(response)))

    async def _read_xds(self, side: Side) -> None:
        async with grpc.aio.insecure_channel(self.server.addresses["xds"]) as channel:
            for method in xds.METHODS:
                open_stream = channel.stream_stream(f"/{xds.SERVICE}/{method}")
                for kind in IN_ORDER:
                    # The own service guarantees a response.
                    names = ["*", side.pattern(), STAGING.full()]
                    request: Any = discovery_pb2.DiscoveryRequest(resource_names=names)
                    if method.startswith("Delta"):
                        request = discovery_pb2.DeltaDiscoveryRequest(
                            resource_names_subscribe=names
                        )
                    request.type_url = kind
                    stream: Any = open_stream(
                        metadata=(("x-consul-token", self.token),), timeout=TIMEOUT_S
                    )
                    await stream.write(request.SerializeToString())
                    response = (await stream.read()).decode("latin-1")
                    stream.cancel()
                    self.responses.append((method, repr(names), response))


def _urls(path: str, sides: tuple[Side, Side], locks: list[str]) -> list[str]:
    """Return requests for a route that ask for everything, and for each namespace's things."""
    urls = list[str]()
    for side, lock in zip(sides, locks, strict=True):
        name = f"{side.mark}-web"
        service = name if side is STAGING else side.in_url()
        instance = f"{side.mark}-1"
        values = {"service": service, "app": service, "address": service, "file": "api.js"}
        values |= {"id": instance, "instance": instance, "check": f"{side.mark}-check"}
        rests = [
            service,
            side.pattern(),
            instance,
            f"{side.mark}-machine",
            f"{side.mark}-key",
            lock,
            "any",
            "",
        ]
        nacos = f"serviceName={name}&ip={side.host}&port=1&pageNo=1&pageSize=99"
        nacos += f"&dataId={side.mark}-config&group=g&groupName="
        queries = [""]
        if path.startswith("/nacos"):
            queries += [nacos, f"{nacos}g", f"{nacos}&namespaceId={side.namespace}"]
            queries += [f"{nacos}g&tenant={side.namespace}&namespaceId={side.namespace}"]
        elif path.startswith("/v1/"):
            queries += ["recurse", f"recurse&ns={side.namespace}", "ns=*"]
        else:
            queries += [f"service={service}", f"namespace={side.namespace or '/'}", "health=any"]
            queries += [f"service={side.pattern()}", f"name={side.pattern()}"]
            queries += [f"name={service}", f"service={service}&since=1", f"instance={instance}"]
        for rest in rests:
            urls += [f"{path.format_map(values | {'rest': rest})}?{query}" for query in queries]
    return urls


def _native_reads(side: Side) -> dict[str, list[object]]:
    service = side.full()
    declared = Apply("review", {service: DeclaredService()}, prunes=True, takes_over=True)
    identity = Apply("review", identities={side.program: Grants()}, takes_over=True)
    return {
        "RESOLVE": [wire.Resolve(service)],
        "LIST": [0],
        "WATCH": [wire.Watch(name, since) for name in ("", service) for since in (0, 1)],
        "CHECKS": [service],
        "READY": [(service, "", f"{side.mark}-1")],
        "INSPECT": [
            wire.Inspect(what, name, limit=1_000)
            for what in get_args(get_type_hints(wire.Inspect)["what"])
            for name in ("", service)
        ],
        "ROLLOUT": [(service, "status")],
        "PROTECTION": [ProtectionRequest(service, None)],
        "CONFIGURE": [("export", Apply("")), ("diff", declared), ("diff", identity)],
        "STATUS": [None],
        "CERTIFICATE": [None],
        "CLUSTER": [ClusterRequest("status")],
        "ACCESS": [AccessRequest("list"), AccessRequest("list", side.program)],
        "AUDIT": [3_600_000],
        "ACCESS_LOG": [3_600_000],
        "BACKUP": ["begin"],
        "APPLICATION": [f"{side.mark}-shop"],
        "AGENT_ENTRIES": [f"{side.mark}-machine"],
        "READ_KEYS": [(f"{side.namespace}/{side.mark}-key",), (f"{side.namespace}/", True)],
        "WATCH_KEYS": [f"{side.namespace}/"],
    }


NOT_NATIVE_READS = {
    *("HELLO", "LOGIN", "PING", "PONG", "UNWATCH", "SEEN", "CHOICE", "SIGN", "STANDING"),
    *("WRITE", "ATTACH", "DETACH", "DRAIN", "VERIFY", "LOAD", "TRAFFIC", "ATTEMPTS"),
    *("AGENT_REPORT", "AGENT_RESULTS", "AGENT_ACCOUNT", "AGENT_DNS", "AGENT_TUNNEL"),
    *("WRITE_KEYS", "LOCK"),
    "CONTACT",  # It only says whether a node is silent.
    "ADMISSION",  # An instance must know its permitted callers, from any namespace.
}


def _nacos_reads(side: Side) -> dict[str, dict[str, Any]]:
    service = {"serviceName": f"{side.mark}-web", "namespace": side.namespace}
    config = {"group": "g", "dataId": f"{side.mark}-config", "tenant": side.namespace}
    return {
        "ServiceQueryRequest": service,
        "SubscribeServiceRequest": service | {"subscribe": True},
        "ServiceListRequest": {"namespace": side.namespace, "pageNo": 1, "pageSize": 99},
        "ConfigQueryRequest": config,
        "ConfigBatchListenRequest": {"configListenContexts": [config], "listen": True},
    }


NOT_NACOS_READS = {
    *("InstanceRequest", "PersistentInstanceRequest", "BatchInstanceRequest"),
    *("ConfigPublishRequest", "ConfigRemoveRequest"),
    *("ServerCheckRequest", "HealthCheckRequest", "ConnectionSetupRequest"),
    *("ErrorResponse", "SetupAckResponse", "NotifySubscriberResponse"),
    "ConfigChangeNotifyResponse",
}


def test_no_read_is_left_out() -> None:
    known = {*_native_reads(STAGING), *NOT_NATIVE_READS}
    assert {FRAME_KINDS[name] for name in known} == set(REQUEST_KINDS)
    assert {*_nacos_reads(STAGING), *NOT_NACOS_READS} == set(payloads._TYPES)


async def _fill(program: Client, side: Side) -> str:
    """Store every kind of data in a namespace, and return the id of its lock session."""
    mark = side.mark
    value = f"{mark}-value"
    machine = f"{mark}-machine"
    for number in 1, 2:
        instance = {"host": side.host, "port": number, "ttl": 0, "node": machine, "tags": [value]}
        instance |= {
            "version": f"{mark}{number}",
            "zone": value,
            "meta": {mark: value},
        }
        await program.send(
            "PUT", f"/api/v1/services/{mark}-web/instances/{mark}-{number}", instance
        )
    await program.send("PUT", f"/api/v1/rollouts/{mark}-web", {"version": f"{mark}2"})
    await program.send("PUT", f"/v1/event/fire/{mark}-event", value)
    await program.send("POST", f"/nacos/v1/cs/configs?group=g&dataId={mark}-config&content={value}")
    lock: str = (await program.send("PUT", "/v1/session/create", {"Name": value})).json()["ID"]
    await program.send("PUT", f"/v1/kv/{mark}-key?acquire={lock}", value)

    target = f"http://me:{CHECK_SECRET}@{side.host}:1/{value}?token={CHECK_SECRET}"
    check = Check(f"{mark}-check", kind="http", target=target, interval_ms=3_600_000)
    source = f"{mark}-shop.{side.namespace}".removesuffix(".")
    services = {side.full(): DeclaredService(), side.full("down"): DeclaredService(min_instances=1)}
    placement = Placement(version=value, folder=f"/{value}", replicas=1, build="1", deploy=1)
    placed = RecordedProgram(service=side.full(), kind="service", machines={machine: placement})
    record = ApplicationRecord(source=source, deploy=1, programs={f"{mark}-web": placed})
    with using_principal(OperatorPrincipal(program.server.node.writes)):
        done = await program.server.registry.write(
            [
                PutCheck(side.full(), f"{mark}-2", "", check, "warning", f"HTTP GET {target}: 429"),
                Apply(source, services, jobs={side.full("job"): DeclaredJob()}),
                RecordRun(side.full("job"), value, machine, exit_code=1, failure=value),
                PutApplication(record, 1),
            ]
        )
    assert all(isinstance(outcome, int) for outcome in done.outcomes), done
    return lock


async def _cross(programs: list[Client], side: Side) -> None:
    """Let the programs of both namespaces change the services of one, and be its callers."""
    server = programs[0].server
    for weight, program in enumerate(programs, 2):
        override = Override(side.full(), f"{side.mark}-1", OperatorValues(weight))
        kind, response = await program.native(wire.WRITE, [override])
        assert kind == wire.OUTCOMES, response

    identities = server.node.catalog.identities.by_name
    callers = tuple(
        ReportedCaller(program.name, identities[program.name].stamp or "-", True, 0)
        for program in programs
    )
    protected = Instance(side.full(), f"{side.mark}-3", side.host, 3, meta={MTLS_KEY: "1"})
    owner = next(program for program in programs if program.name == side.program)
    await owner.native(wire.WRITE, [Register(protected)])
    record = server.node.catalog.find(side.full(), protected.id)
    assert record is not None
    report = InboundReport(
        side.full(), b"", record.instance.id, record.instance.incarnation, callers=callers
    )
    kind, response = await owner.native(wire.ADMISSION, report)
    assert kind != wire.FAULT, response


async def _report_calls(programs: list[Client], side: Side) -> None:
    for program in programs:
        attempts = [
            {"service": side.pattern(), "address": f"{side.host}:1", "status": 500, "count": 500},
            {"service": side.pattern("missing"), "status": "connect"},
        ]
        await program.send("POST", "/api/v1/reports", {"attempts": attempts})


@contextlib.asynccontextmanager
async def _filled(
    directory: Path, other: Side
) -> AsyncIterator[tuple[LocalServer, list[str], Callable[[], Awaitable[None]]]]:
    skipped_s = 0

    def clock() -> int:
        return time.monotonic_ns() + skipped_s * 10**9

    async with running_server(secured_config(directory), clock=clock, dns_port=0) as server:
        programs = list[Client]()
        locks = list[str]()
        for side, peer in (STAGING, other), (other, STAGING):
            own = dict.fromkeys(("register", "keys"), ("*",))
            across = dict.fromkeys(("calls", "operate"), ("*", peer.pattern("*")))
            token = await allow(server, side.program, namespace=side.namespace, **own, **across)
            programs.append(Client(server, side.program, token))
            locks.append(await _fill(programs[-1], side))
        for side in STAGING, other:
            await _cross(programs, side)
        await administer(server, "allow", "anyone", Grants(resolve=(other.pattern(),)))

        async def renew_traffic() -> None:
            """Report calls until they appear as traffic and as a problem, which both expire."""
            nonlocal skipped_s
            for _ in range(60):
                skipped_s += 2
                for side in STAGING, other:
                    await _report_calls(programs, side)
                await asyncio.sleep(0.05)
                traffic = (await programs[0].send("GET", "/api/v1/traffic/amber-web")).json()
                kinds = {problem.kind for problem in server.node.problems.current()}
                if traffic["consumers"] and kinds >= {"CallsFailing", "JobFailed"}:
                    return
            pytest.fail("The calls have not appeared as traffic and as a problem.")

        yield server, locks, renew_traffic


SHOWN_TO_ALL = {
    "/api/v1/services/{service}": "amber-value",
    "/api/v1/services/{service}/instances/{id}/checks": "checks",
    "/api/v1/rollouts": "amber2",
    "/api/v1/programs": "amber-job",
    "/api/v1/search": STAGING.host,
    "/api/v1/history": "amber-program",
    "/api/v1/traffic/{service}": "amber-program",
    "/api/v1/status": "amber-down",
    "/api/v1/watch": "amber-1",
    "/metrics": "amber-web",
    "/prometheus/sd": STAGING.host,
    "/v1/health/service/{rest}": "amber-check",
    "/eureka/apps": STAGING.host,
    "/nacos/v1/ns/instance/list": STAGING.host,
    "RESOLVE": STAGING.host,
    "WATCH": "amber-program",
    "CHECKS": "amber-check",
    "PROTECTION": "amber-program",
    "CONFIGURE": "amber-job",
    "ServiceQueryRequest": STAGING.host,
    **dict.fromkeys(xds.METHODS, STAGING.host),
}
"""A text from the token's own namespace that some response to each of these reads must contain."""
ROLES: dict[str, tuple[dict[str, Any], dict[str, str]]] = {
    "viewer": (
        {"viewer": True, "register": (), "resolve": ()},
        {
            "/api/v1/applications": "amber-machine",
            "/api/v1/audit": "amber-key",
            "/api/v1/identities": "amber-program",
            "AUDIT": "amber-job",
            "CHECKS": "/amber-value?***",
        },
    ),
    "program": (
        dict.fromkeys(("register", "resolve", "operate", "keys"), ("*",)),
        {
            "/api/v1/keys": "amber-value",
            "/v1/session/list": "amber-value",
            "/v1/event/list": "amber-event",
            "ConfigQueryRequest": "amber-value",
            "CHECKS": CHECK_SECRET,
        },
    ),
}
"""The grants of each role, and what it sees in addition to ``SHOWN_TO_ALL``."""


def _leaks(client: Client, other: Side) -> dict[str, str]:
    """Return an excerpt of each response that tells something new about the other namespace."""
    leaks = dict[str, str]()
    requests = " ".join(request for _, request, _ in client.responses).lower()
    # After some seconds, a name that the client has looked up in its own namespace is "missing".
    own_name = re.compile(rf"{STAGING.namespace}/([a-z0-9-]+)")
    for read, request, response in client.responses:
        text = own_name.sub(lambda name: "" if name[1] in requests else name[0], response.lower())
        # An error may repeat the names in its request.
        for name in sorted(re.findall(rf"{other.mark}(?:s|-[a-z0-9]+)", request), reverse=True):
            text = text.replace(name, "")
        for trace in other.traces:
            is_asked = trace == other.host and trace in request
            if not is_asked and (
                found := re.search(f".{{0,90}}{re.escape(trace.lower())}.{{0,60}}", text)
                if trace.lower() in text
                else None
            ):
                leaks.setdefault(read, f"{request}: {found[0]}")
    return leaks


@pytest.mark.parametrize("other", [PRODUCTION, WITHOUT_NAMESPACE], ids=["named", "default"])
async def test_token_sees_only_its_namespace(tmp_path: Path, other: Side) -> None:
    async with _filled(tmp_path, other) as (server, locks, renew_traffic):
        sides = STAGING, other
        # A viewer of everything fills the caches, and shows that there is something to hide.
        everything = Client(server, "all", await allow(server, "all", viewer=True))
        await renew_traffic()
        await everything.read_everything(sides, locks)
        assert not {"PROTECTION", "AUDIT", "/metrics", "WATCH"} - set(_leaks(everything, other))
        assert not [read for read, _, text in everything.responses if CHECK_SECRET in text]

        for role, (grants, shown) in ROLES.items():
            token = await allow(server, role, namespace=STAGING.namespace, **grants)
            client = Client(server, role, token)
            await renew_traffic()
            await client.read_everything(sides, locks)

            leaks = _leaks(client, other)
            assert not leaks, "\n".join([role, *leaks.values()])
            missing = {
                read: wanted
                for read, wanted in (SHOWN_TO_ALL | shown).items()
                if not any(name == read and wanted in text for name, _, text in client.responses)
            }
            assert not missing, role
            if role == "viewer":
                assert not [read for read, _, text in client.responses if CHECK_SECRET in text]

        grants = Grants(resolve=("*",), namespace=STAGING.namespace)
        await administer(server, "allow", "dns", grants, replaces=True, anyway=True)
        for name, host in (
            ("amber-web.service", STAGING.host),
            (other.in_url(), ""),
            ("violet-machine.node", ""),
        ):
            reply = await DnsClient(server).query(f"{name}.waypost")
            assert {str(record.rdata) for record in reply.rr} == {host} - {""}, str(reply)
