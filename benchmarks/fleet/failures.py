"""Kill the nodes of a cluster that has many clients, and measure the recovery."""

import contextlib
import http.client
import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from benchmarks.against import Build
from benchmarks.checks import rss_mb
from benchmarks.deployed import servers
from benchmarks.deployed.report import is_baseline
from benchmarks.deployed.servers import Node, Server
from benchmarks.fleet import processes
from benchmarks.fleet.processes import Usage, usage
from benchmarks.rounds import Figures, alternate, print_table

CPU = "CPU of the nodes for the recovery, s"
POLL_S = 0.25
"""The interval between status requests, which add little to the CPU time of a recovery."""
PROGRESS_S = 10.0
"""The interval between progress messages."""
WAIT_S_MAX = 300.0
"""The time limit for each step, far above the expected duration."""
STEADY_S = 22.0
"""How long to wait for removals after a recovery. It exceeds the two leases before an eviction."""
EVEN = 0.15
"""The largest deviation from the average in an even spread. The nodes tolerate a surplus of 10%."""


class Fleet:
    """A running cluster and its clients."""

    def __init__(self, python: str, server: Server, count: int) -> None:
        self.python, self.count = python, count
        self.running = list(server.nodes)
        self._headers = {"Authorization": f"Bearer {server.endpoint.token}"}
        self._connections: dict[int, http.client.HTTPSConnection] = {}
        """The connection to each process. New ones would wait among those of the clients."""
        self._shown_at = time.monotonic()

    def status(self, node: Node) -> dict[str, Any]:
        if node.process.pid not in self._connections:
            self._connections[node.process.pid] = http.client.HTTPSConnection(
                node.url.removeprefix("https://"), context=servers.UNVERIFIED, timeout=WAIT_S_MAX
            )
        connection = self._connections[node.process.pid]
        connection.request("GET", "/api/v1/status", headers=self._headers)
        return json.load(connection.getresponse())

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()

    @property
    def pids(self) -> list[int]:
        return [node.process.pid for node in self.running]

    def shares(self) -> dict[str, int]:
        """Return the number of clients that are registered and watching on each node."""
        statuses = [self.status(node) for node in self.running]
        shares = {each["node"]: min(each["sessions"], each["watchers"]) for each in statuses}
        if time.monotonic() - self._shown_at > PROGRESS_S:
            self._shown_at = time.monotonic()
            print(f"Clients per node: {_listed(shares)}", file=sys.stderr, flush=True)
        return shares

    def is_complete(self) -> bool:
        return sum(self.shares().values()) >= self.count

    def is_even(self) -> bool:
        average = self.count / len(self.running)
        return all(abs(share - average) <= EVEN * average for share in self.shares().values())

    def with_role(self, role: str) -> Node:
        return next(node for node in self.running if self.status(node)["role"] == role)

    def kill(self, node: Node) -> Usage:
        """Kill a node, and wait until all its clients are back on the other nodes."""
        self.running.remove(node)
        return usage(self.pids, lambda: (node.kill(), _wait(self.is_complete)))

    def restart(self, node: Node) -> None:
        node.start(self.python)
        node.wait_until_ready()
        self.running.append(node)


def _listed(shares: dict[str, int]) -> str:
    return ", ".join(f"{name} {count:,}" for name, count in sorted(shares.items()))


def _wait(is_done: Callable[[], bool]) -> float:
    """Poll until a condition holds, and return the seconds that this took."""
    began = time.monotonic()
    while not is_done():
        if time.monotonic() - began > WAIT_S_MAX:
            raise RuntimeError(f"{is_done.__name__} is still false after {WAIT_S_MAX:g} s.")
        time.sleep(POLL_S)
    return time.monotonic() - began


@contextlib.contextmanager
def _connected(
    python: str, server: Server, count: int, *setup: str
) -> Iterator[tuple[Fleet, Usage]]:
    """Start the clients, and yield the cluster and the cost of their start.

    ``setup`` names the commands that the processes of the clients run first.
    """
    # Name the learners too. Clients would find them anyway, but only by connecting twice.
    token, _, rest = server.connection_string.rpartition("@")
    addresses = ",".join(node.native for node in server.nodes)
    address = f"{token}@{addresses}#{rest.partition('#')[2]}"
    with (
        processes.waypost_clients(python, address, count) as clients,
        contextlib.closing(Fleet(python, server, count)) as fleet,
    ):
        for command in setup:
            clients.run(command)
        yield fleet, usage(fleet.pids, lambda: clients.run("connect"))


def compare_recovery(here: Build, other: Build, count: int, rounds: int) -> bool:
    """Print the cost of the recovery from a leader kill, and return whether the target is met."""
    sides = {build.name: partial(_recovery, build.python, count) for build in (here, other)}
    limit = 0.65 if is_baseline(other.name) else 1.05
    return print_table(alternate(sides, rounds), {CPU: (other.name, limit)})


def _recovery(python: str, count: int) -> Figures:
    with (
        servers.waypost(python, 3) as server,
        _connected(python, server, count, "listen") as (fleet, _),
    ):
        time.sleep(processes.SETTLE_S)
        leader = fleet.with_role("leader")
        moved = fleet.shares()[leader.name]
        recovery = fleet.kill(leader)
    return {
        # The leader's share of the clients is random, so scale the cost to exactly a third.
        CPU: sum(recovery.us) / 1e6 * count / 3 / moved,
        "Time until all clients are back, s": recovery.seconds,
    }


def kill_each_kind(count: int, *, on_etcd: bool) -> bool:
    """Kill and restart each kind of node in turn. Return True if no provider was removed."""
    with contextlib.ExitStack() as stack:
        program, python = (
            os.environ.get("WAYPOST_BENCH_ETCD", "etcd").split(",")[-1],
            sys.executable,
        )
        options = stack.enter_context(servers.etcd(program, 1)).options if on_etcd else ()
        server = stack.enter_context(servers.waypost(python, 3, *options, learners=2))
        observer = stack.enter_context(
            processes.waypost_clients(python, server.connection_string, 0)
        )
        observer.run("observe")
        fleet, start = stack.enter_context(_connected(python, server, count, "listen", "pace"))

        def print_row(event: str, used: Usage) -> int:
            time.sleep(STEADY_S)
            removed = int(*observer.run("removed"))
            shares = _listed(fleet.shares())
            cells = f"{used.seconds:.1f} s | {sum(used.us) / 1e6:.1f} s | {removed} | {shares}"
            print(f"| {event} | {cells} | {max(map(rss_mb, fleet.pids)):.0f} MB |", flush=True)
            return removed

        print(
            "\n| Event | Duration | CPU of the nodes | Providers removed so far | Clients per node "
            "| Largest node |\n| --- | ---: | ---: | ---: | --- | ---: |"
        )
        removed = print_row("The clients start", start)
        for role in ("member", "member") if on_etcd else ("learner", "follower", "leader"):
            _wait(fleet.is_even)
            node = fleet.with_role(role)
            print_row(f"`kill -9` of the {role} {node.name}, until all are back", fleet.kill(node))
            fleet.restart(node)
            spreading = usage(fleet.pids, lambda: _wait(fleet.is_even))
            removed = print_row(f"Restart of {node.name}, until the spread is even", spreading)
    return not removed
