"""Tests for the DNS API of a secured registry, where queries cannot carry a token."""

import asyncio
import socket

import pytest
from dnslib import RCODE, DNSRecord

from tests.support.dns_client import DnsClient, frame, read_reply, running_dns
from tests.unit.server.api.tokens import ADMIN_TOKEN, act_as, enforce
from waypost._base.protocol.access.credentials import DNS
from waypost._base.protocol.access.identities import Grants, sha256_of
from waypost._base.protocol.native.admin_wire import AccessRequest, ClusterRequest
from waypost._base.protocol.versions import NEWEST, V1
from waypost._server.api.dns import server
from waypost.errors import Rejected

REMOTE = "127.0.0.2"


async def code(dns: DnsClient, name: str) -> str:
    return str(RCODE[(await dns.query(name)).header.rcode])


@pytest.fixture
def _remote(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make ``REMOTE`` count as another machine."""
    monkeypatch.setattr(server, "is_loopback", lambda host: host != REMOTE)


async def remote_code(dns: DnsClient, name: str) -> str:
    """Query from ``REMOTE`` over UDP and TCP, which must agree."""
    query = bytes(DNSRecord.question(name).pack())
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.setblocking(False)
        client.bind((REMOTE, 0))
        client.sendto(query, dns.address)
        reply = DNSRecord.parse(await asyncio.get_running_loop().sock_recv(client, 4096))

    reader, writer = await asyncio.open_connection(*dns.address, local_addr=(REMOTE, 0))
    writer.write(frame(query))
    assert (await read_reply(reader)).header.rcode == reply.header.rcode
    writer.close()
    await writer.wait_closed()
    return str(RCODE[reply.header.rcode])


def advice(dns: DnsClient, *, with_private: bool = True) -> list[str]:
    problems = dns.registry.node.problems.current(with_private=with_private)
    return [problem.command for problem in problems if problem.kind == "DnsRefused"]


@pytest.mark.usefixtures("_remote")
async def test_other_machines_get_answers_only_after_allow_dns() -> None:
    async with running_dns() as dns:
        await dns.register("orders", "o-1", "10.0.0.1")
        handle = dns.features.identities.handle
        await enforce(dns.server, {})
        assert await code(dns, "orders.service.consul") == "NOERROR"  # This fills the cache.
        for name in "gone.service.consul", "consul.service.consul", "1.0.0.10.in-addr.arpa":
            assert await remote_code(dns, name) == "REFUSED"
        assert advice(dns) == []

        assert await remote_code(dns, "orders.service.consul") == "REFUSED"
        assert advice(dns) == ["waypost allow dns --resolve /orders"]
        assert advice(dns, with_private=False) == []

        await handle(AccessRequest("allow", DNS, Grants(resolve=("*",))))
        assert advice(dns) == []
        assert await remote_code(dns, "orders.service.consul") == "NOERROR"

        await handle(AccessRequest("revoke", DNS))
        assert await remote_code(dns, "consul.service.consul") == "REFUSED"


async def test_refusals_share_one_problem_that_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_dns() as dns:
        for name in "abcdefg":
            await dns.server.register(f"staging/{name}", "1")
        await enforce(dns.server, {})
        for name in "abcdefgx":
            await code(dns, f"{name}.service.staging.ns.consul")

        grants = " ".join(f"--resolve staging/{name}" for name in "cdefg")
        assert advice(dns) == [f"waypost allow dns {grants}"]
        monkeypatch.setattr(server, "REPORTED_NS", 0)
        assert advice(dns) == []


@pytest.mark.usefixtures("_remote")
@pytest.mark.parametrize("way", ["allow", "anyway"])
async def test_upgrade_refuses_to_cut_off_a_dns_client(way: str) -> None:
    async with running_dns() as dns:
        await dns.register("orders", "o-1", "10.0.0.1")
        await enforce(dns.server, {})
        node = dns.registry.node
        node.catalog.version = V1
        assert await remote_code(dns, "orders.service.consul") == "NOERROR"

        with pytest.raises(Rejected, match=f"{REMOTE} queries .*'waypost allow dns'"):
            await dns.registry.admin.cluster(ClusterRequest("upgrade"))

        if way == "allow":
            await dns.features.identities.handle(
                AccessRequest("allow", DNS, Grants(resolve=("*",)))
            )
        await dns.registry.admin.cluster(ClusterRequest("upgrade", anyway=way == "anyway"))
        assert node.catalog.version == NEWEST
        expected = "NOERROR" if way == "allow" else "REFUSED"
        assert await remote_code(dns, "orders.service.consul") == expected


@pytest.mark.usefixtures("_remote")
@pytest.mark.open_registry("It secures the registry by itself.")
async def test_enforcement_refuses_to_cut_off_a_dns_client() -> None:
    async with running_dns() as dns:
        await dns.register("orders", "o-1", "10.0.0.1")
        assert await remote_code(dns, "orders.service.consul") == "NOERROR"
        handle = dns.features.identities.handle
        await handle(AccessRequest("allow", "ann", Grants(admin=True), sha256_of(ADMIN_TOKEN)))
        act_as(dns.server, "ann")
        with pytest.raises(Rejected, match="waypost allow dns"):
            await handle(AccessRequest("enforce"))


async def test_node_logs_the_first_refused_names(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "waypost.api.dns")
    async with running_dns() as dns:
        for name in "abcdefg":
            await dns.server.register(f"staging/{name}", "1")
        await enforce(dns.server, {})
        for name in "xaabcdefg":
            assert await code(dns, f"{name}.service.staging.ns.consul") == "REFUSED"

    lines = [each for each in caplog.messages if "Refused a DNS query" in each]
    assert [each.split("'")[1] for each in lines] == [f"staging/{name}" for name in "abcde"]


async def test_dns_resolves_only_what_its_grants_allow() -> None:
    async with running_dns() as dns:
        await dns.register("orders", "o-1", "10.0.0.1")
        await dns.register("pay", "p-1", "10.0.0.2")
        handle = dns.features.identities.handle
        await enforce(dns.server, {})
        assert await code(dns, "orders.service.consul") == "NOERROR"
        assert await code(dns, "pay.service.consul") == "NOERROR"
        assert await code(dns, "1.0.0.10.in-addr.arpa") == "NOERROR"
        assert await code(dns, "gone.service.consul") == "NXDOMAIN"
        assert await code(dns, "orders.service.staging.ns.consul") == "REFUSED"

        await handle(
            AccessRequest("allow", DNS, Grants(resolve=("pay",)), replaces=True, anyway=True)
        )
        assert await code(dns, "orders.service.consul") == "REFUSED"
        assert await code(dns, "pay.service.consul") == "NOERROR"
        assert await code(dns, "gone.service.consul") == "REFUSED"
        assert "orders" not in str(await dns.query("1.0.0.10.in-addr.arpa", "PTR"))
        assert "pay" in str(await dns.query("2.0.0.10.in-addr.arpa", "PTR"))

        state = await handle(AccessRequest("revoke", DNS))
        assert state.outcome == 0
        assert state.identities[0].grants == Grants()
        assert await code(dns, "pay.service.consul") == "REFUSED"

        await handle(AccessRequest("open"))
        assert await code(dns, "orders.service.consul") == "NOERROR"
