"""Tests of the port, the ``Host`` and the TLS name of calls."""

import asyncio
import ssl
from pathlib import Path

import grpc
import httpx2
import pytest

import waypost
from tests.support.callers import CALLERS, caller
from tests.support.grpc_replicas import grpc_replicas
from tests.support.ports import free_port
from tests.support.replicas import certified, replicas
from waypost.simple import ServiceConsumer, ServiceRegistry

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("waypost_registry")]
EVERY_CALLER = pytest.mark.parametrize("name", CALLERS)


@EVERY_CALLER
async def test_each_attempt_has_the_host_of_its_instance(name: str) -> None:
    async with replicas(count=2) as servers:
        named, numeric = servers.ports
        listed = f"static:orders=localhost:{named},127.0.0.1:{numeric}"
        hosts = {named: f"localhost:{named}", numeric: "orders"}
        async with caller(name, waypost.Balancer(listed, policy="round_robin")) as call:
            for faults in ([], [], ["503"], [], ["503"]):
                servers.faults = faults
                response = await call("GET", "http://orders/")
                assert f"host: {hosts[servers.requests[-1]]}\r" in response.text


@EVERY_CALLER
async def test_named_instance_keeps_the_headers_of_the_caller(name: str) -> None:
    async with replicas(count=1) as servers:
        own = f"localhost:{servers.ports[0]}"
        async with caller(name, waypost.Balancer(f"static:orders={own}")) as call:
            chosen = await call("GET", "http://orders/", None, {"Host": "mine"})
            servers.faults = [f"http://{own}/next"]
            redirected = await call("GET", "http://orders/", None, {"Authorization": "secret"})

    assert "host: mine\r" in chosen.text
    assert redirected.text.startswith("get /next")
    assert "authorization: secret" in redirected.text
    assert f"host: {own}\r" in redirected.text


def serving(name: str, folder: Path) -> tuple[ssl.SSLContext, str]:
    """Return a server's TLS context with a certificate for a name, and the file of its CA."""
    ca, pem = certified(name, folder)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(pem)
    return tls, str(ca)


@EVERY_CALLER
async def test_certificate_must_be_for_the_called_name(name: str, tmp_path: Path) -> None:
    tls, ca = serving("orders.waypost", tmp_path)
    async with replicas(count=1, tls=tls) as servers, waypost.connect() as registry:
        port = servers.ports[0]
        await registry.register("orders", host="localhost", port=port, meta={"scheme": "https"})
        await registry.register("billing", host="localhost", port=port)
        async with caller(name, waypost.Balancer(registry), ca=ca) as call:
            for scheme in "http", "https":
                response = await call("GET", f"{scheme}://orders.waypost/")
                assert "host: orders.waypost\r" in response.text
            # The open connection was verified for another name, so it must not be reused.
            with pytest.raises(Exception, match="match"):
                await call("GET", "https://billing.waypost/")


@EVERY_CALLER
async def test_certificate_for_the_registered_host_is_refused(name: str, tmp_path: Path) -> None:
    tls, ca = serving("localhost", tmp_path)
    async with replicas(count=1, tls=tls) as servers:
        balancer = waypost.Balancer(f"static:orders=localhost:{servers.ports[0]}")
        async with caller(name, balancer, ca=ca) as call:
            with pytest.raises(Exception, match="match"):
                await call("GET", "https://orders.waypost/")


@pytest.mark.parametrize(
    ("subject", "chosen", "status"),
    [
        ("orders.waypost", "", "UNIMPLEMENTED"),
        ("localhost", "", "UNAVAILABLE"),
        ("localhost", "localhost", "UNIMPLEMENTED"),
    ],
)
async def test_grpc_verifies_the_name_from_the_caller(
    subject: str, chosen: str, status: str, tmp_path: Path
) -> None:
    ca, pem = (path.read_bytes() for path in certified(subject, tmp_path))
    async with (
        grpc_replicas(count=1, tls=grpc.ssl_server_credentials([(pem, pem)])) as servers,
        waypost.grpc.aio.channel(
            "orders.waypost",
            waypost.Balancer(f"static:orders=localhost:{servers.ports[0]}"),
            credentials=grpc.ssl_channel_credentials(ca),
            options=[("grpc.ssl_target_name_override", chosen)] if chosen else [],
        ) as channel,
    ):
        with pytest.raises(grpc.RpcError, match=status):
            await channel.unary_unary("/shop.Orders/Missing")(b"")


async def test_consumer_verifies_the_name_of_the_service(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tls, ca = serving("orders.waypost", tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", ca)

    def call(url: str, elsewhere: str) -> None:
        with ServiceRegistry() as registry, ServiceConsumer("orders", registry) as consumer:
            for name in "orders", "billing":
                registry.register(name, url)
            assert consumer.start().status_code == 200
            servers.faults = [elsewhere]
            with pytest.raises(httpx2.ConnectError, match="match"):
                consumer.call_service(url, "POST", follow_redirects=True)
            with pytest.raises(httpx2.ConnectError, match="match"):
                consumer.call_service(consumer.get_service_url("billing"))
            chosen = {"sni_hostname": "orders.waypost"}
            assert consumer.call_service(url, extensions=chosen).status_code == 200

    async with replicas(count=2, tls=tls) as servers:
        await asyncio.to_thread(call, *(f"https://localhost:{port}" for port in servers.ports))


@EVERY_CALLER
async def test_url_selects_a_named_port(name: str) -> None:
    async with replicas(count=2) as servers, waypost.connect() as registry:
        main, admin = servers.ports
        await registry.register("orders", port=main, ports={"admin": admin})
        async with caller(name, waypost.Balancer(registry)) as call:
            for host in ("orders", f"orders.waypost:{admin}", "orders.waypost:1"):
                await call("GET", f"http://{host}/")

    assert servers.requests == [main, admin, main]


async def test_grpc_uses_the_port_named_grpc() -> None:
    server, port = grpc.aio.server(), free_port()
    server.add_insecure_port(f"127.0.0.1:{port}")
    await server.start()
    try:
        async with waypost.connect() as registry:
            await registry.register("orders", port=free_port(), ports={"grpc": port})
            balancer = waypost.Balancer(registry)
            async with waypost.grpc.aio.channel("orders", balancer) as channel:
                with pytest.raises(grpc.RpcError, match="UNIMPLEMENTED"):
                    await channel.unary_unary("/shop.Orders/Missing")(b"")
            with (
                waypost.grpc.channel("orders", balancer) as blocking,
                pytest.raises(grpc.RpcError, match="UNIMPLEMENTED"),
            ):
                await asyncio.to_thread(blocking.unary_unary("/shop.Orders/Missing"), b"")
    finally:
        await server.stop(None)


@EVERY_CALLER
async def test_redirect_of_a_named_instance_keeps_tls(name: str, tmp_path: Path) -> None:
    tls, ca = serving("orders", tmp_path)
    async with replicas("http://orders/next", count=1, tls=tls) as servers:
        balancer = waypost.Balancer(f"static:orders=localhost:{servers.ports[0]}")
        async with caller(name, balancer, ca=ca) as call:
            response = await call("GET", "https://orders/", None, {"Authorization": "secret"})

    assert response.text.startswith("get /next")
    assert "authorization: secret" in response.text
