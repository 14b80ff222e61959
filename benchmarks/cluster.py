"""Compare three-node Raft and Paxos clusters with a three-member etcd cluster.

All members store their data on the same disk, with fsync enabled. One cluster runs at a time, and
each starts empty. ``load.c`` sends its requests to the leader. wrk runs once against the leader and
once against all members, and the faster result is used.

- registrations: 500 connections, each with one request in flight. etcd receives puts of the same
  size from wrk, through its JSON gateway.
- one connection: sequential registrations. etcd receives sequential puts over gRPC.
- bulk: 8 clients, each with 512 registrations in flight. etcd receives transactions of 128 puts
  from 8 gRPC clients.
- resolves: linearizable HTTP reads of 10 instances, from wrk with 64 connections. etcd serves a
  range of 10 keys through its gateway, which is linearizable by default.

``WAYPOST_BENCH_ROUNDS`` and ``WAYPOST_BENCH_SECONDS`` set the duration. The speed of a machine
drifts, so the result is the median of the per-round ratios.
"""

import json
import os
import statistics
import sys
import threading
from collections.abc import Callable, Sequence
from functools import partial

from benchmarks import etcd as one
from benchmarks import load
from benchmarks.clusters import NAMES, EtcdCluster, OurCluster, etcd_cluster, our_cluster
from benchmarks.servers import etcd_version

ROUNDS = int(os.environ.get("WAYPOST_BENCH_ROUNDS", "3"))
SECONDS = int(os.environ.get("WAYPOST_BENCH_SECONDS", "5"))
ENGINES = ("raft", "paxos")
Measure = tuple[float, float, str]
"""Operations per second, the p99 in milliseconds (0 if not measured), and the route used."""


def main() -> None:
    version = etcd_version()
    if not version:
        print("Skipped, because etcd or wrk is missing. Run 'apt-get install etcd-server wrk'.")
        return
    print(
        f"{version}. {ROUNDS} alternating rounds of {SECONDS} s, each with an empty data directory."
    )
    rows: dict[str, dict[str, list[Measure]]] = {}
    for _ in range(ROUNDS):
        for name, (mine, theirs) in MEASURES.items():
            row = rows.setdefault(name, {})
            for engine in ENGINES:
                with our_cluster(engine) as cluster:
                    row.setdefault(engine, []).append(mine(cluster))
            with etcd_cluster() as other:
                row.setdefault("etcd", []).append(theirs(other))
            _show_row(name, {side: some[-1:] for side, some in row.items()}, "  ")
    print("\nMedian of all rounds:")
    for name, row in rows.items():
        _show_row(name, row, "")


def _show_row(name: str, row: dict[str, list[Measure]], indent: str) -> None:
    theirs = row["etcd"]
    parts = [f"{indent}{name:24}"]
    for side, some in row.items():
        rate = statistics.median(each[0] for each in some)
        p99 = statistics.median(each[1] for each in some)
        how = "/".join(dict.fromkeys(each[2] for each in some))
        parts.append(f"{side} {rate:,.0f}/s p99 {p99:.1f} ms ({how})")
    for engine in ENGINES:
        ratios = [mine[0] / other[0] for mine, other in zip(row[engine], theirs, strict=True)]
        each = ", ".join(f"{ratio:.1f}" for ratio in ratios)
        parts.append(f"{engine} {statistics.median(ratios):.1f} x etcd ({each})")
    print("; ".join(parts), flush=True)


def _fastest(measures: list[Measure]) -> Measure:
    return max(measures)


def _ways(leader: str) -> dict[str, list[str]]:
    return {"leader": [leader], "all": [leader, *(name for name in NAMES if name != leader)]}


def _ours(shape: load.Shape, cluster: OurCluster) -> Measure:
    found = load.registrations(cluster.native(cluster.leader()), shape, SECONDS)
    return found.per_second, found.p99_ms, "leader"


def _by_grpc(shape: load.Shape, cluster: EtcdCluster) -> Measure:
    found = load.puts(cluster.native(cluster.leader()), shape, SECONDS)
    return found.per_second, found.p99_ms, "gRPC"


def _etcd_registrations(cluster: EtcdCluster) -> Measure:
    return _by_gateway(cluster, "/v3/kv/put", one.put_bodies(), 500)


def _our_resolves(cluster: OurCluster) -> Measure:
    leader = cluster.leader()
    one.register_ten(cluster.http(leader))
    path = "/api/v1/services/bench-ten?consistency=linearizable"
    some: list[Measure] = []
    for way, servers in _ways(leader).items():
        some.append((*_wrk_on([f"http://{cluster.http(name)}{path}" for name in servers]), way))
    return _fastest(some)


def _etcd_resolves(cluster: EtcdCluster) -> Measure:
    leader = cluster.leader()
    one.put_ten(cluster.native(leader), one.ten_of_the_size_of_ours())
    return _by_gateway(cluster, "/v3/kv/range", [json.dumps(one.RANGE_OF_TEN)], 64)


def _by_gateway(cluster: EtcdCluster, path: str, lines: list[str], connections: int) -> Measure:
    some: list[Measure] = []
    for way, members in _ways(cluster.leader()).items():
        post = partial(one.posted, path=path, lines=lines, connections=connections // len(members))
        runs = [partial(post, cluster.native(name), seconds=SECONDS) for name in members]
        found = _at_once(runs)
        some.append((*found, way))
    return _fastest(some)


def _wrk_on(urls: list[str]) -> tuple[float, float]:
    share = 64 // len(urls)
    return _at_once([partial(one.wrk, url, connections=share, seconds=SECONDS) for url in urls])


def _at_once(runs: Sequence[Callable[[], tuple[float, float]]]) -> tuple[float, float]:
    """Run the loads concurrently, and return the sum of their rates and the worst p99."""
    found: list[tuple[float, float]] = []
    threads = [threading.Thread(target=lambda run=run: found.append(run())) for run in runs]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if len(found) < len(runs):
        raise RuntimeError("A load failed. See its traceback above.")
    return sum(rate for rate, _ in found), max(p99 for _, p99 in found)


ALONE = load.Shape(1, 1, 1)
MEASURES: dict[str, tuple[Callable[[OurCluster], Measure], Callable[[EtcdCluster], Measure]]] = {
    "registrations, 500 x 1": (partial(_ours, load.SINGLE), _etcd_registrations),
    "one connection": (partial(_ours, ALONE), partial(_by_grpc, ALONE)),
    "bulk, 8 x 512": (partial(_ours, load.IN_BULK), partial(_by_grpc, load.IN_BULK)),
    "linearizable resolves": (_our_resolves, _etcd_resolves),
}


if __name__ == "__main__":
    sys.exit(main())
