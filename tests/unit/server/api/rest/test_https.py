"""Tests for HTTPS, and for the plain HTTP requests that are still allowed alongside it."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx2
import pytest

from tests.support.extensions import marks_for
from tests.support.nodes import LocalServer, running_server
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.unit.server.api.tokens import ADMIN_TOKEN, enforce
from tests.unit.server.pki.own_certificate import AUTHORITY_PEM, in_days, write_own
from waypost._base.protocol.access.identities import sha256_of, token_of
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._server.api.http_server.hosts import addresses_of_this_machine
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.pki.cluster_secret import generate_cluster_secret
from waypost.errors import Invalid

pytestmark = pytest.mark.slow

BEARER = {"Authorization": f"Bearer {ADMIN_TOKEN}"}


@asynccontextmanager
async def secured(directory: Path, **options: Any) -> AsyncIterator[LocalServer]:
    """Run a node that has a cluster secret, and therefore a certificate."""
    secret = directory / "secret"
    secret.write_text(generate_cluster_secret())
    config = NodeConfig(data_dir=str(directory / "data"), secret_file=str(secret))
    async with running_server(config, https_port=0, **options) as server:
        yield server


def client_of(
    server: LocalServer, certificate: str = "", host: str = "", **more: Any
) -> httpx2.AsyncClient:
    """Return an HTTPS client that trusts the given certificate, or the registry's own."""
    authority = certificate or server.node.certificate.decode()
    port = server.addresses["https"].rpartition(":")[2]
    return httpx2.AsyncClient(
        base_url=f"https://{host or 'localhost'}:{port}",
        verify=ssl.create_default_context(cadata=authority),
        timeout=TIMEOUT_S,
        **more,
    )


@pytest.mark.needs("consul", "eureka")
async def test_every_http_api_is_served_over_tls(tmp_path: Path) -> None:
    async with secured(tmp_path) as server, client_of(server) as client:
        await server.register("orders", "o-1")
        paths = ["/api/v1/services/orders", "/v1/catalog/services", "/eureka/apps/orders"]
        for path in [*paths, "/prometheus/sd", *paths]:
            response = await client.get(path)
            assert response.status_code == 200, response.text
            assert "orders" in response.text.lower()
        large = await client.put("/v1/kv/a", content=bytes(2 << 20))
        assert large.status_code == 413
        assert "waypost_certificate_left_seconds 777" in (await client.get("/metrics")).text


@pytest.mark.parametrize(
    "listing",
    [
        pytest.param(each, marks=marks_for(each))
        for each in ("/api/v1/services", "/v1/catalog/services", "/eureka/apps")
    ],
)
async def test_remote_plaintext_request_is_refused_despite_its_token(
    tmp_path: Path, listing: str
) -> None:
    address = min(addresses_of_this_machine() - {"127.0.0.1"}, default=None)
    if address is None:
        pytest.skip("This machine has no address other than loopback.")
    remote = httpx2.AsyncHTTPTransport(local_address=address)

    async with secured(tmp_path) as server, client_of(server) as over_tls:
        url = f"http://{server.http_address}"
        async with httpx2.AsyncClient(base_url=url, transport=remote, timeout=None) as plain:
            assert (await plain.get(listing)).status_code == 200
            await enforce(server)

            assert (await plain.get("/healthz")).text == "alive\n"
            assert (await plain.get("/readyz")).text == "ready\n"
            port = server.addresses["https"].rpartition(":")[2]
            for path in ("/api/v1/status", listing, "/metrics"):
                for method in ("GET", "PUT", "DELETE"):
                    refused = await plain.request(method, path, headers=BEARER)
                    assert refused.status_code == 403
                    assert f"Use https with port {port}" in refused.text
                    assert "location" not in refused.headers
            unknown = {"X-Consul-Token": "9f86d081884c7d659a2feaa0c55ad015"}
            assert (await plain.get("/metrics", headers=unknown)).status_code == 403

        assert (await over_tls.get("/metrics", headers=BEARER)).status_code == 200
        (problem,) = (await over_tls.get("/api/v1/status", headers=BEARER)).json()["problems"]
        warning = problem["message"]
        assert f"'ann' was sent in plaintext by {address}" in warning
        assert ADMIN_TOKEN not in warning
        new = sha256_of(token_of(b"n" * 32))
        await server.features.identities.handle(AccessRequest("rotate", "ann", sha256=new, ms=1))
        await wait_until(lambda: not server.registry.status().problems, "the warning is gone")


async def test_certificate_renewal_interrupts_no_request_or_stream(
    tmp_path: Path,
) -> None:
    files = write_own(tmp_path, in_days(60))
    seen: set[bytes] = set()
    is_over = False

    async def request(server: LocalServer) -> int:
        """Send requests on new connections and on one keep-alive connection, and count them."""
        count = 0
        async with client_of(server, AUTHORITY_PEM) as keep_alive:
            while not is_over:
                async with client_of(server, AUTHORITY_PEM) as client:
                    for each in (client, keep_alive):
                        response = await each.get("/api/v1/services/web")
                        assert response.status_code == 200
                        tls = response.extensions["network_stream"].get_extra_info("ssl_object")
                        seen.add(tls.getpeercert(binary_form=True))
                        count += 1
        return count

    async with running_server(https_port=0, tls_files=files) as server:
        await server.register("web", "w-1")
        async with client_of(server, AUTHORITY_PEM) as client, asyncio.TaskGroup() as group:
            tasks = [group.create_task(request(server)) for _ in range(4)]
            async with client.stream("GET", "/api/v1/watch") as stream:
                lines = stream.aiter_lines()
                await anext(lines)
                write_own(tmp_path, in_days(90))
                await wait_until(lambda: len(seen) == 2, "a client gets the new certificate")
                await server.register("web", "w-2")
                while "w-2" not in await anext(lines):
                    pass
            is_over = True
        assert sum(task.result() for task in tasks) > 10


@pytest.mark.parametrize(
    "options",
    [
        {"https_port": 0},
        pytest.param({"api_options": {"xds_tls_port": 0}}, marks=pytest.mark.needs("xds")),
    ],
)
async def test_tls_port_without_certificate_names_the_fix(
    options: dict[str, Any],
) -> None:
    with pytest.raises(Invalid, match="--secret-file"):
        async with running_server(**options):
            pass
