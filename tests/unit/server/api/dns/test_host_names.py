"""Test the answers for instances that have a host name, and who may use forwarding."""

import asyncio
import socket
import threading
from typing import Any

import pytest

from tests.support.dns_client import DnsClient, running_dns
from tests.support.dns_fakes import code
from tests.unit.server.api.tokens import enforce
from waypost._base.protocol.access.credentials import DNS
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._server.api.dns import upstream, zone
from waypost._server.api.dns.forwarder import may_forward_for


class Resolver:
    """Replaces the machine's resolver for names under "test"."""

    def __init__(self) -> None:
        self.asked: list[str] = []
        self.may_answer = threading.Event()
        self.may_answer.set()
        self._real = socket.getaddrinfo

    def __call__(self, host: str, *args: Any, **options: Any) -> Any:
        if not str(host).endswith(".test"):
            return self._real(host, *args, **options)
        self.asked.append(host)
        self.may_answer.wait()
        if host != "db.test":
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return [(0, 0, 0, "", (address, 0)) for address in ("127.0.0.9", "::1")]


@pytest.fixture
def resolver(monkeypatch: pytest.MonkeyPatch) -> Resolver:
    resolver = Resolver()
    monkeypatch.setattr(socket, "getaddrinfo", resolver)
    return resolver


async def chain(dns: DnsClient, name: str, kind: str = "A") -> list[str]:
    """Return the data of the records in order, each of which must belong to the previous one."""
    reply = await dns.query(name, kind)
    assert code(reply) == "NOERROR"
    values = [str(record.rdata) for record in reply.rr]
    assert [str(record.rname) for record in reply.rr] == [f"{name}.", *values[:-1]]
    return values


async def test_own_resolver_completes_only_registered_names(resolver: Resolver) -> None:
    async with running_dns() as dns:
        await dns.register("db", "a", "db.test", node="rds")
        await dns.register("shop", "a", "db.waypost")
        await dns.register("gone", "a", "gone.test")

        assert await chain(dns, "db.waypost") == ["db.test.", "127.0.0.9"]
        assert await chain(dns, "db.waypost", "AAAA") == ["db.test.", "::1"]
        assert await chain(dns, "db.waypost", "CNAME") == ["db.test."]
        assert await chain(dns, "rds.node.waypost") == ["db.test.", "127.0.0.9"]
        assert await chain(dns, "shop.waypost") == ["db.waypost.", "db.test.", "127.0.0.9"]
        assert await chain(dns, "gone.waypost") == ["gone.test."]
        for name in ("db.test", "other.test"):
            assert code(await dns.query(name)) == "REFUSED"
        assert set(resolver.asked) == {"db.test", "gone.test"}


@pytest.mark.usefixtures("resolver")
async def test_own_host_name_gets_no_loopback_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "DB")
    async with running_dns() as dns:
        await dns.register("db", "a", "db.test")

        assert await chain(dns, "db.waypost") == ["db.test."]


async def test_hung_resolver_gets_one_lookup_and_delays_no_other_query(
    resolver: Resolver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upstream, "WAIT_S", 0.05)
    resolver.may_answer.clear()
    async with running_dns() as dns:
        await dns.register("db", "a", "db.test")
        await dns.register("web", "a", "127.0.0.7")

        names = ["db.waypost"] * 20 + ["web.waypost"]
        chains = await asyncio.gather(*(chain(dns, name) for name in names))
        resolver.may_answer.set()

        assert chains == [["db.test."]] * 20 + [["127.0.0.7"]]
        assert len(resolver.asked) <= 1


@pytest.mark.parametrize("large", [0, zone.LARGE])
async def test_internal_target_follows_the_catalog_and_the_grants(
    large: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(zone, "LARGE", large)
    async with running_dns() as dns:
        await dns.register("shop", "a", "orders.waypost")
        assert await chain(dns, "shop.waypost") == ["orders.waypost."]
        for address in ("127.0.0.7", "127.0.0.8"):
            await dns.register("orders", "a", address)
            assert await chain(dns, "shop.waypost") == ["orders.waypost.", address]

        await enforce(dns.server, {})
        await dns.features.identities.handle(
            AccessRequest("allow", DNS, Grants(resolve=("shop",)), replaces=True, anyway=True)
        )
        assert await chain(dns, "shop.waypost") == ["orders.waypost."]


async def test_loop_of_host_names_fails() -> None:
    async with running_dns() as dns:
        await dns.register("a", "a", "b.waypost")
        await dns.register("b", "b", "a.waypost")

        assert code(await dns.query("a.waypost")) == "SERVFAIL"


def test_shared_address_space_may_use_forwarding() -> None:
    private = ["100.64.0.0", "100.127.255.255", "::ffff:100.64.0.1", "10.0.0.1", "fe80::1%lo"]
    public = ["100.63.255.255", "100.128.0.0", "::ffff:100.128.0.0", "2600::1"]

    assert list(filter(may_forward_for, private + public)) == private
