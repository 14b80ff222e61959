"""The engines that the contract tests run on, and the properties in which they may differ.

All other behavior must be the same on every engine. Tests never check which engine they run on. A
test that needs a property uses ``on`` to select the engines that have it.
"""

from collections.abc import Iterable

import msgspec
import pytest
from _pytest.mark import ParameterSet


class Engine(msgspec.Struct, frozen=True, kw_only=True):
    """One way to keep the log."""

    name: str
    """Of the engine, as ``status`` tells it."""
    nodes: tuple[str, ...] = ("a", "b", "c")
    elects: bool = True
    """One node leads, and the others know its name."""
    keeps: bool = True
    """What was acknowledged outlives a restart of all nodes."""
    outlives: int = 0
    """So many nodes may be lost, and the others go on."""
    asks: str = ""
    """Whose majority confirms a write: ``nodes``, ``etcd``, or nobody's."""

    def __str__(self) -> str:
        return self.name if self.keeps else "memory"


ENGINES = (
    Engine(name="local", nodes=("a",), keeps=False),
    Engine(name="local", nodes=("a",)),
    Engine(name="raft", outlives=1, asks="nodes"),
    Engine(name="paxos", outlives=1, asks="nodes"),
    Engine(name="etcd", nodes=("a", "b"), elects=False, outlives=1, asks="etcd"),
)
KEEPING = [engine for engine in ENGINES if engine.keeps]
OF_SEVERAL = [engine for engine in ENGINES if len(engine.nodes) > 1]
OUTLIVING = [engine for engine in ENGINES if engine.outlives]
ELECTING = [engine for engine in OUTLIVING if engine.elects]
ASKING = [engine for engine in ENGINES if engine.asks]


def params(engines: Iterable[Engine]) -> list[ParameterSet]:
    """These as parameters; what needs an etcd beside runs in the lane that has one."""
    etcd = [pytest.mark.processes]
    return [
        pytest.param(engine, id=str(engine), marks=etcd if engine.asks == "etcd" else ())
        for engine in engines
    ]


def on(engines: Iterable[Engine]) -> pytest.MarkDecorator:
    """Run a test on these only."""
    return pytest.mark.parametrize("engine", params(engines), indirect=True, scope="session")
