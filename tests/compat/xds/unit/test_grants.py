"""Tests for the resources that each xDS client may see in a secured registry."""

from contextlib import ExitStack
from pathlib import Path
from typing import Any

import grpc
import pytest
from envoy.config.cluster.v3 import cluster_pb2

from tests.compat.xds.unit.grpc_client import Registry, Stream, ports, xds_registry
from tests.support.nodes import secured_config
from tests.support.secured import allow as allow_new
from tests.unit.server.api.tokens import act_as, token_for
from waypost._base.protocol.access.identities import Grants, sha256_of
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._compat.xds.resources import CDS, EDS
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.pki.cluster_secret import generate_cluster_secret
from waypost._server.registry.auth.limits import Limits
from waypost.errors import Rejected

pytestmark = pytest.mark.slow

BOTH_PORTS = {"xds_port": 0, "xds_tls_port": 0}
SOTW = "StreamAggregatedResources"


def request(registry: Registry, request: AccessRequest) -> None:
    """Send an access request as the admin, or anonymously if there is no admin yet."""

    async def send_requests() -> None:
        server = registry.server
        if server.node.catalog.identities.by_name:
            act_as(server, "ann")
        await server.features.identities.handle(request)

    registry.thread.submit(send_requests()).result()


def allow(registry: Registry, name: str, grants: Grants) -> None:
    request(
        registry,
        AccessRequest(
            "allow", name, grants, sha256_of(token_for(name)), replaces=True, anyway=True
        ),
    )


def code_of(stream: Stream) -> grpc.StatusCode:
    """Wait until a stream fails, and return its status."""
    with pytest.raises(grpc.RpcError):
        while True:
            stream.receive()
    status: grpc.StatusCode = stream.call.code()
    stream.end()
    return status


@pytest.mark.parametrize(
    "metadata",
    [("authorization", f"Bearer {token_for('web')}"), ("x-consul-token", token_for("web"))],
    ids=["bearer", "consul"],
)
@pytest.mark.open_registry("It secures the registry by itself.")
def test_client_sees_only_the_services_of_its_grants(
    registry: Registry, metadata: tuple[str, str]
) -> None:
    registry.register("orders", "o-1", 81)
    registry.register("pay", "p-1", 82)
    allow(registry, "ann", Grants(admin=True))
    allow(registry, "web", Grants(resolve=("pay",)))
    request(registry, AccessRequest("enforce", anyway=True))
    stream = Stream(registry, SOTW, metadata)

    stream.request(CDS)
    assert clusters(stream.receive()) == ["pay", "pay:h2"]
    stream.request(EDS, "pay")
    received = stream.receive()
    assert ports(received) == {82}
    stream.respond(received, "pay", "orders")
    assert ports(stream.receive()) == set()

    with pytest.raises(Rejected, match="over xds and could no longer"):
        request(registry, AccessRequest("allow", "web", Grants(), replaces=True))
    request(registry, AccessRequest("revoke", "web"))
    assert code_of(stream) == grpc.StatusCode.UNAUTHENTICATED


@pytest.mark.open_registry("It secures the registry by itself.")
def test_expired_token_is_reported_as_expired(registry: Registry) -> None:
    allow(registry, "ann", Grants(admin=True))
    allow(registry, "web", Grants(resolve=("pay",)))
    request(registry, AccessRequest("enforce", anyway=True))
    stream = Stream(registry, SOTW, ("x-consul-token", token_for("web")))
    stream.request(CDS)
    stream.receive()

    request(registry, AccessRequest("rotate", "web", sha256=sha256_of("new"), ms=1))

    assert code_of(stream) == grpc.StatusCode.UNAUTHENTICATED
    assert ("x-waypost-error", "token-expired") in stream.call.trailing_metadata()


def clusters(response: Any) -> list[str]:
    return [cluster_pb2.Cluster.FromString(each.value).name for each in response.resources]


@pytest.mark.open_registry("It secures the registry by itself.")
def test_missing_or_unknown_token_is_unauthenticated(registry: Registry) -> None:
    registry.register("orders", "o-1")
    allow(registry, "ann", Grants(admin=True))
    early = Stream(registry)
    early.request(CDS)
    early.receive()

    request(registry, AccessRequest("enforce", anyway=True))

    assert code_of(early) == grpc.StatusCode.UNAVAILABLE
    for metadata in ((), (("x-consul-token", "unknown"),)):
        stream = Stream(registry, SOTW, *metadata)
        stream.request(CDS)
        assert code_of(stream) == grpc.StatusCode.UNAUTHENTICATED


@pytest.mark.open_registry("It secures the registry by itself.")
def test_new_grants_apply_to_an_open_stream(registry: Registry) -> None:
    registry.register("orders", "o-1", 81)
    allow(registry, "ann", Grants(admin=True))
    allow(registry, "web", Grants(resolve=("pay",)))
    request(registry, AccessRequest("enforce", anyway=True))
    metadata = ("x-consul-token", token_for("web"))
    stream = Stream(registry, SOTW, metadata)
    stream.request(EDS, "orders")
    response = stream.receive()
    assert ports(response) == set()

    for pattern, expected in (("*", {81}), ("pay", set())):
        stream.respond(response, "orders")
        allow(registry, "web", Grants(resolve=(pattern,)))

        response = stream.receive()
        assert ports(response) == expected
    stream.end()


def test_streams_of_one_connection_count_separately(tmp_path: Path) -> None:
    options = {"node": secured_config(tmp_path), "limits": Limits(connections=1)}
    with xds_registry(api_options=BOTH_PORTS, **options) as registry, ExitStack() as stack:
        server = registry.server
        tokens = [registry.thread.submit(allow_new(server, name)).result() for name in "ab"]
        credentials = grpc.ssl_channel_credentials(server.node.certificate)
        channel = grpc.secure_channel(server.addresses["xds_tls"], credentials)

        def open_stream(token: str) -> Stream:
            stream = Stream(registry, SOTW, ("x-consul-token", token), channel=channel)
            stack.callback(stream.end)
            stream.request(CDS)
            return stream

        for token in tokens:
            open_stream(token).receive()

        assert code_of(open_stream(tokens[0])) == grpc.StatusCode.RESOURCE_EXHAUSTED


def test_other_machines_need_tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    secret = tmp_path / "secret"
    secret.write_text(generate_cluster_secret())
    node = NodeConfig(data_dir=str(tmp_path / "data"), secret_file=str(secret))
    token = ("x-consul-token", token_for("ann"))
    with ExitStack() as stack:
        secured = stack.enter_context(
            xds_registry(host="127.0.0.2", api_options=BOTH_PORTS, node=node)
        )
        allow(secured, "ann", Grants(admin=True))
        request(secured, AccessRequest("enforce", anyway=True))
        local = Stream(secured, SOTW, token)
        stack.callback(local.end)
        local.request(CDS)
        local.receive()

        # The client connects from 127.0.0.1, which now counts as another machine.
        monkeypatch.setattr("waypost._compat.xds.server.is_loopback", lambda _: False)
        remote = Stream(secured, SOTW, token)
        remote.request(CDS)

        assert code_of(remote) == grpc.StatusCode.PERMISSION_DENIED
        assert "only over TLS" in remote.call.details()
