"""Check that two Patroni candidates are never both primary while one is paused and resumed.

    python -m tests.compat.consul.interop.primaries --rounds 20

Each round pauses the primary until the other candidate takes over, which requires the Consul
session to expire. The paused candidate considers itself primary until its watchdog fires.
"""

import argparse
import itertools
import sys
import tempfile
from pathlib import Path
from typing import Final

from tests.compat.consul.interop.lockers import Locker
from tests.support.clients.consul.programs import PATRONI, python_command
from tests.support.process_cluster import ClusterProcesses
from tests.support.waiting import poll_until

TAKEOVER_TIMEOUT_S: Final = 180
"""A takeover needs twice the TTL and the lock delay, and longer on a busy machine."""


def run(nodes: list[str], rounds: int) -> list[float]:
    """Return the seconds between a primary's last renewal and the takeover, for each round.

    Raise ``AssertionError`` if both candidates were primary at the same time.
    """
    command = python_command(PATRONI, "patroni_primary.py")
    both = [Locker(command, [nodes[n % len(nodes)]], f"pg-{n}") for n in range(2)]
    took: list[float] = []
    try:
        poll_until(lambda: any(each.held() for each in both), timeout_s=TAKEOVER_TIMEOUT_S)
        for _ in range(rounds):
            primary = max(both, key=lambda each: each.held()[-1:])
            other = both[both.index(primary) - 1]
            since = wait_for_renewal(primary)
            with primary.paused():
                followed = wait_for_renewal(other)
            took.append((followed - since) / 1e9)
            check(*both)
        wait_for_renewal(other)  # By now, the resumed candidate has noticed its demotion.
        check(*both)
    finally:
        for each in both:
            each.process.kill()
    return took


def wait_for_renewal(one: Locker) -> int:
    """Wait until a candidate acquires or renews the lock, and return the time of that."""
    before = len(one.held())
    poll_until(lambda: len(one.held()) > before, timeout_s=TAKEOVER_TIMEOUT_S)
    return one.held()[-1][0]


def check(*both: Locker) -> None:
    """Check that a candidate became primary only after the other's watchdog had fired."""
    held = sorted((*span, number) for number, each in enumerate(both) for span in each.held())
    for (_, until_ns, one), (since_ns, _, other) in itertools.pairwise(held):
        assert one == other or until_ns <= since_ns, (
            f"two primaries for {(until_ns - since_ns) / 1e9:.1f} s"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=20)
    rounds = parser.parse_args().rounds
    with tempfile.TemporaryDirectory() as directory:
        cluster = ClusterProcesses(Path(directory), "--with", "consul")
        try:
            cluster.start()
            nodes = [node.http for node in cluster.nodes.values()]
            took = run(nodes, rounds)
        finally:
            cluster.stop()
    print(
        f"{rounds} rounds, never two primaries; the next one came after",
        *map("{:.1f}".format, took),
    )


if __name__ == "__main__":
    sys.exit(main())
