"""Packet filters between groups of machines. Each has its own table, so they can overlap."""

import contextlib
import itertools
import subprocess
from collections.abc import Collection, Iterator
from typing import Final

from tests.support.namespaces import Network

DROP: Final = "drop"
LOSE_SOME: Final = "numgen random mod 100 < 30 drop"
"""With a loss of 30 %, TCP connections stall for seconds but do not break."""
RESET: Final = "tcp flags & rst == 0 reject with tcp reset"
"""The resets themselves pass, so that both ends see their connections break."""

_numbers = itertools.count()


@contextlib.contextmanager
def filtered(
    network: Network, these: Collection[str], those: Collection[str], action: str
) -> Iterator[None]:
    """Apply an nftables action to the packets between two groups, in both directions."""
    table = f"inet fault{next(_numbers)}"
    with contextlib.ExitStack() as repairs:
        for machine in {*these, *those}:
            peers = {*(those if machine in these else ()), *(these if machine in those else ())}
            sources = ", ".join(network.hosts[peer] for peer in peers - {machine})
            rule = f"type filter hook input priority 0; ip saddr {{ {sources} }} {action};"
            _nft(network, machine, f"table {table} {{ chain input {{ {rule} }}; }}")
            repairs.callback(_nft, network, machine, f"delete table {table}")
        yield


def _nft(network: Network, machine: str, command: str) -> None:
    subprocess.run([*network.at(machine), "nft", command], check=True)
