"""Tests for the grant with which Nomad removes the services of its jobs."""

from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import httpx2
import pytest
from msgspec.structs import replace

from tests.support.nodes import running_server, secured_config
from tests.support.secured import administer, allow, bearer
from tests.support.waiting import wait_until
from tests.support.workload_logins import KEY, RULE, jwks, log_in, signed
from tests.unit.server.api.direct import mounted_api
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.commands import PutIdentity
from waypost._compat.consul import nomad_history
from waypost._compat.consul.call import Call
from waypost._compat.consul.nomad import acting_as_job, with_job_permission
from waypost._server.app import Server
from waypost._server.registry.auth.principals import (
    PRINCIPAL,
    OperatorPrincipal,
    principal_of,
    using_principal,
)
from waypost.errors import Invalid

pytestmark = pytest.mark.slow

WEB = "_nomad-task-1-group-web-web-http"
CHECK = "_nomad-check-1"
RESTORED: dict[str, Any] = {"Name": "web", "ID": WEB, "Address": "127.0.0.1"}


class Client:
    """Sends requests to ``/v1/agent`` as one of the identities."""

    def __init__(self, node: Server, http: httpx2.AsyncClient, tokens: dict[str, str]) -> None:
        self.node, self._http, self.tokens = node, http, tokens

    async def put(self, who: str, path: str, body: Any = None, machine: str = "m1") -> int:
        headers = bearer(self.tokens[who]) | {"X-Waypost-Node": machine}
        return (await self._http.put(path, json=body, headers=headers)).status_code

    async def get(self, who: str, path: str) -> Any:
        headers = bearer(self.tokens[who]) | {"X-Waypost-Node": "m1"}
        return (await self._http.get(path, headers=headers)).json()

    async def register(self, name: str, service_id: str = WEB, machine: str = "m1") -> None:
        body = {"Name": name, "ID": service_id, "Check": {"CheckID": CHECK, "TTL": "1h"}}
        assert (
            await self.put(name, "service/register", body | {"Address": "127.0.0.1"}, machine)
            == 200
        )

    def count(self, service: str) -> int:
        return len(self.node.node.catalog.service(service) or {})


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[Client]:
    async with running_server(secured_config(tmp_path)) as node:
        tokens = {name: await allow(node, name) for name in ("web", "api")}
        tokens["nomad"] = await allow(node, "nomad", nomad=("m1",))
        url = f"http://{node.http_address}/v1/agent/"
        async with httpx2.AsyncClient(base_url=url, timeout=30, verify=False) as http:
            yield Client(node, http, tokens)


async def test_nomad_updates_and_removes_the_service_of_a_job(client: Client) -> None:
    await client.register("web")
    assert list(await client.get("nomad", "services")) == [WEB]

    assert await client.put("nomad", f"check/update/{CHECK}", {"Status": "passing"}) == 200
    assert (await client.get("nomad", "checks"))[CHECK]["Status"] == "passing"
    assert await client.put("nomad", f"check/deregister/{CHECK}") == 200
    assert await client.get("nomad", "checks") == {}
    assert client.node.node.catalog.owners.total_of("web").instances == 1
    assert await client.put("nomad", f"service/deregister/{WEB}") == 200

    assert client.count("web") == 0


async def test_nomad_restores_a_service_in_the_name_of_its_job(client: Client) -> None:
    await client.register("web")
    await client.put("nomad", f"service/deregister/{WEB}")

    for _ in range(2):
        assert await client.put("nomad", "service/register", RESTORED) == 200
    check = {"Name": "more", "ServiceID": WEB, "TTL": "1h"}
    assert await client.put("nomad", "check/register", check) == 200

    assert (await administer(client.node, "revoke", "web")).outcome == 1


@pytest.mark.parametrize(
    ("path", "change", "identity", "status"),
    [
        ("service/register", "rotate", "web", 200),
        ("service/register", "revoke", "web", 403),
        (f"service/deregister/{WEB}", "rotate", "nomad", 200),
    ],
)
async def test_retried_write_is_authorized_like_its_first_attempt(
    client: Client,
    monkeypatch: pytest.MonkeyPatch,
    path: str,
    change: Any,
    identity: str,
    status: int,
) -> None:
    """With Nomad 1.11.3, one allocation's logout can change the identity while another restarts."""
    await client.register("web")
    write = Call.write

    async def write_after_change(call: Call, *arguments: Any, **options: Any) -> int:
        await administer(client.node, change, identity, sha256=bytes(32), ms=60_000)
        return await write(call, *arguments, **options)

    monkeypatch.setattr(Call, "write", write_after_change)

    assert await client.put("nomad", path, RESTORED) == status


@pytest.mark.parametrize("restores", [True, False])
async def test_role_ends_with_the_nomad_grant(client: Client, restores: bool) -> None:
    await client.register("web")
    node = client.node.node
    (record,) = (node.catalog.service("web") or {}).values()
    own = principal_of(node, client.tokens["nomad"])
    assert own is not None
    view = client.node.registry.view(own)
    call = Mock(Call, registry=client.node.registry, state=mounted_api(client.node, "v1").state)
    with (
        using_principal(own),
        (
            acting_as_job(call, "m1", record.instance)
            if restores
            else with_job_permission(view.catalog, "m1", record)
        ),
    ):
        acting = PRINCIPAL.get()
    assert acting is not None
    assert acting is not own
    with using_principal(OperatorPrincipal(node.writes)):
        await client.node.registry.write([PutIdentity("nomad", Grants(), b"", replaces=True)])

    acting.refresh()

    assert acting.identity == node.catalog.identities.by_name["nomad"]


async def test_nomad_restores_nothing_that_the_job_did_not_register(client: Client) -> None:
    await client.register("web")
    await client.register("web", machine="m2")
    await client.put("nomad", f"service/deregister/{WEB}")

    for change in {"Name": "api"}, {"ID": "_nomad-task-2"}:
        assert await client.put("nomad", "service/register", RESTORED | change) == 403
    assert await client.put("nomad", "service/register", RESTORED, "m2") == 403
    assert await client.put("api", "service/register", RESTORED) == 403
    await administer(client.node, "revoke", "web")
    assert await client.put("nomad", "service/register", RESTORED) == 403


async def test_former_owners_are_bounded_and_expire(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nomad_history, "OWNERS_MAX", 3)
    for name, service_id in *(("api", f"_nomad-task-{n}") for n in range(4)), ("web", WEB):
        await client.register(name, service_id)
        await client.put("nomad", f"service/deregister/{service_id}")

    assert await client.put("nomad", "service/register", RESTORED) == 200
    evicted = RESTORED | {"Name": "api", "ID": "_nomad-task-0"}
    assert await client.put("nomad", "service/register", evicted) == 403

    owners, later_ns = (
        mounted_api(client.node, "v1").state.nomad_history.former_owners,
        client.node.node.clock() + 10**12,
    )
    monkeypatch.setattr(owners, "_node", SimpleNamespace(clock=lambda: later_ns))
    await wait_until(lambda: not owners._owners)


@pytest.mark.parametrize(("service_id", "machine"), [(WEB, "m2"), ("web", "m1")])
async def test_nomad_grant_covers_only_jobs_on_its_machine(
    client: Client, service_id: str, machine: str
) -> None:
    await client.register("web", service_id, machine)

    assert await client.put("nomad", f"service/deregister/{service_id}", None, machine) == 403
    for verb in "pass", "deregister":
        assert await client.put("nomad", f"check/{verb}/{CHECK}", None, machine) == 404
    assert client.count("web") == 1


async def test_nomad_grant_allows_no_other_change(client: Client) -> None:
    await client.register("web")

    assert await client.put("nomad", f"service/maintenance/{WEB}?enable=true") == 403
    assert await client.put("nomad", "maintenance?enable=true") == 403


async def test_job_cannot_touch_another_job(client: Client) -> None:
    await client.register("web")

    assert await client.put("api", f"service/deregister/{WEB}") == 403
    for verb in "fail", "deregister":
        assert await client.put("api", f"check/{verb}/{CHECK}") == 404


async def test_only_the_ids_of_removed_checks_are_forgotten(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nomad_history, "CHECKS_MAX", 3)
    await client.register("web")
    for number in range(10):
        check = {"CheckID": f"_nomad-check-{number}", "TTL": "1h"}
        body = {"Name": "api", "Address": "127.0.0.1", "Check": check}
        assert await client.put("api", "service/register", body) == 200
        await client.put("api", "service/deregister/api")

    check_ids = mounted_api(client.node, "v1").state.nomad_history.check_ids
    assert check_ids.first_user("m1", CHECK)
    assert not check_ids.first_user("m1", "_nomad-check-0")


async def test_copied_ids_neither_hide_nor_fail_a_job(client: Client) -> None:
    for name in "api", "web":
        await client.register(name)
    await client.put("web", f"check/pass/{CHECK}")

    assert (await client.get("nomad", "checks"))[CHECK]["Status"] == "passing"
    assert await client.put("nomad", f"service/deregister/{WEB}") == 200
    assert client.count("web") == 0


@pytest.mark.parametrize("copy_id", [WEB, "api", "_nomad-task-2-group-api-api-http"])
async def test_nomad_sees_and_updates_the_original_of_a_copied_id(
    client: Client, copy_id: str
) -> None:
    await client.put("api", "service/register", {"Name": "api", "Address": "127.0.0.1"})
    await client.register("web")
    # The task restarts, and the copy is registered while the original is absent.
    await client.put("nomad", f"service/deregister/{WEB}")
    await client.register("api", copy_id)
    await client.put("api", f"check/pass/{CHECK}")
    await client.register("web")

    services = await client.get("nomad", "services")
    assert set(services) == {WEB, "api", copy_id}
    assert services[WEB]["Service"] == "web"
    for status in "critical", "warning":
        ((key, check),) = (await client.get("nomad", "checks")).items()
        assert (key, check["ServiceName"], check["Status"]) == (CHECK, "web", status)
        assert await client.put("nomad", f"check/warn/{CHECK}") == 200
    more = {"Name": "more", "ServiceID": WEB, "TTL": "1h"}
    assert await client.put("nomad", "check/register", more) == 200
    assert (await client.get("nomad", "checks"))["more"]["ServiceName"] == "web"


@pytest.mark.parametrize("checks_max", [0, 10])  # A node that has restarted knows no first owner.
@pytest.mark.parametrize("copy_id", [WEB, "_nomad-task-2-group-group-group-http"])
async def test_service_from_nomad_wins_against_an_earlier_copy(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, copy_id: str, checks_max: int
) -> None:
    monkeypatch.setattr(nomad_history, "CHECKS_MAX", checks_max)
    (tmp_path / "jwks").write_text(jwks(KEY))
    claims = (*RULE.globs, ("nomad_service", "*"))
    rule = replace(RULE, claims=claims, jwks_file=str(tmp_path / "jwks"))
    await administer(client.node, "trust", rule=rule)
    login = await log_in(client.node, signed(sub="shop:web", nomad_service="web"))
    client.tokens |= {"web": login.token, "group": await allow(client.node, "group")}
    await client.register("group", copy_id)
    await client.register("web")

    for own, copied in ("critical", "passing"), ("passing", "critical"):
        assert await client.put("nomad", f"check/update/{CHECK}", {"Status": own}) == 200
        assert await client.put("group", f"check/update/{CHECK}", {"Status": copied}) == 200
        check = (await client.get("nomad", "checks"))[CHECK]
        assert (check["ServiceName"], check["Status"]) == ("web", own)
        assert (await client.get("nomad", "services"))[WEB]["Service"] == "web"


async def test_forgotten_check_id_goes_to_a_passing_check(client: Client) -> None:
    await client.register("api", "_nomad-task-2-group-api-api-http")
    await client.register("web")
    await client.put("web", f"check/pass/{CHECK}")
    check_ids = mounted_api(client.node, "v1").state.nomad_history.check_ids
    check_ids._first_users.clear()  # As after a restart of the node.

    assert (await client.get("nomad", "checks"))[CHECK]["ServiceName"] == "web"


async def test_nomad_grant_needs_a_resolve_grant(client: Client) -> None:
    with pytest.raises(Invalid, match="--resolve"):
        await allow(client.node, "blind", nomad=("m1",), resolve=())
