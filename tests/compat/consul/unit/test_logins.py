"""Tests for logins with a JWT through the Consul API."""

import asyncio
from unittest import mock

import httpx2
import pytest
from msgspec.structs import replace

from tests.support.secured import (
    administer,
    allow,
    bearer,
)
from tests.support.waiting import wait_until
from tests.support.workload_logins import log_in, signed
from tests.support.workload_logins import node as node  # noqa: PLC0414
from tests.support.workload_logins import rule as rule  # noqa: PLC0414
from waypost._base.protocol.access.identities import (
    sha256_of,
)
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._server.app import Server
from waypost._server.catalog.access import workloads

pytestmark = pytest.mark.slow


@pytest.mark.virtual_time
async def test_consul_logout_ends_only_its_own_token(node: Server, rule: TrustRule) -> None:
    await administer(node, "trust", rule=replace(rule, claims=(("sub", "shop:{name}:{any}"),)))
    url = f"http://{node.addresses['http']}/v1/"
    async with httpx2.AsyncClient(base_url=url, timeout=30, verify=False) as http:

        async def login(subject: str) -> httpx2.Response:
            return await http.post("acl/login", json={"BearerToken": signed(sub=subject)})

        assert (await login("shop:orders:a:b")).status_code == 403
        assert (await http.post("acl/login", content=b"{")).status_code == 400
        one, other = [(await login("shop:orders:Task.1")).json()["SecretID"] for _ in range(2)]
        for name, status in ("orders", 200), ("pay", 403):
            path, body = "agent/service/register", {"Name": name}
            assert (await http.put(path, json=body, headers=bearer(one))).status_code == status
        static = await allow(node, "pay")
        assert (await http.post("acl/logout", headers=bearer(static))).status_code == 403

        assert (await http.post("acl/logout", headers=bearer(one))).status_code == 200

        await wait_until(
            lambda: sha256_of(one) not in node.node.catalog.identities.by_token_hash,
            "the token is deleted",
        )
        assert (await http.get("acl/token/self", headers=bearer(one))).status_code == 403
        assert (await http.get("acl/token/self", headers=bearer(other))).json()["SecretID"] == other


async def test_one_login_cannot_end_the_tokens_of_others(
    node: Server, rule: TrustRule, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(workloads, "WORKLOAD_TOKENS_MAX", 1)
    await administer(node, "trust", rule=rule)
    shared = bearer((await log_in(node, signed())).token)
    url = f"http://{node.addresses['http']}/v1/"
    async with httpx2.AsyncClient(base_url=url, timeout=30, verify=False) as http:
        await http.post("acl/login", json={"BearerToken": signed()})
        with mock.patch.object(node.registry, "write_as_node") as write:
            at_limit = await http.post("acl/login", json={"BearerToken": signed()})
        assert bearer(at_limit.json()["SecretID"]) == shared
        write.assert_not_called()  # No quota limits these writes.
        assert (await http.post("acl/logout", headers=shared)).json() is False
    credentials = node.node.catalog.identities.by_name["orders@prod"].credentials
    assert [each.is_logged_out for each in credentials] == [False, False]


@pytest.mark.parametrize(("limit", "value"), [("WORKLOAD_TOKENS_MAX", 5), ("_TOKENS_MAX", 10)])
async def test_forgotten_tokens_block_no_login_and_stay_valid(
    node: Server, rule: TrustRule, monkeypatch: pytest.MonkeyPatch, limit: str, value: int
) -> None:
    monkeypatch.setattr(workloads, limit, value)
    await administer(node, "trust", rule=replace(rule, lifetime_ms=86_400_000))
    url, body = f"http://{node.addresses['http']}/v1/", {"BearerToken": signed()}
    async with httpx2.AsyncClient(base_url=url, timeout=30, verify=False) as http:
        logins = await asyncio.gather(*(http.post("acl/login", json=body) for _ in range(12)))

        tokens = {each.json()["SecretID"] for each in logins}
        assert 1 < len(tokens) <= 6
        for token in tokens:
            assert (await http.get("acl/token/self", headers=bearer(token))).status_code == 200


async def test_open_registry_refuses_consul_logins(node: Server, rule: TrustRule) -> None:
    await administer(node, "trust", rule=rule)
    for _ in "mixed", "open":
        await administer(node, "open")
    async with httpx2.AsyncClient(timeout=30, verify=False) as http:
        for path in "login", "logout":
            url = f"http://{node.addresses['http']}/v1/acl/{path}"
            response = await http.post(url, json={"BearerToken": signed()})
            assert response.status_code == 401
            assert response.text.startswith("ACL support disabled")
    assert not node.node.catalog.identities.by_name
