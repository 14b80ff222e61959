"""Clients of the Consul, Eureka and Nacos APIs share nothing across namespaces."""

import re
import tomllib
from itertools import product

import dns.asyncquery
import dns.message
import pytest

from tests.support.paths import ROOT
from tests.support.secured import allow
from tests.support.waiting import TIMEOUT_S
from tests.unit.security.environments import NAMESPACES, Node
from tests.unit.security.environments import node as node  # noqa: PLC0414
from waypost._compat.eureka.catalog_view import CatalogView
from waypost._compat.eureka.encoding import Form

pytestmark = [pytest.mark.slow, pytest.mark.needs("consul", "eureka", "nacos")]

CONFIG = "/nacos/v1/cs/configs?dataId=db&group=G"


async def test_nacos_configuration_stays_in_its_environment(node: Node) -> None:
    for name in NAMESPACES:
        await node.send(name, f"POST {CONFIG}&content=of-{name}")
    for name in "", "ab":
        for method in "GET", "POST", "DELETE":
            await node.send(name, f"{method} {CONFIG}&tenant=a&content=stolen", 403)
        await node.send(name, "PUT /v1/kv/nacos/a/G/db", content="forged")
        assert not (await node.send(name, f"GET {CONFIG}&search=blur&tenant=a"))["pageItems"]

    for name in NAMESPACES:
        assert await node.send(name, "GET /v1/kv/nacos/public/G/db?raw") == f"of-{name}"
        for who, tenant in (name, "public"), (name, name), ("admin", name):
            assert await node.send(who, f"GET {CONFIG}&tenant={tenant}") == f"of-{name}"
            found = await node.send(who, f"GET {CONFIG}&search=blur&tenant={tenant}")
            assert [each["content"] for each in found["pageItems"]] == [f"of-{name}"]


async def test_staging_from_the_guide_changes_nothing_in_production(node: Node) -> None:
    host, port = node.server.host_and_port("dns")
    lists = "/v1/catalog/services", "/v1/catalog/nodes", "/prometheus/sd", "/v1/kv/?recurse"

    async def deploy(name: str, address: str) -> None:
        service = {"Service": "ratings", "Port": 1}
        body = {"Node": f"m{name}", "Address": address, "Service": service}
        await node.send(name, "PUT /v1/catalog/register", json=body)
        await node.send(name, f"POST {CONFIG}&content={address}")

    async def production() -> list[object]:
        seen: list[object] = []
        for name in "ratings.service", "ratings.service.staging.ns", "mstaging.node":
            query = dns.message.make_query(f"{name}.consul", "A")
            reply = await dns.asyncquery.udp(query, host, port=port, timeout=TIMEOUT_S)
            seen.append([str(each[0]) for each in reply.answer])
        return seen + [await node.send("", f"GET {path}") for path in lists]

    await deploy("", "127.1.0.1")
    before = await production()
    guide = (ROOT / "docs/how-to/gitops.md").read_text()
    (text,) = re.findall(r'title="access.toml"\n(.*?)```', guide, re.DOTALL)
    for name, grants in tomllib.loads(text)["identities"].items():
        node.tokens[name] = await allow(node.server, name, keys=["*"], **grants)
    await deploy("staging", "127.1.0.2")

    assert before[0] == ["127.1.0.1"]
    assert await production() == before


async def test_eureka_builds_one_list_per_environment(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    body = {"host": "127.1.0.1", "port": 1, "ttl": 600}
    for name in NAMESPACES:
        await node.send(name, f"PUT /api/v1/services/web{name}/instances/i", 201, json=body)
        node.tokens[f"{name}2"] = await allow(
            node.server, f"{name}2", namespace=name, register=("x",), resolve=("*",)
        )
    built, build = list[object](), CatalogView._all

    async def counted(view: CatalogView, form: Form) -> list[bytes]:
        built.append(view)
        return await build(view, form)

    monkeypatch.setattr(CatalogView, "_all", counted)
    for name in NAMESPACES:
        for who, path in product((name, f"{name}2"), ("apps", "apps/delta")):
            text = await node.send(who, f"GET /eureka/{path}")
            assert re.findall("<app>(.*?)<", text) == [f"WEB{name.upper()}"]

    assert len(set(built)) == len(NAMESPACES)
