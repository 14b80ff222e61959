"""Log in with the service account tokens of a real kube-apiserver."""

import asyncio
import json
import subprocess
from pathlib import Path

import pytest

import waypost
from tests.compat.agent.running import running
from tests.compat.sync.interop.servers import Kubernetes
from tests.support.nodes import server_config
from tests.support.processes import WAYPOST
from tests.support.secured import administer, allow, connection_string_for
from tests.support.waiting import wait_until
from waypost._client.admin import read_status
from waypost._server.app import Server
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.pki.cluster_secret import generate_cluster_secret
from waypost.errors import Denied, Unauthenticated

ACCOUNTS = "/api/v1/namespaces/default/serviceaccounts"


@pytest.mark.prove
@pytest.mark.needs("agent")
async def test_service_and_agent_outlive_three_rotations(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text(generate_cluster_secret())
    config = NodeConfig(data_dir=str(tmp_path / "data"), secret_file=str(tmp_path / "secret"))
    node, file = Server(server_config(config)), tmp_path / "jwt"

    def project(audience: str = "waypost") -> None:
        request = {"spec": {"audiences": [audience], "expirationSeconds": 600}}
        file.write_text(
            kube.request("POST", f"{ACCOUNTS}/orders/token", json=request)["status"]["token"]
        )

    async def run(*words: str) -> dict[str, object]:
        command = [*WAYPOST, *words, "--json", "--server", connection_string_for(node)]
        return dict(json.loads(await asyncio.to_thread(subprocess.check_output, command)))

    with Kubernetes(tmp_path / "kube") as kube:
        kube.request("POST", ACCOUNTS, json={"metadata": {"name": "orders"}})
        await node.start()
        try:
            await administer(node, "secure")
            await administer(node, "enforce")
            added = await run(
                "trust",
                *("add", "prod", "--issuer", f"https://127.0.0.1:{kube.port}"),
                *("--audience", "waypost", "--subject", "system:serviceaccount:default:{name}"),
                *("--register", "{name}", "--agent", "m1", "--lifetime", "6s"),
                *("--issuer-ca-file", f"{kube.directory}/apiserver.crt"),
                *("--issuer-token-file", f"{kube.directory}/token"),
            )
            server = str(added["waypost"]).replace("FILE", str(file))
            project("vault")
            with pytest.raises(Unauthenticated, match="udience"):
                await read_status(server)
            project()
            reader, catalog = await allow(node, "reader"), node.node.catalog
            async with waypost.connect(server) as registry, running(server) as agent:
                await registry.register("orders", host="127.0.0.1", port=80, wait=True)
                with pytest.raises(Denied):
                    await registry.register("pay", host="127.0.0.1", port=80, wait=True)
                registered = list(catalog.records("orders"))
                for _ in range(3):
                    project()
                    tokens = catalog.identities.by_token_hash
                    newest = catalog.identities.by_name["orders@prod"].credentials[-1].sha256
                    await wait_until(lambda: newest not in tokens)  # noqa: B023
                    assert list(catalog.records("orders")) == registered
                    assert (await agent.get("health/service/orders", token=reader)).json()
            assert "prod" in str(await run("list", "trust-rules"))
            await run("trust", "remove", "prod")
            with pytest.raises(Unauthenticated):
                await read_status(server)
        finally:
            await node.stop()
