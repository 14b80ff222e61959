"""The rows that read one node through its APIs and its console."""

import http.client
import itertools
import json
import queue
import shutil
import time
from collections.abc import Callable, Iterator
from functools import partial

from benchmarks import dns as dns_benchmark
from benchmarks.calls.programs import installed
from benchmarks.matrix.bench import PORT, Api, Bench, Row, catalog, until
from benchmarks.matrix.runner import Group
from benchmarks.rounds import OURS
from waypost._base.net.protobuf import FieldValues, message

CONSUL = "Consul"
_POLLS = {
    "HTTP API, a service": "/api/v1/services/big",
    "HTTP API, all services": "/api/v1/services",
    "Consul API, health": "/v1/health/service/big?passing",
    "Consul API, catalog": "/v1/catalog/service/big",
    "Consul API, all services": "/v1/catalog/services",
    "Consul API, all checks": "/v1/health/state/any",
    "Eureka, all applications": "/eureka/apps",
    "Nacos, a service": "/nacos/v1/ns/instance/list?serviceName=big",
    "Prometheus discovery": "/prometheus/sd",
    "Traefik": "/api/v1/traefik?service=big",
}
_QUERIES = {
    "A": "s0.service.consul A",
    "SRV": "s0.service.consul SRV",
    "An unknown name": "unknown.service.consul A",
    "A of the big service": "big.service.consul A",
    "A pick from the big service": "big.pick.consul A",
}
_PAGES_OF_DATA = {
    "Overview, after a change of the big service": "overview?limit=50",
    "Cluster": "cluster",
    "Audit log": "audit?limit=50",
    "History with differences": "history?limit=50",
    "History of an instance": "history?service=big&id=i0&limit=50",
    "History, a partial match": "history?in_service=s&in_id=i&limit=50",
    "The warning of a drain in a small service": "services/s0/instances/i{size}/drain",
    "Traffic of a service": "traffic/s0",
    "The past of a service": "past/s0?at=1s",
}
_WHOLE_DATA = {
    "Metrics": "/metrics",
    "Dependency graph": "/api/v1/graph",
    "Traffic of all services": "/api/v1/traffic",
    "History without a partial match": "/api/v1/history?in_service=absent&limit=50",
    "The warning of a drain in the big service": "/api/v1/services/big/instances/i0/drain",
    "Search without a match": "/api/v1/search?text=absent",
    "Search for a port": "/api/v1/search?text=8080",
    "Search for a common tag": "/api/v1/search?text=web",
}
_VIEWS = "overview", "service?service=big", "history", "dependencies", "search?text=web", "keys"


def polls(bench: Bench, size: int) -> Iterator[Row]:
    """Polls of the HTTP, Consul, Eureka, Nacos, Prometheus and Traefik APIs, for each N."""
    items = [item | {"tags": ["traefik.enable=true"]} for item in catalog(size)]
    node = bench.as_program(bench.node("--with consul,eureka,nacos", items))
    consul = shutil.which("consul") and bench.consul(items)
    for name, path in _POLLS.items():
        row = Row(f"{name}, after a change", partial(node.get, path), [node.pid], size)
        yield row._replace(before=node.change)
        yield row._replace(name=f"{name}, unchanged")
        if consul and name.startswith(CONSUL):
            get = partial(consul.get, path)
            yield Row(row.name, get, [consul.pid], size, before=consul.change, side=CONSUL)


def dns(bench: Bench, size: int) -> Iterator[Row]:
    """DNS queries, with N services and N instances of one."""
    node = bench.node(items=(items := catalog(size)))
    servers = [(OURS, node.pid, 8600)]
    if shutil.which("coredns"):
        hosts = [(item["service"], item["host"]) for item in items]
        line = dns_benchmark.coredns_line(bench.directory, 7653, "consul", hosts)
        servers.append(("CoreDNS", bench.serve(line, 7653).pid, 7653))
    for (name, query), (side, pid, port) in itertools.product(_QUERIES.items(), servers):
        if ".pick." in query and side != OURS:
            continue
        bench.write("queries", f"{query}\n")
        count = 50 if "big" in query else 1_000
        line = (
            f"{installed('dnsperf', 'dnsperf')} -s 127.0.0.1 -p {port} -d queries -n {count} -q 9"
        )
        yield Row(name, partial(bench.load, line), [pid], count, side=side)
    ask = partial(bench.load, "dnsperf -s 127.0.0.1 -p 8600 -d queries -n 1")
    for name in "A of the big service", "A pick from the big service":
        bench.write("queries", f"{_QUERIES[name]}\n")
        yield Row(f"{name} after a change, per N", ask, [node.pid], size, 1, node.change)


def _grpc_stream(channel: object, path: str, **options: object) -> tuple[Callable, Iterator[bytes]]:
    """Open a bidirectional stream. Return a function that sends, and the received messages."""
    outgoing = queue.SimpleQueue()
    return outgoing.put, channel.stream_stream(path)(iter(outgoing.get, None), **options)


def grpc(bench: Bench, size: int) -> Iterator[Row]:
    """Nacos over gRPC and xDS, with N services and N instances of one."""
    from grpc import insecure_channel

    node = bench.as_program(bench.node("--with nacos,xds", catalog(size)))
    pids, unlimited = [node.pid], [("grpc.max_receive_message_length", -1)]
    channel = bench.enter_context(insecure_channel(bench.addresses["nacos"], unlimited))
    login = node.send("POST", f"/nacos/v1/auth/login?username=app&password={node.token}")
    access_token = login.json()["accessToken"]

    def payload(kind: str, **body: object) -> bytes:
        token = message(7, message(1, b"accessToken") + message(2, access_token.encode()))
        data = message(2, json.dumps(body).encode())
        return message(2, message(3, f"{kind}Request".encode()) + token) + message(3, data)

    def request(kind: str, **body: object) -> dict[str, object]:
        reply = channel.unary_unary("/Request/request")(payload(kind, **body))
        return json.loads(FieldValues(FieldValues(reply).octets(3)).octets(2))

    def succeed(kind: str, **body: object) -> None:
        assert not (reply := request(kind, **body))["errorCode"], reply

    def register(ports: Iterator[int] = itertools.count(1)) -> None:  # noqa: B008
        host = {"ip": "127.0.0.1", "port": next(ports)}
        succeed("Instance", type="registerInstance", serviceName="new", instance=host)

    send, _pushes = _grpc_stream(channel, "/BiRequestStream/requestBiStream")
    send(payload("ConnectionSetup"))
    until(lambda: not request("HealthCheck")["errorCode"])
    query = partial(succeed, "ServiceQuery", serviceName="big")
    yield Row("Nacos, a registration", register, pids, repeats=20)
    yield Row("Nacos, a query after a change, per N", query, pids, size, before=node.change)
    yield Row("Nacos, a small query", partial(query, serviceName="s0"), pids, repeats=50)

    subscription = message(2, message(1, b"bench") + message(6, b"envoy"))
    subscription += message(
        4, b"type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"
    )
    subscription += b"".join(message(3, name) for name in (b"big", b"s0"))
    send_xds, updates = _grpc_stream(
        bench.enter_context(insecure_channel(bench.addresses["xds"], unlimited)),
        "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources",
        metadata=[("authorization", f"Bearer {node.token}")],
    )

    def update(cause: Callable[[], object]) -> None:
        cause()
        fields = FieldValues(next(updates))
        send_xds(subscription + message(1, fields.octets(1)) + message(5, fields.octets(5)))

    subscribe = partial(update, partial(send_xds, subscription))
    yield Row("xDS, the first endpoints, per N", subscribe, pids, size, is_step=True)
    yield Row("xDS, a change of the big service, per N", partial(update, node.change), pids, size)
    yield Row("xDS, a change of a small service", partial(update, partial(node.change, "s0")), pids)


def keys(bench: Bench, size: int) -> Iterator[Row]:
    """Keys and locks through the Consul API, and keys across namespaces, with N keys."""
    node, values = bench.node("--with consul"), itertools.count()

    def rows(api: Api, **side: str) -> Iterator[Row]:
        for first in range(0, size, 50):
            names = (f"app/{number}" for number in range(first, min(size, first + 50)))
            api.send("PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": name}} for name in names])
        session = api.send("PUT", "/v1/session/create", {"LockDelay": "0s"}).json()["ID"]

        def put() -> None:
            api.send("PUT", "/v1/kv/app/0", next(values))

        def lock() -> None:
            for verb in "acquire", "release":
                assert api.send("PUT", f"/v1/kv/app/lock?{verb}={session}").json()

        actions = {"Put": put, "Get": partial(api.get, "/v1/kv/app/0"), "Lock and unlock": lock}
        for name, action in actions.items():
            yield Row(name, action, [api.pid], repeats=20, **side)
        listing = partial(api.get, "/v1/kv/app/?recurse")
        yield Row("List after a change, per key", listing, [api.pid], size, before=put, **side)
        folders = partial(api.get, "/v1/kv/?keys&separator=/")
        yield Row("Folders after a change", folders, [api.pid], before=put, **side)

    yield from rows(bench.as_program(node))
    if shutil.which("consul"):
        yield from rows(bench.consul(), side="Consul in memory")
    flag = {"key": "flag", "value": "1", "revision": 0}
    for number in range(size // 10):
        node.send("POST", f"/api/v1/keys?namespace=team{number}", flag)
    page = partial(node.get, "/api/v1/keys?namespace=*&limit=50&after=team0/flag")
    yield Row("A page of the keys of N/10 namespaces", page, [node.pid], repeats=5)


def watches(bench: Bench, size: int) -> Iterator[Row]:
    """One change for N watchers, with server-sent events and with Consul's blocking queries."""
    node = bench.as_program(bench.node("--with consul", catalog(20)))

    def send_all(path: str) -> None:
        for each in connections:
            each.request("GET", path, headers=node.headers)

    def block() -> None:
        path = "/v1/health/service/big"
        send_all(f"{path}?index={node.get(path).headers['X-Consul-Index']}")
        time.sleep(0.3)

    def wake() -> None:
        node.change()
        for each in connections:
            assert each.getresponse().read()

    def stream() -> None:
        port = f'"port":{node.change()}'.encode()
        assert all(any(port in line for line in events) for events in streams)

    connections = [http.client.HTTPConnection("127.0.0.1:8500") for _ in range(size)]
    yield Row("A blocking query, per watcher", wake, [node.pid], size, before=block)
    send_all("/api/v1/watch?service=big")
    streams = [each.getresponse() for each in connections]
    yield Row("An event, per watcher", stream, [node.pid], size)


def _busy_node(bench: Bench, size: int) -> Api:
    """Start a node whose instances have changed and have got calls."""
    node = bench.node(items=(items := catalog(size)))
    node.register(item | {"version": "2"} for item in items)
    attempts = [
        {"service": item["service"], "address": f"{item['host']}:{PORT}", "status": 200}
        | {"latency_ms": 5, "count": 10}
        for item in items
    ]

    def is_published() -> bool:
        for first in range(0, len(attempts), 500):
            report = {"attempts": attempts[first : first + 500], "period_ms": 1_000}
            node.send("POST", "/api/v1/reports", report)
        return "s0" in node.get("/api/v1/traffic").text

    until(is_published, 1)
    return node


def console(bench: Bench, size: int) -> Iterator[Row]:
    """The console's requests, search, history and metrics, with N services that get calls."""
    node = _busy_node(bench, size)
    # A page has whole writes, so the latest ones must be as small at every size.
    for item in catalog(size)[size:][:: max(1, size // 60)]:
        node.register([item | {"version": "3"}])
    overview = partial(node.get, "/api/v1/overview?limit=50")
    yield Row("Overview, unchanged", overview, [node.pid])
    for name, path in _PAGES_OF_DATA.items():
        get = partial(node.get, f"/api/v1/{path.format(size=size)}")
        yield Row(name, get, [node.pid], before=node.change)
    for name, path in _WHOLE_DATA.items():
        yield Row(f"{name}, per N", partial(node.get, path), [node.pid], size, before=node.change)


def browser(bench: Bench, size: int) -> Iterator[Row]:
    """The console in Chromium, with N services: opening a page and watching it for a second."""
    from playwright.sync_api import sync_playwright

    node = _busy_node(bench, size)
    chromium = bench.enter_context(sync_playwright()).chromium.launch(
        executable_path=installed("chromium", "chromium"), args=["--disable-gpu"]
    )
    page = chromium.new_page(extra_http_headers={"Authorization": node.headers["Authorization"]})
    page.set_default_timeout(0)

    def show(view: str) -> None:
        page.goto(f"http://127.0.0.1:8500/#/{view}")
        page.wait_for_selector("main section")
        page.wait_for_timeout(1_000)

    show("cluster")
    processes = chromium.new_browser_cdp_session().send("SystemInfo.getProcessInfo")["processInfo"]
    pids = [node.pid, *(each["id"] for each in processes if each["type"] == "renderer")]
    for view in _VIEWS:
        yield Row(view, partial(show, view), pids, is_step=True)


GROUPS = (
    Group(polls, (40, 1_500)),
    Group(dns, (30, 1_500)),
    Group(grpc, (30, 1_500)),
    Group(keys, (600, 6_000)),
    Group(watches, (5, 150)),
    Group(console, (60, 3_000)),
    Group(browser, (60, 1_500)),
)
