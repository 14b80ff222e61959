"""Test how real xDS clients handle weights, zones and names, using one node."""

import json
import subprocess
from pathlib import Path

import pytest

from tests.compat.xds.interop.single_node import ALL, GRPC, Node
from tests.support.clients.xds.programs import (
    PYTHON_CLIENT,
    DocumentedEnvoy,
    Envoy,
)
from tests.support.paths import ROOT
from tests.support.waiting import poll_until

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")


@pytest.mark.parametrize("kind", ALL)
def test_calls_follow_the_weights(kind: str, node: Node, tmp_path: Path) -> None:
    for name, weight, zone in (("a", 1, "north"), ("b", 3, "north"), ("c", 6, "south")):
        node.register("orders", name, weight=weight, zone=zone, http=kind == "envoy")
    with ALL[kind](tmp_path / "client", node.xds, "orders") as caller:
        poll_until(lambda: set(caller.call(20)) == set("abc"), caller.log)

        calls = 100 if kind == "envoy" else 1_000  # Only gRPC picks at random.
        counts = caller.call(calls)

    # Five standard deviations of 1,000 picks are 0.047, 0.072 and 0.077.
    assert set(counts) == set("abc")
    assert abs(counts["a"] / calls - 0.1) < 0.05
    assert abs(counts["b"] / calls - 0.3) < 0.075
    assert abs(counts["c"] / calls - 0.6) < 0.08


@pytest.mark.parametrize("kind", GRPC)
@pytest.mark.parametrize("target", ["orders.service.team-a.ns", "team-a/orders:8080"])
def test_target_can_name_a_namespace(kind: str, target: str, node: Node, tmp_path: Path) -> None:
    node.register("orders", "a")
    node.register("team-a/orders", "b")

    with GRPC[kind](tmp_path / "client", node.xds, target) as caller:
        assert caller.call(3) == {"b": 3}


@pytest.mark.parametrize("kind", GRPC)
def test_unknown_service_fails_fast_until_it_is_registered(
    kind: str, node: Node, tmp_path: Path
) -> None:
    with GRPC[kind](tmp_path / "client", node.xds, "orders") as caller:
        (failure,) = caller.call(1)
        # Without a response, gRPC would wait 15 s, and the call would exceed its deadline.
        assert failure.startswith("UNAVAILABLE")

        node.register("orders", "a")
        poll_until(lambda: caller.call(1) == {"a": 1}, caller.log)


def test_envoy_knows_only_the_usable_instances(node: Node, tmp_path: Path) -> None:
    for name, health in (("a", "passing"), ("b", "critical"), ("c", "draining")):
        node.register("orders", name, health=health, http=True)  # type: ignore[arg-type]
    with Envoy(tmp_path / "client", node.xds, "orders", "GRPC") as envoy:
        poll_until(lambda: envoy.call(1) == {"a": 1}, envoy.log)

        clusters = json.loads(envoy.request_admin("/clusters?format=json"))["cluster_statuses"]

    (orders,) = [each for each in clusters if each["name"] == "orders"]
    reported = {
        host["address"]["socket_address"]["port_value"]: host["health_status"]["eds_health_status"]
        for host in orders["host_statuses"]
    }
    assert reported == {node.providers["a"].http_port: "HEALTHY"}


def test_envoy_forwards_grpc(node: Node, tmp_path: Path) -> None:
    node.register("orders", "a")
    with Envoy(tmp_path / "envoy", node.xds, "orders", "DELTA_GRPC") as envoy:

        def respond() -> str:
            return subprocess.run(
                [*PYTHON_CLIENT, envoy.address],
                input="1\n",
                capture_output=True,
                text=True,
                check=True,
            ).stdout

        poll_until(lambda: respond() == '{"a": 1}\n', envoy.log)


def test_documented_envoy_configuration_works(node: Node, tmp_path: Path) -> None:
    page = (ROOT / "docs/compat/xds.md").read_text()
    (configuration,) = page.split("```yaml\n")[1:]
    node.register("orders", "a", http=True)

    with DocumentedEnvoy(tmp_path / "envoy", node.xds, configuration.split("```")[0]) as envoy:
        poll_until(lambda: envoy.call(1) == {"a": 1}, envoy.log)
