"""A node's part of mutual TLS: certificates, admissions, and the check before an enforcement."""

import asyncio
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import waypost
from tests.support.extensions import marks_for
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import (
    administer,
    allow,
    bearer,
    connected,
    connection_string_for,
    subject,
)
from tests.support.waiting import wait_until
from waypost._base.protocol.access import mutual_tls
from waypost._base.protocol.access.certificates import generate_key, signing_request
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.access.mutual_tls import (
    InboundReport,
    Protection,
    ProtectionRequest,
    ReportedCaller,
)
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import Apply, Deregister, Register
from waypost._base.protocol.native.configuration import ConfigurationRequest
from waypost._base.protocol.native.declarations import DeclaredService
from waypost._client.admin import request_configuration, request_protection
from waypost._server.features.mtls import inbound_reports
from waypost._server.features.mtls.inbound_reports import GRACE_NS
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


async def report(
    server: LocalServer, token: str, instance_id: str = "o-1", **fields: Any
) -> mutual_tls.Admission:
    """Request the admission, and confirm it, as an inbound proxy does."""
    record = server.node.catalog.find("orders", instance_id)
    assert record is not None
    first = InboundReport("orders", b"", instance_id, record.instance.incarnation, **fields)
    admission = mutual_tls.decode_admission(await send(server, token, wire.ADMISSION, first))
    assert admission is not None
    second = replace(first, known=admission.digest, enforced_at=admission.enforced_at)
    await send(server, token, wire.ADMISSION, second)
    return admission


async def state(server: LocalServer, is_enforced: bool | None = None) -> Protection:
    request = ProtectionRequest("orders", is_enforced, anyway=True)
    return await request_protection(connection_string_for(server), request)


def problem(server: LocalServer, kind: str) -> str:
    return " ".join(each.message for each in server.node.problems.current() if each.kind == kind)


async def begins_after_a_minute(server: LocalServer, kind: str) -> str:
    await asyncio.sleep(GRACE_NS / 1e9 - 1)
    assert not problem(server, kind)
    await asyncio.sleep(10)
    return problem(server, kind)


def without_grant(name: str, ago_s: int = 0) -> ReportedCaller:
    return ReportedCaller(name, mutual_tls.NO_STAMP, False, ago_s)


async def test_provider_certificate_needs_the_grant_to_register(server: LocalServer) -> None:
    token = await allow(server, "web", calls=("orders",), operate=("orders",))

    async def sign(service: str) -> str:
        request = signing_request(generate_key(), mutual_tls.PURPOSE)
        body = await send(server, token, wire.SIGN, mutual_tls.SignRequest(request, service))
        return mutual_tls.decode_signed(body).identity

    assert await sign("") == await sign("web") == "web"
    for service in "orders", "team/web":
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
    await report(server, orders, callers=(without_grant("job", 9 * 3600),))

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

    for each in without_grant("a --admin"), ReportedCaller("a b", "", False, 0):
        with pytest.raises(Invalid):
            await report(server, orders, callers=(each,))


async def test_reports_of_a_tenant_are_limited(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inbound_reports, "_TENANT_CALLERS_MAX", 2)
    orders = await allow(server, "orders")

    async def listed_after(names: str) -> str:
        await report(server, orders, callers=tuple(map(without_grant, names)))
        return "".join(each.name for each in (await state(server)).callers or ())

    assert [await listed_after(names) for names in ("ab", "cd", "efg", "hi")] == [
        "ab",
        "cd",
        "",
        "hi",
    ]


async def test_holder_of_a_revoked_certificate_is_disconnected(server: LocalServer) -> None:
    token = await subject(server, "ci@ci", calls=("orders",))
    rule = server.node.catalog.identities.rules["ci"].without_catalog_state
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


async def test_service_is_enforced_only_once_its_instance_confirms(server: LocalServer) -> None:
    orders = await allow(server, "orders")
    await report(server, orders)

    before = await state(server, True)
    await report(server, orders)
    after = await state(server)

    assert (before.setting, before.is_enforced, before.unconfirmed) == ("enforced", False, ["o-1"])
    assert (after.is_enforced, after.unconfirmed) == (True, [])


async def test_confirmation_of_an_earlier_enforcement_does_not_count(server: LocalServer) -> None:
    await state(server, True)
    await report(server, await allow(server, "orders"))

    assert (await state(server, False)).unconfirmed == ["o-1"]
    assert (await state(server, True)).unconfirmed == ["o-1"]


async def test_confirmation_of_an_earlier_process_does_not_count(server: LocalServer) -> None:
    await state(server, True)
    await report(server, await allow(server, "orders"))

    async with connected(server, await allow(server, "other", register=("orders",))) as peer:
        await peer.write(Register(Instance("orders", "o-1", "127.0.0.1", 2, meta={MTLS_KEY: "1"})))

    found = await state(server)
    assert (found.is_enforced, found.protected, found.unprotected) == (False, 0, 1)


async def test_service_without_instances_needs_no_confirmation(server: LocalServer) -> None:
    request = ProtectionRequest("new", True)

    assert (await request_protection(connection_string_for(server), request)).is_enforced


async def test_outdated_list_of_callers_is_a_problem(server: LocalServer) -> None:
    orders, _ = await allow(server, "orders"), await allow(server, "web", calls=("orders",))
    await state(server, True)
    await report(server, orders)
    await asyncio.sleep(120)
    assert not problem(server, "MtlsUnconfirmed")

    await administer(server, "revoke", "web")

    assert (await state(server)).outdated == ["o-1"]
    assert "orders at o-1" in await begins_after_a_minute(server, "MtlsUnconfirmed")
    await report(server, orders)
    await wait_until(lambda: not problem(server, "MtlsUnconfirmed"))


async def test_instance_that_follows_constant_changes_is_no_problem(server: LocalServer) -> None:
    orders = await allow(server, "orders")
    await state(server, True)

    for number in range(30):
        await report(server, orders)
        await allow(server, f"job-{number}", calls=("orders",))
        await asyncio.sleep(3)

    assert not problem(server, "MtlsUnconfirmed")


@pytest.mark.parametrize("ending", ["silence", "revocation", "deregistration"])
async def test_removed_instance_counts_while_it_may_still_serve(
    server: LocalServer, ending: str
) -> None:
    orders = await allow(server, "orders")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        instance = Instance("orders", "o-2", *listener.getsockname(), meta={MTLS_KEY: "1"})
        async with connected(server, orders) as peer:
            await peer.attach("s")
            await peer.write(Register(instance, "s"))
            await report(server, orders, "o-2")
            await state(server, True)
            await report(server, orders)
            if ending == "deregistration":
                await peer.write(Deregister("orders", "o-2"))
        if ending == "revocation":
            await administer(server, "revoke", "orders")
        await wait_until(lambda: server.node.catalog.find("orders", "o-2") is None)

    assert (await state(server)).unconfirmed == ["o-2"] * (ending != "deregistration")
    await asyncio.sleep(inbound_reports.LOST_NS / 1e9 + 10)
    assert (await state(server)).is_enforced


async def test_evicted_instance_without_a_proxy_prevents_enforcement(server: LocalServer) -> None:
    orders = await allow(server, "orders")
    await report(server, orders)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        async with connected(server, orders) as peer:
            await peer.attach("s")
            await peer.write(Register(Instance("orders", "old", *listener.getsockname()), "s"))
        await wait_until(lambda: server.node.catalog.find("orders", "old") is None)

    with pytest.raises(Rejected, match="old was lost, but may still run without --mtls"):
        await request_protection(connection_string_for(server), ProtectionRequest("orders", True))
    assert "old" in (await state(server, True)).unconfirmed


async def test_instance_whose_port_is_closed_needs_no_confirmation(server: LocalServer) -> None:
    orders = await allow(server, "orders")
    async with connected(server, orders) as peer:
        await peer.attach("s")
        instance = Instance("orders", "o-2", "127.0.0.1", 2, meta={MTLS_KEY: "1"})
        await peer.write(Register(instance, "s"))
        await report(server, orders, "o-2")
    await wait_until(lambda: server.node.catalog.find("orders", "o-2") is None)

    assert (await state(server, True)).unconfirmed == ["o-1"]


async def test_unapplied_file_is_a_problem_after_the_rolling_update(server: LocalServer) -> None:
    orders = await allow(server, "orders")
    async with connected(server, orders) as peer:
        await peer.register("orders", "old")
    await report(server, orders, expects_enforcement=True)
    await asyncio.sleep(120)
    assert not problem(server, "MtlsNotEnforced")

    async with connected(server, orders) as peer:
        await peer.write(Deregister("orders", "old"))

    assert "Anyone can call orders" in await begins_after_a_minute(server, "MtlsNotEnforced")
    await state(server, True)
    await wait_until(lambda: not problem(server, "MtlsNotEnforced"))


async def first_admission(server: LocalServer, service: str, *, expects: bool = True) -> bool:
    """Poll as a proxy does before it listens, and return True if the service is enforced."""
    token = await allow(server, f"{service}-{expects}", register=(service,))
    first = InboundReport(service, b"", expects_enforcement=expects)
    admission = mutual_tls.decode_admission(await send(server, token, wire.ADMISSION, first))
    assert admission is not None
    return admission.is_enforced


async def test_new_service_is_enforced_in_its_first_admission(server: LocalServer) -> None:
    assert not await first_admission(server, "db", expects=False)
    assert await first_admission(server, "db")
    assert "db" in server.node.catalog.enforced


@pytest.mark.parametrize("is_restarting", [False, True])
async def test_service_that_has_served_plaintext_does_not_enforce_itself(
    server: LocalServer, is_restarting: bool
) -> None:
    if is_restarting:
        async with connected(server, await allow(server, "ann", admin=True)) as peer:
            await peer.write(Deregister("orders", "o-1"))
        assert not server.node.catalog.rows("orders")

    assert not await first_admission(server, "orders")


async def test_enforcement_waits_for_a_first_report(server: LocalServer) -> None:
    orders, request = await allow(server, "orders"), ProtectionRequest("orders", True)
    enforcing = asyncio.create_task(request_protection(connection_string_for(server), request))

    await asyncio.sleep(7)
    await report(server, orders)

    assert (await enforcing).setting == "enforced"


async def test_old_report_cannot_show_that_enforcement_is_safe(server: LocalServer) -> None:
    await report(server, await allow(server, "orders"))
    await asyncio.sleep(40)

    assert (await state(server)).unreported == ["o-1"]

    with pytest.raises(Rejected, match="o-1 has not reported its callers"):
        await request_protection(connection_string_for(server), ProtectionRequest("orders", True))


async def test_revoked_certificate_is_listed_only_if_it_is_still_used(server: LocalServer) -> None:
    orders, _ = await allow(server, "orders"), await allow(server, "web", calls=("orders",))
    used = ReportedCaller("web", (await report(server, orders)).stamps["web"], True, 0)

    async def verdicts(caller: ReportedCaller) -> list[str]:
        await report(server, orders, callers=(caller,))
        return [each.verdict for each in (await state(server)).callers or ()]

    assert await verdicts(used) == ["verified"]
    await administer(server, "revoke", "web")
    await allow(server, "web", calls=("orders",))
    assert await verdicts(used) == []
    assert await verdicts(replace(used, was_verified=False)) == ["revoked"]


async def test_plaintext_caller_leaves_no_dependency_verified(server: LocalServer) -> None:
    orders, _ = await allow(server, "orders"), await allow(server, "web", calls=("orders",))
    verified = ReportedCaller("web", (await report(server, orders)).stamps["web"], True, 0)

    async def verdict(*callers: ReportedCaller) -> str:
        await report(server, orders, callers=callers)
        return (await server.features.diagnostics.dependencies._mtls_labels("orders"))["web"]

    assert await verdict(verified) == "verified"
    assert await verdict(verified, plain := ReportedCaller("127.0.0.1", "", False, 0)) == ""
    await state(server, True)
    assert await verdict(verified, plain) == "verified"


CLAIM = {MTLS_KEY: "1"}
SERVICE = {"Service": "a", "ID": "a", "Port": 1, "Meta": CLAIM}
EUREKA = {
    "app": "A",
    "instanceId": "a",
    "hostName": "127.0.0.1",
    "ipAddr": "127.0.0.1",
    "port": {"$": 1},
    "dataCenterInfo": {"name": "MyOwn"},
    "metadata": CLAIM,
}
CLAIMS: dict[str, object] = {
    "PUT /api/v1/services/a/instances/a": {"host": "127.0.0.1", "port": 1, "meta": CLAIM},
    "PUT /v1/agent/service/register": {"Name": "a", "Port": 1, "Meta": CLAIM},
    "PUT /v1/catalog/register": {"Node": "n", "Address": "127.0.0.1", "Service": SERVICE},
    "PUT /v1/txn": [{"Service": {"Verb": "set", "Node": "n", "Service": SERVICE}}],
    "POST /eureka/apps/A": {"instance": EUREKA},
}


@pytest.mark.parametrize("line", [pytest.param(each, marks=marks_for(each)) for each in CLAIMS])
async def test_no_api_lets_a_user_claim_mutual_tls(server: LocalServer, line: str) -> None:
    method, path = line.split()
    headers = bearer(await allow(server, "ann", admin=True))

    response = await server.client.request(method, path, json=CLAIMS[line], headers=headers)

    assert (response.status_code, "is reserved" in response.text) == (400, True), response.text


async def test_native_client_cannot_claim_mutual_tls(server: LocalServer) -> None:
    token = await allow(server, "ann", admin=True)
    async with waypost.connect(connection_string_for(server, token), cache_dir=None) as registry:
        with pytest.raises(Invalid, match="is reserved"):
            await registry.register("a", host="127.0.0.1", port=1, meta=CLAIM)
