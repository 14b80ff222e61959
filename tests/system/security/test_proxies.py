"""Tenants share the connections of nginx and HAProxy, configured as the security guide says."""

import asyncio
import contextlib
import re
import socket
from collections.abc import Generator
from pathlib import Path

import httpx2
import pytest

from tests.support.downloads import installed
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.ports import free_port
from tests.support.processes import Process
from tests.support.secured import administer, allow, bearer
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.procedures.guides import blocks


@contextlib.contextmanager
def proxy(kind: str, directory: Path, server: LocalServer) -> Generator[str]:
    """Run a proxy that repeats no request, so that a lost one shows, and yield its URL."""
    port, file = free_port(), directory / "proxy.conf"
    (directory / "ca.pem").write_bytes(server.node.certificate)
    config = blocks("Use a reverse proxy", kind).replace("ca.pem", str(directory / "ca.pem"))
    config = re.sub(r"10\.0\.0\.\d:8501", server.addresses["https"], config)
    config = re.sub(r"listen 443 .*", f"listen 127.0.0.1:{port};", config)
    config = re.sub(r"bind :443 .*", f"bind 127.0.0.1:{port}\n    retries 0", config)
    if kind == "nginx":
        modules = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        paths = " ".join(f"{module}_temp_path {directory}/nginx;" for module in modules)
        config = (
            f"daemon off; master_process off; pid {directory}/nginx.pid; events {{}}\n"
            f"http {{ {paths} access_log off; proxy_next_upstream off; {config} }}"
        )
        command = [installed("nginx", "nginx-light"), "-e", "stderr", "-c", str(file)]
    else:
        command = [installed("haproxy", "haproxy"), "-db", "-f", str(file)]
    file.write_text(config)

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with Process(command) as process:
        process.expect(is_listening, "it listens")
        yield f"http://127.0.0.1:{port}"


@pytest.mark.parametrize("kind", ["nginx", "haproxy"])
@pytest.mark.needs("consul")
async def test_hostile_requests_do_not_fail_the_next_user(kind: str, tmp_path: Path) -> None:
    async with contextlib.AsyncExitStack() as stack:
        server = await stack.enter_async_context(
            running_server(
                secured_config(tmp_path),
                https_port=0,
                proxy_from=["127.0.0.0/8"],
                public_names=["registry.example.com"],
            )
        )
        url = stack.enter_context(proxy(kind, tmp_path, server))
        attacker, victim = [
            await stack.enter_async_context(httpx2.AsyncClient(base_url=url, timeout=TIMEOUT_S))
            for _ in range(2)
        ]
        evil, web = [bearer(await allow(server, name, keys=(name,))) for name in ("evil", "web")]

        async def is_forwarding() -> bool:
            return (await victim.get("/readyz")).is_success

        # Waiting for HAProxy blocks the node's event loop, so the first health check can fail.
        await wait_until(is_forwarding, "the proxy uses the node")

        async def write() -> None:
            response = await victim.put("/v1/kv/web", headers=web, content=b"1")
            assert response.status_code == 200, response.text

        for method, path, headers, size, status in 3 * [
            ("PUT", "/v1/kv/web", {}, 20_000, 403),
            ("PUT", "/v1/kv/web", {"expect": "100-continue"}, 20_000, 403),
            ("PUT", "/api/v1/unknown", evil, 20_000, 404),
            ("POST", "/v1/acl/login", {}, 20_000, 413),
            ("GET", "/v1/catalog/services", evil, 20_000, 200),
            ("HEAD", "/api/v1/watch", evil, 0, 405),
            ("GET", "/v1/agent/health/service/id/%01%7f", evil, 0, 404),
            ("GET", "/v1/catalog//services?" + "a" * 6_000, evil, 0, 200),
        ]:
            await write()
            response = await attacker.request(method, path, headers=headers, content=bytes(size))
            assert response.status_code == status, (path[:50], response.text)
        await write()

        # nginx would treat both entries of the node as failed if the queries got no response.
        path = f"/v1/health/service/evil?index={server.node.revision}"
        queries = asyncio.gather(*(attacker.get(path, headers=evil) for _ in range(2)))
        await wait_until(lambda: len(server.node.observers.watches), "a query is blocked")
        await administer(server, "revoke", "evil")
        assert [response.status_code for response in await queries] == [403, 403]
        await write()
