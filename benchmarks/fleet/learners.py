"""The cost of a learner, and of the clients on a learner, to the leader.

Writes are sent one at a time, so the leader sends a log entry for each to each learner.
"""

import http.client
import re
import sys
import time

from benchmarks.deployed import servers
from benchmarks.deployed.servers import INSTANCE, Server
from benchmarks.fleet import processes
from benchmarks.fleet.costs import IDLE_S
from benchmarks.fleet.processes import Usage, idle_usage, usage
from benchmarks.rounds import OURS, Figures, alternate, print_table

LEARNERS = 3
WRITES = 500
WRITES_PER_S = 100
"""The rate of writes. At a higher rate, a learner would fetch several entries together."""


def measure(count: int, rounds: int) -> None:
    print_table(alternate({OURS: lambda: _round(count)}, rounds), {})


def _round(count: int) -> Figures:
    with servers.waypost(sys.executable, 3, learners=LEARNERS) as server:
        learner = server.nodes[-1]
        pids = [server.pids[0], learner.process.pid]
        idle = idle_usage(pids, IDLE_S)
        write_us = _write_us(server, pids, idle)
        address = re.sub(r"@[^#]*", f"@{learner.native}", server.connection_string)
        with processes.waypost_clients(sys.executable, address, count) as clients:
            clients.run("pin")
            new_us = usage(pids, lambda: clients.run("connect")).above(idle)
            time.sleep(processes.SETTLE_S)
            client_us = idle_usage(pids, IDLE_S).above(idle)
    with servers.waypost(sys.executable, 3) as server:
        leader = server.pids[:1]
        alone = idle_usage(leader, IDLE_S)
        (alone_write_us,) = _write_us(server, leader, alone)
    return {
        "Leader without learners, µs/s": alone.us[0] / IDLE_S,
        "Leader without learners, µs per write": alone_write_us,
        "Leader, for each learner, µs/s": (idle.us[0] - alone.us[0]) / IDLE_S / LEARNERS,
        "Leader, for each learner, µs per write": (write_us[0] - alone_write_us) / LEARNERS,
        "Leader, for a new client on a learner, µs": new_us[0] / count,
        "Leader, for an idle client on a learner, µs/s": client_us[0] / IDLE_S / count,
        "Learner, µs/s": idle.us[1] / IDLE_S,
        "Learner, µs per write": write_us[1],
        "Learner, for a new client, µs": new_us[1] / count,
        "Learner, for an idle client, µs/s": client_us[1] / IDLE_S / count,
    }


def _write_us(server: Server, pids: list[int], idle: Usage) -> list[float]:
    """Return the CPU time of each process for a registration over HTTPS."""
    address = server.endpoint.url.removeprefix("https://")
    connection = http.client.HTTPSConnection(address, context=servers.UNVERIFIED)
    headers = {"Authorization": f"Bearer {server.endpoint.token}"}

    def write() -> None:
        for port in range(1, 1 + WRITES):
            path = "/api/v1/services/web/instances/web-1"
            connection.request("PUT", path, (INSTANCE % port).encode(), headers)
            response = connection.getresponse()
            assert response.status < 300, response.read()
            response.read()
            time.sleep(1 / WRITES_PER_S)
        connection.close()

    return [us / WRITES for us in usage(pids, write).above(idle)]
