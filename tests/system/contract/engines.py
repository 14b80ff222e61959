"""The engines that the contract tests run on, and the properties in which they may differ.

All other behavior must be the same on every engine. Tests never check which engine they run on. A
test that needs a property uses ``on`` to select the engines that have it.
"""

from collections.abc import Iterable

import msgspec
import pytest


class Engine(msgspec.Struct, frozen=True, kw_only=True):
    """A way to store the log."""

    name: str
    """The name that the status reports."""
    nodes: tuple[str, ...] = ("a", "b", "c")
    has_leader: bool = True
    is_durable: bool = True
    """Whether acknowledged writes survive a restart of all nodes."""

    def __str__(self) -> str:
        return self.name if self.is_durable else "memory"


ENGINES = (
    Engine(name="local", nodes=("a",), is_durable=False),
    Engine(name="local", nodes=("a",)),
    Engine(name="raft"),
    Engine(name="paxos"),
    Engine(name="etcd", has_leader=False),
)
DURABLE = [engine for engine in ENGINES if engine.is_durable]
REPLICATED = [engine for engine in ENGINES if len(engine.nodes) > 1]
"""The engines that have several nodes, survive the loss of one, and need a quorum to write."""
WITH_LEADER = [engine for engine in REPLICATED if engine.has_leader]


def on(engines: Iterable[Engine]) -> pytest.MarkDecorator:
    """Run a test only on these engines."""
    return pytest.mark.parametrize("engine", engines, ids=str, indirect=True, scope="package")
