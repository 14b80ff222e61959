"""A secured node that has an identity with the same grants in each namespace."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import allow, bearer

NAMESPACES = "", "a", "ab"


class Node:
    def __init__(self, server: LocalServer) -> None:
        self.server, self.tokens = server, dict[str, str]()

    async def send(self, who: str, request: str, status: int = 200, **body: Any) -> Any:
        method, path = request.split()
        headers = bearer(self.tokens[who])
        response = await self.server.client.request(method, path, headers=headers, **body)
        assert response.status_code == status, (who, request, response.text)
        is_json = "json" in response.headers.get("content-type", "")
        return response.json() if is_json else response.text


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    async with running_server(secured_config(tmp_path), dns_port=0) as server:
        node, grants = Node(server), dict.fromkeys(("register", "operate", "keys"), ("*",))
        for name in NAMESPACES:
            node.tokens[name] = await allow(server, f"in{name}", namespace=name, **grants)
        node.tokens["admin"] = await allow(server, "root", admin=True)
        yield node
