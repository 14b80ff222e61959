"""Test that lookups through an agent work during and after an outage."""

import asyncio
import socket
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import dns.asyncquery
import dns.message
import dns.rrset
import pytest
from dns.rcode import NOERROR, NXDOMAIN

from tests.compat.agent.running import RunningAgent, running
from tests.compat.agent.unit.faults import cut, fill_disk
from tests.support.nodes import LocalServer, running_server
from tests.support.sites import SiteNetwork
from tests.support.tcp import Relay, relay_to
from tests.support.waiting import wait_until
from waypost._base.net.host_port import split_host_port
from waypost._base.protocol.health_checks import SESSION_TTL_MS
from waypost._client.link.failover import search_wait_ms
from waypost._compat.agent import lookups
from waypost._compat.agent.cache import DNS_TOKEN_KEY, FILE
from waypost._compat.consul.call import Call
from waypost._server.api.dns.forwarder import Forwarder
from waypost._server.api.dns.settings import DnsSettings
from waypost._server.pki import private_files
from waypost._server.tenants import SharedLimit
from waypost.errors import CutOff

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time, pytest.mark.usefixtures("no_hold")]

NAME = "web.service.consul"
PATH = "health/service/web?passing"
OLD, NEW = "127.0.0.2", "127.0.0.3"


@pytest.fixture
async def agent(server: LocalServer, relay: Relay) -> AsyncIterator[RunningAgent]:
    """Start an agent that has looked up the service "web"."""
    await server.register("first", "first", host=OLD)  # Let the index of "web" exceed 1.
    await server.register("web", "old", host=OLD)
    async with running(relay.address) as agent:
        await agent.wait_for_sync()
        assert await hosts(agent) == [OLD]
        yield agent


async def hosts(agent: RunningAgent, path: str = PATH) -> list[str]:
    """Return the usable addresses of "web", on which both APIs must agree."""
    found = [
        each["Service"]["Address"]
        for each in (await agent.get(path)).json()
        if all(check["Status"] == "passing" for check in each["Checks"])
    ]
    assert await agent.lookup(NAME) == (found or "NXDOMAIN")
    return found


async def first_records(agent: RunningAgent, name: str, count: int) -> Counter[str]:
    """Count how often each address is the first one in a reply."""
    host, port = split_host_port(agent.agent.addresses["dns"])
    query = dns.message.make_query(name, "A")
    replies = [await dns.asyncquery.udp(query, host, port=port, timeout=10) for _ in range(count)]
    return Counter(str(each.answer[-1][0]) for each in replies)


async def test_hung_node_delays_no_cached_lookup(relay: Relay, agent: RunningAgent) -> None:
    index = int((await agent.get(PATH)).headers["x-consul-index"])
    relay.is_flowing.clear()

    assert await hosts(agent) == await agent.lookup(NAME, over_tcp=True) == [OLD]
    for query in (f"&index={index}&wait=10ms", "&index=1&wait=10m"):
        assert await hosts(agent, PATH + query) == [OLD]
    assert agent.agent.session.is_in_sync, "The responses came before the agent noticed the hang."


async def test_equivalent_queries_share_a_cached_response(
    relay: Relay, agent: RunningAgent
) -> None:
    path = "health/service/web?"
    tagged = (await agent.get(f"{path}passing=1&tag=a%20b&pretty")).text
    await cut(relay, agent)

    for query in ("passing=", "passing=1", "stale&passing=true", "passing=True&passing=0"):
        assert await hosts(agent, path + query) == [OLD]
    assert (await agent.get(f"{path}pretty=1&tag=a+b&passing")).text == tagged
    for query in ("", "passing=false", "passing=0&passing", "passing=yes", "passing&tag=a&pretty"):
        await agent.get(path + query, 500)


async def test_late_response_updates_the_cache(
    server: LocalServer, relay: Relay, agent: RunningAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lookups, "REFRESHES_PER_TICK", 0)
    relay.is_flowing.clear()
    await server.register("web", "new", host=NEW)
    for _ in range(3):
        assert await hosts(agent) == [OLD]
    tunnels = agent.agent.session.connections.tunnels
    assert tunnels is not None
    assert len(tunnels._busy) == 1

    relay.is_flowing.set()
    await wait_until(lambda: not agent.agent._lookups._late, "the late responses arrive")
    await cut(relay, agent)
    assert await agent.lookup(NAME) == [OLD, NEW]
    assert len((await agent.get(PATH)).json()) == 2


async def test_error_of_a_node_fails_only_consistent_reads(
    agent: RunningAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> None:
        raise CutOff("The node has no quorum.")

    monkeypatch.setattr(Call, "read", fail)

    assert await hosts(agent, f"{PATH}&index=99&wait=10ms") == [OLD]
    assert "no quorum" in (await agent.get(f"{PATH}&consistent", 503)).text


async def test_waiting_queries_do_not_block_cached_ones(
    agent: RunningAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(agent.agent._dns._internal, "waiting", SharedLimit(0))

    assert await agent.lookup(NAME) == [OLD]
    assert await agent.lookup("db.service.consul") == "SERVFAIL"


@pytest.mark.open_registry("It sends tokens that do not exist.")
async def test_restarted_agent_serves_its_saved_cache(server: LocalServer, tmp_path: Path) -> None:
    await server.register("web", "old", host=OLD)
    async with running(server.native_address, data_dir=tmp_path) as agent:
        await agent.wait_for_sync()
        await agent.put("kv/key", "secret-value")
        await agent.get("kv/key?raw")
        await agent.get("catalog/services", token="secret-token")
        await hosts(agent)
    assert (tmp_path / FILE).stat().st_mode & 0o777 == 0o600
    assert b"secret" not in (tmp_path / FILE).read_bytes()

    async with relay_to() as nowhere, running(nowhere.address, data_dir=tmp_path) as agent:
        assert await hosts(agent) == [OLD]
        await agent.get("catalog/services", token="secret-token")
        await agent.get("catalog/services", 500, token="another")


async def test_agent_with_a_cache_starts_on_a_full_disk(
    server: LocalServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await server.register("web", "old", host=OLD)
    async with running(server.native_address, data_dir=tmp_path) as agent:
        await agent.wait_for_sync()
        await hosts(agent)
    monkeypatch.setattr(private_files, "write_at", fill_disk)

    async with relay_to() as nowhere:
        async with running(nowhere.address, data_dir=tmp_path) as agent:
            assert await hosts(agent) == [OLD]
        with pytest.raises(OSError, match="No space"):
            async with running(nowhere.address, data_dir=tmp_path / "new"):
                pass


async def test_search_for_a_quorum_fits_into_the_session(agent: RunningAgent) -> None:
    connection = agent.agent.session.connections.main
    assert connection is not None

    assert search_wait_ms(100, connection.lease_ms, 1) <= SESSION_TTL_MS / 2


async def test_every_kind_of_lookup_is_refreshed_and_survives_an_outage(
    network: SiteNetwork,
) -> None:
    b = await network.site("b")
    a = await network.site("a", b=b.native_address)
    relay = await network.relay(a)
    paths = (
        "health/service/far?passing",
        "health/service/far?passing&dc=b",
        "health/service/far.b",
        "catalog/service/far?dc=b",
        "health/service/web?tag=blue&near=_agent",
        "health/service/web?filter=Service.Port!=1&cached",
    )
    lists = ("far.service.consul", "far.service.b.consul", "blue.web.service.consul")
    names = (*lists, "far.pick.b.consul", "blue.web.pick.consul")
    questions = [
        *((name, kind) for name in names for kind in ("A", "SRV")),
        ("_web._blue.service.consul", "SRV"),
    ]

    async def register(host: str) -> None:
        await b.register("far", "far", host=host)
        await a.register("web", "web", host=host, tags=("blue",))
        await a.registry.unfiltered.at_site("b").barrier()

    async def ask(name: str, kind: str, send: Any = dns.asyncquery.udp) -> dns.message.Message:
        host, port = split_host_port(agent.agent.addresses["dns"])
        reply: dns.message.Message
        reply = await send(dns.message.make_query(name, kind), host, port=port, timeout=10)
        return reply

    async def expect(host: str, send: Any) -> None:
        for path in paths:
            assert host in (await agent.get(path)).text, path
        for question in questions:
            assert host in (await ask(*question, send)).to_text(), question
        for name, kind, code in (("db", "A", NXDOMAIN), ("web", "AAAA", NOERROR)):
            reply = await ask(f"{name}.service.consul", kind, send)
            assert (reply.rcode(), len(reply.answer), len(reply.authority)) == (code, 0, 1)

    await register(OLD)
    async with running(relay.address) as agent:
        await agent.wait_for_sync()
        await expect(OLD, dns.asyncquery.udp)
        await register(NEW)
        cache, old = agent.agent._lookups.cache, (OLD.encode(), socket.inet_aton(OLD))
        await wait_until(
            lambda: not any(form in each.body for each in cache for form in old), "the refreshes"
        )
        await cut(relay, agent)

        for send in (dns.asyncquery.udp, dns.asyncquery.tcp):
            await expect(NEW, send)


async def test_node_without_a_copy_of_a_site_does_not_replace_its_lookups(
    network: SiteNetwork, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lookups, "SETTLE_S", 0)
    b = await network.site("b")
    await b.register("web", "web", host=OLD)
    a = await network.site("a", b=b.native_address)
    await a.registry.unfiltered.at_site("b").barrier()
    restarted = await network.site("a", b=(await network.relay()).address)
    relay = await network.relay(a)
    async with running(relay.address) as agent:
        for node in (a, restarted):
            await cut(relay, agent)
            relay.switch(node.native_address)
            await agent.wait_for_sync()

            assert await hosts(agent) == await hosts(agent, f"{PATH}&dc=b") == [OLD]
            assert await agent.lookup("web.service.b.consul") == [OLD]


async def test_lookups_do_not_postpone_the_refresh_of_a_dns_answer(agent: RunningAgent) -> None:
    """The digest that a lookup confirms does not cover the addresses of CNAME targets."""
    cache = agent.agent._lookups.cache
    (before,) = cache.entries_for(DNS_TOKEN_KEY)
    await agent.lookup(NAME)

    assert [each.checked_s for each in cache.entries_for(DNS_TOKEN_KEY)] == [before.checked_s]


async def test_copy_of_a_cname_follows_its_target(
    server: LocalServer, relay: Relay, agent: RunningAgent
) -> None:
    await server.register("shop", "a", host=NAME)
    assert await agent.lookup("shop.service.consul") == [OLD, f"{NAME}."]
    await server.register("web", "old", host=NEW)
    cache = agent.agent._lookups.cache
    await wait_until(
        lambda: all(e.revision == server.node.revision for e in cache.entries_for(DNS_TOKEN_KEY)),
        "the copies are refreshed",
    )

    await cut(relay, agent)
    assert await agent.lookup("shop.service.consul") == [NEW, f"{NAME}."]


async def test_unused_entries_follow_a_deployment(
    server: LocalServer, relay: Relay, agent: RunningAgent
) -> None:
    await agent.get("health/service/db")
    cache = agent.agent._lookups.cache
    *_, unchanged = cache
    await server.register("web", "new", host=NEW)
    await server.registry.deregister("web", "old")

    await wait_until(
        lambda: sum(each.revision == server.node.revision for each in cache) == 2,
        "both lookups are refreshed",
    )
    await cut(relay, agent)
    assert await hosts(agent) == [NEW]
    assert cache.get(unchanged.key) is unchanged


async def test_other_entries_are_refreshed_by_age_until_they_are_unused(
    server: LocalServer, agent: RunningAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    await agent.get("catalog/services")
    await server.register("db", "db", host=NEW)
    cache = agent.agent._lookups.cache

    monkeypatch.setattr(lookups, "SCAN_S", 0)
    monkeypatch.setattr(lookups, "AGE_S_MAX", 0)
    await wait_until(lambda: any(b'"db"' in each.body for each in cache), "the list is refreshed")
    monkeypatch.setattr(lookups, "UNUSED_S", 0)
    await wait_until(lambda: not list(cache), "the entries are dropped")


async def test_cached_dns_answer_follows_the_split(
    server: LocalServer, relay: Relay, agent: RunningAgent
) -> None:
    await server.register("web", "old", host=OLD, version="1")
    await server.register("web", "new", host=NEW, version="2")
    await server.features.routing.set_split("web", {"1": 85, "2": 15})
    await agent.lookup(NAME)
    await cut(relay, agent)

    # 22 are expected. The bounds fail once in a billion runs, and equal weights would give 75.
    assert 0 < (await first_records(agent, NAME, 150))[NEW] < 55


async def test_cached_alias_does_not_pin_one_instance(monkeypatch: pytest.MonkeyPatch) -> None:
    async def forward(_: Forwarder, data: bytes, *_end: int, **_options: bool) -> bytes:
        reply = dns.message.make_response(dns.message.from_wire(data), recursion_available=True)
        name = reply.question[0].name
        address = OLD if name.labels[0] == b"old" else NEW
        reply.answer.append(dns.rrset.from_text(name, 60, "IN", "A", address))
        return reply.to_wire()

    monkeypatch.setattr(Forwarder, "forward", forward)
    settings = DnsSettings(forward=(("127.0.0.1", 1),))
    async with (
        running_server(dns_port=0, dns=settings) as server,
        relay_to(server.native_address) as relay,
        running(relay.address) as agent,
    ):
        await agent.wait_for_sync()
        for name in ("old", "new"):
            await server.register("web", name, host=f"{name}.invalid")
        await agent.lookup(NAME)
        await agent.lookup("new.invalid")
        await cut(relay, agent)

        assert set(await first_records(agent, NAME, 30)) == {OLD, NEW}
        assert await agent.lookup("NEW.invalid") == [NEW]


@pytest.mark.parametrize("kind", ["A", "SRV"])
async def test_cached_dns_reply_has_the_format_of_a_node(
    server: LocalServer, relay: Relay, agent: RunningAgent, kind: str
) -> None:
    for number in range(50):
        await server.register("web", f"w{number}", host=f"127.0.1.{number}")
    host, port = split_host_port(agent.agent.addresses["dns"])
    await dns.asyncquery.udp(dns.message.make_query(NAME, kind), host, port=port, timeout=10)
    await cut(relay, agent)

    for send in (dns.asyncquery.udp, dns.asyncquery.tcp):
        for edns in (-1, 0):
            query = dns.message.make_query("wEb.service.CONSUL", kind, use_edns=edns)
            own, expected = [
                await send(query, at[0], port=at[1], timeout=10)
                for at in ((host, port), server.host_and_port("dns"))
            ]
            assert (own.id, str(own.question[0].name)) == (query.id, "wEb.service.CONSUL.")
            assert (own.flags, own.edns) == (expected.flags, edns)
            assert len(own.answer[0]) == len(expected.answer[0])
    assert len(own.answer[0]) == 51


@pytest.mark.parametrize("loss", ["removed", "critical", "restored"])
async def test_providers_get_time_to_return_after_an_outage(
    server: LocalServer, relay: Relay, agent: RunningAgent, loss: str
) -> None:
    await hosts(agent, "health/service/web")
    await cut(relay, agent)
    async with running_server(dns_port=0) as restored:
        for _ in range(server.node.revision + 1):
            await restored.register("web", "dead", host=NEW)
        if loss == "critical":
            await server.register("web", "old", host=OLD, health="critical")
        else:
            await server.registry.deregister("web", "old")
        relay.switch((restored if loss == "restored" else server).native_address)
        await agent.wait_for_sync()

        assert await hosts(agent) == await hosts(agent, "health/service/web") == [OLD]
        assert OLD not in (await agent.get(f"{PATH}&consistent")).text
        await asyncio.sleep(lookups.SETTLE_S)
        assert await hosts(agent) == ([NEW] if loss == "restored" else [])


async def test_change_during_an_outage_is_visible_at_once(
    server: LocalServer, relay: Relay, agent: RunningAgent
) -> None:
    await cut(relay, agent)
    await server.register("web", "new", host=NEW)
    await server.registry.deregister("web", "old")
    relay.switch(server.native_address)
    await agent.wait_for_sync()

    assert await hosts(agent) == [NEW]
    await server.registry.deregister("web", "new")
    assert await hosts(agent) == []


async def test_repeated_registrations_keep_a_service_healthy(
    server: LocalServer, relay: Relay, agent: RunningAgent
) -> None:
    target = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    probe = {"TCP": f"127.0.0.1:{target.sockets[0].getsockname()[1]}", "Interval": "1s"}
    await agent.register("db", Checks=[probe, {"TTL": "1m", "CheckID": "ttl"}])
    await agent.put("agent/check/pass/ttl")

    def health() -> tuple[str, ...]:
        return tuple(each.health for each in server.node.catalog.records("db"))

    await wait_until(lambda: health() == ("passing",), "the checks pass")
    seen, journal = set[tuple[str, ...]](), agent.agent._journal
    server.node.observers.on_applied.append(lambda *_: seen.add(health()))
    await cut(relay, agent)
    journal._session = "before the restore"
    await server.register("other", "other", host=NEW)
    relay.switch(server.native_address)
    await agent.wait_for_sync()
    target.close()

    assert seen == {("passing",)}


async def test_response_at_the_deadline_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fetch() -> str:
        return "fresh"

    monkeypatch.setattr(lookups, "STALE_AFTER_S", 0)
    session = Mock(connections=Mock(tunnels=None))

    assert (
        await lookups.Lookups(Mock(), session).fetch_with_short_timeout((b"", b"web"), fetch)
        == "fresh"
    )


async def test_pick_name_has_one_instance_also_in_an_outage(
    server: LocalServer, relay: Relay, agent: RunningAgent
) -> None:
    async def picks() -> set[str]:
        return {" ".join(await agent.lookup("db.pick.consul")) for _ in range(30)}

    for host in OLD, NEW:
        await server.register("db", host, host=host)
    assert await picks() == {OLD, NEW}

    await cut(relay, agent)
    assert await picks() == {OLD, NEW}
