"""Check that two Patroni candidates are never both primary while one is paused and resumed.

    python -m tests.interop.consul.primaries --rounds 20

Each round pauses the primary until the other candidate takes over, which requires the Consul
session to expire. The paused candidate considers itself primary until its watchdog fires.
"""

import argparse
import itertools
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tests.interop.consul.lockers import Locker
from tests.interop.consul.programs import PATRONI, python_command
from tests.support.process_cluster import ClusterProcesses

TAKES_OVER_S: Final = 180


def run(nodes: list[str], directory: Path, rounds: int) -> list[float]:
    """How long each round's primary was the last one before another followed, in seconds.

    Raises ``AssertionError`` where two were primaries at once.
    """
    command = python_command(PATRONI, "patroni_primary.py")
    both = [Locker(command, [nodes[n % len(nodes)]], directory, f"pg-{n}") for n in range(2)]
    took: list[float] = []
    try:
        until(lambda: any(each.held() for each in both))
        for _ in range(rounds):
            primary = max(both, key=lambda each: each.held()[-1:])
            other = both[both.index(primary) - 1]
            since = renewed(primary)
            with primary.stopped():
                followed = renewed(other)
            took.append((followed - since) / 1e9)
            check(*both)
        renewed(other)  # and the one that was resumed has seen that it is not the primary
        check(*both)
    finally:
        for each in both:
            each.stop()
    return took


def renewed(one: Locker) -> int:
    """Wait until it takes the lock or renews it, and tell when it did."""
    before = len(one.held())
    until(lambda: len(one.held()) > before)
    return one.held()[-1][0]


def check(*both: Locker) -> None:
    """Nobody is a primary before the watchdog of the one before has fired."""
    held = sorted((*span, number) for number, each in enumerate(both) for span in each.held())
    for (_, until_ns, one), (since_ns, _, other) in itertools.pairwise(held):
        assert one == other or until_ns <= since_ns, (
            f"two primaries for {(until_ns - since_ns) / 1e9:.1f} s"
        )


def until(condition: Callable[[], bool]) -> None:
    end = time.monotonic() + TAKES_OVER_S
    while not condition():
        assert time.monotonic() < end, "nobody became the primary"
        time.sleep(0.02)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=20)
    rounds = parser.parse_args().rounds
    with tempfile.TemporaryDirectory() as directory:
        cluster = ClusterProcesses(Path(directory))
        try:
            cluster.start()
            nodes = [node.http for node in cluster.nodes.values()]
            took = run(nodes, Path(directory), rounds)
        finally:
            cluster.stop()
    print(
        f"{rounds} rounds, never two primaries; the next one came after",
        *map("{:.1f}".format, took),
    )


if __name__ == "__main__":
    sys.exit(main())
