"""A node's part of mutual TLS: certificates, admissions, and the check before an enforcement."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import administer, allow, connected, connection_string_for, subject
from tests.support.waiting import wait_until
from waypost._client.admin import request_configuration, request_protection
from waypost._protocol.access import mutual_tls
from waypost._protocol.access.certificates import generate_key, signing_request
from waypost._protocol.access.identities import Grants
from waypost._protocol.access.mutual_tls import InboundReport, ProtectionRequest, SeenCaller
from waypost._protocol.native import wire
from waypost._protocol.native.commands import Apply, Register
from waypost._protocol.native.configuration import ConfigurationRequest
from waypost._protocol.native.declarations import DeclaredService
from waypost._server.features.access import protection
from waypost.errors import Denied, Invalid, Rejected
from waypost.model import MTLS_KEY, Instance

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[LocalServer]:
    async with running_server(secured_config(tmp_path)) as server:
        async with connected(server, await allow(server, "deployer", register=("orders",))) as peer:
            await peer.write(
                Register(Instance("orders", "o-1", "127.0.0.1", 1, meta={MTLS_KEY: "1"}))
            )
        yield server


async def send(server: LocalServer, token: str, kind: int, request: object) -> bytes:
    async with connected(server, token) as peer:
        return await peer.receive(wire.PIECE, peer.request(kind, request))


async def report(server: LocalServer, token: str, **fields: Any) -> mutual_tls.Admission:
    body = await send(server, token, wire.ADMISSION, InboundReport("orders", b"", "o-1", **fields))
    admission = mutual_tls.decode_admission(body)
    assert admission is not None
    return admission


async def test_provider_certificate_needs_the_grant_to_register(server: LocalServer) -> None:
    token = await allow(server, "web", calls=("orders",), operate=("orders",))

    async def sign(service: str) -> str:
        request = signing_request(generate_key(), mutual_tls.PURPOSE)
        body = await send(server, token, wire.SIGN, mutual_tls.SignRequest(request, service))
        return mutual_tls.decode_signed(body).identity

    assert await sign("") == await sign("web") == "web"
    for service in "orders", "orders~ann", "team/web":
        with pytest.raises(Denied):
            await sign(service)


async def test_admission_lists_only_the_identities_that_may_call(server: LocalServer) -> None:
    orders, web = await allow(server, "orders"), await allow(server, "web", calls=("ord*",))
    await allow(server, "ann", admin=True)

    assert (await report(server, orders)).stamps.keys() == {"web"}
    with pytest.raises(Denied):
        await report(server, web)


async def test_enforcement_needs_the_grant_to_operate(server: LocalServer) -> None:
    orders, ops = await allow(server, "orders"), await allow(server, "ops", operate=("orders",))
    await request_protection(
        connection_string_for(server, ops), ProtectionRequest("orders", True, True)
    )

    with pytest.raises(Denied):
        await request_protection(
            connection_string_for(server, orders), ProtectionRequest("orders", False)
        )
    assert (await report(server, orders)).is_enforced


async def test_file_enforces_only_with_the_grants_of_the_callers(server: LocalServer) -> None:
    orders = await allow(server, "orders")
    await report(server, orders, callers=(SeenCaller("job", "no grant", 9 * 3600),))

    async def apply(**identities: Grants) -> None:
        wanted = Apply("git", {"orders": DeclaredService(mtls="enforced")}, identities=identities)
        await request_configuration(
            connection_string_for(server), ConfigurationRequest("apply", wanted)
        )

    with pytest.raises(Rejected, match="job, no grant, 9 h ago"):
        await apply()
    await apply(job=Grants(calls=("orders",)))
    assert (await report(server, orders)).is_enforced


async def test_certificate_that_is_not_renewed_is_a_problem(server: LocalServer) -> None:
    orders = await allow(server, "orders")

    def messages() -> str:
        return " ".join(each.message for each in server.node.problems.current())

    await report(server, orders, certificate_age_s=mutual_tls.RENEW_S + 3600)
    await asyncio.sleep(10)
    assert "mutual TLS" not in messages()
    await report(server, orders, certificate_age_s=mutual_tls.OVERDUE_S)
    await wait_until(lambda: "expires in 5.0 days" in messages())
    await report(server, orders)
    await wait_until(lambda: "mutual TLS" not in messages())


async def test_report_cannot_put_a_command_into_a_name(server: LocalServer) -> None:
    orders = await allow(server, "orders")

    for each in SeenCaller("a --admin", "no grant", 0), SeenCaller("a b", "plaintext", 0):
        with pytest.raises(Invalid):
            await report(server, orders, callers=(each,))


async def test_reports_of_a_tenant_are_limited(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protection, "_TENANT_CALLERS_MAX", 2)
    orders = await allow(server, "orders")

    async def listed_after(names: str) -> str:
        await report(server, orders, callers=tuple(SeenCaller(e, "no grant", 0) for e in names))
        state = await request_protection(connection_string_for(server), ProtectionRequest("orders"))
        return "".join(each.name for each in state.callers or ())

    assert [await listed_after(names) for names in ("ab", "cd", "efg", "hi")] == [
        "ab",
        "cd",
        "",
        "hi",
    ]


async def test_holder_of_a_revoked_certificate_is_disconnected(server: LocalServer) -> None:
    token = await subject(server, "ci@ci", calls=("orders",))
    rule = server.node.catalog.identities.rules["ci"].as_added
    request = mutual_tls.SignRequest(signing_request(generate_key(), mutual_tls.PURPOSE))

    async with connected(server, token) as peer:
        await peer.receive(wire.PIECE, peer.request(wire.SIGN, request))
        moved = replace(rule, jwks_url="https://127.0.0.1:2")
        await administer(server, "trust", rule=moved, replaces=True, anyway=True)

        assert "Reconnect to renew" in (await peer.fault(0)).message


async def test_registry_stays_secured_while_a_service_is_enforced(server: LocalServer) -> None:
    await request_protection(connection_string_for(server), ProtectionRequest("orders", True, True))

    with pytest.raises(Rejected, match="enforced for orders"):
        await administer(server, "open")
    assert (await administer(server, "open", anyway=True)).mode == "mixed"


async def test_grant_of_a_running_caller_is_not_removed_by_accident(server: LocalServer) -> None:
    await request_protection(connection_string_for(server), ProtectionRequest("orders", True, True))

    async with connected(server, await allow(server, "web", calls=("orders",))) as peer:
        await peer.resolve("orders")
        with pytest.raises(Rejected, match="could no longer call 'orders'"):
            await administer(server, "allow", "web", Grants(resolve=("*",)), replaces=True)
