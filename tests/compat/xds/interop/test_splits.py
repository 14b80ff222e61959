"""Test that real xDS clients follow a split, and that changing it fails no call."""

import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.compat.xds.interop.single_node import ALL, Make, Node
from tests.support.clients.xds.programs import Caller, Envoy
from tests.support.waiting import poll_until

KINDS: dict[str, Make] = {
    **ALL,
    "envoy-sotw": lambda directory, nodes, name: Envoy(directory, nodes, name, "GRPC"),
}
pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.parametrize("kind", KINDS),
]


@pytest.fixture
def caller(kind: str, node: Node, tmp_path: Path) -> Iterator[Caller]:
    """Return a client of ``orders``, whose instance a has version 1, and b and c version 2."""
    http = kind.startswith("envoy")
    node.register("orders", "a", version="1", zone="north", http=http)
    node.register("orders", "b", version="2", zone="north", weight=1, http=http)
    node.register("orders", "c", version="2", zone="south", weight=3, http=http)
    with KINDS[kind](tmp_path / "client", node.xds, "orders") as caller:
        poll_until(lambda: set(caller.call(30)) == set("abc"), caller.log)
        yield caller


class Load:
    """The results of calls that a thread makes without a pause."""

    def __init__(self) -> None:
        self.total = Counter[str]()
        self.batches: list[set[str]] = []

    def reaches(self, providers: str) -> None:
        """Wait until a batch of later calls has reached exactly these providers."""
        start = len(self.batches) + 1
        poll_until(lambda: set(providers) in self.batches[start:], lambda: self.batches[-3:])


@contextmanager
def under_load(caller: Caller) -> Iterator[Load]:
    load, is_over = Load(), threading.Event()

    def call() -> None:
        while not is_over.is_set():
            counts = caller.call(40)
            load.total.update(counts)
            load.batches.append(set(counts))

    with ThreadPoolExecutor() as pool:
        calling = pool.submit(call)
        try:
            yield load
        finally:
            is_over.set()
        calling.result()


def test_split_is_accurate_to_one_percentage_point(kind: str, node: Node, caller: Caller) -> None:
    node.split({"1": 90, "2": 10})
    poll_until(lambda: caller.call(100).get("a", 0) > 80, caller.log)

    calls = 1_000 if kind.startswith("envoy") else 20_000  # Only gRPC picks at random.
    counts = caller.call(calls)

    print(counts)
    shares = {name: 100 * count / calls for name, count in counts.items()}
    assert shares == pytest.approx({"a": 90, "b": 2.5, "c": 7.5}, abs=1)


def test_no_call_fails_while_the_split_changes(kind: str, node: Node, caller: Caller) -> None:
    with under_load(caller) as load:
        for shares, providers in (
            ({"1": 100}, "a"),
            ({"2": 100}, "bc"),
            ({"1": 50, "2": 50}, "abc"),
            ({"1": 100, "2": 0}, "a"),
            ({"3": 100}, "abc"),
            ({"2": 1, "3": 99}, "bc"),
            ({}, "abc"),
        ):
            node.split(shares)
            load.reaches(providers)
        node.split({"1": 100})
        for health, providers in (("critical", "bc"), ("passing", "a")):
            node.register("orders", "a", version="1", health=health, http=kind.startswith("envoy"))
            load.reaches(providers)

    assert set(load.total) == set("abc"), load.total
