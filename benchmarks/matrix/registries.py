"""The rows of a registry's own work, and of the processes around it."""

import itertools
import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from benchmarks.deployed import servers
from benchmarks.etcd import base64_of
from benchmarks.matrix.bench import PORT, TLS_PORT, Api, Bench, Row, catalog, instance, until
from benchmarks.matrix.runner import Group

CHECK_INTERVAL_S = 3
_CHECKS = {
    "TCP": {"kind": "tcp", "target": f"127.0.0.1:{PORT}"},
    "HTTP": {"kind": "http", "target": f"http://127.0.0.1:{PORT}/"},
    "HTTPS": {"kind": "http", "target": f"https://127.0.0.1:{TLS_PORT}/", "tls_skip_verify": True},
}


def _accepted_connections() -> int:
    """Return the number of TCP connections that this network namespace has accepted."""
    lines = Path("/proc/net/snmp").read_text().splitlines()
    names, values = (line.split() for line in lines if line.startswith("Tcp:"))
    return int(values[names.index("PassiveOpens")])


def _wait_for_probes(count: int) -> None:
    """Count the probes by their connections, because a busy node sends fewer in an interval."""
    total = _accepted_connections() + count
    until(lambda: _accepted_connections() >= total, 0.01)


def checks(bench: Bench, size: int) -> Iterator[Row]:
    """N health checks over TCP, HTTP and HTTPS, with OpenSSL's default settings."""
    # A system's settings may prefer a key exchange that costs more than the rest of a probe.
    bench.environment["OPENSSL_CONF"] = os.devnull
    bench.serve(bench.nginx_line(), PORT)
    node = bench.node()
    for kind, fields in _CHECKS.items():
        check = {"id": "up", "interval": CHECK_INTERVAL_S, "up_after": 1} | fields
        items = [instance(kind.lower(), n, host="127.0.0.1", checks=[check]) for n in range(size)]

        def add(items: list[dict[str, object]] = items) -> None:
            node.register(items)
            until(lambda: node.usable() == size, 0.5)

        yield Row(f"{kind}, a new check until it passes", add, [node.pid], size, is_step=True)
        wait = partial(_wait_for_probes, size)
        yield Row(f"{kind}, a probe", wait, [node.pid], size, is_step=True)
        node.register(
            {"op": "deregister", "service": each["service"], "id": each["id"]} for each in items
        )


def restart(bench: Bench, size: int) -> Iterator[Row]:
    """Loading N instances, a backup, a restore, a new learner and a restart, for each instance."""
    bench.run("waypost cluster secret --output secret")
    node = bench.node("--name a --cluster a=127.0.0.1:8300 --secret-file secret")
    step = partial(Row, pids=(pids := [node.pid]), units=size, is_step=True)

    def start(line: str) -> None:
        pids.append((process := bench.popen(line, stdout=subprocess.PIPE)).pid)
        assert process.stdout.readline(), "The node did not start."

    items = (instance(f"s{number // 10}", number) for number in range(size))
    yield step("Load", partial(node.register, items))
    yield step("Backup", partial(bench.run, "waypost snapshot save backup"))
    yield step("Restore", partial(bench.run, "waypost snapshot restore backup --data-dir restored"))
    join = (
        "waypost serve --name b --data-dir b --secret-file secret --join 127.0.0.1:8300 --learner"
    )
    yield step("Join", partial(start, f"{join} --port 0 --http-port 0 --dns-port 0"))
    bench.node_process.kill()
    bench.node_process.wait()
    pids.clear()
    yield step("Restart after a crash", partial(start, bench.node_line))


def cluster(bench: Bench, size: int) -> Iterator[Row]:
    """Three voting nodes with N instances, over HTTPS, with one request at a time."""
    ports = itertools.count(1)
    with servers.waypost(bench.python, 3) as server:
        leader = Api(0, *server.endpoint)
        url = next(node.url for node in server.nodes if node.url != server.endpoint.url)
        follower = Api(0, url, leader.token)
        leader.register(instance(f"s{number // 10}", number) for number in range(size))
        for name, action in {
            "A write": partial(leader.change, "s0"),
            "A write through a follower": partial(follower.change, "s0"),
            "A lookup": partial(follower.get, "/api/v1/services/orders"),
            "The status of all nodes": partial(follower.get, "/api/v1/overview?limit=1"),
            "A renewal": partial(
                follower.send, "POST", "/api/v1/services/orders/instances/i0/renew"
            ),
        }.items():
            yield Row(name, action, server.pids, repeats=30)
        yield Row("An idle second", partial(time.sleep, 0.5), server.pids, 0.5)
    if shutil.which("etcd"):
        with servers.etcd("etcd", 3) as server:
            etcd = Api(0, *server.endpoint)

            def put() -> None:
                value = json.dumps(instance("s0", 0, port=next(ports))).encode()
                etcd.send(
                    "POST", "/v3/kv/put", {"key": base64_of(b"i0"), "value": base64_of(value)}
                )

            yield Row("A write", put, server.pids, repeats=30, side="etcd")
            yield Row("An idle second", partial(time.sleep, 0.5), server.pids, 0.5, side="etcd")


def agent(bench: Bench, size: int) -> Iterator[Row]:
    """An agent with N services of its own, whose figures include the node."""
    node = bench.as_program(bench.node("--with consul", catalog(size)))
    line = bench.run("waypost allow m1 --agent m1 --resolve '*'").removeprefix("WAYPOST=")
    options = f"--server '{line}' --name m1 --http-port 7500 --dns-port 7600 --data-dir agent"
    process = bench.serve(f"waypost agent {options}", 7500)
    local, pids = Api(process.pid, "http://127.0.0.1:7500", node.token), [process.pid, node.pid]
    until(lambda: local.get("/v1/catalog/services"))
    numbers = itertools.count()

    def register(api: Api) -> None:
        body = {"Name": "own", "ID": f"own{next(numbers)}", "Port": PORT, "Address": "127.0.0.1"}
        api.send("PUT", "/v1/agent/service/register", body)

    for _ in range(size):
        register(local)
    for api, side in (local, {}), (node, {"side": "the node alone"}):
        yield Row("A registration", partial(register, api), pids, repeats=5, **side)
        small, big = (partial(api.get, f"/v1/health/service/{name}") for name in ("s0", "big"))
        yield Row("A lookup", small, pids, repeats=30, **side)
        yield Row("A lookup after a change, per N", big, pids, size, before=node.change, **side)
    yield Row("An idle second", partial(time.sleep, 1), [process.pid])


def sync(bench: Bench, size: int) -> Iterator[Row]:
    """'waypost sync' from Waypost and from the Consul API, with 2 N instances. Only it counts."""
    target = bench.node()
    ports = "--port 7300 --http-port 7500 --dns-port 0"
    process = bench.serve(f"waypost serve --with consul --data-dir source {ports}", 7500)
    source = Api(process.pid, "http://127.0.0.1:7500")
    until(lambda: source.get("/readyz"))
    source.register(catalog(size))
    for url in "waypost://127.0.0.1:7300", "consul://127.0.0.1:7500":
        name, pids, processes = url.partition(":")[0].title(), [], []

        def copy(url: str = url, pids: list = pids, processes: list = processes) -> None:
            processes.append(bench.popen(f"WAYPOST='{bench.admin}' waypost sync --from {url}"))
            pids.append(processes[0].pid)
            until(lambda: target.usable() >= 2 * size, 0.3)

        def change() -> None:
            port = f'"port":{source.change()}'
            until(lambda: port in target.get("/api/v1/services/big").text, 0.1)

        yield Row(f"{name}, the first copy, per N", copy, pids, size, is_step=True)
        yield Row(f"{name}, a change of the big service", change, pids)
        yield Row(f"{name}, an idle second", partial(time.sleep, 0.5), pids, 0.5)
        processes[0].kill()
        bench.run(f"waypost sync remove --from {url}")


GROUPS = (
    Group(checks, (40, 400)),
    Group(restart, (2_000, 40_000)),
    Group(cluster, (100, 10_000)),
    Group(agent, (10, 300)),
    Group(sync, (30, 1_000)),
)
