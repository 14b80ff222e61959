"""Tests for the DNS API of a secured registry, where queries cannot carry a token."""

import pytest
from dnslib import RCODE

from tests.support.dns_client import DnsClient, running_dns
from tests.unit.server.api.tokens import enforce
from waypost._protocol.access.credentials import DNS
from waypost._protocol.access.identities import Grants
from waypost._protocol.native.admin_wire import AccessRequest


async def code(dns: DnsClient, name: str) -> str:
    return str(RCODE[(await dns.query(name)).header.rcode])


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
