"""Compare the Nacos API with the native API on one durable node.

- rates: ``load.c`` opens 500 connections, each with one request in flight, and the two APIs
  alternate. Every registration changes an instance, and every query returns ten instances.
- push: the time from sending a registration until all 1,000 subscribers have the new list.
- crowd: the node's total memory use with 10,000 clients, each with one instance and one
  subscription.
"""

import asyncio
import gc
import re
import statistics
import time
from pathlib import Path

import httpx2
import uvloop

from benchmarks import load
from benchmarks.servers import Ours, ours, processor_s
from tests.support.nacos_peer import STREAM, UNARY, Peer, payload, read
from waypost._base.os.open_files import raise_files_max
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.frames import encode_frame
from waypost.model import Instance

ROUNDS = 5
SECONDS = 4
SUBSCRIBERS = 1_000
CHANGES = 200
CLIENTS = 10_000
_NAMING = {"headers": {}, "namespace": "public", "groupName": "DEFAULT_GROUP", "module": "naming"}
_SET_UP = load.PREFACE + load.grpc_call(STREAM, payload("ConnectionSetupRequest", {}), stream=1)


def main() -> None:
    raise_files_max()
    rates()
    for measure in (push, crowd):
        with ours("--with", "nacos") as node:
            uvloop.run(measure(node))


def rates() -> None:
    for what in (registrations, queries):
        rounds = [
            [_on_new_node(what, protocol) for protocol in ("native", "nacos")]
            for _ in range(ROUNDS)
        ]
        native, nacos = (statistics.median(pair[at].per_second for pair in rounds) for at in (0, 1))
        ratios = sorted(b.per_second / a.per_second for a, b in rounds)
        print(
            f"   {what.__name__}: {nacos:,.0f}/s, native {native:,.0f}/s, ratio "
            f"{statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})"
        )


def _on_new_node(what, protocol: str) -> load.Loaded:
    with ours("--with", "nacos") as node:
        return what(node, protocol)


def registrations(node: Ours, protocol: str) -> load.Loaded:
    if protocol == "native":
        return load.registrations(node.native, load.SINGLE, SECONDS)

    def request(_: int, instances: list[Instance]) -> bytes:
        (one,) = instances
        host = {"ip": one.host, "port": one.port, "weight": 1.0, "clusterName": one.zone}
        host |= {"healthy": True, "enabled": True, "ephemeral": True}
        host["metadata"] = one.meta | {"version": one.version}
        body = {"serviceName": one.service, "type": "registerInstance", "instance": host}
        return load.grpc_call(UNARY, payload("InstanceRequest", _NAMING | body))

    requests = load.requests_of(load.SINGLE, lambda _: _SET_UP, request)
    return load.run(protocol, node.nacos, load.SINGLE, SECONDS, requests)


def queries(node: Ours, protocol: str) -> load.Loaded:
    for number in range(10):
        url = f"http://{node.http}/api/v1/services/web/instances/i{number}"
        httpx2.put(url, json={"host": f"127.1.0.{number}", "port": 80, "ttl": 0}).raise_for_status()
    if protocol == "native":
        request = encode_frame(wire.RESOLVE, 0, wire.encode(wire.Resolve("web")))
        handshake = encode_frame(wire.HELLO, 0, wire.encode(wire.Hello(1, "load"))) + request
    else:
        body = _NAMING | {"serviceName": "web", "cluster": "", "healthyOnly": False, "udpPort": 0}
        handshake, request = _SET_UP, load.grpc_call(UNARY, payload("ServiceQueryRequest", body))
    requests = load.requests_of(load.SINGLE, lambda _: handshake, lambda *_: request)
    return load.run(protocol, getattr(node, protocol), load.SINGLE, SECONDS, requests)


async def push(node: Ours) -> None:
    provider, *subscribers = [await Peer.connect(node.nacos) for _ in range(1 + SUBSCRIBERS)]
    # A connection holds one instance of a service.
    providers = [provider, *[await Peer.connect(node.nacos) for _ in range(9)]]
    for port, each in enumerate(providers, 1):
        await each.register("web", port)
    await asyncio.gather(*(each.subscribe("web") for each in subscribers))
    gc.freeze()  # Keep garbage collection pauses in this process out of the measurement.
    took_ms = []
    for weight in range(2, 2 + CHANGES):
        await asyncio.sleep(0.1)
        began = time.perf_counter()
        await provider.register("web", 1, weight=weight)
        pushes = [await each.pushes.get() for each in subscribers]
        took_ms.append(1000 * (time.perf_counter() - began))
        for each, pushed in zip(subscribers, map(read, pushes), strict=True):
            assert pushed["serviceInfo"]["hosts"][0]["weight"] == weight
            each.acknowledge(pushed)
    print(
        f"   push: all {SUBSCRIBERS:,} subscribers updated after "
        f"{statistics.median(took_ms):.0f} ms, p99 {statistics.quantiles(took_ms, n=100)[-1]:.0f} "
        "ms"
    )


async def crowd(node: Ours) -> None:
    async def ten_clients(service: int) -> list[Peer]:
        peers = [await Peer.connect(node.nacos) for _ in range(10)]
        for port, peer in enumerate(peers, 1):
            await peer.register(f"service-{service}", port)
        for peer in peers:
            await peer.subscribe(f"service-{service}")
        return peers

    pid = node.process.pid
    empty_mb = _peak_mb(pid)
    groups = await asyncio.gather(*map(ten_clients, range(CLIENTS // 10)))
    began, spent_s = time.monotonic(), processor_s(pid)
    for _ in range(4):  # Send health checks like real clients, for longer than one lease.
        checks = [peer.request("HealthCheckRequest") for peers in groups for peer in peers]
        await asyncio.gather(asyncio.sleep(5), *checks)
    share = (processor_s(pid) - spent_s) / (time.monotonic() - began)
    for service, peers in enumerate(groups):
        assert len(await peers[0].find(f"service-{service}")) == 10
    print(
        f"   crowd: peak {_peak_mb(pid):.0f} MB with {CLIENTS:,} clients, {empty_mb:.0f} MB "
        f"without. Their health checks use {share:.0%} of a core."
    )


def _peak_mb(pid: int) -> float:
    (kib,) = re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(kib) * 1024 / 1e6


if __name__ == "__main__":
    main()
