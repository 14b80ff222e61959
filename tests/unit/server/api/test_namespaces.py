"""A node applies the default namespace of its client's identity."""

import dns.asyncquery
import dns.message
import dns.rcode
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.secured import administer, bearer
from tests.support.waiting import TIMEOUT_S
from tests.unit.server.api.namespaced_node import HOSTS, Node
from tests.unit.server.api.namespaced_node import node as node  # noqa: PLC0414
from waypost._base.protocol.access.identities import Grants
from waypost._server.registry.namespaces import service_in, short_name
from waypost.model import dotted_name, validate_service

pytestmark = pytest.mark.slow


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
