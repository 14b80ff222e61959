"""Tests for HTTPS, and for the plain HTTP requests that are still allowed alongside it."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx2
import pytest

from tests.unit.server.api.mounted import Mounted, mounted
from tests.unit.server.api.rest.test_tokens import TOKEN, enforce
from tests.unit.server.pki.own_certificate import AUTHORITY_PEM, in_days, write_own
from waypost._protocol.identities import sha256_of, token_of
from waypost._protocol.wire import AccessRequest
from waypost._server.api.http_server.hosts import addresses_of_this_machine
from waypost._server.cluster.startup import NodeConfig
from waypost._server.pki.cluster_secret import generate_cluster_secret
from waypost.errors import Invalid

BEARER = {"Authorization": f"Bearer {TOKEN}"}


@asynccontextmanager
async def secured(directory: Path, **options: Any) -> AsyncIterator[Mounted]:
    """A registry that has a secret."""
    secret = directory / "secret"
    secret.write_text(generate_cluster_secret())
    config = NodeConfig(data_dir=str(directory / "data"), secret_file=str(secret))
    async with mounted(config, https_port=0, **options) as server:
        yield server


def client_of(
    server: Mounted, certificate: str = "", host: str = "", **more: Any
) -> httpx2.AsyncClient:
    """A client that comes by TLS, and knows the registry by its certificate."""
    authority = certificate or server.server.node.certificate.decode()
    port = server.server.addresses["https"].rpartition(":")[2]
    return httpx2.AsyncClient(
        base_url=f"https://{host or 'localhost'}:{port}",
        verify=ssl.create_default_context(cadata=authority),
        timeout=10,
        **more,
    )


async def test_every_api_on_the_http_port_is_served_by_tls(tmp_path: Path) -> None:
    async with secured(tmp_path) as there, client_of(there) as client:
        await there.register("orders", "o-1")
        paths = ["/api/v1/services/orders", "/v1/catalog/services", "/eureka/apps/orders"]
        for path in [*paths, "/prometheus/sd", *paths]:
            response = await client.get(path)
            assert response.status_code == 200, response.text
            assert "orders" in response.text.lower()
        large = await client.put("/v1/kv/a", content=bytes(2 << 20))
        assert large.status_code == 413
        assert "waypost_certificate_left_seconds 777" in (await client.get("/metrics")).text


async def test_another_machine_is_told_to_come_by_tls_and_its_token_is_not_used(
    tmp_path: Path,
) -> None:
    address = min(addresses_of_this_machine() - {"127.0.0.1"}, default=None)
    if address is None:
        pytest.skip("This machine has no address other than loopback.")
    elsewhere = httpx2.AsyncHTTPTransport(local_address=address)

    async with secured(tmp_path) as there, client_of(there) as by_tls:
        url = f"http://{there.server.http_address}"
        async with httpx2.AsyncClient(base_url=url, transport=elsewhere) as plain:
            assert (await plain.get("/v1/catalog/services")).status_code == 200
            await enforce(there)

            assert (await plain.get("/healthz")).text == "alive\n"
            assert (await plain.get("/readyz")).text == "ready\n"
            port = there.server.addresses["https"].rpartition(":")[2]
            for path in ("/api/v1/status", "/v1/catalog/services", "/eureka/apps", "/metrics"):
                for method in ("GET", "PUT", "DELETE"):
                    refused = await plain.request(method, path, headers=BEARER)
                    assert refused.status_code == 403
                    assert f"Use https with port {port}" in refused.text
                    assert "location" not in refused.headers
            unknown = {"X-Consul-Token": "9f86d081884c7d659a2feaa0c55ad015"}
            assert (await plain.get("/metrics", headers=unknown)).status_code == 403

        assert (await by_tls.get("/metrics", headers=BEARER)).status_code == 200
        (warning,) = (await by_tls.get("/api/v1/status", headers=BEARER)).json()["warnings"]
        assert f"'ann' was sent in plaintext by {address}" in warning
        assert TOKEN not in warning
        new = sha256_of(token_of(b"n" * 32))
        await there.features.identities.handle(AccessRequest("rotate", "ann", sha256=new, ms=1))
        while there.registry.status().warnings:
            await asyncio.sleep(0.01)


async def test_no_request_fails_and_no_stream_ends_when_the_certificate_is_renewed(
    tmp_path: Path,
) -> None:
    files = write_own(tmp_path, in_days(60))
    seen: set[bytes] = set()
    is_over = False

    async def request(server: Mounted) -> int:
        """Ask with a new connection each time, and with one that stays."""
        count = 0
        async with client_of(server, AUTHORITY_PEM) as lasting:
            while not is_over:
                async with client_of(server, AUTHORITY_PEM) as client:
                    for each in (client, lasting):
                        response = await each.get("/api/v1/services/web")
                        assert response.status_code == 200
                        tls = response.extensions["network_stream"].get_extra_info("ssl_object")
                        seen.add(tls.getpeercert(binary_form=True))
                        count += 1
        return count

    async with mounted(https_port=0, tls_files=files) as server:
        await server.register("web", "w-1")
        async with client_of(server, AUTHORITY_PEM) as client, asyncio.TaskGroup() as group:
            tasks = [group.create_task(request(server)) for _ in range(4)]
            async with client.stream("GET", "/api/v1/watch") as stream:
                lines = stream.aiter_lines()
                await anext(lines)
                write_own(tmp_path, in_days(90))
                while len(seen) < 2:
                    await asyncio.sleep(0.01)
                await server.register("web", "w-2")
                while "w-2" not in await anext(lines):
                    pass
            is_over = True
        assert sum(task.result() for task in tasks) > 10


@pytest.mark.parametrize("options", [{"https_port": 0}, {"xds_tls_port": 0}])
async def test_without_a_certificate_there_is_no_tls_and_the_next_step_is_told(
    options: dict[str, int],
) -> None:
    with pytest.raises(Invalid, match="--secret-file"):
        async with mounted(**options):
            pass
