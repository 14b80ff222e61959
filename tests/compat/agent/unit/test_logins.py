"""Test that an agent's cache survives an expired login, but not a revocation."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.compat.agent.running import RunningAgent, running
from tests.compat.agent.unit.faults import TOKEN, allow_briefly, expire, through
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import administer, allow, bearer, connection_string_for
from tests.support.tcp import Relay
from tests.support.waiting import wait_until
from tests.support.workload_logins import KEY, RULE, jwks, signed
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._base.protocol.access.credentials import SECRET_BYTES
from waypost._base.protocol.access.identities import Grants, sha256_of, token_of
from waypost._compat.agent import app, lookups
from waypost._compat.agent.cache import FILE, Cache
from waypost._compat.agent.replay import requests_to_send
from waypost._server.cluster.restore import restore
from waypost._server.registry import restores
from waypost._server.registry.auth import principals
from waypost.errors import Unauthenticated

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_hold")]

HOST = "127.0.0.2"
PATH = "health/service/web"


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[LocalServer]:
    async with running_server(secured_config(tmp_path / "node"), dns_port=0) as server:
        body, headers = {"Name": "web", "Address": HOST}, bearer(await allow(server, "web"))
        await server.request("/v1/agent/service/register", method="PUT", json=body, headers=headers)
        yield server


async def look_up(agent: RunningAgent, token: str) -> None:
    assert HOST in (await agent.get(PATH, token=token)).text
    assert await agent.lookup("web.service.consul") == [HOST]


@pytest.mark.virtual_time
async def test_agent_serves_after_its_token_expires_until_it_is_revoked(
    server: LocalServer, tmp_path: Path
) -> None:
    await allow_briefly(server, "m1", Grants(agent=("m1",)))
    own, token = connection_string_for(server, TOKEN), await allow(server, "shop")
    async with running(own, data_dir=tmp_path) as agent:
        await agent.wait_for_sync()
        await look_up(agent, token)
        await expire(server)
        await wait_until(lambda: "expired" in agent.agent.session.problem, "the agent is refused")
        await look_up(agent, token)

    async with running(own, data_dir=tmp_path) as agent:
        await wait_until(lambda: "expired" in agent.agent.session.problem, "it is refused again")
        await look_up(agent, token)
        await administer(server, "revoke", "m1")
        await wait_until(
            lambda: HOST.encode() not in (tmp_path / FILE).read_bytes(), "the saved cache is empty"
        )
        await agent.get(PATH, 500, token)
        assert await agent.lookup("web.service.consul") == "SERVFAIL"


@pytest.mark.virtual_time
async def test_revoked_agent_deletes_its_cache_when_it_starts(
    server: LocalServer, tmp_path: Path
) -> None:
    own = connection_string_for(server, await allow(server, "m1", agent=("m1",)))
    async with running(own, data_dir=tmp_path) as agent:
        await agent.lookup("web.service.consul")
    await administer(server, "revoke", "m1")

    with pytest.raises(Unauthenticated):
        async with running(own, data_dir=tmp_path):
            pass
    assert not list(Cache(tmp_path))


@pytest.mark.parametrize("is_confirmed", [True, False])
@pytest.mark.virtual_time
async def test_agent_starts_although_its_node_learns_its_token_late(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch, *, is_confirmed: bool
) -> None:
    async def create_token_after_a_refusal() -> None:
        await wait_until(lambda: agent.session.reporter.refusal, "the agent is refused")
        if not is_confirmed:
            await asyncio.wait([starting])
        await allow_briefly(server, "m1", Grants(agent=("m1",)))

    if not is_confirmed:
        monkeypatch.setattr(principals, "CUT_OFF_MS", -1)
    registry = parse_connection_string(connection_string_for(server, TOKEN))
    agent = app.Agent(app.AgentConfig(registry=registry, name="m1", http_port=0, dns_port=0))
    starting = asyncio.create_task(agent.start())
    try:
        await asyncio.gather(starting, create_token_after_a_refusal())
        await wait_until(lambda: agent.session.is_in_sync, "the agent is accepted")
    finally:
        await agent.stop()


@pytest.mark.virtual_time
async def test_agent_starts_without_a_readable_jwt(server: LocalServer, tmp_path: Path) -> None:
    token, file = await allow(server, "m1", agent=("m1",)), tmp_path / "jwt"
    async with running(connection_string_for(server, token), data_dir=tmp_path) as agent:
        await look_up(agent, token)

    async with running(connection_string_for(server, f"jwt:{file}"), data_dir=tmp_path) as agent:
        await wait_until(lambda: "cannot be read" in agent.agent.session.problem, "a login fails")
        await look_up(agent, token)
        file.touch()
        await wait_until(lambda: "not a JWT" in agent.agent.session.problem, "another one fails")
        await look_up(agent, token)


@pytest.mark.virtual_time
async def test_expired_client_token_reads_only_its_own_cached_responses(
    server: LocalServer,
) -> None:
    await allow_briefly(server, "shop", Grants(resolve=("*",)))
    other = await allow(server, "m1", agent=("m1",))
    async with running(connection_string_for(server, other)) as agent:
        await look_up(agent, TOKEN)
        await agent.get("catalog/services", token=other)
        await expire(server)

        await look_up(agent, TOKEN)
        for path in ("catalog/services", f"{PATH}?consistent"):
            assert "expired" in (await agent.get(path, 403, TOKEN)).text
        await administer(server, "revoke", "shop")
        await agent.get(PATH, 403, TOKEN)


@pytest.mark.virtual_time
async def test_revoked_client_token_loses_its_entries_without_a_request(
    server: LocalServer, relay: Relay
) -> None:
    token, other = await allow(server, "shop"), await allow(server, "m1", agent=("m1",))
    async with running(through(relay, server, other)) as agent:
        for each in (token, other):
            await look_up(agent, each)
        await administer(server, "revoke", "shop")
        cache = agent.agent._lookups.cache
        await wait_until(lambda: sha256_of(token) not in cache.tokens, "the agent notices")
        relay.cut()

        await agent.get(PATH, 500, token)
        await look_up(agent, other)


@pytest.mark.virtual_time
async def test_new_default_token_takes_over_lookups_and_pending_registrations(
    server: LocalServer, relay: Relay, tmp_path: Path
) -> None:
    await allow_briefly(server, "apps", Grants(("db",), ("*",)))
    (file := tmp_path / "default").write_text(TOKEN)
    own, successor = await allow(server, "m1", agent=("m1",)), await allow(server, "db")
    async with running(through(relay, server, own), default_token_file=file) as agent:
        await look_up(agent, "")
        relay.cut()
        await agent.wait_for_sync(is_in_sync=False)
        await agent.register("db")
        await expire(server)
        relay.switch(server.native_address)
        await agent.wait_for_sync()

        file.write_text(successor)
        await wait_until(lambda: server.node.catalog.service("db"), "the service is registered")
        relay.cut()
        await look_up(agent, "")


async def save_cache(server: LocalServer, own: str, token: str, data_dir: Path) -> None:
    async with running(connection_string_for(server, own), data_dir=data_dir) as agent:
        await look_up(agent, token)


@contextlib.asynccontextmanager
async def restored(backup: bytes, tmp_path: Path, old: LocalServer) -> AsyncIterator[LocalServer]:
    """Run a registry that has the fingerprint of ``old``, and the contents of a backup."""
    assert old.node.keys.present is not None
    (tmp_path / "backup").write_bytes(backup)
    restore(tmp_path / "backup", tmp_path / "new", name="local", secret=old.node.keys.present.text)
    async with running_server(secured_config(tmp_path / "new"), dns_port=0) as server:
        yield server


async def move(agent: RunningAgent, relay: Relay, to: LocalServer) -> None:
    relay.switch(to.native_address)
    session = agent.agent.session
    await wait_until(
        lambda: session.cluster == to.node.cluster and session.is_in_sync, "the agent moves"
    )


async def back_up(server: LocalServer) -> bytes:
    headers = bearer(await allow(server, "admin", admin=True))
    return (await server.request("/api/v1/snapshot", headers=headers)).content


@pytest.mark.parametrize("lacks", ["token", "grant"])
@pytest.mark.virtual_time
async def test_agent_keeps_its_cache_if_a_backup_predates_its_access(
    server: LocalServer, tmp_path: Path, lacks: str
) -> None:
    if lacks == "grant":
        await administer(server, "allow", "m1", Grants(resolve=("*",)), sha256_of(TOKEN))
    backup, grants = await back_up(server), Grants(resolve=("*",), agent=("m1",))
    await administer(server, "allow", "m1", grants, sha256_of(TOKEN), replaces=True, anyway=True)
    await save_cache(server, TOKEN, TOKEN, tmp_path)

    async with (
        restored(backup, tmp_path, server) as after,
        running(connection_string_for(after, TOKEN), data_dir=tmp_path) as agent,
    ):
        await wait_until(lambda: agent.agent.session.reporter.refusal, "the agent is refused")
        await look_up(agent, TOKEN)
        await agent.register("db", token=await allow(after, "db"))

        await administer(after, "allow", "m1", grants, sha256_of(TOKEN), replaces=True, anyway=True)
        await wait_until(lambda: after.node.catalog.service("db"), "the registration is repeated")


@pytest.mark.virtual_time
async def test_client_keeps_only_its_lookups_if_a_backup_predates_its_token(
    server: LocalServer, relay: Relay, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lookups, "SETTLE_S", 0)
    own, known = await allow(server, "m1", agent=("m1",)), await allow(server, "known")
    backup, token = await back_up(server), await allow(server, "shop", keys=("key",))
    async with (
        running(through(relay, server, own)) as agent,
        restored(backup, tmp_path, server) as after,
    ):
        for each in (token, known):
            await look_up(agent, each)
        await agent.get("kv/key?stale", 404, token)
        await move(agent, relay, after)

        await agent.get("kv/key?stale", 403, token)
        assert HOST in (await agent.get(PATH, token=token)).text
        await agent.get("catalog/services", token=known)
        await administer(after, "revoke", "known")
        await agent.get(PATH, 403, known)


@pytest.mark.virtual_time
async def test_dns_answer_outlives_a_backup_without_its_grant_but_not_a_revocation(
    server: LocalServer, relay: Relay, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def show(node: LocalServer, *services: str) -> None:
        await administer(node, "allow", "dns", Grants(resolve=services), replaces=True, anyway=True)

    monkeypatch.setattr(lookups, "SETTLE_S", 0)
    monkeypatch.setattr(restores, "RETURN_MS", 0)
    own = await allow(server, "m1", agent=("m1",))
    await show(server, "db")
    backup = await back_up(server)
    await show(server, "web")
    async with (
        running(through(relay, server, own)) as agent,
        restored(backup, tmp_path, server) as after,
    ):
        await look_up(agent, own)
        await move(agent, relay, after)

        for _ in range(2):
            assert await agent.lookup("web.service.consul") == [HOST]
            await show(after, "web")
        await show(after, "db")
        assert await agent.lookup("web.service.consul") == "REFUSED"
        relay.cut()
        assert await agent.lookup("web.service.consul") == "SERVFAIL"


@pytest.mark.virtual_time
async def test_node_that_may_lag_cannot_revoke_the_agent(
    server: LocalServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = await allow(server, "m1", agent=("m1",))
    await save_cache(server, own, own, tmp_path)

    with monkeypatch.context() as patch:
        patch.setattr(server.node.freshness, "age_ms", lambda: 60_000)
        async with running(connection_string_for(server, TOKEN), data_dir=tmp_path) as agent:
            await wait_until(lambda: agent.agent.session.reporter.refusal, "the agent is refused")
            await look_up(agent, own)
            patch.undo()
            await wait_until(lambda: not list(agent.agent._lookups.cache), "the cache is empty")


@pytest.mark.parametrize("lacks", ["client token", "agent grant"])
@pytest.mark.virtual_time
async def test_connected_node_revokes_nothing_until_it_has_caught_up(
    server: LocalServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lacks: str
) -> None:
    own, token = await allow(server, "m1", agent=("m1",)), await allow(server, "shop")
    await save_cache(server, own, token, tmp_path)
    if lacks == "client token":
        await administer(server, "revoke", "shop")
    else:
        await administer(
            server, "allow", "m1", Grants(), sha256_of(own), replaces=True, anyway=True
        )
    is_waiting, has_caught_up = asyncio.Event(), asyncio.Event()

    async def barrier() -> None:
        is_waiting.set()
        await has_caught_up.wait()

    monkeypatch.setattr(server.node, "barrier", barrier)

    async with running(connection_string_for(server, own), data_dir=tmp_path) as agent:
        session = agent.agent.session
        await wait_until(
            lambda: is_waiting.is_set() or session.reporter.refusal, "the agent reports"
        )
        await look_up(agent, token)
        has_caught_up.set()
        await wait_until(
            lambda: session.is_in_sync or session.reporter.refusal, "the node catches up"
        )
        await agent.get(PATH, 403 if lacks == "client token" else 500, token)


@pytest.mark.virtual_time
async def test_invalid_jwt_is_an_outage_until_its_rule_is_removed(
    server: LocalServer, tmp_path: Path
) -> None:
    (keys := tmp_path / "jwks").write_text(jwks(KEY))
    await administer(
        server, "trust", rule=replace(RULE, grants=Grants(agent=("m1",)), jwks_file=str(keys))
    )
    (file := tmp_path / "jwt").write_text(signed())
    token = await allow(server, "shop")
    await save_cache(server, f"jwt:{file}", token, tmp_path)

    file.write_text(signed(nbf=time.time() + 600))
    async with running(connection_string_for(server, f"jwt:{file}"), data_dir=tmp_path) as agent:
        await wait_until(lambda: "future" in agent.agent.session.problem, "the login fails")
        await look_up(agent, token)
        await administer(server, "distrust", RULE.name)
        await wait_until(lambda: not list(agent.agent._lookups.cache), "the cache is empty")


@pytest.mark.virtual_time
async def test_logout_during_an_outage_follows_the_requests_of_its_token(
    server: LocalServer, relay: Relay, tmp_path: Path
) -> None:
    (keys := tmp_path / "jwks").write_text(jwks(KEY))
    await administer(server, "trust", rule=replace(RULE, jwks_file=str(keys)))
    own, catalog = await allow(server, "m1", agent=("m1",)), server.node.catalog
    async with running(through(relay, server, own)) as agent:
        await agent.wait_for_sync()
        login = {"BearerToken": signed()}
        tokens = [
            (await agent.client.post("acl/login", json=login)).json()["SecretID"] for _ in range(2)
        ]
        relay.cut()
        await agent.wait_for_sync(is_in_sync=False)
        await agent.register("orders", token=tokens[0], Check={"TTL": "10m"})
        await agent.put("agent/check/pass/service:orders", token=tokens[0])
        for token in tokens:
            assert (await agent.client.post("acl/logout", headers=bearer(token))).status_code == 200
        journal = agent.agent.session._journal
        kinds = [each.kind for each in requests_to_send(journal, b"-", lambda _: "a", ())]
        assert kinds == ["service", "status", "logout", "logout"]

        relay.switch(server.native_address)

        identities = catalog.identities.by_name
        await wait_until(lambda: not identities["orders@prod"].credentials, "the tokens have ended")
        assert [each.health for each in catalog.records("orders")] == ["passing"]
        assert "logout" not in {each.kind for each in journal}


@pytest.mark.virtual_time
async def test_damaged_token_file_is_no_revocation(
    server: LocalServer, relay: Relay, tmp_path: Path
) -> None:
    own, file = await allow(server, "m1", agent=("m1",)), tmp_path / "token"
    file.write_text(through(relay, server, own))
    async with running(f"@{file}") as agent:
        await look_up(agent, own)
        file.write_text(through(relay, server, token_of(bytes(SECRET_BYTES))[:-1]))
        relay.cut()

        await wait_until(lambda: "typo" in agent.agent.session.problem, "the file is read")
        await look_up(agent, own)


@pytest.mark.virtual_time
async def test_empty_list_without_a_token_counts_as_a_refusal(server: LocalServer) -> None:
    await administer(server, "allow", "anyone", Grants(resolve=("*",)))
    own = connection_string_for(server, await allow(server, "m1", agent=("m1",)))
    async with running(own) as agent:
        await agent.wait_for_sync()
        assert "web" in (await agent.get("catalog/services")).json()
        await administer(server, "revoke", "anyone")

        assert (await agent.get("catalog/services")).json() == {}
        assert not list(agent.agent._lookups.cache)
        assert (await agent.get("status/leader")).json()
        await agent.get(PATH, 403)
