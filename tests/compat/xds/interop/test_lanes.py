"""Real xDS clients send a marked call to its lane, and no other call."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.compat.xds.interop.single_node import Make, Node
from tests.compat.xds.interop.test_splits import KINDS, under_load
from tests.support.clients.xds.programs import (
    GRPC_CLIENTS,
    Caller,
    DocumentedEnvoy,
    Envoy,
    python_client,
)
from tests.support.clients.xds.providers import Provider
from tests.support.clients.xds.secured_cluster import SecuredCluster
from tests.support.paths import ROOT
from tests.support.waiting import poll_until
from waypost._protocol.native.commands import Apply, Deregister
from waypost._protocol.native.declarations import DeclaredService

CLIENTS: dict[str, Make] = KINDS | {
    kind: lambda directory, nodes, name, make=make: make(directory, nodes, f"xds:///{name}")  # type: ignore[misc]
    for kind, make in GRPC_CLIENTS.items()
}
MARK = "waypost-lane=fix-4"
LONGEST = "k" * 63
"""Envoy 1.40 rejects all routes if one pattern exceeds ``re2.max_program_size.error_level``."""


@pytest.fixture(params=CLIENTS)
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def caller(kind: str, node: Node, tmp_path: Path) -> Iterator[Caller]:
    """Return a client of ``orders``, whose only instance b is in the lane fix-4."""
    node.write(Apply("git", {"orders": DeclaredService(lanes=True)}))
    node.register("orders~fix-4", "b", http=kind.startswith("envoy"))
    with CLIENTS[kind](tmp_path / "client", node.xds, "orders") as caller:
        poll_until(lambda: caller.call(1, MARK) == {"b": 1}, caller.log)
        yield caller


def has_failed(caller: Caller, *baggage: str) -> bool:
    return all(each.startswith(("UNAVAILABLE", "503")) for each in caller.call(3, *baggage))


def test_mark_is_found_in_any_valid_header(kind: str, node: Node, caller: Caller) -> None:
    assert has_failed(caller)
    assert has_failed(caller, "waypost-lane=other")
    for name, provider in (("orders", "a"), ("orders~fix-42", "c"), (f"orders~{LONGEST}", "c")):
        node.register(name, provider, http=kind.startswith("envoy"))
    poll_until(lambda: caller.call(1, f"waypost-lane={LONGEST}") == {"c": 1}, caller.log)
    poll_until(lambda: caller.call(1) == {"a": 1}, caller.log)
    expected = {
        (MARK,): "b",
        (f"{MARK}2",): "c",
        ("waypost-lane=FIX-4",): "b",
        (f"a=1,{MARK},b=2",): "b",
        ("a=1 , waypost-lane = fix-4 ; ttl=3 , b=2",): "b",
        ("a=1", MARK, "b=2"): "b",
        ("waypost-lane=fix",): "a",
        (f"{MARK}3",): "a",
        (f"x-{MARK}",): "a",
        (f"a=1;{MARK}",): "a",
        (f"a={MARK}",): "a",
    }

    assert {each: "".join(caller.call(3, *each)) for each in expected} == expected

    # grpc-java 1.85.1 keeps the last endpoints of any cluster that becomes empty.
    if kind != "grpc-java":
        node.register("orders~fix-4", "b", http=kind.startswith("envoy"), health="critical")
        poll_until(lambda: has_failed(caller, MARK), caller.log)


@pytest.mark.parametrize("baggage", [MARK, "a=1"])
def test_no_call_fails_while_a_lane_comes_and_goes(
    kind: str, node: Node, caller: Caller, baggage: str
) -> None:
    http, in_lane = kind.startswith("envoy"), "b" if baggage == MARK else "a"
    node.register("orders", "a", http=http)
    poll_until(lambda: caller.call(1) == {"a": 1}, caller.log)

    with under_load(caller, baggage) as load:
        for _ in range(5):
            load.reaches(in_lane)
            node.write(Deregister("orders~fix-4", "b"))
            load.reaches("a")
            node.register("orders~fix-4", "b", http=http)
        load.reaches(in_lane)
        node.write(Apply("git", {"orders": DeclaredService(lanes=False)}))
        load.reaches("a")

    if (kind, baggage) == ("grpc-go", MARK):
        # grpc-go 1.85.0 uses a new route just before its balancer has the route's cluster.
        del load.total['UNAVAILABLE: unknown cluster selected for RPC: "cluster:orders~fix-4:grpc"']
    assert set(load.total) == {"a", in_lane}, load.total


def test_envoy_reports_all_marked_calls_apart(node: Node, tmp_path: Path) -> None:
    """Envoy 1.40 logs the name of the route for each attempt, and not only for the call."""
    node.write(Apply("git", {"orders": DeclaredService(lanes=True)}))
    node.register("orders", "a", http=True)
    node.register("orders~fix-4", "b", http=True)
    rows, page = node.collect_rows(), (ROOT / "docs/reference/apis/xds.md").read_text()

    def counted(*, is_marked: bool) -> int:
        return sum(row.counts.requests for row in rows if row.is_marked == is_marked)

    with DocumentedEnvoy(tmp_path, node.xds, page.split("```yaml\n")[1].split("```")[0]) as envoy:
        poll_until(lambda: envoy.call(1, MARK) == {"b": 1}, envoy.log)
        assert envoy.call(4, "waypost-lane=further-down") == {"a": 4}
        assert envoy.call(2, "a=1") == {"a": 2}
        poll_until(lambda: counted(is_marked=True) + counted(is_marked=False) == 7, lambda: rows)

    assert counted(is_marked=False) == 2


def test_developer_reaches_a_lane_by_short_names_through_an_agent(tmp_path: Path) -> None:
    with SecuredCluster(tmp_path) as cluster:
        ordinary, changed = Provider("a"), Provider("b")
        cluster.callback(ordinary.stop)
        cluster.callback(changed.stop)
        (file := tmp_path / "lanes.toml").write_text("[namespaces.staging]\nlanes = true\n")
        cluster.run("apply", str(file))
        developer = cluster.allow("ann", "--namespace", "staging", "--lanes", "*")
        cluster.register("staging/rpc", "a", ordinary.grpc_port)
        cluster.register("staging/web", "a", ordinary.http_port)
        xds = [cluster.start_agent("machine", cluster.shop, "--namespace", "staging")["xds"]]
        clients: list[tuple[str, int, Caller]] = [
            ("rpc", changed.grpc_port, python_client(tmp_path / "grpcio", xds, "xds:///rpc")),
            ("web", changed.http_port, Envoy(tmp_path / "envoy", xds, "web", "DELTA_GRPC")),
        ]

        def check(name: str, port: int, caller: Caller) -> None:
            poll_until(lambda: caller.call(1, MARK) == {"a": 1}, caller.log)
            where = "--lane", "fix-4", "--host", "127.0.0.1", "--port", str(port), "--ttl", "0"
            assert cluster.cli.run("register", name, *where, server=developer).code == 0
            poll_until(lambda: caller.call(1, MARK) == {"b": 1}, caller.log)
            assert caller.call(10) == {"a": 10}

        for name, port, caller in clients:
            check(name, port, cluster.enter_context(caller))
