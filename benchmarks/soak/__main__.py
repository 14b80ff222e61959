"""Check that nodes and clients free what they no longer need: ``python -m benchmarks.soak``.

Three nodes receive ever new names through all APIs, while a provider and a consumer process churn
through services of their own. The first half of the run lets the bounded tables, such as the
history, fill up. The run passes if no process grows during the second half. Failed requests are
counted and do not end the run, so it can share a busy machine. It requires Linux.
"""

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import NamedTuple

from benchmarks.clusters import NAMES, our_cluster
from benchmarks.servers import PYTHON, processor_s
from benchmarks.soak.rounds import Rounds

ROUND_S = 1.0
"""The time between rounds. At this rate, the whole run uses about a third of one core."""
MIB_PER_HOUR_MAX = 2.0
"""The steepest growth that counts as flat. A leak of 600 bytes per round exceeds it."""
FILES_PER_HOUR_MAX = 20.0
"""The same limit for open files, whose number varies with the requests in flight."""
FAILED_SHARE_MAX = 0.05
"""The share of requests that may fail. A run with more failures has not exercised the APIs."""


class Sample(NamedTuple):
    hours: float
    mib: float
    files: int


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.soak", description=__doc__)
    parser.add_argument("--minutes", type=int, default=120, help="the duration, at least 4")
    minutes = max(4, parser.parse_args().minutes)
    with (
        our_cluster(
            "raft", PYTHON, "--with=consul,eureka,nacos,xds", "--silent-hold=20s"
        ) as cluster,
        tempfile.TemporaryDirectory() as directory,
        _client("provider", ",".join(map(cluster.native, NAMES)), directory) as provider,
        _client("consumer", ",".join(map(cluster.native, NAMES)), directory) as consumer,
    ):
        processes = {**cluster.processes, "provider": provider, "consumer": consumer}
        nodes = [Rounds(cluster.listeners(name)) for name in NAMES]
        threading.Thread(target=_drive, args=(nodes,), daemon=True).start()
        samples = {name: list[Sample]() for name in processes}
        began_s = time.monotonic()
        for minute in range(minutes + 1):
            time.sleep(max(0, began_s + 60 * minute - time.monotonic()))
            for name, process in processes.items():
                if process.poll() is not None:
                    raise RuntimeError(f"The process {name} exited with {process.returncode}.")
                samples[name].append(_sample(process.pid, minute / 60))
            results = sum((node.results.copy() for node in nodes), _client_results(directory))
            cpu_s = sum(processor_s(each.pid) for each in processes.values()) + time.process_time()
            usage = (
                f"{name} {some[-1].mib:.1f} MiB/{some[-1].files} fds"
                for name, some in samples.items()
            )
            print(
                f"{minute:3} min: {', '.join(usage)}; {results['ok']} ok, "
                f"{results.total() - results['ok']} failed; {cpu_s:.0f} s of CPU",
                flush=True,
            )
        return 0 if _report(samples, results) else 1


@contextlib.contextmanager
def _client(role: str, addresses: str, directory: str) -> Iterator[subprocess.Popen[bytes]]:
    environment = os.environ | {"WAYPOST": addresses, "XDG_CACHE_HOME": directory}
    command = [PYTHON, "-m", "benchmarks.soak.clients", role, directory]
    with subprocess.Popen(command, env=environment) as process:
        try:
            yield process
        finally:
            process.kill()


def _drive(nodes: list[Rounds]) -> None:
    for number in count():
        ends_s = time.monotonic() + ROUND_S
        nodes[number % len(nodes)].run(f"s{number}x{os.urandom(4).hex()}")
        time.sleep(max(0, ends_s - time.monotonic()))


def _client_results(directory: str) -> Counter[str]:
    counts = (json.loads(path.read_text()) for path in Path(directory).glob("*.json"))
    return sum(map(Counter[str], counts), Counter[str]())


def _sample(pid: int, hours: float) -> Sample:
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    files = len(list(Path(f"/proc/{pid}/fd").iterdir()))
    return Sample(hours, pages * os.sysconf("SC_PAGE_SIZE") / 2**20, files)


def _report(samples: dict[str, list[Sample]], results: Counter[str]) -> bool:
    """Print the growth of each process during the second half, and return True if all are flat."""
    print("Results:", dict(results.most_common()))
    passed = results["ok"] >= (1 - FAILED_SHARE_MAX) * results.total() > 0
    if not passed:
        print("Too many requests failed.")
    for name, some in samples.items():
        hours, mib, files = zip(*some[len(some) // 2 :], strict=True)
        growth, opened = (statistics.linear_regression(hours, each).slope for each in (mib, files))
        is_flat = growth <= MIB_PER_HOUR_MAX and opened <= FILES_PER_HOUR_MAX
        print(f"{name}: {growth:+.2f} MiB/h, {opened:+.1f} fds/h, {'flat' if is_flat else 'GROWS'}")
        passed &= is_flat
    print("PASSED" if passed else "FAILED")
    return passed


if __name__ == "__main__":
    sys.exit(main())
