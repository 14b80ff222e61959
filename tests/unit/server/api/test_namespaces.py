"""A node applies the default namespace of its client's identity."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import dns.asyncquery
import dns.message
import dns.rcode
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import administer, allow, bearer
from tests.support.waiting import TIMEOUT_S
from waypost._base.protocol.access.identities import Grants
from waypost._server.registry.namespaces import service_in, short_name
from waypost.model import dotted_name, validate_service

pytestmark = pytest.mark.slow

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


NAMES = st.lists(st.sampled_from([*"aB/.~_-", ".service.a.ns"]), min_size=1, max_size=8).map(
    "".join
)


@given(NAMES, st.sampled_from(["", "a", "b"]))
def test_short_name_refers_to_its_service(name: str, default: str) -> None:
    service, namespace = validate_service(name), default

    assert service_in(short_name(service, namespace), namespace) == service
    assert validate_service(dotted_name(service)) == service


async def test_console_uses_full_names(node: Node) -> None:
    await administer(node.server, "open", anyway=True)
    headers = bearer(node.tokens["prod"]) | {"x-waypost-console": "1"}

    assert (
        HOSTS[""]
        in (await node.server.client.get("/api/v1/services/ratings", headers=headers)).text
    )


async def test_dns_uses_the_namespace_of_its_identity(node: Node) -> None:
    host, port = node.server.host_and_port("dns")

    async def look_up(name: str) -> str:
        query = dns.message.make_query(f"{name}.service.consul", "A")
        reply = await dns.asyncquery.udp(query, host, port=port, timeout=TIMEOUT_S)
        return str(reply.answer[0][0]) if reply.answer else dns.rcode.to_text(reply.rcode())

    for name, other in (("staging", "prod"), ("prod", "staging")):
        grants = Grants(resolve=("*",), namespace=name)
        await administer(node.server, "allow", "dns", grants, replaces=True, anyway=True)
        assert await look_up("ratings") == HOSTS[name]
        assert await look_up(f"ratings.service.{other}.ns") == "REFUSED"
