"""Tests for the resources that each xDS client may see in a secured registry."""

from contextlib import ExitStack
from pathlib import Path
from typing import Any

import grpc
import pytest
from envoy.config.cluster.v3 import cluster_pb2

from tests.unit.server.api.xds.test_server import Registry, Stream, ports, registry
from waypost._protocol.identities import Grants, sha256_of, token_of
from waypost._protocol.wire import AccessRequest
from waypost._server.api.xds.resources import CDS, EDS
from waypost._server.cluster.startup import NodeConfig
from waypost._server.pki.cluster_secret import generate_cluster_secret
from waypost._server.registry.auth.principals import PRINCIPAL, principal_of

__all__ = ["registry"]
TOKENS = {name: token_of(name.encode().ljust(32, b".")) for name in ("ann", "web")}
WHOLE = "StreamAggregatedResources"


def request(registry: Registry, request: AccessRequest) -> None:
    """Ask as an admin, or as the first one."""

    async def send_requests() -> None:
        there = registry.server.registry
        if there.unfiltered.catalog.identities.by_name:
            PRINCIPAL.set(principal_of(there._node, TOKENS["ann"]))
        await there.identities.handle(request)

    registry._thread.submit(send_requests()).result()


def allow(registry: Registry, name: str, grants: Grants) -> None:
    request(registry, AccessRequest("allow", name, grants, sha256_of(TOKENS[name]), replaces=True))


def code_of(stream: Stream) -> grpc.StatusCode:
    """How a stream ended."""
    with pytest.raises(grpc.RpcError):
        while True:
            stream.receive()
    found: grpc.StatusCode = stream.call.code()
    stream.end()
    return found


@pytest.mark.parametrize(
    "metadata",
    [("authorization", f"Bearer {TOKENS['web']}"), ("x-consul-token", TOKENS["web"])],
    ids=["bearer", "consul"],
)
def test_a_client_is_told_the_services_that_its_token_may_see(
    registry: Registry, metadata: tuple[str, str]
) -> None:
    registry.register("orders", "o-1", 81)
    registry.register("pay", "p-1", 82)
    allow(registry, "ann", Grants(admin=True))
    allow(registry, "web", Grants(resolve=("pay",)))
    request(registry, AccessRequest("enforce"))
    stream = Stream(registry, WHOLE, metadata)

    stream.request(CDS)
    assert clusters(stream.receive()) == ["pay"]
    stream.request(EDS, "pay")
    received = stream.receive()
    assert ports(received) == {82}
    stream.respond(received, "pay", "orders")
    assert ports(stream.receive()) == set()

    request(registry, AccessRequest("revoke", "web"))
    assert code_of(stream) == grpc.StatusCode.UNAUTHENTICATED


def clusters(response: Any) -> list[str]:
    return [cluster_pb2.Cluster.FromString(each.value).name for each in response.resources]


def test_missing_or_unknown_token_is_unauthenticated(registry: Registry) -> None:
    registry.register("orders", "o-1")
    allow(registry, "ann", Grants(admin=True))
    early = Stream(registry)
    early.request(CDS)
    early.receive()

    request(registry, AccessRequest("enforce"))

    assert code_of(early) == grpc.StatusCode.UNAVAILABLE
    for metadata in ((), (("x-consul-token", "unknown"),)):
        stream = Stream(registry, WHOLE, *metadata)
        stream.request(CDS)
        assert code_of(stream) == grpc.StatusCode.UNAUTHENTICATED


def test_a_client_that_may_see_more_connects_again_and_does(registry: Registry) -> None:
    registry.register("orders", "o-1", 81)
    allow(registry, "ann", Grants(admin=True))
    allow(registry, "web", Grants(resolve=("pay",)))
    request(registry, AccessRequest("enforce"))
    metadata = ("x-consul-token", TOKENS["web"])
    stream = Stream(registry, WHOLE, metadata)
    stream.request(EDS, "orders")
    assert ports(stream.receive()) == set()

    allow(registry, "web", Grants(resolve=("*",)))

    assert code_of(stream) == grpc.StatusCode.UNAVAILABLE
    stream = Stream(registry, WHOLE, metadata)
    stream.request(EDS, "orders")
    assert ports(stream.receive()) == {81}
    stream.end()


def test_other_machines_need_tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    secret = tmp_path / "secret"
    secret.write_text(generate_cluster_secret())
    node = NodeConfig(data_dir=str(tmp_path / "data"), secret_file=str(secret))
    token = ("x-consul-token", TOKENS["ann"])
    with ExitStack() as stack:
        secured = Registry(host="127.0.0.2", xds_tls_port=0, node=node)
        stack.callback(secured.stop)
        allow(secured, "ann", Grants(admin=True))
        request(secured, AccessRequest("enforce"))
        local = Stream(secured, WHOLE, token)
        stack.callback(local.end)
        local.request(CDS)
        local.receive()

        # The client connects from 127.0.0.1, which now counts as another machine.
        monkeypatch.setattr("waypost._server.api.xds.server.is_loopback", lambda _: False)
        remote = Stream(secured, WHOLE, token)
        remote.request(CDS)

        assert code_of(remote) == grpc.StatusCode.PERMISSION_DENIED
        assert "only over TLS" in remote.call.details()
