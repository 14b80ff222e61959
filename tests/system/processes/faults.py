"""Inject faults into a cluster of real processes under load, and report the effect on clients.

    python -m tests.system.processes.faults --engine raft --fault kill --rounds 100

The program prints the number of failed requests and the result of the history checkers. It exits
with code 1 if a write was lost, a read was stale or a request failed. The benchmark `failover`
measures the outage.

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
import logging
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final, Literal, get_args

import msgspec

from tests.support.namespaces import Network, is_in_namespace, run_in_namespace
from tests.support.process_cluster import ClusterProcesses, request
from tests.support.processes import NodeProcess
from tests.support.waiting import wait_until
from tests.system.processes.steady_load import Failed, SteadyLoad, describe_verdict
from waypost._base.protocol.native.admin_wire import ClusterRequest
from waypost.errors import WaypostError

Fault = Literal["kill", "stop", "partition", "wipe", "transfer"]

RATE: Final = 200
"""Requests per second."""
RESPONSES_AFTER: Final = 100
"""A round ends after this many responses, so that every client has recovered."""
SETTLE_S: Final = 0.5
"""The pause after a round, which keeps the end of one recovery out of the next round."""


class Report(msgspec.Struct, frozen=True):
    """The result of all rounds."""

    engine: str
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
        for number, fault in enumerate(faults):
            async with _fault(cluster, network, fault, number, seconds):
                await _wait_for_recovery(load)
            await load.wait_for_responses(RESPONSES_AFTER)
            await cluster.wait_for_members("abc")
            await asyncio.sleep(SETTLE_S)
        await load.stop()
        await load.read_all_services(cluster.addresses)
        return _report(engine, load)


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


def _report(engine: str, load: SteadyLoad) -> Report:
    return Report(
        engine,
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


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests.system.processes.faults")
    parser.add_argument("--engine", choices=["raft", "paxos"], default="raft")
    parser.add_argument("--fault", choices=get_args(Fault), nargs="+", default=["kill"])
    parser.add_argument("--rounds", type=int, default=10, help="of each fault")
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--directory", type=Path)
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
    print(format_report(report))
    return 0 if report.is_good else 1


def format_report(report: Report) -> str:
    summary = (
        f"{report.engine}: {report.sent} sent, {report.completed} completed, "
        f"{report.failed} failed; checkers: {report.verdict}"
    )
    return "\n".join([summary, *report.failures])


if __name__ == "__main__":
    sys.exit(main())
