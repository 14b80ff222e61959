"""Real xDS clients follow the call settings of a service while they run."""

import ssl
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from tests.compat.xds.interop.gateway import Gateway
from tests.compat.xds.interop.single_node import Node
from tests.support.clients.xds.programs import GRPC_CLIENTS, Caller
from tests.support.replicas import certified
from tests.support.waiting import TIMEOUT_S, poll_until
from waypost._base.protocol.calls.call_settings import CallSettings, validate_call_settings
from waypost._base.protocol.native.commands import Apply
from waypost._base.protocol.native.declarations import DeclaredService

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")

AWKWARD_GLOBS = (
    "POST " + "/*a*b*c*".ljust(80, "x"),
    "POST " + "/*a*b*c*".ljust(195, "x"),
    "* /.~%!$&'()*+,;=:@-",
    "/*.*/*x*",
)


def declare(node: Node, **settings: Any) -> None:
    validate_call_settings(calls := CallSettings(**settings))
    node.write(Apply("git", {"orders": DeclaredService(calls=calls)}))


def declare_routes(node: Node, gateway: Gateway, **settings: Any) -> None:
    """Change the settings, and wait until Envoy has the new routes."""
    path = "/stats?filter=rds.orders.config_reload$"
    before = gateway.envoy.request_admin(path)
    declare(node, **settings)
    poll_until(lambda: gateway.envoy.request_admin(path) != before, gateway.envoy.log)


def wait_for_clusters(gateway: Gateway, text: str) -> None:
    """Wait until both of the active clusters contain a text."""
    path = "/config_dump?resource=dynamic_active_clusters"
    poll_until(lambda: gateway.envoy.request_admin(path).count(text) == 2, gateway.envoy.log)


@pytest.fixture(params=["DELTA_GRPC", "GRPC"])
def gateway(node: Node, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Gateway]:
    with Gateway(node, tmp_path / "envoy", request.param) as gateway:
        yield gateway
        gateway.envoy.process.kill()  # The providers wait for their connections to close.
        assert "rejected" not in gateway.envoy.whole_log()
        assert "fetch timed out" not in gateway.envoy.whole_log()


def test_envoy_keeps_each_key_on_one_instance(node: Node, gateway: Gateway) -> None:
    for name in "ab":
        gateway.provider(name)

    for key, header in ("header:X-User", "x-user"), ("cookie:session", "cookie"):
        declare_routes(node, gateway, policy="affinity", key=key)
        wait_for_clusters(gateway, "RING_HASH")
        sessions = [gateway.call(4, **{header: f"session={n}"}) for n in range(30)]
        assert {tuple(each) for each in sessions} == {("a",), ("b",)}
    declare_routes(node, gateway, policy="affinity", key="caller")
    assert gateway.call(20) in ({"a": 20}, {"b": 20})


def test_envoy_keeps_a_split_under_every_policy(node: Node, gateway: Gateway) -> None:
    """Envoy 1.40 delays a changed cluster until it gets its endpoints ("Resource warming")."""
    for name in "ab":
        gateway.register(gateway.provider(name), version=name)
    node.split({"a": 80, "b": 20})

    for name, settings in {
        "RANDOM": {"policy": "random"},
        "LEAST_REQUEST": {"policy": "least_response_time"},
        "RING_HASH": {"policy": "affinity", "key": "header:absent"},
    }.items():
        declare(node, **settings)
        wait_for_clusters(gateway, name)
        assert 35 < gateway.call(400)["b"] < 130, name


def test_envoy_repeats_only_slow_idempotent_requests(node: Node, gateway: Gateway) -> None:
    provider = gateway.provider("a")
    provider.fault = "hang"

    def attempts(method: str, path: str) -> int:
        provider.requests = 0
        assert gateway.client.request(method, path).status_code == 504
        return provider.requests

    globs = "POST /search*", "POST /a/*/b", "* /exact", *AWKWARD_GLOBS
    declare_routes(node, gateway, attempt_timeout_ms=300, max_attempts=2, idempotent=globs)
    assert [attempts("POST", path) for path in ("/search/1", "/a/1/b?q", "/exact?q")] == [2, 2, 2]
    assert [attempts("POST", "/exactly"), attempts("PATCH", "/search")] == [1, 1]
    declare_routes(node, gateway, attempt_timeout_ms=300, max_attempts=1)
    assert attempts("GET", "/") == 1
    declare_routes(node, gateway, attempt_timeout_ms=300, deadline_ms=700)
    assert attempts("GET", "/") == 2
    declare_routes(node, gateway, deadline_ms=400)
    assert attempts("GET", "/") == 1


def test_envoy_lets_a_response_outlast_the_deadline(node: Node, gateway: Gateway) -> None:
    gateway.provider("a")
    declare_routes(node, gateway, deadline_ms=1_000)

    assert gateway.client.get("/pause").text == "a"


def test_failed_connection_is_not_envoys_only_attempt(node: Node, gateway: Gateway) -> None:
    crashed, _ = gateway.provider("a"), gateway.provider("b")
    declare_routes(node, gateway, max_attempts=1)
    crashed.stop()

    assert gateway.call(4) == {"b": 4}


def test_grpc_call_through_envoy_has_the_timeout(node: Node, gateway: Gateway) -> None:
    node.register("orders", "a")
    node.providers["a"].delay_s = 1
    poll_until(gateway.envoy.is_ready)
    declare_routes(node, gateway, attempt_timeout_ms=100)
    wait_for_clusters(gateway, "service_name")

    with grpc.insecure_channel(gateway.envoy.address) as channel:
        method = channel.unary_unary("/test.Echo/Who")
        with pytest.raises(grpc.RpcError, match="upstream request timeout"):
            method(b"", timeout=TIMEOUT_S)


def test_envoy_sends_the_server_name(node: Node, gateway: Gateway, tmp_path: Path) -> None:
    provider = gateway.provider("a", ssl_certfile=certified("orders", tmp_path)[1])
    names, context = list[str | None](), provider._server.config.ssl
    assert isinstance(context, ssl.SSLContext)
    context.set_servername_callback(lambda _socket, name, _context: names.append(name))

    declare_routes(node, gateway, server_name="orders.invalid")
    wait_for_clusters(gateway, "orders.invalid")

    assert gateway.call(1) == {"a https": 1}
    assert (names, provider.host) == (["orders.invalid"], b"orders.invalid")


@pytest.fixture(params=GRPC_CLIENTS)
def client(
    node: Node, tmp_path: Path, request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture
) -> Iterator[Caller]:
    for name in "ab":
        node.register("orders", name, version=name)
    with GRPC_CLIENTS[request.param](tmp_path / "client", node.xds, "xds:///orders") as client:
        poll_until(lambda: client.call(20).keys() == {"a", "b"}, client.log)
        yield client
    assert not [each for each in caplog.get_records("call") if "rejected" in each.getMessage()]


def test_grpc_divides_keys_by_the_split(node: Node, client: Caller) -> None:
    """The ring hash of grpcio 1.86 multiplies locality and endpoint weights (gRFC A42)."""
    node.register("orders", "c", version="a")
    rows = node.collect_rows()
    node.split({"a": 75, "b": 25})
    declare(node, policy="affinity", key="header:Session")
    poll_until(lambda: len(client.call(60, "user=0")) == 1, client.log)

    sessions = Counter(tuple(client.call(2, f"user={n}")) for n in range(1_000))

    assert sessions.keys() == {("a",), ("b",), ("c",)}
    assert 170 < sessions["b",] < 330
    poll_until(lambda: sum(each.counts.requests for each in rows if each.version == "a") > 1_300)
    declare(node, policy="affinity", key="caller")
    poll_until(lambda: client.call(60) in [{name: 60} for name in "abc"], client.log)
    declare(node, policy="affinity", key="cookie:session")
    poll_until(lambda: client.call(60).keys() == {"a", "b", "c"}, client.log)


def test_grpc_repeats_only_idempotent_methods(node: Node, client: Caller) -> None:
    for provider in node.providers.values():
        provider.fails_every = 3

    for settings in (
        {"idempotent": ("/test.Echo/Other",)},
        {"idempotent": ("*",), "max_attempts": 1},
    ):
        declare(node, idempotent=("/test.*/Who", *AWKWARD_GLOBS), max_attempts=10)
        poll_until(lambda: client.call(12).keys() == {"a", "b"}, client.log)
        declare(node, **settings)
        poll_until(lambda: "UNAVAILABLE: a" in client.call(12), client.log)


def test_grpc_call_ends_at_the_deadline(node: Node, client: Caller) -> None:
    for provider in node.providers.values():
        provider.delay_s = 0.5

    declare(node, deadline_ms=100)

    poll_until(lambda: "DEADLINE" in str(client.call(1)).upper(), client.log)
