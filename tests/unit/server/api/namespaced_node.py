"""A secured node with the same service in several namespaces."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import allow, bearer

HOSTS = {"staging": "127.1.0.1", "prod": "127.1.0.2", "": "127.1.0.3"}


class Node:
    """A node with an instance of "ratings" in each namespace, and tokens that may see them all."""

    def __init__(self, server: LocalServer, tokens: dict[str, str]) -> None:
        self.server, self.tokens = server, tokens

    async def send(self, namespace: str, path: str, method: str = "GET", body: Any = None) -> Any:
        headers = bearer(self.tokens[namespace]) | {"accept": "application/json"}
        response = await self.server.client.request(method, path, headers=headers, json=body)
        assert response.is_success, (path, response.text)
        return response

    async def environments_in(self, namespace: str, path: str) -> list[str]:
        text = (await self.send(namespace, path)).text
        return [name for name, host in HOSTS.items() if host in text]


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    config = secured_config(tmp_path)
    async with running_server(config, dns_port=0) as server:
        tokens = {
            name: await allow(
                server, f"in{name}", namespace=name, register=("*",), resolve=("*/*",)
            )
            for name in HOSTS
        }
        node = Node(server, tokens)
        for name, host in HOSTS.items():
            body = {"host": host, "port": 81, "ttl": 600}
            await node.send(name, "/api/v1/services/ratings/instances/a", "PUT", body)
        yield node
