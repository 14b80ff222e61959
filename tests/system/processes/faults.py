"""Inject faults into a cluster of real processes under load, and report the effect on clients.

    python -m tests.system.processes.faults --engine raft --fault kill --rounds 100 [--json]

The program prints the outage, from the last response before a fault to the first one after it, both
across all clients and for the most affected client. It also prints the number of failed requests
and the result of the history checkers. It exits with code 1 if a write was lost, a read was stale
or a request failed.

    kill       Kill the leader with SIGKILL, and restart it with its data.
    stop       Pause the leader with SIGSTOP for --seconds.
    partition  Isolate the leader from the other members for --seconds, using network namespaces.
               In every other round, isolate it from the clients too.
    wipe       Kill a member (the leader in every other round), and restart it with an empty disk.
    transfer   Transfer leadership gracefully.
"""

import argparse
import asyncio
import contextlib
import json
import logging
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final, Literal, get_args

import msgspec

from tests.support.namespaces import Network, is_in_namespace, run_in_namespace
from tests.support.process_cluster import ClusterProcesses, request
from tests.support.processes import NodeProcess
from tests.support.waiting import wait_until
from tests.system.processes.steady_load import Failed, SteadyLoad, describe_verdict
from waypost._protocol.native.admin_wire import ClusterRequest
from waypost.errors import WaypostError

Fault = Literal["kill", "stop", "partition", "wipe", "transfer"]

RATE: Final = 200
"""Requests per second, which is enough to time an outage to 5 ms."""
BEFORE_S: Final = 0.5
"""Each round starts with this period of undisturbed load, from which the outage is measured."""
RESPONSES_AFTER: Final = 100
"""A round ends after this many responses, so that every client has recovered."""
SETTLE_S: Final = 0.5
"""The pause after a round, which keeps the end of one recovery out of the next measurement."""
SLOW_NS: Final = 800_000_000
"""The goal for the p99 of outages. The logs of a round with a longer one go to stderr."""


class Gaps(msgspec.Struct, frozen=True):
    """Outages in milliseconds. The ``client_`` fields are those of the most affected client."""

    rounds: int
    p50: float
    p99: float
    worst: float
    client_p50: float
    client_worst: float
    all: list[float]
    client_all: list[float]


class Report(msgspec.Struct, frozen=True):
    """The result of all rounds."""

    engine: str
    gaps: dict[str, Gaps]
    """The outages for each kind of fault."""
    sent: int
    completed: int
    kinds: dict[str, int]
    failed: int
    failures: list[str]
    """Descriptions of the first failed requests."""
    verdict: str

    @property
    def is_good(self) -> bool:
        """True if no write was lost, no read was stale and no request failed."""
        return self.verdict == "ok" and not self.failed


async def run_rounds(
    engine: str, faults: Sequence[Fault], directory: Path, seconds: float = 3.0, seed: int = 1
) -> Report:
    """Inject the faults one after the other under load. The nodes store data in ``directory``."""
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(Network("abc")) if "partition" in faults else None
        cluster = ClusterProcesses(directory, "--engine", engine, network=network)
        await stack.enter_context(cluster).wait_for_members("abc")
        load = SteadyLoad(cluster.addresses, RATE, seed)
        await load.wait_for_responses(2 * RESPONSES_AFTER)
        gaps: dict[str, list[tuple[int, int]]] = {fault: [] for fault in faults}
        for fault in faults:
            await asyncio.sleep(BEFORE_S)
            began, began_s = time.monotonic_ns(), time.time()
            async with _fault(cluster, network, fault, len(gaps[fault]), seconds):
                await _wait_for_recovery(load)
            await load.wait_for_responses(RESPONSES_AFTER)
            gaps[fault].append(load.gaps(began - int(BEFORE_S * 5e8), time.monotonic_ns()))
            if gaps[fault][-1][0] > SLOW_NS:
                _print_logs(cluster, fault, began_s)
            await cluster.wait_for_members("abc")
            await asyncio.sleep(SETTLE_S)
        await load.stop()
        await load.read_all_services(cluster.addresses)
        return _report(engine, load, gaps)


def _print_logs(cluster: ClusterProcesses, fault: str, since: float) -> None:
    """Print the log lines of all nodes since a time, in order."""
    began = datetime.fromtimestamp(since, UTC).isoformat(timespec="milliseconds")
    lines = [f"{began[:23]}Z --- {fault}"]
    for node in cluster.nodes.values():
        output = node.log.read_text(errors="replace").splitlines()
        lines += [
            f"{line[:24]} {node.name}:{line[24:]}"
            for line in output
            if line[:23] >= began[:23]
            and "waypost.server: Retrying a linearizable read" not in line
        ]
    print("\n".join(sorted(lines)), file=sys.stderr)


async def _wait_for_recovery(load: SteadyLoad) -> None:
    now_ns = time.monotonic_ns()
    await wait_until(
        lambda: load.last_linearizable_ns() > now_ns,
        "a linearizable request succeeds despite the fault",
    )


async def _wait_for_next_epoch(cluster: ClusterProcesses, epoch: int) -> None:
    """Wait until every node has left ``epoch``. An earlier fault could destroy the quorum."""

    async def has_left(node: NodeProcess) -> bool:
        with contextlib.suppress(OSError, WaypostError):
            return (await request(node.address, ClusterRequest("status"))).epoch > epoch
        return False

    for node in cluster.nodes.values():
        await wait_until(partial(has_left, node), f"{node.name} has left epoch {epoch}")


@asynccontextmanager
async def _fault(
    cluster: ClusterProcesses, network: Network | None, fault: Fault, number: int, seconds: float
) -> AsyncIterator[None]:
    """Inject a fault for the duration of the block. A pause or partition also lasts ``seconds``."""
    leader = await cluster.leader()
    match fault:
        case "kill":
            await asyncio.to_thread(leader.kill)
            yield
            await asyncio.to_thread(leader.start)
        case "stop":
            leader.process.pause()
            await asyncio.sleep(seconds)
            yield
            leader.process.resume()
        case "partition":
            assert network is not None
            cut, heal = network.partition, network.heal
            if number % 2:
                cut, heal = network.unplug, network.plug
            await asyncio.to_thread(cut, leader.name)
            await asyncio.sleep(seconds)
            yield
            await asyncio.to_thread(heal, leader.name)
        case "wipe":
            victim = leader
            if number % 2 == 0:
                victim = next(node for node in cluster.nodes.values() if node is not leader)
            before = (await cluster.wait_for_members("abc")).epoch
            await asyncio.to_thread(victim.kill)
            victim.wipe()
            yield
            await asyncio.to_thread(victim.start)
            await _wait_for_next_epoch(cluster, before)
        case "transfer":
            await cluster.transfer_from(leader)
            yield


def _report(engine: str, load: SteadyLoad, gaps: dict[str, list[tuple[int, int]]]) -> Report:
    return Report(
        engine,
        {fault: _gaps(rounds) for fault, rounds in gaps.items()},
        load.sent,
        len(load.operations),
        load.kinds(),
        len(load.failed),
        [_failure(failed) for failed in load.failed[:10]],
        describe_verdict(load.check_history()),
    )


def _failure(failed: Failed) -> str:
    ms = (failed.back - failed.call) / 1e6
    return f"{failed.client}: {failed.kind} {failed.service}, {ms:.0f} ms: {failed.error}"


def _gaps(gaps: list[tuple[int, int]]) -> Gaps:
    overall = [round(gap / 1e6, 1) for gap, _ in gaps]
    of_worst_client = [round(gap / 1e6, 1) for _, gap in gaps]
    p99 = sorted(overall)[min(len(overall) - 1, int(0.99 * len(overall)))]
    return Gaps(
        len(gaps),
        statistics.median(overall),
        p99,
        max(overall),
        statistics.median(of_worst_client),
        max(of_worst_client),
        overall,
        of_worst_client,
    )


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests.system.processes.faults")
    parser.add_argument("--engine", choices=["raft", "paxos"], default="raft")
    parser.add_argument("--fault", choices=get_args(Fault), nargs="+", default=["kill"])
    parser.add_argument("--rounds", type=int, default=10, help="of each fault")
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--directory", type=Path)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if "partition" in options.fault and not is_in_namespace():
        result = run_in_namespace(__spec__.name, *sys.argv[1:])
        sys.stdout.write(result.out)
        return result.code
    logging.getLogger("waypost").setLevel(logging.ERROR)
    faults = [fault for fault in options.fault for _ in range(options.rounds)]
    with tempfile.TemporaryDirectory(prefix="waypost-faults-") as temporary:
        directory = options.directory or Path(temporary)
        report = asyncio.run(
            run_rounds(options.engine, faults, directory, options.seconds, options.seed)
        )
    print(json.dumps(msgspec.to_builtins(report)) if options.json else format_report(report))
    return 0 if report.is_good else 1


def format_report(report: Report) -> str:
    lines = [
        f"{report.engine}, {gaps.rounds} x {fault}: p50 {gaps.p50:.0f} ms, p99 {gaps.p99:.0f} ms, "
        f"worst {gaps.worst:.0f} ms; worst client p50 {gaps.client_p50:.0f} ms, worst "
        f"{gaps.client_worst:.0f} ms"
        for fault, gaps in report.gaps.items()
    ]
    lines.append(
        f"{report.sent} sent, {report.completed} completed, {report.failed} failed; checkers: "
        f"{report.verdict}"
    )
    return "\n".join(lines + report.failures)


if __name__ == "__main__":
    sys.exit(main())
