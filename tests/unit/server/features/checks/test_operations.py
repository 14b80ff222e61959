"""Tests for the registry's operations on health checks and nodes."""

from collections.abc import AsyncIterator, Sequence

import pytest

from tests.support.nodes import LocalServer, running_server
from waypost._base.protocol.check_validation import validate_check
from waypost._base.protocol.health_checks import Check, NodeEntry
from waypost.errors import Invalid, UnknownCheck, UnknownInstance, UnknownNode
from waypost.model import Instance

CHECK = Check("http", kind="ttl", ttl_ms=3_600_000)
"""A check that the node does not probe, so that only the tests change its status."""


@pytest.fixture
async def server() -> AsyncIterator[LocalServer]:
    async with running_server() as server:
        yield server


async def test_check_can_be_added_reported_and_dropped(server: LocalServer) -> None:
    registry = server.registry
    await registry.register(Instance("orders", "o-1", "10.0.0.1", 8080), ttl_ms=0)

    put = await server.features.checks.put("orders", "o-1", CHECK)
    assert (
        registry.unfiltered.catalog.checks.revision_of("orders")
        == registry.unfiltered.catalog.checks.revision
        == put
    )
    assert registry.unfiltered.record("orders", "o-1").health != "passing"
    await server.features.checks.report("orders", "o-1", "http", "passing", "200 OK")

    (state,) = registry.unfiltered.catalog.checks.own(("orders", "o-1"))
    assert (state.check, state.status, state.output) == (CHECK, "passing", "200 OK")
    assert registry.unfiltered.record("orders", "o-1").health == "passing"
    await server.features.checks.drop("orders", "o-1", "http")
    assert registry.unfiltered.catalog.checks.own(("orders", "o-1")) == ()
    with pytest.raises(UnknownCheck):
        await server.features.checks.drop("orders", "o-1", "http")
    with pytest.raises(UnknownInstance):
        await server.features.checks.put("orders", "o-2", CHECK)


async def test_node_can_be_added_checked_and_dropped(server: LocalServer) -> None:
    registry = server.registry
    await registry.register(Instance("orders", "o-1", "10.0.0.1", 8080, node="m-1"), ttl_ms=0)

    put = await server.features.checks.put_node(NodeEntry("m-1", "10.0.0.1"))
    assert registry.unfiltered.catalog.nodes.entries == {
        "m-1": NodeEntry("m-1", "10.0.0.1", revision=put)
    }
    assert registry.unfiltered.catalog.nodes.revision == put
    await server.features.checks.put(
        "", "", Check("disk", kind="manual"), node="m-1", status="warning"
    )
    assert registry.unfiltered.record("orders", "o-1").health == "warning"
    await server.features.checks.report("", "", "disk", "critical", "full", node="m-1")
    assert [state.output for state in registry.unfiltered.catalog.checks.of_node("m-1")] == ["full"]
    assert list(registry.unfiltered.catalog.nodes.each_on("m-1")) == [("orders", "o-1")]

    await server.features.checks.drop_node("m-1")
    assert (
        list(registry.unfiltered.catalog.nodes.entries),
        registry.unfiltered.catalog.checks.of_node("m-1"),
    ) == ([], ())
    assert registry.unfiltered.record("orders", "o-1").health == "passing"
    with pytest.raises(UnknownNode):
        await server.features.checks.drop_node("m-1")


async def test_listener_is_notified_of_status_and_output_changes(
    server: LocalServer,
) -> None:
    registry = server.registry
    await registry.register(Instance("orders", "o-1", "10.0.0.1", 8080), ttl_ms=0)
    received: list[tuple[int, list[str]]] = []

    def listen(revision: int, services: Sequence[str]) -> None:
        received.append((revision, list(services)))

    stop = registry.unfiltered.on_checks(listen)
    put = await server.features.checks.put("orders", "o-1", CHECK, status="passing")
    reported = await server.features.checks.report("orders", "o-1", "http", "passing", "in 3 ms")
    await server.features.checks.report("orders", "o-1", "http", "passing", "in 3 ms")
    entry = await server.features.checks.put_node(NodeEntry("m-1"))
    assert received == [(put, ["orders"]), (reported, ["orders"]), (entry, [""])]
    assert registry.unfiltered.record("orders", "o-1").revision < put, (
        "the instance's health has not changed"
    )

    stop()
    await server.features.checks.report("orders", "o-1", "http", "critical")
    assert len(received) == 3


@pytest.mark.parametrize(
    ("check", "field"),
    [
        (Check(""), "id"),
        (Check("a\nb"), "id"),
        (Check("a", kind="http", target="ftp://10.0.0.1/"), "target"),
        (Check("a", kind="http", target="http://user@/"), "target"),
        (Check("a", kind="http", target="http://10.0.0.1 b/"), "target"),
        (Check("a", kind="http", target="http://10.0.0.1/\r\nx: y"), "target"),
        (Check("a", kind="http", target="http://10.0.0.1/" + "x" * 2_048), "target"),
        (Check("a", kind="tcp", target="10.0.0.1"), "target"),
        (Check("a", kind="tcp", target="10.0.0.1:70000"), "target"),
        (Check("a", kind="grpc", target="/service"), "target"),
        (Check("a", kind="alias", target="orders"), "target"),
        (Check("a", kind="ttl", target="http://10.0.0.1/", ttl_ms=1_000), "target"),
        (Check("a", kind="ttl"), "ttl"),
        (Check("a", kind="tcp", target="a:1", interval_ms=10), "interval"),
        (Check("a", kind="tcp", target="a:1", timeout_ms=-1), "timeout"),
        (Check("a", kind="http", target="http://a/", method="GET /"), "method"),
        (Check("a", kind="http", target="http://a/", headers={"a b": "c"}), "headers"),
        (Check("a", kind="http", target="http://a/", headers={"a": "c\r\nd: e"}), "headers"),
        (Check("a", kind="http", target="http://a/", body="x" * 4_097), "body"),
        (Check("a", kind="tcp", target="a:1", up_after=0), "up_after"),
        (Check("a", kind="tcp", target="a:1", down_after=101), "down_after"),
        (Check("a", kind="manual", deregister_after_ms=1), "deregister_after"),
    ],
)
def test_invalid_check_is_rejected_with_its_field(check: Check, field: str) -> None:
    with pytest.raises(Invalid) as refused:
        validate_check(check)
    assert refused.value.field == f"check.{field}"


@pytest.mark.parametrize(
    "check",
    [
        CHECK,
        Check("service:web-1:2", kind="http", target="https://[::1]:8443/health?x=1"),
        Check("a b", kind="http", target="http://localhost"),
        Check("a", kind="tcp", target="[::1]:80"),
        Check("a", kind="grpc", target="10.0.0.1:50051/grpc.Service", tls=True),
        Check("a", kind="alias", target="team-a/orders/o-1"),
        Check("a", kind="ttl", ttl_ms=100),
    ],
)
def test_valid_check_is_accepted(check: Check) -> None:
    validate_check(check)


async def test_check_needs_exactly_one_owner(server: LocalServer) -> None:
    for owner, node in ((("orders", "o-1"), "m-1"), (("", ""), "")):
        with pytest.raises(Invalid):
            await server.features.checks.put(*owner, CHECK, node=node)
