"""Check that a healthy cluster keeps its leader while other programs saturate the CPU.

    python -m tests.system.processes.stability --engine raft --seconds 600 --instances 100000

The program prints the number of leader changes and the related log lines. It exits with code 1 if
the leader changed at all.
"""

import argparse
import asyncio
import contextlib
import json
import os
import sys
import tempfile
from pathlib import Path
from typing import Final

import msgspec

from tests.support.process_cluster import ClusterProcesses, RawConnection
from tests.support.processes import Process
from tests.system.processes.steady_load import SteadyLoad, describe_verdict
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import Register
from waypost.model import Instance

HOG: Final = "while True: pass"
PER_WRITE: Final = 1_000
PER_SERVICE: Final = 1_000
ROLE_CHANGE: Final = "waypost.consensus: In epoch"


class Report(msgspec.Struct, frozen=True):
    """The result of one run."""

    engine: str
    seconds: float
    hogs: int
    instances: int
    changes: int
    """The number of leader changes, which should be 0."""
    output: list[str]
    """The log lines about leaders and stalls."""
    sent: int
    failed: int
    longest_gap_ms: float
    verdict: str


async def measure(
    engine: str, seconds: float, hogs: int, instances: int, directory: Path
) -> Report:
    """Run a cluster under load while ``hogs`` processes spin."""
    with ClusterProcesses(directory, "--engine", engine) as cluster:
        await cluster.wait_for_members("abc")
        await _fill((await cluster.leader()).address, instances)
        before = {node.name: len(_log_lines(node.log)) for node in cluster.nodes.values()}
        leaders = _leaders(cluster)
        assert leaders, "No leader was found in the logs. Check whether the log format changed."
        with contextlib.ExitStack() as stack:
            for _ in range(hogs):
                stack.enter_context(Process([sys.executable, "-c", HOG]))
            load = SteadyLoad(cluster.addresses)
            await load.wait_for_responses(200)
            start = load.last_linearizable_ns()
            await asyncio.sleep(seconds)  # The duration of the measurement.
            end = load.last_linearizable_ns()
            await load.stop()
        output = [
            f"{line[:24]} {node.name}:{line[24:]}"
            for node in cluster.nodes.values()
            for line in _log_lines(node.log)[before[node.name] :]
        ]
        return Report(
            engine,
            seconds,
            hogs,
            instances,
            len(_leaders(cluster) - leaders),
            sorted(output),
            load.sent,
            len(load.failed),
            round(load.gaps(start, end)[0] / 1e6, 1),
            describe_verdict(load.check_history()),
        )


async def _fill(address: str, instances: int) -> None:
    connection = await RawConnection.open(address)
    for first in range(0, instances, PER_WRITE):
        commands = [
            Register(Instance(f"many-{number // PER_SERVICE}", f"i-{number}", "127.1.0.1", 8000))
            for number in range(first, min(instances, first + PER_WRITE))
        ]
        await connection.request(wire.WRITE, 2 + first, wire.encode(commands))
    connection.close()


def _log_lines(log: Path) -> list[str]:
    lines = log.read_text(errors="replace").splitlines()
    return [line for line in lines if ROLE_CHANGE in line or "stalled" in line]


def _leaders(cluster: ClusterProcesses) -> set[str]:
    """Return the epoch, round and name of every leader that the nodes have logged."""
    lines = [line for node in cluster.nodes.values() for line in _log_lines(node.log)]
    return {line.partition(ROLE_CHANGE)[2] for line in lines if "the leader is" in line}


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests.system.processes.stability")
    parser.add_argument("--engine", choices=["raft", "paxos"], default="raft")
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--hogs", type=int, default=2 * (os.cpu_count() or 1))
    parser.add_argument("--instances", type=int, default=0)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="waypost-stability-") as directory:
        report = asyncio.run(
            measure(
                options.engine, options.seconds, options.hogs, options.instances, Path(directory)
            )
        )
    print(json.dumps(msgspec.to_builtins(report), indent=2))
    return 1 if report.changes or report.failed or report.verdict != "ok" else 0


if __name__ == "__main__":
    sys.exit(main())
